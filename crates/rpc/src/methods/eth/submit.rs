//! Methods that submit transactions. A hash is returned only once the transaction is in a committed
//! log entry that this member has.

use crate::{
    context::{api::Api, convert, head_event::HeadEvent, workers::ReadClass},
    error::{RpcError, RpcResult, SYNC_NOT_READY, SYNC_TIMEOUT},
    methods::{declaration::SUBMISSION, module::Module},
};
use alloy_consensus::Transaction as _;
use alloy_primitives::{B256, Bytes, U64};
use alloy_rpc_types_eth::TransactionReceipt;
use blockraft_api::{
    Deadline, HeadChange, Quantity, QueueReason, Submission, SubmitError, TxStatus, Verdict,
};
use blockraft_primitives::{
    SealedBlock,
    limits::{RPC_SYNC_TIMEOUT_DEFAULT_MS, RPC_SYNC_TIMEOUT_MAX_MS},
};
use blockraft_txpool::{Pool, hash_of};
use std::{sync::Arc, time::Duration};
use tokio::sync::{
    mpsc::{self, error::TrySendError},
    oneshot, watch,
};

pub(crate) const SEND_RAW: &str = "eth_sendRawTransaction";
pub(crate) const SEND_RAW_SYNC: &str = "eth_sendRawTransactionSync";

pub(crate) fn register(module: &mut Module) {
    module.add_async(SEND_RAW, SUBMISSION, |api, (raw,): (Bytes,)| async move {
        Ok(api.submit(raw).await?)
    });
    module.add_async(SEND_RAW_SYNC, SUBMISSION, send_sync);
}

impl Api {
    /// Submits a raw transaction to the gateway and waits for the verdict. Resubmitting a
    /// transaction also succeeds, whether it is still in the pool or already in a block.
    pub(crate) async fn submit(self: &Arc<Self>, raw: Bytes) -> Verdict {
        let mut verdicts = self.submit_all(vec![raw]).await;
        verdicts.pop().unwrap_or(Err(SubmitError::ShuttingDown))
    }

    /// Submits a batch of transactions and returns one verdict for each. The batch makes a single
    /// round trip to the gateway, which costs a tenth as much as separate calls.
    pub(crate) async fn submit_all(self: &Arc<Self>, raw: Vec<Bytes>) -> Vec<Verdict> {
        self.wait_for_inclusion(self.admit_all(raw).await).await
    }

    /// On a development chain with instant blocks, waits until this node has the blocks of the
    /// admitted transactions, so that the client's next read sees them. It does not wait for
    /// transactions that are not executable yet.
    pub(crate) async fn wait_for_inclusion(
        self: &Arc<Self>,
        verdicts: Vec<Verdict>,
    ) -> Vec<Verdict> {
        if let Some(development) = self.development.as_ref().filter(|_| self.makes_instant_blocks())
        {
            let admitted = verdicts.iter().filter_map(|verdict| verdict.as_ref().ok().copied());
            let wait = self.wait_for_blocks(admitted.collect(), development.progress());
            // After the timeout, the remaining transactions stay in the pool.
            let _ =
                tokio::time::timeout(Duration::from_millis(RPC_SYNC_TIMEOUT_MAX_MS), wait).await;
        }
        verdicts
    }

