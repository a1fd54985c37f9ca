//! Decodes clients' raw transactions and recovers their senders, on all cores of this node, or with
//! another member's help.

use crate::{
    clock::{Clock, Stopwatch},
    peers::Peers,
};
use alloy_consensus::TxEnvelope;
use alloy_primitives::{Address, B256, Bytes};
use blockraft_ecrecover::{Recoverer, SignedHash};
use blockraft_primitives::{ChainSpec, NodeId, Transaction};
use blockraft_raft::RaftStatus;
use blockraft_scheduler::{RecoveryBalancer, RecoveryPolicy, signed_hash};
use blockraft_txpool::{AdmissionRules, PoolError, parse, unsigned_sender, with_sender};
use blockraft_validation::{ConsensusError, recover};
use parking_lot::Mutex;
use rayon::prelude::*;
use std::sync::{Arc, LazyLock};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_util::task::TaskTracker;

/// Maximum number of signatures that one thread recovers as a batch. Larger batches are no faster
/// per signature.
pub(crate) const CHUNK_LEN_MAX: usize = 64;

/// Minimum number of signatures that are worth handing to another thread.
const CHUNK_LEN_MIN: usize = 16;

/// The most transactions that are decoded on the caller's task. A batch that cannot fill two chunks
/// gains nothing from other threads, and takes about half a millisecond.
const INLINE_COUNT_MAX: usize = 2 * CHUNK_LEN_MIN - 1;

/// The maximum total size of transactions whose senders are recovered inline. A transaction with
/// blobs exceeds it.
const INLINE_BYTES_MAX: usize = 32 * 1024;

/// The shared sender recoverer for all transactions that may enter the chain.
static RECOVERER: LazyLock<Recoverer> = LazyLock::new(|| {
    // The seed is random, because an attacker who knew it could craft signatures that are slow to
    // recover.
    let recoverer = Recoverer::new(B256::random());
    if recoverer.has_failed() {
        tracing::warn!(
            "SIMD sender recovery returned wrong results on this processor; falling back to slower scalar recovery"
        );
    }
    recoverer
});

/// The result of decoding each raw transaction of a batch and recovering its sender, in order.
pub(crate) type Results = Vec<Result<Transaction, PoolError>>;

/// A decoded transaction with its signing hash and signature, or the reason why it is invalid.
type DecodedTransaction = Result<(TxEnvelope, SignedHash), PoolError>;

/// Decodes transactions and recovers their senders.
#[derive(Debug)]
pub(crate) struct Recovery {
    node_id: NodeId,
    raft: watch::Receiver<RaftStatus>,
    peers: Peers,
    tracker: TaskTracker,
    clock: Clock,
    recoverers: Mutex<RecoveryBalancer>,
    /// One permit per CPU core, which limits the batches that are decoded concurrently.
    permits: Arc<Semaphore>,
}

/// A permit to use one core.
pub(crate) type CorePermit = Option<OwnedSemaphorePermit>;

impl Recovery {
    pub(crate) fn new(
        node_id: NodeId,
        raft: watch::Receiver<RaftStatus>,
        peers: Peers,
        tracker: TaskTracker,
        policy: RecoveryPolicy,
    ) -> Self {
        let recoverers = Mutex::new(RecoveryBalancer::new(policy));
        let permits = Arc::new(Semaphore::new(rayon::current_num_threads()));
        LazyLock::force(&RECOVERER);
        Self { node_id, raft, peers, tracker, clock: Clock::start(), recoverers, permits }
    }

    /// Waits until a core is free for another batch.
    pub(crate) async fn permit(&self) -> CorePermit {
        self.permits.clone().acquire_owned().await.ok()
    }

    /// Decodes and validates raw transactions, and recovers their senders. Also returns the member
    /// that recovered the senders. There are no results if the process is stopping.
    pub(crate) async fn decode(
        &self,
        raw: Vec<Bytes>,
        rules: AdmissionRules,
        permit: CorePermit,
    ) -> (Results, NodeId) {
        let Some(peer) = self.choose(raw.len()) else {
            if raw.len() <= INLINE_COUNT_MAX
                && raw.iter().map(|raw| raw.len()).sum::<usize>() <= INLINE_BYTES_MAX
            {
                return (decode_here(&raw, &rules), self.node_id);
            }
            return (self.work(move || decode_here(&raw, &rules)).await, self.node_id);
        };
        let parse_rules = rules.clone();
        let parsed = self.work(move || parse_all(&raw, &parse_rules)).await;
        drop(permit);
        let wanted: Vec<SignedHash> = signed_hashes(&parsed).collect();
        let senders = self.peers.recover(peer, wanted).await;
        self.recoverers.lock().record_result(self.clock.micros(), peer, senders.is_some());
        let (location, recovered_by) =
            if senders.is_some() { ("peer", peer) } else { ("here_after_all", self.node_id) };
        metrics::counter!("blockraft_gateway_recovered_total", "where" => location)
            .increment(parsed.len() as u64);
        let finish = move || {
            let recover_locally = || recover_all(&signed_hashes(&parsed).collect::<Vec<_>>());
            let senders = senders.unwrap_or_else(recover_locally);
            attach_senders(parsed, senders, &rules)
        };
        (self.work(finish).await, recovered_by)
    }

