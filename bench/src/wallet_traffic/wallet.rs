//! One wallet, which makes one payment at a time with the requests of its library.

use super::library::{RpcCall, WalletLibrary};
use alloy_primitives::U64;
use alloy_signer_local::PrivateKeySigner;
use anyhow::bail;
use blockraft_harness::{
    http_client::HttpEndpoint,
    rpc::{JsonRpcClient, JsonRpcError, JsonRpcErrorKind},
    workload_file::SignedTx,
    workload_generator::{UnsignedCall, sign_call, sign_call_with},
};
use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_json::{json, value::RawValue};
use std::{
    collections::BTreeMap,
    fmt,
    ops::Range,
    time::{Duration, Instant},
};
use tokio::{sync::watch, time::sleep};

/// The interval between polls for a receipt, and before a failed request is repeated.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long after the end of a run a wallet waits for its last receipt.
const LAST_RECEIPT_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of different error texts that are counted separately.
const ERROR_TEXT_COUNT_MAX: usize = 10;

/// A wallet's account, and the calls that it pays for.
pub(super) struct WalletAccount {
    pub(super) key: PrivateKeySigner,
    pub(super) chain_id: u64,
    pub(super) first_nonce: u64,
    pub(super) calls: Vec<UnsignedCall>,
    /// Whether the calls can be made again after the last one.
    pub(super) repeats_calls: bool,
    /// With `--prepared`, the transactions of the first pass through `calls`.
    pub(super) prepared_txs: Option<Vec<SignedTx>>,
}

impl WalletAccount {
    /// Signs each call ahead of the run, with the workload's gas limit and fees.
    pub(super) fn prepare_txs(&mut self) {
        self.prepared_txs = Some((0..self.calls.len()).map(|index| self.sign(index)).collect());
    }

    /// Returns the transaction of the payment with this index, unless it depends on responses.
    fn prepared_tx(&self, index: usize) -> Option<SignedTx> {
        let signed = self.prepared_txs.as_ref()?.get(index);
        Some(signed.cloned().unwrap_or_else(|| self.sign(index)))
    }

    fn call(&self, index: usize) -> &UnsignedCall {
        &self.calls[index % self.calls.len()]
    }

    fn sign(&self, index: usize) -> SignedTx {
        let nonce = self.first_nonce + index as u64;
        sign_call(&self.key, self.chain_id, nonce, self.call(index).clone())
    }
}

/// The results of all wallets of a run.
#[derive(Debug, Default)]
pub(super) struct WalletLog {
    /// The duration of each payment that has ended in the measured period.
    pub(super) latencies_us: Vec<u64>,
    /// Number of transactions that have a receipt, including those outside the measured period.
    pub(super) mined_txs: u64,
    /// Number of those that have failed, by the selector of the function that they call.
    pub(super) failed_txs: BTreeMap<String, u64>,
    /// Number of nonces that did not count the transaction whose receipt had just been read.
    pub(super) stale_reads: u64,
    /// Number of errors by their text.
    pub(super) errors: BTreeMap<String, u64>,
}

impl fmt::Display for WalletLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let payments = self.latencies_us.len();
        let errors: u64 = self.errors.values().sum();
        let failed: u64 = self.failed_txs.values().sum();
        write!(
            f,
            "{payments} payments, {failed} failed, {} stale reads, {errors} errors",
            self.stale_reads
        )
    }
}

#[derive(Debug, Deserialize)]
struct ReceiptStatus {
    status: U64,
}

/// The node's final response to a transaction.
#[derive(Debug, PartialEq, Eq)]
enum SubmissionOutcome {
    Accepted,
    Refused,
}

/// A client with one connection. It counts and repeats a failed request until the run ends.
#[derive(Debug)]
pub(super) struct Wallet {
    library: WalletLibrary,
    client: JsonRpcClient,
    measured_period: Range<Instant>,
    log: watch::Sender<WalletLog>,
}

impl Wallet {
    pub(super) fn new(
        library: WalletLibrary,
        endpoint: HttpEndpoint,
        measured_period: Range<Instant>,
        log: watch::Sender<WalletLog>,
    ) -> Self {
        Self { library, client: JsonRpcClient::new(endpoint), measured_period, log }
    }

