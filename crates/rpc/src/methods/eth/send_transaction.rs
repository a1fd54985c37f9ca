//! Methods that submit transactions. A hash is returned only once the transaction is in a committed
//! log entry that this member has.

use crate::{
    context::{
        RpcApi, head_event::HeadEvent, json_conversion, proxy_retry::is_retried_request,
        receipt_waits::report_receipt_wait, workers::ReadCostClass,
    },
    error::{RpcError, RpcResult, SEND_SYNC_NOT_READY_CODE, SEND_SYNC_TIMEOUT_CODE},
    methods::eth::transactions::ReceiptResponse,
    methods::{method_metadata::TX_SUBMISSION, registry::MethodRegistry},
};
use alloy_consensus::Transaction as _;
use alloy_primitives::{B256, Bytes, U64};
use blockraft_api::{
    HeadChange, Quantity, RequestDeadline, TX_LOG_TARGET, TxQueuedReason, TxStatus, TxSubmission,
    TxSubmitError, TxSubmitResult,
};
use blockraft_primitives::{
    SealedBlock,
    limits::{RPC_SEND_SYNC_TIMEOUT_MS_DEFAULT, RPC_SEND_SYNC_TIMEOUT_MS_MAX},
};
use blockraft_txpool::{TransactionPool, raw_transaction_hash};
use std::{sync::Arc, time::Duration};
use tokio::sync::{
    mpsc::{self, error::TrySendError},
    oneshot, watch,
};

pub(crate) const SEND_RAW_TRANSACTION_METHOD: &str = "eth_sendRawTransaction";
pub(crate) const SEND_RAW_TRANSACTION_SYNC_METHOD: &str = "eth_sendRawTransactionSync";

pub(crate) fn register(module: &mut MethodRegistry) {
    module.add_async(
        SEND_RAW_TRANSACTION_METHOD,
        TX_SUBMISSION,
        |api, (raw,): (Bytes,)| async move { Ok(api.submit_transaction(raw).await?) },
    );
    module.add_async(SEND_RAW_TRANSACTION_SYNC_METHOD, TX_SUBMISSION, send_raw_transaction_sync);
}

impl RpcApi {
    /// Submits a raw transaction to the leader, and waits until it is admitted to the pool or
    /// refused. Resubmitting a transaction also succeeds, whether it is still in the pool or
    /// already in a block.
    pub async fn submit_transaction(self: &Arc<Self>, raw: Bytes) -> TxSubmitResult {
        let mut verdicts = self.submit_transactions(vec![raw]).await;
        verdicts.pop().unwrap_or(Err(TxSubmitError::ShuttingDown))
    }

    /// Submits a batch of transactions and returns the admission result of each. The batch makes a
    /// single round trip to the gateway, which costs a tenth as much as separate calls.
    pub(crate) async fn submit_transactions(
        self: &Arc<Self>,
        raw_transactions: Vec<Bytes>,
    ) -> Vec<TxSubmitResult> {
        let verdicts = self.admit_client_transactions(raw_transactions).await;
        self.wait_for_inclusion(verdicts).await
    }

    /// Submits a transaction like [`Self::submit_transaction`], but never waits for its block. The
    /// caller does that, within the client's timeout.
    pub(crate) async fn submit_for_receipt(self: &Arc<Self>, raw: Bytes) -> TxSubmitResult {
        let mut verdicts = self.admit_client_transactions(vec![raw.clone()]).await;
        let verdict = verdicts.pop().unwrap_or(Err(TxSubmitError::ShuttingDown));
        if verdict.is_ok() {
            report_receipt_wait(raw);
        }
        verdict
    }

    /// Returns the admission results of transactions that a client has signed.
    async fn admit_client_transactions(
        self: &Arc<Self>,
        raw_transactions: Vec<Bytes>,
    ) -> Vec<TxSubmitResult> {
        let retried = if is_retried_request() { raw_transactions.clone() } else { Vec::new() };
        let mut verdicts = self.admit_transactions(raw_transactions, false).await;

        // The forwarder's earlier attempt may have reached the log, or may still do so.
        for (verdict, raw) in verdicts.iter_mut().zip(&retried) {
            if verdict.as_ref().is_err_and(TxSubmitError::is_temporary_refusal) {
                *verdict = Err(TxSubmitError::OutcomeUnknown { hash: raw_transaction_hash(raw) });
            }
        }
        verdicts
    }

