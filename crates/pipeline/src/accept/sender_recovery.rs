//! Decodes clients' raw transactions and recovers their senders, on all cores of this node, or with
//! another member's help.

use crate::{
    clock::{MonotonicClock, Stopwatch},
    peers::PeerClient,
};
use alloy_consensus::TxEnvelope;
use alloy_primitives::{Address, B256, Bytes};
use blockraft_ecrecover::{SignatureRecoverer, SignedHash};
use blockraft_primitives::{ChainSpec, NodeId, Transaction};
use blockraft_raft::RaftStatus;
use blockraft_scheduler::{SenderRecoveryBalancer, SenderRecoveryPolicy, sender_recovery_input};
use blockraft_txpool::{
    PoolError, TxAdmissionRules, allowed_impersonated_sender, finish_sender_recovery,
    parse_raw_transaction,
};
use blockraft_validation::{ConsensusError, recover_block_senders};
use parking_lot::Mutex;
use rayon::prelude::*;
use std::sync::{Arc, LazyLock};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_util::task::TaskTracker;

/// Maximum number of signatures that one thread recovers as a batch. Larger batches are no faster
/// per signature.
pub const SENDER_RECOVERY_CHUNK_LEN_MAX: usize = 64;

/// Minimum number of signatures that are worth handing to another thread.
const SENDER_RECOVERY_CHUNK_LEN_MIN: usize = 16;

/// The most transactions that are decoded on the caller's task. A batch that cannot fill two chunks
/// gains nothing from other threads, and takes about half a millisecond.
const INLINE_DECODE_TX_COUNT_MAX: usize = 2 * SENDER_RECOVERY_CHUNK_LEN_MIN - 1;

/// The maximum total size of transactions whose senders are recovered inline. A transaction with
/// blobs exceeds it.
const INLINE_DECODE_BYTES_MAX: usize = 32 * 1024;

/// The shared sender recoverer for all transactions that may enter the chain.
static RECOVERER: LazyLock<SignatureRecoverer> = LazyLock::new(|| {
    // The seed is random, because an attacker who knew it could craft signatures that are slow to
    // recover.
    let recoverer = SignatureRecoverer::new(B256::random());
    if recoverer.has_failed_self_test() {
        tracing::warn!(
            "SIMD sender recovery returned wrong results on this processor; falling back to slower scalar recovery"
        );
    }
    recoverer
});

/// The result of decoding each raw transaction of a batch and recovering its sender, in order.
pub(crate) type TransactionDecodeResults = Vec<Result<Transaction, PoolError>>;

/// A decoded transaction with its signing hash and signature, or the reason why it is invalid.
type ParsedTransactionResult = Result<(TxEnvelope, SignedHash), PoolError>;

/// Decodes transactions and recovers their senders.
#[derive(Debug)]
pub struct SenderRecoveryService {
    node_id: NodeId,
    raft_status: watch::Receiver<RaftStatus>,
    peers: PeerClient,
    task_tracker: TaskTracker,
    clock: MonotonicClock,
    balancer: Mutex<SenderRecoveryBalancer>,
    /// One permit per CPU core, which limits the batches that are decoded concurrently.
    core_permits: Arc<Semaphore>,
}

/// A permit to use one core.
pub(crate) type CpuCorePermit = Option<OwnedSemaphorePermit>;

impl SenderRecoveryService {
    /// Creates the service, which shares its work as `policy` allows.
    pub fn new(peers: PeerClient, task_tracker: TaskTracker, policy: SenderRecoveryPolicy) -> Self {
        let balancer = Mutex::new(SenderRecoveryBalancer::new(policy));
        let core_permits = Arc::new(Semaphore::new(rayon::current_num_threads()));
        LazyLock::force(&RECOVERER);
        Self {
            node_id: peers.local_id(),
            raft_status: peers.raft.status(),
            peers,
            task_tracker,
            clock: MonotonicClock::start(),
            balancer,
            core_permits,
        }
    }

    /// Waits until a core is free for another batch.
    pub(crate) async fn acquire_core_permit(&self) -> CpuCorePermit {
        self.core_permits.clone().acquire_owned().await.ok()
    }

    /// Decodes and validates raw transactions, and recovers their senders. Also returns the member
    /// that recovered the senders. There are no results if the process is stopping.
    pub(crate) async fn decode_and_recover(
        &self,
        raw: Vec<Bytes>,
        rules: TxAdmissionRules,
        permit: CpuCorePermit,
    ) -> (TransactionDecodeResults, NodeId) {
        let Some(peer) = self.choose_recovery_peer(raw.len()) else {
            if raw.len() <= INLINE_DECODE_TX_COUNT_MAX
                && raw.iter().map(|raw| raw.len()).sum::<usize>() <= INLINE_DECODE_BYTES_MAX
            {
                return (decode_and_recover_locally(&raw, &rules), self.node_id);
            }
            return (
                self.run_blocking(move || decode_and_recover_locally(&raw, &rules)).await,
                self.node_id,
            );
        };
        let parse_rules = rules.clone();
        let parsed = self.run_blocking(move || parse_transactions(&raw, &parse_rules)).await;
        drop(permit);
        let wanted: Vec<SignedHash> = signed_hashes(&parsed).collect();
        let senders = self.peers.recover_senders(peer, wanted).await;
        self.balancer.lock().record_result(self.clock.elapsed_micros(), peer, senders.is_some());
        let (location, recovered_by) =
            if senders.is_some() { ("peer", peer) } else { ("here_after_all", self.node_id) };
        metrics::counter!("blockraft_gateway_recovered_total", "where" => location)
            .increment(parsed.len() as u64);
        let finish = move || {
            let recover_locally = || recover_senders(&signed_hashes(&parsed).collect::<Vec<_>>());
            let senders = senders.unwrap_or_else(recover_locally);
            attach_senders(parsed, senders, &rules)
        };
        (self.run_blocking(finish).await, recovered_by)
    }