    /// Pays from `delay` on until the measured period ends. It completes its last payment, so that
    /// the next run finds no pending transaction.
    pub(super) async fn run(
        mut self,
        account: WalletAccount,
        delay: Duration,
    ) -> anyhow::Result<()> {
        sleep(delay).await;
        let call_count = if account.repeats_calls { usize::MAX } else { account.calls.len() };
        for index in 0..call_count {
            let started_at = Instant::now();
            let is_paid = self.pay(&account, index).await.is_some();

            let now = Instant::now();
            if now >= self.measured_period.end {
                return Ok(());
            }
            if is_paid && now >= self.measured_period.start {
                let latency_us = (now - started_at).as_micros() as u64;
                self.log.send_modify(|log| log.latencies_us.push(latency_us));
            }
        }
        bail!("a wallet has used up its {} calls: raise --count", account.calls.len())
    }

    /// Makes one payment. Returns `None` if its transaction has failed, or an error has ended it.
    async fn pay(&mut self, account: &WalletAccount, index: usize) -> Option<()> {
        let call = account.call(index);
        let tx = loop {
            let results = self.send_preparing_requests(account, call).await?;
            let tx = match account.prepared_tx(index) {
                Some(tx) => tx,
                None => match self.library.parse_parameters(&results) {
                    Ok(parameters) => {
                        sign_call_with(&account.key, account.chain_id, parameters, call.clone())
                    }
                    Err(error) => {
                        self.back_off("unusable response", &error).await?;
                        continue;
                    }
                },
            };
            if self.submit(&tx).await? == SubmissionOutcome::Accepted {
                break tx;
            }
        };

        let receipt = self.wait_for_receipt(&tx).await?;
        self.log.send_modify(|log| log.mined_txs += 1);
        if receipt.status.is_zero() {
            self.log
                .send_modify(|log| *log.failed_txs.entry(call.selector_hex()).or_default() += 1);
            return None;
        }

        let read = [("eth_getTransactionCount", json!([tx.from, "latest"]))];
        if self.request::<U64>(&read).await?.pop()? <= U64::from(tx.nonce) {
            self.log.send_modify(|log| log.stale_reads += 1);
        }
        Some(())
    }

    async fn send_preparing_requests(
        &mut self,
        account: &WalletAccount,
        call: &UnsignedCall,
    ) -> Option<Vec<Box<RawValue>>> {
        let mut results = Vec::new();
        for request in self.library.preparing_requests(&call.to_rpc_request(account.key.address()))
        {
            results.append(&mut self.request(&request).await?);
        }
        Some(results)
    }

    /// Sends a transaction. After an attempt that may take effect, it repeats the same transaction
    /// until that is accepted, because a new one could pay twice.
    async fn submit(&mut self, tx: &SignedTx) -> Option<SubmissionOutcome> {
        let method = "eth_sendRawTransaction";
        let mut is_retry = false;
        while let Err(error) = self.client.call::<IgnoredAny>(method, json!([tx.raw])).await {
            let kind = error.downcast_ref().map(JsonRpcError::kind);
            if is_retry && kind == Some(JsonRpcErrorKind::Duplicate) {
                break;
            }

            self.back_off(method, &error).await?;
            if !is_retry && kind.is_some_and(|kind| kind != JsonRpcErrorKind::Transient) {
                return Some(SubmissionOutcome::Refused);
            }
            is_retry = true;
        }
        Some(SubmissionOutcome::Accepted)
    }

    async fn wait_for_receipt(&mut self, tx: &SignedTx) -> Option<ReceiptStatus> {
        let poll = [("eth_getTransactionReceipt", json!([tx.hash]))];
        while Instant::now() < self.measured_period.end + LAST_RECEIPT_TIMEOUT {
            if let Some(receipt) = self.request(&poll).await?.pop()? {
                return Some(receipt);
            }
            sleep(POLL_INTERVAL).await;
        }
        self.record_error("an acknowledged transaction has no receipt");
        None
    }

    /// Returns the results of the request's calls, or `None` if it fails until the run ends.
    async fn request<T: DeserializeOwned>(&mut self, calls: &[RpcCall]) -> Option<Vec<T>> {
        loop {
            let error = match self.client.call_methods(calls).await {
                Ok(results) => return Some(results),
                Err(error) => error,
            };
            self.back_off(calls[0].0, &error).await?;
        }
    }

    /// Counts an error, and waits for the next attempt. Returns `None` if the run has ended.
    async fn back_off(&self, method: &str, error: &anyhow::Error) -> Option<()> {
        self.record_error(&format!("{method}: {}", error.root_cause()));
        sleep(POLL_INTERVAL).await;
        (Instant::now() < self.measured_period.end).then_some(())
    }