    /// On a development chain that mines a block for each submission, waits until this node has the
    /// blocks of the admitted transactions, so that the client's next read sees them. It does not
    /// wait for transactions that are not executable yet.
    pub(crate) async fn wait_for_inclusion(
        self: &Arc<Self>,
        verdicts: Vec<TxSubmitResult>,
    ) -> Vec<TxSubmitResult> {
        if let Some(dev_chain_backend) = &self.dev_chain_backend
            && self.makes_instant_blocks()
        {
            let admitted = verdicts.iter().filter_map(|verdict| verdict.as_ref().ok().copied());
            let wait = self
                .wait_while_pending(admitted.collect(), dev_chain_backend.watch_applied_entries());
            // After the timeout, the remaining transactions stay in the pool.
            let _ = tokio::time::timeout(Duration::from_millis(RPC_SEND_SYNC_TIMEOUT_MS_MAX), wait)
                .await;
        }
        verdicts
    }

    async fn wait_while_pending(
        &self,
        mut admitted: Vec<B256>,
        mut progress: watch::Receiver<u64>,
    ) {
        loop {
            progress.mark_unchanged();
            {
                // Empty blocks lower the base fee at once for any fee cap that the chain admits.
                let (base_fee, blob_fee) = self.next_base_fees();
                let base_fee = self.backend.minimum_admission_fee().map_or(base_fee, u128::from);
                let fees = (base_fee, blob_fee);
                let pool = self.pool.read();
                admitted
                    .retain(|hash| pooled_tx_status(&pool, hash, fees) == Some(TxStatus::Pending));
                if let Some(fork_backend) = self.fork_backend() {
                    let deferred_senders = fork_backend.deferred_sender_reasons();
                    admitted.retain(|hash| {
                        pool.get_by_hash(hash)
                            .is_some_and(|(_, tx)| !deferred_senders.contains_key(&tx.signer()))
                    });
                }
            }

            if admitted.is_empty()
                || !self.makes_instant_blocks()
                || progress.changed().await.is_err()
            {
                return;
            }
        }
    }

    /// Returns whether a transaction is pooled or included, or why it will get no receipt.
    pub(crate) fn tx_status(&self, hash: &B256) -> RpcResult<TxStatus> {
        // The pool is read first: a transaction leaves it only once its block is visible.
        let status_in_pool = self.tx_status_in_pool(hash);
        Ok(match self.store.transaction_location(hash)? {
            Some(location) => TxStatus::Included { block_number: U64::from(location.block) },
            None => status_in_pool,
        })
    }

    /// Returns a transaction's status as far as the pool knows it.
    pub(crate) fn tx_status_in_pool(&self, hash: &B256) -> TxStatus {
        let fees = self.next_base_fees();
        let pool = self.pool.read();
        pooled_tx_status(&pool, hash, fees)
            .or_else(|| pool.removal_reason(hash).map(Into::into))
            .unwrap_or(TxStatus::Unknown)
    }

    /// Returns the next block's base fee and blob base fee.
    fn next_base_fees(&self) -> (u128, u128) {
        (self.next_base_fee().unwrap_or(0).into(), self.blob_base_fee())
    }

    /// Hands raw transactions to the gateway, which forwards them to the leader. Returns each one's
    /// admission result once they are in a committed log entry. For `needs_unused_nonce`, see
    /// [`TxSubmission::needs_unused_nonce`].
    pub(crate) async fn admit_transactions(
        self: &Arc<Self>,
        raw_transactions: Vec<Bytes>,
        needs_unused_nonce: bool,
    ) -> Vec<TxSubmitResult> {
        let mut logged_hashes = Vec::new();
        if tracing::enabled!(target: TX_LOG_TARGET, tracing::Level::DEBUG) {
            logged_hashes.extend(raw_transactions.iter().map(|raw| raw_transaction_hash(raw)));
        }
        for hash in &logged_hashes {
            tracing::debug!(target: TX_LOG_TARGET, %hash, is_retry = is_retried_request(), "received");
        }

        let verdicts = self.send_to_gateway(raw_transactions, needs_unused_nonce).await;
        for (hash, verdict) in logged_hashes.iter().zip(&verdicts) {
            match verdict {
                Ok(_) => tracing::debug!(target: TX_LOG_TARGET, %hash, "acknowledged"),
                // A string is logged with escapes. It may hold the text of an upstream node.
                Err(error) => {
                    tracing::debug!(target: TX_LOG_TARGET, %hash, error = error.to_string(), "not acknowledged")
                }
            }
        }
        verdicts
    }