    fn choose_recovery_peer(&self, count: usize) -> Option<NodeId> {
        let status = self.raft_status.borrow();
        let others = status.members.iter().filter(|m| m.is_voter).map(|m| m.id);
        let chosen = self.balancer.lock().choose_peer(
            self.clock.elapsed_micros(),
            self.node_id,
            status.leader,
            others,
            count,
        );
        if chosen.is_none() {
            metrics::counter!("blockraft_gateway_recovered_total", "where" => "here")
                .increment(count as u64);
        }
        chosen
    }

    /// Runs `work` outside the async runtime's threads. Returns an empty result during shutdown.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Vec<T> + Send + 'static,
    ) -> Vec<T> {
        self.task_tracker.spawn_blocking(work).await.unwrap_or_default()
    }
}

fn decode_and_recover_locally(raw: &[Bytes], rules: &TxAdmissionRules) -> TransactionDecodeResults {
    let stopwatch = Stopwatch::start();
    let results = map_chunks_in_parallel(raw, |raw| {
        let parsed = parse_transactions(raw, rules);
        let senders = RECOVERER.recover_addresses(&signed_hashes(&parsed).collect::<Vec<_>>());
        attach_senders(parsed, senders, rules)
    });
    stopwatch.record_stage("recover");
    results
}

fn parse_transactions(raw: &[Bytes], rules: &TxAdmissionRules) -> Vec<ParsedTransactionResult> {
    let parse = |raw: &Bytes| {
        let tx = parse_raw_transaction(raw, rules)?;
        let signed = sender_recovery_input(&tx, rules)?;
        Ok((tx, signed))
    };
    raw.iter().map(parse).collect()
}

fn signed_hashes(parsed: &[ParsedTransactionResult]) -> impl Iterator<Item = SignedHash> {
    parsed.iter().filter_map(|result| result.as_ref().ok()).map(|(_, signed)| *signed)
}

/// Pairs the decoded transactions with `senders`, which has one element per successfully decoded
/// transaction.
fn attach_senders(
    parsed: Vec<ParsedTransactionResult>,
    senders: Vec<Option<Address>>,
    rules: &TxAdmissionRules,
) -> TransactionDecodeResults {
    let mut senders = senders.into_iter();
    let join = |result: ParsedTransactionResult| {
        let (tx, _) = result?;
        let recovered = senders.next().flatten();
        let sender =
            allowed_impersonated_sender(&tx, rules).or(recovered).ok_or(PoolError::Signature)?;
        finish_sender_recovery(tx, sender, rules)
    };
    parsed.into_iter().map(join).collect()
}

/// Recovers the sender of each signed hash. The result is `None` for an invalid signature.
pub fn recover_senders(signed: &[SignedHash]) -> Vec<Option<Address>> {
    let stopwatch = Stopwatch::start();
    let senders = map_chunks_in_parallel(signed, |signed| RECOVERER.recover_addresses(signed));
    stopwatch.record_stage("recover");
    senders
}

/// Recovers the senders of the transactions of block `number`. Returns a result for each
/// transaction.
pub fn recover_senders_in_parallel(
    spec: &ChainSpec,
    number: u64,
    transactions: &[(usize, &TxEnvelope)],
) -> Vec<Result<Transaction, ConsensusError>> {
    map_chunks_in_parallel(transactions, |transactions| {
        recover_senders_serially(spec, number, transactions)
    })
}

/// Recovers senders as [`recover_senders_in_parallel`] does, without other threads.
pub fn recover_senders_serially(
    spec: &ChainSpec,
    number: u64,
    transactions: &[(usize, &TxEnvelope)],
) -> Vec<Result<Transaction, ConsensusError>> {
    recover_block_senders(&RECOVERER, spec, number, transactions)
}

/// Applies `work` to chunks of the items, on all cores if there are enough items, and returns the
/// results in order.
fn map_chunks_in_parallel<I: Sync, T: Send>(
    items: &[I],
    work: impl Fn(&[I]) -> Vec<T> + Send + Sync,
) -> Vec<T> {
    let share = items.len().div_ceil(rayon::current_num_threads());
    let len = share.clamp(SENDER_RECOVERY_CHUNK_LEN_MIN, SENDER_RECOVERY_CHUNK_LEN_MAX);
    if items.len() <= len.max(INLINE_DECODE_TX_COUNT_MAX) {
        return work(items);
    }
    items.par_chunks(len).flat_map_iter(work).collect()
}
