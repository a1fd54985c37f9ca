//! From the text of a request to the text of its answer: single calls, batches, and what happens around every call.

use crate::{
    Verdict,
    context::api::Api,
    dispatch::sends,
    error::{INVALID_REQUEST, PARSE_ERROR, RESPONSE_TOO_LARGE, RpcError, RpcResult, UNAVAILABLE},
    methods::{
        args::Args,
        registry::{Answer, Method, Methods, json},
    },
    transport::{
        Message,
        connections::{Connection, MemoryReservation},
    },
};
use alloy_primitives::{Bytes, map::HashMap};
use blockraft_primitives::limits::{
    RPC_BATCH_LEN_MAX, RPC_BATCH_TIMEOUT_MS, RPC_RESPONSE_BYTES_MAX,
};
use futures::{Stream, StreamExt, stream};
use metrics::{Counter, Histogram, counter, histogram};
use serde::{
    Deserialize, Deserializer,
    de::{Error as _, IgnoredAny, SeqAccess, Visitor},
};
use serde_json::value::RawValue;
use std::{
    borrow::Cow,
    fmt,
    pin::pin,
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::time::Instant;

/// Calls of one batch that run at the same time when they only read. More would only hold more answers
/// in memory.
const BATCH_READ_WIDTH: usize = 4;

/// The method that large batches consist of.
pub(crate) const SEND: &str = "eth_sendRawTransaction";

/// The calls that one port answers.
pub(crate) struct Calls {
    pub(crate) api: Arc<Api>,
    methods: HashMap<&'static str, (Arc<Method>, OnceLock<CallMetrics>)>,
    /// Longest answer to a batch.
    answer_bytes_max: usize,
}

/// The metrics of one method, looked up at its first call.
struct CallMetrics {
    started: Counter,
    successful: Counter,
    duration: Histogram,
}

/// One call. Its id goes back as it came.
struct Call<'a> {
    id: &'a str,
    method: Cow<'a, str>,
    params: Option<&'a RawValue>,
}

