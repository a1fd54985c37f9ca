//! Sending transactions. An answer with a hash means: the transaction is in a committed log entry.

use crate::{
    context::api::Api,
    error::{RpcError, RpcResult, SYNC_NOT_READY, SYNC_TIMEOUT},
    methods::module::Module,
};
use alloy_consensus::Transaction as _;
use alloy_primitives::{B256, Bytes, map::B256Set};
use alloy_rpc_types_eth::TransactionReceipt;
use blockraft_api::{HeadChange, Quantity, Role, Submission, SubmitError, Verdict};
use blockraft_primitives::limits::{RPC_SYNC_TIMEOUT_DEFAULT_MS, RPC_SYNC_TIMEOUT_MAX_MS};
use blockraft_protocol::hash_of;
use std::{sync::Arc, time::Duration};
use tokio::sync::{
    broadcast::{self, error::RecvError},
    mpsc::error::TrySendError,
    oneshot, watch,
};

pub(crate) const SEND_RAW: &str = "eth_sendRawTransaction";
pub(crate) const SEND_RAW_SYNC: &str = "eth_sendRawTransactionSync";

pub(crate) fn register(module: &mut Module) {
    module.add_async(SEND_RAW, |api, (raw,): (Bytes,)| async move { Ok(api.submit(raw).await?) });
    module.add_async(SEND_RAW_SYNC, send_sync);
}

impl Api {
    /// Hands a raw transaction to the gateway and waits for its verdict. The same transaction sent again
    /// is the same success, whether it waits in the pool or is in a block by now.
    pub(crate) async fn submit(self: &Arc<Self>, raw: Bytes) -> Verdict {
        let mut verdicts = self.submit_all(vec![raw]).await;
        verdicts.pop().unwrap_or(Err(SubmitError::ShuttingDown))
    }

    /// Likewise for the transactions of one batch: one verdict each. They go to the gateway as one and
    /// come back as one, which costs a tenth of as many calls.
    pub(crate) async fn submit_all(self: &Arc<Self>, raw: Vec<Bytes>) -> Vec<Verdict> {
        let verdicts = self.admit_all(raw).await;
        // A test suite that has turned mining off looks at the pool next.
        if self.development.as_ref().is_some_and(|development| development.pace().on_demand) {
            self.wait_for_pool(&verdicts).await;
        }
        self.wait_for_inclusion(verdicts).await
    }

    /// Waits until this member has applied the entries of admitted transactions. A follower may have the leader's verdicts first.
    pub(crate) async fn wait_for_pool(&self, verdicts: &[Verdict]) {
        let is_leader = self.cluster.borrow().role == Role::Leader;
        let is_missing = |hash| self.pool.read().by_hash(hash).is_none();
        if !is_leader && verdicts.iter().flatten().any(is_missing) {
            let timeout = Duration::from_millis(RPC_SYNC_TIMEOUT_DEFAULT_MS);
            // The transactions are committed even if this member stays behind.
            let _ = tokio::time::timeout(timeout, self.backend.read_barrier()).await;
        }
    }

    /// On a development chain whose blocks are made at once, waits until this node has the blocks of admitted transactions: the
    /// client's next read sees them. One that has to wait for another is not waited for.
    pub(crate) async fn wait_for_inclusion(
        self: &Arc<Self>,
        verdicts: Vec<Verdict>,
    ) -> Vec<Verdict> {
        if let Some(development) = self.development.as_ref().filter(|_| self.makes_instant_blocks())
        {
            let admitted = verdicts.iter().filter_map(|verdict| verdict.as_ref().ok().copied());
            let wait = self.wait_for_blocks(admitted.collect(), development.progress());
            // What is not in a block by then is in the pool.
            let _ =
                tokio::time::timeout(Duration::from_millis(RPC_SYNC_TIMEOUT_MAX_MS), wait).await;
        }
        verdicts
    }

    async fn wait_for_blocks(&self, mut admitted: Vec<B256>, mut progress: watch::Receiver<u64>) {
        let mut pooled = B256Set::default();
        loop {
            progress.mark_unchanged();
            admitted.retain(|hash| self.is_awaited(hash, &mut pooled));
            if admitted.is_empty()
                || !self.makes_instant_blocks()
                || progress.changed().await.is_err()
            {
                return;
            }
        }
    }

    /// Whether a transaction is on its way into a block that this node does not have yet.
    fn is_awaited(&self, hash: &B256, pooled: &mut B256Set) -> bool {
        {
            let pool = self.pool.read();
            if let Some((_, tx)) = pool.by_hash(hash) {
                pooled.insert(*hash);
                let is_next = pool.next_nonce(tx.signer()).is_some_and(|next| tx.nonce() < next);
                let base_fee = self.next_base_fee().unwrap_or(0);
                return is_next && tx.max_fee_per_gas() >= base_fee.into();
            }
        }
        // One that was here and is in no block was dropped; one that was not here yet comes.
        !pooled.contains(hash) && matches!(self.store.transaction(hash), Ok(None))
    }