    async fn send_to_gateway(
        self: &Arc<Self>,
        raw_transactions: Vec<Bytes>,
        needs_unused_nonce: bool,
    ) -> Vec<TxSubmitResult> {
        let count = raw_transactions.len();
        let refuse_all = |error: fn() -> TxSubmitError| (0..count).map(|_| Err(error())).collect();
        if raw_transactions.is_empty() {
            return Vec::new();
        }
        if crate::context::dev_method_auth::is_unauthenticated()
            && raw_transactions.iter().any(has_impersonated_sender)
        {
            return refuse_all(|| TxSubmitError::TestKeyRequired);
        }

        if let Some(fork_backend) = self.fork_backend()
            && let Err(error) =
                Box::pin(self.prefetch_upstream_state(&fork_backend, &raw_transactions)).await
        {
            return raw_transactions
                .iter()
                .map(|_| Err(TxSubmitError::ForkReadFailed(error.to_string())))
                .collect();
        }

        let Ok(_permits) = self.submission_permits.try_acquire_many(count as u32) else {
            return refuse_all(|| TxSubmitError::QueueFull);
        };
        if let Some(follow_backend) = self.backend.follow_backend()
            && let Some(verdicts) = follow_backend.forward_transactions(&raw_transactions).await
        {
            return verdicts;
        }

        let (result_sender, result_receiver) = oneshot::channel();
        match self.tx_submissions.try_send(TxSubmission {
            raw_transactions: raw_transactions.clone(),
            deadline: RequestDeadline::current(),
            needs_unused_nonce,
            result_sender,
        }) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => return refuse_all(|| TxSubmitError::QueueFull),
            Err(TrySendError::Closed(_)) => return refuse_all(|| TxSubmitError::ShuttingDown),
        }

        // A gateway that has stopped may have sent the transactions to the leader.
        let unknown =
            |raw: &Bytes| TxSubmitError::OutcomeUnknown { hash: raw_transaction_hash(raw) };
        result_receiver
            .await
            .unwrap_or_else(|_| raw_transactions.iter().map(unknown).map(Err).collect())
    }
}

/// Returns whether a transaction has the placeholder that stands for the signature of an
/// impersonated account.
fn has_impersonated_sender(raw: &Bytes) -> bool {
    let tx = <alloy_consensus::TxEnvelope as alloy_eips::Decodable2718>::decode_2718_exact(raw);
    tx.is_ok_and(|tx| blockraft_primitives::impersonated_sender(tx.signature()).is_some())
}

/// Submits a transaction and waits for its receipt (EIP-7966). The wait only watches blocks, so it
/// survives a leader change.
async fn send_raw_transaction_sync(
    api: Arc<RpcApi>,
    (raw, timeout): (Bytes, Option<Quantity>),
) -> RpcResult<ReceiptResponse> {
    let timeout_ms = receipt_timeout_ms(timeout);
    let raw_hash = raw_transaction_hash(&raw);
    let mut head_changes = api.head_history.updates.subscribe();

    let submission = api.submit_for_receipt(raw).await;
    if let Err(error @ (TxSubmitError::NoLeader { .. } | TxSubmitError::WritesStopped(_))) =
        &submission
    {
        return Err(RpcError::new(SEND_SYNC_NOT_READY_CODE, error.to_string()).with_data(&raw_hash));
    }

    // An instant block is announced before the verdict arrives, which saves a read of the store on
    // another thread.
    while let Ok(HeadChange::BlockAdded(block)) =
        head_changes.try_recv().map(|update| update.change)
    {
        if let Ok(hash) = submission
            && let Some(receipt) = receipt_in_block(&api, &block, hash)
        {
            return Ok(receipt);
        }
    }
    drop(head_changes);

    wait_for_receipt_with_timeout(&api, submission, timeout_ms).await
}

/// Returns how long a method that responds with a receipt waits for it.
pub(crate) fn receipt_timeout_ms(requested: Option<Quantity>) -> u64 {
    let requested_ms = requested.map(u64::from).filter(|ms| *ms > 0);
    requested_ms.unwrap_or(RPC_SEND_SYNC_TIMEOUT_MS_DEFAULT).min(RPC_SEND_SYNC_TIMEOUT_MS_MAX)
}

