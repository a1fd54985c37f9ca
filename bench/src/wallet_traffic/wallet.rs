//! One wallet, which makes one payment at a time with the requests of its library.

use crate::{
    http_client::HttpEndpoint,
    rpc::{JsonRpcClient, JsonRpcError, JsonRpcErrorKind},
    workload_file::SignedTx,
    workload_generator::{UnsignedCall, sign_call},
};
use alloy_primitives::U64;
use alloy_signer_local::PrivateKeySigner;
use anyhow::bail;
use clap::ValueEnum;
use serde::{
    Deserialize, Serialize,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_json::{Value, json};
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

/// A method with its parameters.
type RpcCall = (&'static str, Value);

/// A client library, which determines the requests that prepare a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(super) enum WalletLibrary {
    /// One call of `eth_fillTransaction`.
    Viem,
    /// The chain id and the pending nonce; an estimate; the latest block and the fees.
    Ethers,
    /// The nonce, the fee history and an estimate, as cast also requests them.
    Alloy,
}

impl WalletLibrary {
    /// Returns the requests that precede the signing of `tx`. Each is one call or a batch.
    fn preparing_requests(self, tx: &Value) -> Vec<Vec<RpcCall>> {
        let nonce = |tag| ("eth_getTransactionCount", json!([tx["from"], tag]));
        match self {
            Self::Viem => vec![vec![("eth_fillTransaction", json!([tx]))]],
            Self::Ethers => vec![
                vec![("eth_chainId", json!([])), nonce("pending")],
                vec![("eth_estimateGas", json!([tx]))],
                vec![
                    ("eth_getBlockByNumber", json!(["latest", false])),
                    ("eth_gasPrice", json!([])),
                    ("eth_maxPriorityFeePerGas", json!([])),
                ],
            ],
            Self::Alloy => vec![
                vec![nonce("latest")],
                vec![("eth_feeHistory", json!(["0xa", "latest", [20]]))],
                vec![("eth_estimateGas", json!([tx, "pending"]))],
            ],
        }
    }
}

impl fmt::Display for WalletLibrary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().expect("no library is hidden").get_name())
    }
}

/// A wallet's account, and the calls that it pays for.
pub(super) struct WalletAccount {
    pub(super) key: PrivateKeySigner,
    pub(super) chain_id: u64,
    pub(super) first_nonce: u64,
    pub(super) calls: Vec<UnsignedCall>,
    /// Whether the calls can be made again after the last one.
    pub(super) repeats_calls: bool,
}

/// The results of all wallets of a run.
#[derive(Debug, Default)]
pub(super) struct WalletLog {
    /// The duration of each payment that has ended in the measured period.
    pub(super) latencies_us: Vec<u64>,
    /// Number of nonces that did not count the transaction whose receipt had just been read.
    pub(super) stale_reads: u64,
    /// Number of errors by their text.
    pub(super) errors: BTreeMap<String, u64>,
}

impl fmt::Display for WalletLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let payments = self.latencies_us.len();
        let errors: u64 = self.errors.values().sum();
        write!(f, "{payments} payments, {} stale reads, {errors} errors", self.stale_reads)
    }
}

#[derive(Debug, Deserialize)]
struct ReceiptStatus {
    status: U64,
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
        let calls = account.calls.iter().cycle().take(call_count);
        for (nonce, call) in (account.first_nonce..).zip(calls) {
            let tx = sign_call(&account.key, account.chain_id, nonce, call.clone());
            let started_at = Instant::now();
            let is_paid = self.pay(call, &tx).await.is_some();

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

    /// Makes one payment. Returns `None` after an error that has ended it.
    async fn pay(&mut self, call: &UnsignedCall, tx: &SignedTx) -> Option<()> {
        for request in self.library.preparing_requests(&call.to_rpc_request(tx.from)) {
            self.request::<IgnoredAny>(&request).await?;
        }
        self.submit(tx).await?;
        if self.wait_for_receipt(tx).await?.status.is_zero() {
            self.record_error("a transaction has reverted");
            return None;
        }

        let read = [("eth_getTransactionCount", json!([tx.from, "latest"]))];
        if self.request::<U64>(&read).await? <= U64::from(tx.nonce) {
            self.log.send_modify(|log| log.stale_reads += 1);
        }
        Some(())
    }

    async fn submit(&mut self, tx: &SignedTx) -> Option<()> {
        let method = "eth_sendRawTransaction";
        let mut is_retry = false;
        while let Err(error) = self.client.call::<IgnoredAny>(method, json!([tx.raw])).await {
            let kind = error.downcast_ref().map(JsonRpcError::kind);
            if is_retry && kind == Some(JsonRpcErrorKind::Duplicate) {
                break;
            }
            self.back_off(method, &error).await?;
            is_retry = true;
        }
        Some(())
    }

    async fn wait_for_receipt(&mut self, tx: &SignedTx) -> Option<ReceiptStatus> {
        let poll = [("eth_getTransactionReceipt", json!([tx.hash]))];
        while Instant::now() < self.measured_period.end + LAST_RECEIPT_TIMEOUT {
            if let Some(receipt) = self.request(&poll).await? {
                return Some(receipt);
            }
            sleep(POLL_INTERVAL).await;
        }
        self.record_error("an acknowledged transaction has no receipt");
        None
    }

    /// Returns the result of the request's last call, or `None` if it fails until the run ends.
    async fn request<T: DeserializeOwned>(&mut self, calls: &[RpcCall]) -> Option<T> {
        loop {
            let error = match self.client.call_methods(calls).await {
                Ok(mut results) => return results.pop(),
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
    use crate::funded_accounts::stress_accounts;
    use alloy_primitives::U256;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    /// Responds to one connection's requests with these members of a response, in order.
    async fn serve(listener: TcpListener, responses: &[&str]) {
        let (mut stream, _) = listener.accept().await.unwrap();
        for response in responses {
            assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
            let body = format!(r#"{{"id":0,{response}}}"#);
            let text = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
            stream.write_all(text.as_bytes()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn payment_counts_stale_nonces_errors_and_reverts() {
        let null = r#""result":null"#;
        let receipt = r#""result":{"status":"0x1"}"#;
        let reverted = r#""result":{"status":"0x0"}"#;
        let [old_nonce, new_nonce] = [r#""result":"0x5""#, r#""result":"0x6""#];
        let no_leader = r#""error":{"code":-32002,"message":"no leader"}"#;
        let known = r#""error":{"code":-32000,"message":"already known"}"#;
        let key = &stress_accounts(1)[0];
        let call = UnsignedCall::funding(key.address(), U256::ZERO);
        let tx = sign_call(key, 1, 5, call.clone());

        // The columns are whether it paid, the stale reads, and the errors.
        for (responses, expected) in [
            (vec![null, null, null, receipt, new_nonce], (true, 0, 0)),
            (vec![null, null, receipt, old_nonce], (true, 1, 0)),
            (vec![null, no_leader, known, receipt, new_nonce], (true, 0, 1)),
            (vec![null, null, reverted], (false, 0, 1)),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let endpoint = HttpEndpoint::localhost(listener.local_addr().unwrap().port());
            let period = Instant::now()..Instant::now() + Duration::from_secs(30);
            let mut wallet = Wallet::new(WalletLibrary::Viem, endpoint, period, Default::default());
            let (paid, ()) = tokio::join!(wallet.pay(&call, &tx), serve(listener, &responses));
            let log = wallet.log.borrow();
            let errors: u64 = log.errors.values().sum();
            assert_eq!((paid.is_some(), log.stale_reads, errors), expected, "{responses:?}");
        }
    }
}