    fn record_error(&self, text: &str) {
        self.log.send_modify(|log| {
            let is_listed =
                log.errors.len() < ERROR_TEXT_COUNT_MAX || log.errors.contains_key(text);
            let text = if is_listed { text } else { "other errors" };
            *log.errors.entry(text.to_owned()).or_default() += 1;
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::U256;
    use blockraft_harness::{funded_accounts::stress_accounts, workload_generator::TxParameters};
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    const FILLED: &str = r#""result":{"tx":{"nonce":"0x5","gas":"0x6000","maxFeePerGas":"0x9","maxPriorityFeePerGas":"0x2"}}"#;
    const NULL: &str = r#""result":null"#;
    const RECEIPT: &str = r#""result":{"status":"0x1"}"#;
    const NEW_NONCE: &str = r#""result":"0x6""#;

    fn account() -> WalletAccount {
        let key = stress_accounts(1).remove(0);
        let calls = vec![UnsignedCall::funding(key.address(), U256::ZERO)];
        WalletAccount {
            key,
            chain_id: 1,
            first_nonce: 2,
            calls,
            repeats_calls: true,
            prepared_txs: None,
        }
    }

    /// Responds to one connection's requests with these members of a response, in order. Returns
    /// the text of the requests.
    async fn serve(listener: TcpListener, responses: &[&str]) -> String {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut requests = Vec::with_capacity(1 << 16);
        for response in responses {
            assert!(stream.read_buf(&mut requests).await.unwrap() > 0);
            let body = format!(r#"{{"id":0,{response}}}"#);
            let text = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
            stream.write_all(text.as_bytes()).await.unwrap();
        }
        String::from_utf8(requests).unwrap()
    }

    /// Makes one payment, and returns the summary of the log and the text of the requests.
    async fn pay(account: &WalletAccount, index: usize, responses: &[&str]) -> (String, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = HttpEndpoint::localhost(listener.local_addr().unwrap().port());
        let period = Instant::now()..Instant::now() + Duration::from_secs(30);
        let mut wallet = Wallet::new(WalletLibrary::Viem, endpoint, period, Default::default());
        let (paid, requests) = tokio::join!(wallet.pay(account, index), serve(listener, responses));
        let mut log = wallet.log.send_replace(WalletLog::default());
        if paid.is_some() {
            log.latencies_us.push(0);
        }
        (log.to_string(), requests)
    }

    #[tokio::test]
    async fn payment_counts_stale_nonces_errors_and_failed_transactions() {
        let failed = r#""result":{"status":"0x0"}"#;
        let old_nonce = r#""result":"0x5""#;
        let no_leader = r#""error":{"code":-32002,"message":"no leader"}"#;
        let known = r#""error":{"code":-32000,"message":"already known"}"#;
        let underpriced = r#""error":{"code":-32000,"message":"transaction underpriced"}"#;
        let paid_after_error = "1 payments, 0 failed, 0 stale reads, 1 errors";

        for (responses, expected) in [
            (
                vec![FILLED, NULL, NULL, RECEIPT, NEW_NONCE],
                "1 payments, 0 failed, 0 stale reads, 0 errors",
            ),
            (
                vec![FILLED, NULL, RECEIPT, old_nonce],
                "1 payments, 0 failed, 1 stale reads, 0 errors",
            ),
            (vec![FILLED, NULL, failed], "0 payments, 1 failed, 0 stale reads, 0 errors"),
            (vec![FILLED, no_leader, known, RECEIPT, NEW_NONCE], paid_after_error),
            (vec![FILLED, underpriced, FILLED, NULL, RECEIPT, NEW_NONCE], paid_after_error),
            (vec![NULL, FILLED, NULL, RECEIPT, NEW_NONCE], paid_after_error),
        ] {
            let (summary, _) = pay(&account(), 0, &responses).await;
            assert_eq!(summary, expected, "{responses:?}");
        }
    }

    #[tokio::test]
    async fn wallet_signs_the_given_parameters_unless_its_transactions_are_prepared() {
        let responses = [FILLED, NULL, RECEIPT, NEW_NONCE];
        let mut account = account();
        let call = account.calls[0].clone();
        let given = TxParameters {
            nonce: 5,
            gas_limit: 0x6000,
            max_fee_per_gas: 9,
            max_priority_fee_per_gas: 2,
        };
        let (_, requests) = pay(&account, 0, &responses).await;
        assert!(requests.contains(&sign_call_with(&account.key, 1, given, call.clone()).raw));

        account.prepare_txs();
        for (index, nonce) in [(0, 2), (1, 3)] {
            let (_, requests) = pay(&account, index, &responses).await;
            assert!(requests.contains(&sign_call(&account.key, 1, nonce, call.clone()).raw));
        }
    }
}