/// What a request or a part of a batch is.
enum Entry<'a> {
    Call(Call<'a>),
    /// Neither run nor answered.
    Notification,
    /// No call; with its id, if it has one.
    Invalid(&'a str),
}

impl Calls {
    pub(crate) fn new(api: Arc<Api>, methods: Methods, answer_bytes_max: usize) -> Self {
        let methods = methods.into_iter().map(|(name, method)| (name, (method, OnceLock::new())));
        Self { api, methods: methods.collect(), answer_bytes_max }
    }

    /// The answer to a call or batch; `None` where there are only notifications. `connection` is the client's, if it
    /// came from one, and `message` the one that brought it over a WebSocket.
    pub(crate) async fn answer(
        &self,
        text: &[u8],
        connection: Option<&Arc<Connection>>,
        message: Option<&Message<'_>>,
    ) -> Option<String> {
        let text = text.trim_ascii_start();
        if text.first() == Some(&b'[') {
            // Boxed, because every single call would move the large future of a batch.
            return Box::pin(self.answer_batch(text, connection, message)).await;
        }
        match Entry::read(text) {
            Some(entry) => self.answer_entry(&entry, message).await,
            None => Some(parse_error()),
        }
    }

    async fn answer_entry(
        &self,
        entry: &Entry<'_>,
        message: Option<&Message<'_>>,
    ) -> Option<String> {
        match entry {
            Entry::Call(call) => Some(match self.run(call, message).await {
                Ok(result) => success(call.id, result),
                Err(error) => refusal(call.id, &error),
            }),
            Entry::Notification => None,
            Entry::Invalid(id) => {
                Some(refusal(id, &RpcError::new(INVALID_REQUEST, "invalid request")))
            }
        }
    }

    async fn run(&self, call: &Call<'_>, message: Option<&Message<'_>>) -> Answer {
        let Some((name, (method, metrics))) = self.methods.get_key_value(&*call.method) else {
            counter!("blockraft_rpc_server_calls_unknown_total").increment(1);
            return Err(RpcError::method_not_found(&call.method));
        };
        let name = *name;
        let metrics = metrics.get_or_init(|| CallMetrics {
            started: counter!("blockraft_rpc_server_calls_started_total", "method" => name),
            successful: counter!("blockraft_rpc_server_calls_successful_total", "method" => name),
            duration: histogram!("blockraft_rpc_server_call_duration_seconds", "method" => name),
        });
        metrics.started.increment(1);
        let started = Instant::now();
        let result = match (&**method, message) {
            (Method::Subscribe, Some(message)) => message.subscribe(&self.api, call.params),
            (Method::Unsubscribe, Some(message)) => unsubscribe(message, call.params),
            (Method::Subscribe | Method::Unsubscribe, None) => Err(RpcError::no_notifications()),
            (Method::Quick(method), _) => method(call.params),
            (Method::Read(method), message) => {
                if let Some(message) = message {
                    message.take_turn().await;
                }
                method(call.params).await
            }
            (Method::Wait(method), _) => method(call.params).await,
        };
        metrics.duration.record(started.elapsed().as_secs_f64());
        if result.is_ok() {
            metrics.successful.increment(1);
        } else {
            counter!("blockraft_rpc_server_calls_failed_total", "method" => name).increment(1);
        }
        result
    }

    /// Answers a batch in its order. Where its answer is too long, or its time is over, the rest is not run, and each of its
    /// calls is told so.
    async fn answer_batch(
        &self,
        text: &[u8],
        connection: Option<&Arc<Connection>>,
        message: Option<&Message<'_>>,
    ) -> Option<String> {
        if let Some(answer) = sends::answer(&self.api, text).await {
            return Some(answer);
        }
        let mut elements = Elements::default();
        let read = elements.read(text);
        if elements.0.len() > RPC_BATCH_LEN_MAX as usize {
            return Some(batch_limit_error(&elements.0));
        }
        if read.is_err() {
            return Some(parse_error());
        }
        if elements.0.is_empty() {
            return Some(refusal("null", &RpcError::new(INVALID_REQUEST, "empty batch")));
        }
        let entries: Vec<Entry<'_>> = elements.0.into_iter().map(Entry::of).collect();
        let mut answers = Answers::new(self.answer_bytes_max, connection.cloned());
        let run = self.run_batch(&entries, message, &mut answers);
        let error =
            match tokio::time::timeout(Duration::from_millis(RPC_BATCH_TIMEOUT_MS), run).await {
                Ok(()) => RpcError::new(RESPONSE_TOO_LARGE, "response too large"),
                Err(_) => RpcError::new(UNAVAILABLE, "request timed out"),
            };
        for entry in &entries[answers.count..] {
            answers.add(entry.id().map(|id| refusal(id, &error)));
        }
        answers.finish()
    }

    /// Runs a batch until there is no more room for answers. Neighbouring writes run together, so that one batch of
    /// transactions is one admission and not a thousand; a read after a write sees what the write did.
    async fn run_batch(
        &self,
        entries: &[Entry<'_>],
        message: Option<&Message<'_>>,
        answers: &mut Answers,
    ) {
        for run in entries.chunk_by(|first, next| first.is_write() == next.is_write()) {
            let has_room = if let Some(sends) = sends_of(run) {
                let texts = send_all(&self.api, sends).await;
                answers.fill(stream::iter(texts.into_iter().map(Some))).await
            } else {
                let is_write = run.first().is_some_and(Entry::is_write);
                let width = if is_write { run.len() } else { BATCH_READ_WIDTH };
                let pending: Vec<_> =
                    run.iter().map(|entry| self.answer_entry(entry, message)).collect();
                answers.fill(stream::iter(pending).buffered(width)).await
            };
            if !has_room {
                return;
            }
        }
    }
}

impl<'a> Entry<'a> {
    /// Reads a request; `None` if it is not JSON.
    fn read(text: &'a [u8]) -> Option<Self> {
        #[derive(Deserialize)]
        struct Fields<'a> {
            #[serde(borrow)]
            jsonrpc: Cow<'a, str>,
            #[serde(borrow, default, deserialize_with = "deserialize_some")]
            id: Option<&'a RawValue>,
            #[serde(borrow)]
            method: Cow<'a, str>,
            #[serde(borrow, default)]
            params: Option<&'a RawValue>,
        }
        #[derive(Deserialize)]
        struct Id<'a> {
            #[serde(borrow)]
            id: &'a RawValue,
        }
        let is_id = |id: &&str| !id.starts_with(['{', '[']);
        if let Ok(Fields { jsonrpc, id, method, params }) = serde_json::from_slice(text)
            && jsonrpc == "2.0"
        {
            return Some(match id.map(RawValue::get) {
                Some(id) if is_id(&id) => Self::Call(Call { id, method, params }),
                Some(_) => Self::Invalid("null"),
                None => Self::Notification,
            });
        }
        let id = serde_json::from_slice::<Id<'_>>(text).ok().map(|fields| fields.id.get());
        if id.is_none() {
            serde_json::from_slice::<IgnoredAny>(text).ok()?;
        }
        Some(Self::Invalid(id.filter(is_id).unwrap_or("null")))
    }

    /// Reads a part of a batch.
    fn of(element: &'a RawValue) -> Self {
        Self::read(element.get().as_bytes()).unwrap_or(Self::Invalid("null"))
    }

    /// The id of its answer, if it gets one.
    fn id(&self) -> Option<&'a str> {
        match self {
            Self::Call(call) => Some(call.id),
            Self::Notification => None,
            Self::Invalid(id) => Some(id),
        }
    }

    fn is_write(&self) -> bool {
        matches!(self, Self::Call(call) if matches!(&*call.method, SEND | "eth_sendRawTransactionSync"))
    }
}

