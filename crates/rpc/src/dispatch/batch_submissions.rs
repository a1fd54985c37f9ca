//! The submissions of a JSON-RPC batch that have started, and whose responses are not written yet.

use super::{InnerRpcService, entry_method_name, run_batch_entry};
use crate::{
    context::{
        RpcApi,
        receipt_waits::{ReceiptWait, ReceiptWaitListener},
    },
    methods::eth::{
        fork_prefetch::decode_with_sender, send_transaction::SEND_RAW_TRANSACTION_METHOD,
    },
    response::CallResponse,
};
use alloy_consensus::Transaction as _;
use alloy_eips::BlockId;
use alloy_primitives::{Address, B256};
use blockraft_api::{TxQueuedReason, TxStatus};
use blockraft_primitives::StateReader;
use blockraft_rpc_transport::request_parser::JsonRpcRequestEntry;
use blockraft_txpool::raw_transaction_hash;
use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use jsonrpsee::core::middleware::Batch;
use std::{collections::BTreeMap, pin::pin};
use tokio::sync::mpsc;

/// Runs a batch's submissions concurrently. Each is identified by its position in the batch.
pub(super) struct BatchSubmissions<'a> {
    api: &'a RpcApi,
    /// The running calls. Each returns its position and the responses from there on.
    running: FuturesUnordered<BoxFuture<'a, (usize, Vec<CallResponse>)>>,
    /// The running calls' transactions; `None` until a call waits for its receipt.
    awaited: BTreeMap<usize, Option<AwaitedTransaction>>,
    responses: BTreeMap<usize, CallResponse>,
    wait_sender: mpsc::Sender<ReceiptWait>,
    wait_receiver: mpsc::Receiver<ReceiptWait>,
}

/// An admitted transaction, for whose receipt a call waits.
#[derive(PartialEq, Eq)]
enum AwaitedTransaction {
    /// A transaction in this chain's pool.
    Pooled(B256),
    /// A transaction in the pool of the chain that this one follows.
    Forwarded { sender: Address, nonce: u64 },
}

impl<'a> BatchSubmissions<'a> {
    /// Creates the runner for a batch with `entry_count` entries.
    pub(super) fn new(api: &'a RpcApi, entry_count: usize) -> Self {
        let (wait_sender, wait_receiver) = mpsc::channel(entry_count.max(1));
        Self {
            api,
            running: FuturesUnordered::new(),
            awaited: BTreeMap::new(),
            responses: BTreeMap::new(),
            wait_sender,
            wait_receiver,
        }
    }

    /// Starts neighbouring submissions, the first of which is at position `first`.
    pub(super) fn start(
        &mut self,
        inner: &'a impl InnerRpcService,
        first: usize,
        entries: Vec<JsonRpcRequestEntry<'a>>,
    ) {
        if entries.iter().all(|entry| entry_method_name(entry) == SEND_RAW_TRANSACTION_METHOD) {
            let call = inner.batch(Batch::from(entries));
            self.running.push(call.map(move |responses| (first, responses)).boxed());
            self.awaited.insert(first, None);
            return;
        }

        for (index, entry) in (first..).zip(entries) {
            let listener = ReceiptWaitListener { index, sender: self.wait_sender.clone() };
            let call = listener.scope(run_batch_entry(inner, entry));
            self.running.push(call.map(move |response| (index, vec![response])).boxed());
            self.awaited.insert(index, None);
        }
    }

    /// Takes the response at a position, if its call has ended.
    pub(super) fn take_response(&mut self, index: usize) -> Option<CallResponse> {
        self.responses.remove(&index)
    }

    /// Waits until a call ends or begins to wait for its receipt. A call must be running.
    pub(super) async fn advance(&mut self) {
        tokio::select! {
            biased;
            ended = self.running.next() => {
                let (first, responses) = ended.expect("a call is running");
                self.awaited.remove(&first);
                self.responses.extend((first..).zip(responses));
            }
            Some(wait) = self.wait_receiver.recv() => self.record_wait(&wait),
        }
    }

    /// Runs `other`, while the submissions continue.
    pub(super) async fn run_beside<T>(&mut self, other: impl Future<Output = T>) -> T {
        let mut other = pin!(other);
        while !self.running.is_empty() {
            tokio::select! {
                biased;
                () = self.advance() => {}
                output = &mut other => return output,
            }
        }
        other.await
    }

    /// Waits for all calls, and returns the responses that were not taken, by position.
    pub(super) async fn finish(mut self) -> BTreeMap<usize, CallResponse> {
        while !self.running.is_empty() {
            self.advance().await;
        }
        self.responses
    }

    /// Returns whether all running calls wait for receipts, and one of them behind a nonce gap.
    /// Only a further submission can then end that wait.
    pub(super) fn waits_behind_nonce_gap(&self) -> bool {
        self.awaited.values().all(Option::is_some)
            && self.awaited.values().flatten().any(|tx| self.is_behind_nonce_gap(tx))
    }

    fn is_behind_nonce_gap(&self, tx: &AwaitedTransaction) -> bool {
        match *tx {
            AwaitedTransaction::Pooled(hash) => {
                self.api.tx_status_in_pool(&hash)
                    == TxStatus::Queued { reason: TxQueuedReason::NonceGap }
            }
            // The upstream's pool is unknown, so only the batch and the head can have the nonce.
            AwaitedTransaction::Forwarded { sender, nonce } => {
                let Some(previous_nonce) = nonce.checked_sub(1) else { return false };
                let previous = AwaitedTransaction::Forwarded { sender, nonce: previous_nonce };
                !self.awaited.values().flatten().any(|other| *other == previous)
                    && self.nonce_at_head(sender).is_some_and(|next| next < nonce)
            }
        }
    }

    fn nonce_at_head(&self, sender: Address) -> Option<u64> {
        let view = self.api.state_at(BlockId::latest()).ok()?.view;
        Some(view.account(sender).ok()?.unwrap_or_default().nonce)
    }

    fn record_wait(&mut self, wait: &ReceiptWait) {
        // The call may have ended since.
        let Some(awaited) = self.awaited.get_mut(&wait.index) else { return };
        *awaited = if self.api.backend.follow_backend().is_some() {
            decode_with_sender(&wait.raw_transaction)
                .map(|(sender, tx)| AwaitedTransaction::Forwarded { sender, nonce: tx.nonce() })
        } else {
            Some(AwaitedTransaction::Pooled(raw_transaction_hash(&wait.raw_transaction)))
        };
    }
}