/// Waits for the receipt of a submitted transaction. One that was admitted gets its receipt or
/// EIP-7966's timeout, even behind a nonce gap: after a refusal, a client may pay again.
pub(crate) async fn wait_for_receipt_with_timeout(
    api: &Arc<RpcApi>,
    submission: TxSubmitResult,
    timeout_ms: u64,
) -> RpcResult<ReceiptResponse> {
    let hash = match submission {
        Ok(hash) | Err(TxSubmitError::NotAppliedInTime { hash }) => hash,
        Err(error) => return Err(error.into()),
    };

    // Subscribe before the first read, so that the block cannot be missed.
    let head_events = api.head_relay.subscribe(|_| true);
    // After `anvil_setNonce`, a pooled transaction may also have an earlier receipt.
    let is_pooled = api.pool.read().get_by_hash(&hash).is_some();
    if !is_pooled && let Some(receipt) = read_receipt(api, hash).await? {
        return Ok(receipt);
    }

    let receipt = wait_for_receipt(api, head_events, hash);
    tokio::time::timeout(Duration::from_millis(timeout_ms), receipt)
        .await
        .unwrap_or_else(|_| Err(receipt_timeout_error(api, hash, timeout_ms)))
}

/// Returns EIP-7966's timeout, with the cause if the pool knows it. A replacement or a drop does
/// not end the wait earlier, because a block that is already built may include the transaction.
fn receipt_timeout_error(api: &RpcApi, hash: B256, timeout_ms: u64) -> RpcError {
    let cause = match api.tx_status_in_pool(&hash) {
        TxStatus::Queued { reason: TxQueuedReason::NonceGap } => ": it waits for an earlier nonce",
        TxStatus::Queued { .. } => ": its fee cap is below the next block's fee",
        TxStatus::Replaced { by } => &format!(": it was replaced by {by}"),
        TxStatus::Dropped { .. } => ": it was dropped, and blockraft_txStatus has the reason",
        TxStatus::Pending | TxStatus::Included { .. } | TxStatus::Unknown => "",
    };
    let text = format!(
        "the transaction was added to the pool but was not included within {timeout_ms} ms{cause}"
    );
    RpcError::new(SEND_SYNC_TIMEOUT_CODE, text).with_data(&hash)
}

/// Waits for the block that includes the transaction.
async fn wait_for_receipt(
    api: &Arc<RpcApi>,
    mut head_events: mpsc::Receiver<Arc<HeadEvent>>,
    hash: B256,
) -> RpcResult<ReceiptResponse> {
    loop {
        let event = head_events.recv().await;
        let receipt = match event.as_ref().map(|event| &event.change) {
            Some(HeadChange::BlockAdded(block)) => receipt_in_block(api, block, hash),
            Some(HeadChange::BlocksUnwound(_)) => None,
            Some(HeadChange::StateTransferred) => read_receipt(api, hash).await?,
            // The queue has overflowed, so blocks were missed.
            None => {
                head_events = api.head_relay.subscribe(|_| true);
                read_receipt(api, hash).await?
            }
        };
        if let Some(receipt) = receipt {
            return Ok(receipt);
        }
    }
}

/// Returns the transaction's receipt, if the block includes it.
fn receipt_in_block(api: &RpcApi, block: &SealedBlock, hash: B256) -> Option<ReceiptResponse> {
    let index = block.transactions.iter().position(|tx| *tx.tx_hash() == hash)?;
    let first_log = block.first_log_index(index);
    let receipt = json_conversion::to_rpc_receipt(&api.chain_spec(), block, index, first_log);
    Some(api.receipt_response(&block.header, receipt))
}

async fn read_receipt(api: &Arc<RpcApi>, hash: B256) -> RpcResult<Option<ReceiptResponse>> {
    let reader = api.clone();
    api.workers
        .run_read_in_class(ReadCostClass::SingleTransaction, move |_| reader.receipt(&hash))
        .await
}

/// Returns the status of a transaction that is in the pool, given the next block's fees.
fn pooled_tx_status(pool: &TransactionPool, hash: &B256, fees: (u128, u128)) -> Option<TxStatus> {
    let (base_fee, blob_fee) = fees;
    let (_, tx) = pool.get_by_hash(hash)?;
    let reason = if pool.is_behind_nonce_gap(tx, base_fee) {
        TxQueuedReason::NonceGap
    } else if tx.max_fee_per_gas() < base_fee {
        TxQueuedReason::BaseFee
    } else if tx.max_fee_per_blob_gas().is_some_and(|fee_cap| fee_cap < blob_fee) {
        TxQueuedReason::BlobFee
    } else {
        return Some(TxStatus::Pending);
    };
    Some(TxStatus::Queued { reason })
}
