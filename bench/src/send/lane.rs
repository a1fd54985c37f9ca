//! One connection's share of the load: whole senders, nonces in order, one request in flight.

use crate::{
    http::{Connection, Endpoint},
    rpc::{ErrorKind, REQUEST_TIMEOUT, RpcError, parse_answers},
    workload::SignedTx,
};
use alloy_primitives::B256;
use std::{
    io::{self, Write},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

/// Pause before a refused transaction is sent again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// Time after a failover at which a lane tries its own endpoint again.
const FAILBACK_AFTER: Duration = Duration::from_secs(3);

/// A load that several lanes share.
#[derive(Debug)]
pub(crate) struct Load {
    /// The transactions to send, in file order.
    pub(crate) txs: Vec<SignedTx>,
    /// The endpoints to send to.
    pub(crate) endpoints: Vec<Endpoint>,
    /// Transactions in one request, at most.
    pub(crate) batch: usize,
    /// Offered rate; without it each lane sends as fast as it is answered.
    pub(crate) tps: Option<f64>,
    /// The instant that all times in the results are relative to.
    pub(crate) start: Instant,
    /// When lanes give up.
    pub(crate) deadline: Instant,
    /// Set to end the load before its last transaction.
    pub(crate) stop: AtomicBool,
}

impl Load {
    /// Microseconds since the start.
    pub(crate) fn now_us(&self) -> u64 {
        self.start.elapsed().as_micros() as u64
    }

    /// When a transaction is to be sent.
    fn due(&self, index: usize) -> Duration {
        self.tps.map_or(Duration::ZERO, |tps| Duration::from_secs_f64(index as f64 / tps))
    }

    fn is_over(&self) -> bool {
        self.stop.load(Ordering::Relaxed) || Instant::now() >= self.deadline
    }
}

/// Splits a load: whole senders go round the lanes in the order of their first line.
pub(crate) fn split(txs: &[SignedTx], lane_count: usize) -> Vec<Vec<usize>> {
    let mut lanes = vec![Vec::new(); lane_count];
    let mut lane_of = std::collections::BTreeMap::new();
    for (index, tx) in txs.iter().enumerate() {
        let next = lane_of.len() % lane_count;
        lanes[*lane_of.entry(tx.from).or_insert(next)].push(index);
    }
    lanes
}

/// The node's answer to a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The node returned the transaction's hash.
    Acked,
    /// Sent more than once, and the node knows it already or has included it: it got there, but
    /// this lane never saw the acknowledgement.
    Known,
    /// The node rejected the transaction permanently.
    Rejected(String),
    /// No verdict before the load ended.
    Unanswered,
}

/// A transaction's way to its verdict.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SentTransaction {
    /// The transaction's index in [`Load::txs`].
    pub(crate) index: usize,
    /// When it was first sent, or when it was due if the load has a rate, microseconds.
    pub(crate) from_us: u64,
    /// When the verdict came, microseconds.
    pub(crate) until_us: u64,
    /// The verdict on the transaction.
    pub(crate) verdict: Verdict,
}

/// The figures of one sender.
#[derive(Debug, Default)]
pub(crate) struct SenderReport {
    /// A record for each transaction that was sent at least once.
    pub(crate) sent: Vec<SentTransaction>,
    /// Requests made.
    pub(crate) requests: u64,
    /// Requests repeated: no leader, a full pool, a lost connection.
    pub(crate) retries: u64,
}

/// A task that sends its transactions over one connection.
#[derive(Debug)]
pub(crate) struct Sender {
    load: Arc<Load>,
    queue: Vec<usize>,
    home: usize,
    endpoint: usize,
    left_home: Instant,
    connection: Option<Connection>,
    body: Vec<u8>,
    report: SenderReport,
}

/// The next step for a transaction after an answer.
enum NextStep {
    Done(Verdict),
    Again,
}

impl Sender {
    /// A lane that prefers the endpoint `home`.
    pub(crate) fn new(load: Arc<Load>, queue: Vec<usize>, home: usize) -> Self {
        let home = home % load.endpoints.len();
        Self {
            left_home: load.start,
            load,
            queue,
            home,
            endpoint: home,
            connection: None,
            body: Vec::new(),
            report: SenderReport::default(),
        }
    }

    /// Sends the queued transactions until the queue is empty or the load ends.
    pub(crate) async fn run(mut self) -> SenderReport {
        let queue = std::mem::take(&mut self.queue);
        let mut rest = queue.as_slice();
        while !rest.is_empty() && !self.load.is_over() {
            if self.load.tps.is_some() {
                let due = self.load.start + self.load.due(rest[0]);
                tokio::time::sleep_until(due.into()).await;
            }
            let elapsed = self.load.start.elapsed();
            let ready = rest.iter().take_while(|index| self.load.due(**index) <= elapsed).count();
            let (now, later) = rest.split_at(ready.clamp(1, self.load.batch));
            self.send(now).await;
            rest = later;
        }
        self.report
    }