    fn choose(&self, count: usize) -> Option<NodeId> {
        let status = self.raft.borrow();
        let others = status.members.iter().filter(|m| m.voter).map(|m| m.id);
        let chosen = self.recoverers.lock().choose(
            self.clock.micros(),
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
    async fn work<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Vec<T> + Send + 'static,
    ) -> Vec<T> {
        self.tracker.spawn_blocking(work).await.unwrap_or_default()
    }
}

fn decode_here(raw: &[Bytes], rules: &AdmissionRules) -> Results {
    let stopwatch = Stopwatch::start();
    let results = on_cores(raw, |raw| {
        let parsed = parse_all(raw, rules);
        let senders = RECOVERER.addresses(&signed_hashes(&parsed).collect::<Vec<_>>());
        attach_senders(parsed, senders, rules)
    });
    stopwatch.record_stage("recover");
    results
}

fn parse_all(raw: &[Bytes], rules: &AdmissionRules) -> Vec<DecodedTransaction> {
    let parse = |raw: &Bytes| {
        let tx = parse(raw, rules)?;
        let signed = signed_hash(&tx, rules)?;
        Ok((tx, signed))
    };
    raw.iter().map(parse).collect()
}

fn signed_hashes(parsed: &[DecodedTransaction]) -> impl Iterator<Item = SignedHash> {
    parsed.iter().filter_map(|result| result.as_ref().ok()).map(|(_, signed)| *signed)
}

/// Pairs the decoded transactions with `senders`, which has one element per successfully decoded
/// transaction.
fn attach_senders(
    parsed: Vec<DecodedTransaction>,
    senders: Vec<Option<Address>>,
    rules: &AdmissionRules,
) -> Results {
    let mut senders = senders.into_iter();
    let join = |result: DecodedTransaction| {
        let (tx, _) = result?;
        let recovered = senders.next().flatten();
        let sender = unsigned_sender(&tx, rules).or(recovered).ok_or(PoolError::Signature)?;
        with_sender(tx, sender, rules)
    };
    parsed.into_iter().map(join).collect()
}

/// Recovers the sender of each signed hash. The result is `None` for an invalid signature.
pub(crate) fn recover_all(signed: &[SignedHash]) -> Vec<Option<Address>> {
    let stopwatch = Stopwatch::start();
    let senders = on_cores(signed, |signed| RECOVERER.addresses(signed));
    stopwatch.record_stage("recover");
    senders
}

/// Recovers the senders of the transactions of block `number`. Returns a result for each
/// transaction.
pub(crate) fn recover_block(
    spec: &ChainSpec,
    number: u64,
    transactions: &[(usize, &TxEnvelope)],
) -> Vec<Result<Transaction, ConsensusError>> {
    on_cores(transactions, |transactions| recover_on_this_thread(spec, number, transactions))
}

/// Recovers senders as [`recover_block`] does, without other threads.
pub(crate) fn recover_on_this_thread(
    spec: &ChainSpec,
    number: u64,
    transactions: &[(usize, &TxEnvelope)],
) -> Vec<Result<Transaction, ConsensusError>> {
    recover(&RECOVERER, spec, number, transactions)
}

/// Applies `work` to chunks of the items, on all cores if there are enough items, and returns the
/// results in order.
fn on_cores<I: Sync, T: Send>(items: &[I], work: impl Fn(&[I]) -> Vec<T> + Send + Sync) -> Vec<T> {
    let share = items.len().div_ceil(rayon::current_num_threads());
    let len = share.clamp(CHUNK_LEN_MIN, CHUNK_LEN_MAX);
    if items.len() <= len.max(INLINE_COUNT_MAX) {
        return work(items);
    }
    items.par_chunks(len).flat_map_iter(work).collect()
}