/// An id that is `null` is one.
fn deserialize_some<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<&'de RawValue>, D::Error> {
    <&RawValue>::deserialize(deserializer).map(Some)
}

/// The parts of a batch, and one more than it may have where it is too long: the rest is not read.
#[derive(Default)]
struct Elements<'a>(Vec<&'a RawValue>);

impl<'a> Elements<'a> {
    fn read(&mut self, text: &'a [u8]) -> serde_json::Result<()> {
        let mut deserializer = serde_json::Deserializer::from_slice(text);
        deserializer.deserialize_seq(self)?;
        deserializer.end()
    }
}

impl<'de> Visitor<'de> for &mut Elements<'de> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a batch")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<(), A::Error> {
        while let Some(element) = elements.next_element()? {
            self.0.push(element);
            if self.0.len() > RPC_BATCH_LEN_MAX as usize {
                return Err(A::Error::custom("batch too large"));
            }
        }
        Ok(())
    }
}

/// The answers to a batch, as one text.
struct Answers {
    text: String,
    /// Entries that are answered, notifications included.
    count: usize,
    bytes_max: usize,
    /// The text counts among what waits for this client while it grows.
    connection: Option<Arc<Connection>>,
    held: Option<MemoryReservation>,
}

impl Answers {
    fn new(bytes_max: usize, connection: Option<Arc<Connection>>) -> Self {
        Self { text: "[".to_owned(), count: 0, bytes_max, connection, held: None }
    }

    /// Takes answers until there is no room; then `false`.
    async fn fill(&mut self, answers: impl Stream<Item = Option<String>>) -> bool {
        let mut answers = pin!(answers);
        while let Some(answer) = answers.next().await {
            let bytes = self.text.len() + answer.as_ref().map_or(0, |answer| answer.len() + 1);
            let hold =
                |connection: &Arc<Connection>| connection.hold_growing(&mut self.held, bytes);
            if bytes > self.bytes_max || !self.connection.as_ref().is_none_or(hold) {
                return false;
            }
            self.add(answer);
        }
        true
    }

    fn add(&mut self, answer: Option<String>) {
        self.count += 1;
        if let Some(answer) = answer {
            self.text += if self.text.len() == 1 { "" } else { "," };
            self.text += &answer;
        }
    }

    /// `None` if nothing was to be answered.
    fn finish(mut self) -> Option<String> {
        self.text.push(']');
        (self.text.len() > 2).then_some(self.text)
    }
}