    /// Sends some transactions until each has a verdict.
    async fn send(&mut self, indices: &[usize]) {
        let first_us = self.load.now_us();
        let mut pending = indices.to_vec();
        let mut repeated = false;
        loop {
            self.go_home_when_due();
            let again = match self.attempt(&pending, repeated).await {
                Ok(nexts) => self.settle(&pending, nexts, first_us),
                Err(_) => {
                    self.connection = None;
                    pending
                }
            };
            if again.is_empty() {
                return;
            }
            pending = again;
            if self.load.is_over() {
                let nexts = pending.iter().map(|_| NextStep::Done(Verdict::Unanswered)).collect();
                self.settle(&pending, nexts, first_us);
                return;
            }
            repeated = true;
            self.report.retries += 1;
            self.try_elsewhere();
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Sends one request. An error means that there was no answer; whether the request arrived is
    /// then unknown.
    async fn attempt(&mut self, pending: &[usize], repeated: bool) -> io::Result<Vec<NextStep>> {
        let Self { load, connection, body, .. } = self;
        encode(&load.txs, pending, body);
        let connection = match connection {
            Some(connection) => connection,
            None => connection.insert(Connection::open(&load.endpoints[self.endpoint]).await?),
        };
        self.report.requests += 1;
        let answered = tokio::time::timeout(REQUEST_TIMEOUT, connection.post(body)).await;
        let answer = answered.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
        let expected: Vec<_> = pending.iter().map(|index| load.txs[*index].hash).collect();
        let nexts = read_verdicts(answer, &expected, repeated)?;
        if connection.is_closing() {
            self.connection = None;
        }
        Ok(nexts)
    }

    /// Records the transactions that have a final verdict and returns the indexes of the others.
    fn settle(&mut self, pending: &[usize], nexts: Vec<NextStep>, first_us: u64) -> Vec<usize> {
        let until_us = self.load.now_us();
        let mut again = Vec::new();
        for (index, next) in pending.iter().copied().zip(nexts) {
            match next {
                NextStep::Again => again.push(index),
                NextStep::Done(verdict) => {
                    let from_us = match self.load.tps {
                        Some(_) => self.load.due(index).as_micros() as u64,
                        None => first_us,
                    };
                    self.report.sent.push(SentTransaction { index, from_us, until_us, verdict });
                }
            }
        }
        again
    }

    fn try_elsewhere(&mut self) {
        if self.load.endpoints.len() > 1 {
            if self.endpoint == self.home {
                self.left_home = Instant::now();
            }
            self.endpoint = (self.endpoint + 1) % self.load.endpoints.len();
            self.connection = None;
        }
    }

    fn go_home_when_due(&mut self) {
        if self.endpoint != self.home && self.left_home.elapsed() >= FAILBACK_AFTER {
            self.endpoint = self.home;
            self.connection = None;
        }
    }
}

/// Encodes one call, or a batch with ids from 0 on.
fn encode(txs: &[SignedTx], pending: &[usize], body: &mut Vec<u8>) {
    body.clear();
    let is_batch = pending.len() > 1;
    if is_batch {
        body.push(b'[');
    }
    for (id, index) in pending.iter().enumerate() {
        if id > 0 {
            body.push(b',');
        }
        let raw = &txs[*index].raw;
        write!(
            body,
            r#"{{"jsonrpc":"2.0","id":{id},"method":"eth_sendRawTransaction","params":["{raw}"]}}"#
        )
        .expect("a vector grows");
    }
    if is_batch {
        body.push(b']');
    }
}

/// Returns the next step for each expected hash. A response that matches no call, or that applies
/// to the whole request, counts as no response.
fn read_verdicts(body: &[u8], expected: &[B256], repeated: bool) -> io::Result<Vec<NextStep>> {
    let mut nexts: Vec<NextStep> = expected.iter().map(|_| NextStep::Again).collect();
    for answer in parse_answers(body)? {
        let Some(id) = answer.id.map(|id| id as usize).filter(|id| *id < expected.len()) else {
            continue;
        };
        nexts[id] = match (answer.error, answer.result) {
            (Some(error), _) => judge(&error, repeated),
            (None, Some(result)) => {
                let hash: Option<B256> = serde_json::from_str(result.get())?;
                if hash == Some(expected[id]) {
                    NextStep::Done(Verdict::Acked)
                } else {
                    NextStep::Done(Verdict::Rejected(format!("answered with {hash:?}")))
                }
            }
            (None, None) => NextStep::Done(Verdict::Rejected("answered with null".into())),
        };
    }
    Ok(nexts)
}

fn judge(error: &RpcError, repeated: bool) -> NextStep {
    match error.kind() {
        ErrorKind::Transient => NextStep::Again,
        ErrorKind::Duplicate if repeated => NextStep::Done(Verdict::Known),
        _ => NextStep::Done(Verdict::Rejected(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::Address;

    fn tx(from: u8, nonce: u64) -> SignedTx {
        let hash = B256::with_last_byte(from * 16 + nonce as u8);
        SignedTx {
            raw: format!("0x0{from}"),
            hash,
            from: Address::repeat_byte(from),
            nonce,
            phase: None,
        }
    }

    #[test]
    fn sender_transactions_stay_ordered_on_one_connection() {
        let txs = [tx(1, 0), tx(2, 0), tx(3, 0), tx(1, 1), tx(3, 1), tx(2, 1)];
        assert_eq!(split(&txs, 2), [vec![0, 2, 3, 4], vec![1, 5]]);
    }

    #[test]
    fn requests_are_encoded_as_single_calls_or_batches() {
        let txs = [tx(1, 0), tx(2, 0)];
        let mut body = Vec::new();
        encode(&txs, &[1], &mut body);
        let one = r#"{"jsonrpc":"2.0","id":0,"method":"eth_sendRawTransaction","params":["0x02"]}"#;
        assert_eq!(String::from_utf8_lossy(&body), one);
        encode(&txs, &[0, 1], &mut body);
        let batch: Vec<serde_json::Value> = serde_json::from_slice(&body).unwrap();
        let ids: Vec<_> = batch.iter().map(|call| call["id"].as_u64().unwrap()).collect();
        assert_eq!(ids, [0, 1]);
    }

    #[test]
    fn load_generator_classifies_send_responses_as_accepted_known_rejected_or_retryable() {
        let hash = B256::with_last_byte(7);
        let answer = |member: &str| format!(r#"{{"jsonrpc":"2.0","id":0,{member}}}"#);
        let error = |code: i64, message: &str| {
            answer(&format!(r#""error":{{"code":{code},"message":"{message}"}}"#))
        };
        let acked = answer(&format!(r#""result":"{hash}""#));
        let rejected = |text: &str| Some(Verdict::Rejected(text.to_owned()));
        for (body, repeated, expected) in [
            (acked.clone(), false, Some(Verdict::Acked)),
            (format!("[{acked}]"), true, Some(Verdict::Acked)),
            (answer(r#""result":null"#), false, rejected("answered with null")),
            (error(-32002, "no leader"), false, None),
            (error(-32000, "txpool is full"), false, None),
            (error(-32000, "already known"), true, Some(Verdict::Known)),
            (error(-32000, "already known"), false, rejected("error -32000: already known")),
            (error(-32003, "nonce too low"), true, Some(Verdict::Known)),
            (error(-32000, "invalid sender"), true, rejected("error -32000: invalid sender")),
            ("[]".to_owned(), false, None),
        ] {
            let nexts = read_verdicts(body.as_bytes(), &[hash], repeated).unwrap();
            let found = nexts.into_iter().map(|next| match next {
                NextStep::Done(verdict) => Some(verdict),
                NextStep::Again => None,
            });
            assert_eq!(found.collect::<Vec<_>>(), [expected], "{body}");
        }
    }

    /// Starts a mock node that responds to each request with the next of `answers` and then stops
    /// listening. Returns its endpoint and a future of the request bodies.
    async fn node(
        answers: Vec<String>,
    ) -> (Endpoint, impl Future<Output = Vec<serde_json::Value>>) {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = Endpoint::local(listener.local_addr().unwrap().port());
        let serve = async move {
            let mut requests = Vec::new();
            let mut answers = answers.into_iter();
            for answer in answers.by_ref() {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = vec![0; 4096];
                let len = stream.read(&mut request).await.unwrap();
                let text = String::from_utf8(request[..len].to_vec()).unwrap();
                let body = text.split_once("\r\n\r\n").unwrap().1;
                requests.push(serde_json::from_str(body).unwrap());
                let len = answer.len();
                let head = format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {len}");
                stream.write_all(format!("{head}\r\n\r\n{answer}").as_bytes()).await.unwrap();
            }
            requests
        };
        (endpoint, serve)
    }

    #[tokio::test]
    async fn rejected_transaction_is_retried_on_another_node_and_counted_once() {
        let txs = vec![tx(1, 0), tx(1, 1)];
        let answer = |id: u64, member: String| format!(r#"{{"jsonrpc":"2.0","id":{id},{member}}}"#);
        let acked = |id, tx: &SignedTx| answer(id, format!(r#""result":"{}""#, tx.hash));
        let no_leader = r#""error":{"code":-32002,"message":"no leader"}"#.to_owned();
        // The first node takes one of the two; the second is asked for the other alone.
        let batch = format!("[{},{}]", answer(1, no_leader), acked(0, &txs[0]));
        let (first, serve_first) = node(vec![batch]).await;
        let (second, serve_second) = node(vec![acked(0, &txs[1])]).await;
        let start = Instant::now();
        let load = Arc::new(Load {
            txs: txs.clone(),
            endpoints: vec![first, second],
            batch: 2,
            tps: None,
            start,
            deadline: start + Duration::from_secs(30),
            stop: AtomicBool::new(false),
        });
        let lane = Sender::new(load, vec![0, 1], 0).run();
        let (report, first, second) = tokio::join!(lane, serve_first, serve_second);
        let verdicts: Vec<_> = report.sent.iter().map(|s| (s.index, s.verdict.clone())).collect();
        assert_eq!(verdicts, [(0, Verdict::Acked), (1, Verdict::Acked)]);
        assert_eq!((report.requests, report.retries), (2, 1));
        assert_eq!(first[0].as_array().unwrap().len(), 2);
        assert_eq!(second[0]["params"][0], txs[1].raw.as_str());
    }
}