    /// Hands raw transactions to the gateway. Returns a verdict on each once they are in a committed entry.
    pub(crate) async fn admit_all(self: &Arc<Self>, raw: Vec<Bytes>) -> Vec<Verdict> {
        let count = raw.len();
        let all = |error: fn() -> SubmitError| (0..count).map(|_| Err(error())).collect();
        if raw.is_empty() {
            return Vec::new();
        }
        let (reply, verdicts) = oneshot::channel();
        let Ok(_room) = self.submission_room.try_acquire_many(count as u32) else {
            return all(|| SubmitError::Busy);
        };
        match self.submissions.try_send(Submission { raw, reply }) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => return all(|| SubmitError::Busy),
            Err(TrySendError::Closed(_)) => return all(|| SubmitError::ShuttingDown),
        }
        verdicts.await.unwrap_or_else(|_| all(|| SubmitError::ShuttingDown))
    }
}

/// EIP-7966. A change of leader does not end the wait, which only looks at blocks.
async fn send_sync(
    api: Arc<Api>,
    (raw, timeout): (Bytes, Option<Quantity>),
) -> RpcResult<TransactionReceipt> {
    let wait_ms = sync_timeout_ms(timeout);
    let raw_hash = hash_of(&raw);
    let hash = match api.submit(raw).await {
        Ok(hash) => hash,
        Err(error @ SubmitError::NoLeader { .. }) => {
            return Err(RpcError::new(SYNC_NOT_READY, error.to_string()).with_data(&raw_hash));
        }
        Err(error) => return Err(error.into()),
    };
    receipt_within(&api, hash, wait_ms).await
}

/// Returns how long a method that responds with a receipt waits for it.
pub(crate) fn sync_timeout_ms(asked: Option<Quantity>) -> u64 {
    let asked_ms = asked.map(u64::from).filter(|ms| *ms > 0);
    asked_ms.unwrap_or(RPC_SYNC_TIMEOUT_DEFAULT_MS).min(RPC_SYNC_TIMEOUT_MAX_MS)
}

/// The receipt of an admitted transaction, or EIP-7966's error if it is in no block after `wait_ms`.
pub(crate) async fn receipt_within(
    api: &Arc<Api>,
    hash: B256,
    wait_ms: u64,
) -> RpcResult<TransactionReceipt> {
    // Before the first read, so that the block cannot be missed.
    let heads = api.heads.subscribe();
    if let Some(receipt) = read_receipt(api, hash).await? {
        return Ok(receipt);
    }
    if is_queued(api, &hash) {
        let text = "the transaction was added to the pool but waits for an earlier nonce";
        return Err(RpcError::new(SYNC_NOT_READY, text).with_data(&hash));
    }
    match tokio::time::timeout(Duration::from_millis(wait_ms), wait_for_receipt(api, heads, hash))
        .await
    {
        Ok(result) => result,
        Err(_) => {
            let text = format!(
                "the transaction was added to the pool but was not included within {wait_ms} ms"
            );
            Err(RpcError::new(SYNC_TIMEOUT, text).with_data(&hash))
        }
    }
}

/// Waits for the block that includes the transaction.
async fn wait_for_receipt(
    api: &Arc<Api>,
    mut heads: broadcast::Receiver<HeadChange>,
    hash: B256,
) -> RpcResult<TransactionReceipt> {
    loop {
        let look = match heads.recv().await {
            Ok(HeadChange::Added(block)) => {
                block.transactions.iter().any(|tx| *tx.tx_hash() == hash)
            }
            Ok(HeadChange::Removed(_)) => false,
            Ok(HeadChange::Jumped { .. }) | Err(RecvError::Lagged(_)) => true,
            Err(RecvError::Closed) => return Err(SubmitError::ShuttingDown.into()),
        };
        if look && let Some(receipt) = read_receipt(api, hash).await? {
            return Ok(receipt);
        }
    }
}

async fn read_receipt(api: &Arc<Api>, hash: B256) -> RpcResult<Option<TransactionReceipt>> {
    let reader = api.clone();
    api.workers.read(move || reader.receipt(&hash)).await
}

/// Whether the pool holds the transaction behind a nonce gap.
fn is_queued(api: &Api, hash: &B256) -> bool {
    let pool = api.pool.read();
    let Some((_, tx)) = pool.by_hash(hash) else { return false };
    pool.next_nonce(tx.signer()).is_some_and(|next| tx.nonce() >= next)
}