    async fn wait_for_blocks(&self, mut admitted: Vec<B256>, mut progress: watch::Receiver<u64>) {
        loop {
            progress.mark_unchanged();
            {
                let fees = self.next_fees();
                let pool = self.pool.read();
                admitted.retain(|hash| pooled_status(&pool, hash, fees) == Some(TxStatus::Pending));
                if let Some(held) = self.fork().map(|base| base.held()) {
                    admitted.retain(|hash| {
                        pool.by_hash(hash).is_some_and(|(_, tx)| !held.contains_key(&tx.signer()))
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
        let (pooled, departure) = {
            let fees = self.next_fees();
            let pool = self.pool.read();
            (pooled_status(&pool, hash, fees), pool.departure(hash))
        };
        Ok(match self.store.transaction(hash)? {
            Some(location) => TxStatus::Included { block_number: U64::from(location.block) },
            None => pooled.or_else(|| departure.map(Into::into)).unwrap_or(TxStatus::Unknown),
        })
    }

    /// Returns the next block's base fee and blob base fee.
    fn next_fees(&self) -> (u128, u128) {
        (self.next_base_fee().unwrap_or(0).into(), self.blob_base_fee())
    }

    /// Hands raw transactions to the gateway. Returns a verdict on each once they are in a
    /// committed entry.
    pub(crate) async fn admit_all(self: &Arc<Self>, raw: Vec<Bytes>) -> Vec<Verdict> {
        let count = raw.len();
        let refuse_all = |error: fn() -> SubmitError| (0..count).map(|_| Err(error())).collect();
        if raw.is_empty() {
            return Vec::new();
        }
        if crate::context::guests::is_guest() && raw.iter().any(is_impersonated) {
            return refuse_all(|| SubmitError::NeedsKey);
        }
        if let Some(base) = self.fork()
            && let Err(error) = Box::pin(self.prefetch(&base, &raw)).await
        {
            return raw.iter().map(|_| Err(SubmitError::Upstream(error.to_string()))).collect();
        }
        let (reply, verdicts) = oneshot::channel();
        let Ok(_permits) = self.submission_room.try_acquire_many(count as u32) else {
            return refuse_all(|| SubmitError::Busy);
        };
        if let Some(follower) = self.backend.follower()
            && let Some(verdicts) = follower.send(&raw).await
        {
            return verdicts;
        }
        match self.submissions.try_send(Submission { raw, deadline: Deadline::current(), reply }) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => return refuse_all(|| SubmitError::Busy),
            Err(TrySendError::Closed(_)) => return refuse_all(|| SubmitError::ShuttingDown),
        }
        verdicts.await.unwrap_or_else(|_| refuse_all(|| SubmitError::ShuttingDown))
    }
}

/// Returns whether a transaction has the placeholder that stands for the signature of an
/// impersonated account.
fn is_impersonated(raw: &Bytes) -> bool {
    let tx = <alloy_consensus::TxEnvelope as alloy_eips::Decodable2718>::decode_2718_exact(raw);
    tx.is_ok_and(|tx| blockraft_primitives::impersonated_sender(tx.signature()).is_some())
}

/// Submits a transaction and waits for its receipt (EIP-7966). The wait only watches blocks, so it
/// survives a leader change.
async fn send_sync(
    api: Arc<Api>,
    (raw, timeout): (Bytes, Option<Quantity>),
) -> RpcResult<TransactionReceipt> {
    let timeout_ms = sync_timeout_ms(timeout);
    let raw_hash = hash_of(&raw);
    let mut heads = api.heads.subscribe();
    let hash = match api.submit(raw).await {
        Ok(hash) => hash,
        Err(error @ SubmitError::NoLeader { .. }) => {
            return Err(RpcError::new(SYNC_NOT_READY, error.to_string()).with_data(&raw_hash));
        }
        Err(error) => return Err(error.into()),
    };
    // An instant block is announced before the verdict arrives, which saves a read of the store on
    // another thread.
    while let Ok(HeadChange::Added(block)) = heads.try_recv() {
        if let Some(receipt) = receipt_in(&api, &block, hash) {
            return Ok(receipt);
        }
    }
    drop(heads);
    receipt_within(&api, hash, timeout_ms).await
}

/// Returns how long a method that responds with a receipt waits for it.
pub(crate) fn sync_timeout_ms(requested: Option<Quantity>) -> u64 {
    let requested_ms = requested.map(u64::from).filter(|ms| *ms > 0);
    requested_ms.unwrap_or(RPC_SYNC_TIMEOUT_DEFAULT_MS).min(RPC_SYNC_TIMEOUT_MAX_MS)
}

/// Waits for the receipt of an admitted transaction. Returns EIP-7966's error if no block includes
/// it within `timeout_ms`.
pub(crate) async fn receipt_within(
    api: &Arc<Api>,
    hash: B256,
    timeout_ms: u64,
) -> RpcResult<TransactionReceipt> {
    // Subscribe before the first read, so that the block cannot be missed.
    let heads = api.head_relay.subscribe(|_| true);
    if let Some(receipt) = read_receipt(api, hash).await? {
        return Ok(receipt);
    }
    let fees = api.next_fees();
    let status = pooled_status(&api.pool.read(), &hash, fees);
    if status == Some(TxStatus::Queued { reason: QueueReason::NonceGap }) {
        let text = "the transaction was added to the pool but waits for an earlier nonce";
        return Err(RpcError::new(SYNC_NOT_READY, text).with_data(&hash));
    }
    match tokio::time::timeout(
        Duration::from_millis(timeout_ms),
        wait_for_receipt(api, heads, hash),
    )
    .await
    {
        Ok(result) => result,
        Err(_) => {
            let text = format!(
                "the transaction was added to the pool but was not included within {timeout_ms} ms"
            );
            Err(RpcError::new(SYNC_TIMEOUT, text).with_data(&hash))
        }
    }
}

/// Waits for the block that includes the transaction.
async fn wait_for_receipt(
    api: &Arc<Api>,
    mut heads: mpsc::Receiver<Arc<HeadEvent>>,
    hash: B256,
) -> RpcResult<TransactionReceipt> {
    loop {
        let event = heads.recv().await;
        let receipt = match event.as_ref().map(|event| &event.change) {
            Some(HeadChange::Added(block)) => receipt_in(api, block, hash),
            Some(HeadChange::Removed(_)) => None,
            Some(HeadChange::Jumped { .. }) => read_receipt(api, hash).await?,
            // The queue has overflowed, so blocks were missed.
            None => {
                heads = api.head_relay.subscribe(|_| true);
                read_receipt(api, hash).await?
            }
        };
        if let Some(receipt) = receipt {
            return Ok(receipt);
        }
    }
}

/// Returns the transaction's receipt, if the block includes it.
fn receipt_in(api: &Api, block: &SealedBlock, hash: B256) -> Option<TransactionReceipt> {
    let index = block.transactions.iter().position(|tx| *tx.tx_hash() == hash)?;
    Some(convert::receipt(&api.spec(), block, index, block.first_log_index(index)))
}

async fn read_receipt(api: &Arc<Api>, hash: B256) -> RpcResult<Option<TransactionReceipt>> {
    let reader = api.clone();
    api.workers.read_as(ReadClass::Excerpt, move |_| reader.receipt(&hash)).await
}

/// Returns the status of a transaction that is in the pool, given the next block's fees.
fn pooled_status(pool: &Pool, hash: &B256, fees: (u128, u128)) -> Option<TxStatus> {
    let (base_fee, blob_fee) = fees;
    let (_, tx) = pool.by_hash(hash)?;
    let reason = if pool.is_behind_gap(tx, base_fee) {
        QueueReason::NonceGap
    } else if tx.max_fee_per_gas() < base_fee {
        QueueReason::BaseFee
    } else if tx.max_fee_per_blob_gas().is_some_and(|fee_cap| fee_cap < blob_fee) {
        QueueReason::BlobFee
    } else {
        return Some(TxStatus::Pending);
    };
    Some(TxStatus::Queued { reason })
}