/// The answer to a call that succeeded.
fn success(id: &str, mut result: String) -> String {
    let head = [r#"{"jsonrpc":"2.0","id":"#, id, r#","result":"#].concat();
    // In place: results may be long.
    result.reserve_exact(head.len() + 1);
    result.insert_str(0, &head);
    result.push('}');
    result
}

/// The answer to a call that failed.
pub(crate) fn refusal(id: &str, error: &RpcError) -> String {
    let error = serde_json::to_string(error).expect("plain fields serialise");
    format!(r#"{{"jsonrpc":"2.0","id":{id},"error":{error}}}"#)
}

fn parse_error() -> String {
    refusal("null", &RpcError::new(PARSE_ERROR, "parse error"))
}

/// geth's answer to a batch that is too long: one error, with the id of the first call.
fn batch_limit_error(elements: &[&RawValue]) -> String {
    let call = elements.iter().find_map(|element| match Entry::of(element) {
        Entry::Call(call) => Some(call.id),
        _ => None,
    });
    let error = RpcError::new(INVALID_REQUEST, "batch too large");
    format!("[{}]", refusal(call.unwrap_or("null"), &error))
}

fn unsubscribe(message: &Message<'_>, params: Option<&RawValue>) -> Answer {
    let id = Args::parse(params, 1)?.required(0)?;
    json(&message.unsubscribe(&id), RPC_RESPONSE_BYTES_MAX)
}

/// The calls of a run that are all `eth_sendRawTransaction`: they go to the gateway as one.
fn sends_of<'b, 'a>(run: &'b [Entry<'a>]) -> Option<Vec<&'b Call<'a>>> {
    let call = |entry: &'b Entry<'a>| match entry {
        Entry::Call(call) if call.method == SEND => Some(call),
        _ => None,
    };
    if run.len() < 2 { None } else { run.iter().map(call).collect() }
}

/// Answers them, each as if it had been sent alone.
async fn send_all(api: &Arc<Api>, calls: Vec<&Call<'_>>) -> Vec<String> {
    let counted = CountedSends::start(calls.len());
    let arguments: Vec<RpcResult<Bytes>> =
        calls.iter().map(|call| Args::parse(call.params, 1)?.required(0)).collect();
    let raw = arguments.iter().flatten().cloned().collect();
    let mut verdicts = api.submit_all(raw).await.into_iter();
    let mut successes = 0;
    let answers = calls.into_iter().zip(arguments).map(|(call, argument)| {
        let verdict = argument.and_then(|_| {
            let verdict: Verdict = verdicts.next().unwrap_or(Err(crate::SubmitError::ShuttingDown));
            Ok(verdict?)
        });
        successes += u64::from(verdict.is_ok());
        match verdict {
            Ok(hash) => success(call.id, format!("\"{hash}\"")),
            Err(error) => refusal(call.id, &error),
        }
    });
    let answers = answers.collect();
    counted.end(successes);
    answers
}

/// The metrics of transactions that are submitted together.
pub(crate) struct CountedSends {
    count: usize,
    started: Instant,
}

impl CountedSends {
    pub(crate) fn start(count: usize) -> Self {
        counter!("blockraft_rpc_server_calls_started_total", "method" => SEND)
            .increment(count as u64);
        Self { count, started: Instant::now() }
    }

    pub(crate) fn end(self, successes: u64) {
        let duration = histogram!("blockraft_rpc_server_call_duration_seconds", "method" => SEND);
        duration.record_many(self.started.elapsed().as_secs_f64(), self.count);
        counter!("blockraft_rpc_server_calls_successful_total", "method" => SEND)
            .increment(successes);
        counter!("blockraft_rpc_server_calls_failed_total", "method" => SEND)
            .increment(self.count as u64 - successes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::connections::Connections;
    use blockraft_primitives::limits::RPC_WAITING_BYTES_MAX;

    #[tokio::test]
    async fn unfinished_batches_share_the_memory_of_their_port() {
        const MIB: usize = 1 << 20;
        let client = Connections::new(1, Default::default()).open().unwrap();
        let _others = client.0.hold(RPC_WAITING_BYTES_MAX - 3 * MIB).unwrap();
        let [mut first, mut second] =
            [(); 2].map(|()| Answers::new(9 * MIB, Some(client.0.clone())));
        let answer = || stream::iter([Some("0".repeat(2 * MIB))]);
        assert!(first.fill(answer()).await);
        assert!(!second.fill(answer()).await);
        first.finish();
        assert!(second.fill(answer()).await);
    }
}
