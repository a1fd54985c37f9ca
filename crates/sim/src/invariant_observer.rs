//! Derives observations from the entries that members apply, and checks them against the
//! invariants.

use crate::{
    InstantBlockBuildCounts, SIMULATION_START_UNIX_MS,
    event_trace::SimulationTrace,
    invariants::{SimulationInvariantSet, SimulationObservation, TxPoolFingerprint},
    simulated_chain::SimulatedChain,
};
use alloy_primitives::B256;
use blockraft_primitives::{LogEntry, NodeId, Transaction};
use blockraft_replica::{
    AppliedEntryResult, BlockProposer, ChainEvent, ChainView, LogEntryRejection,
};
use blockraft_txpool::PoolRemovalReason;
use std::collections::BTreeSet;

/// Checks the observations of a simulation run against the invariants, and records its trace and
/// its event counts.
#[derive(Debug)]
pub(crate) struct InvariantObserver {
    invariants: SimulationInvariantSet,
    pub(crate) trace: SimulationTrace,
    /// Number of blocks built on a parent that was not applied yet.
    pub(crate) pipelined_block_count: u64,
    /// Number of transaction execution results that followers computed for a leader.
    pub(crate) remote_outcome_count: u64,
    /// Number of those that were computed on predicted slots, in a second round.
    pub(crate) second_round_outcome_count: u64,
    /// The log indexes at which each block was applied.
    pub(crate) applied_block_indexes: BTreeSet<(B256, u64)>,
    /// The hashes of the instant blocks that leaders have built, each directly from a submitted
    /// batch.
    pub(crate) instant_block_hashes: BTreeSet<B256>,
    pub(crate) instant_block_counts: InstantBlockBuildCounts,
    /// The highest log index that any member has applied.
    highest_applied_index: u64,
    /// The log indexes of blocks that were rejected as invalid.
    pub(crate) rejected_block_indexes: BTreeSet<u64>,
    /// Transactions that were evicted from the pool.
    pub(crate) evicted_txs: BTreeSet<B256>,
    /// Transactions that a change of an allowlist has removed from the pool.
    pub(crate) denied_txs: BTreeSet<B256>,
    /// Transactions that an eviction, an allowlist change or a revert has removed, and that their
    /// clients must send again.
    pub(crate) txs_to_resend: BTreeSet<B256>,
    /// The first violation: the invariant's name, and the problem.
    pub(crate) violation: Option<(&'static str, String)>,
}

/// A Raft log entry that a simulated member has just applied.
pub(crate) struct ObservedLogEntry<'a> {
    pub(crate) node: NodeId,
    pub(crate) bytes: &'a [u8],
    /// The pool's transactions before the entry.
    pub(crate) pool_before: Vec<Transaction>,
    pub(crate) result: &'a AppliedEntryResult,
    pub(crate) events: &'a [ChainEvent],
}

impl InvariantObserver {
    pub(crate) fn new(whole_trace: bool) -> Self {
        Self {
            invariants: SimulationInvariantSet::new(),
            trace: SimulationTrace::new(whole_trace),
            pipelined_block_count: 0,
            remote_outcome_count: 0,
            second_round_outcome_count: 0,
            applied_block_indexes: BTreeSet::new(),
            instant_block_hashes: BTreeSet::new(),
            instant_block_counts: InstantBlockBuildCounts::default(),
            highest_applied_index: 0,
            rejected_block_indexes: BTreeSet::new(),
            evicted_txs: BTreeSet::new(),
            denied_txs: BTreeSet::new(),
            txs_to_resend: BTreeSet::new(),
            violation: None,
        }
    }

    pub(crate) fn observe(&mut self, observation: &SimulationObservation<'_>) {
        if self.violation.is_none() {
            self.violation = self.invariants.check(observation).err();
        }
    }

    pub(crate) fn record_violation(&mut self, name: &'static str, problem: String) {
        self.violation.get_or_insert((name, problem));
    }

    /// Checks the invariants against a member's applied log index, pool and head.
    pub(crate) fn observe_position(&mut self, node: NodeId, chain: &SimulatedChain) {
        let head = chain.ledger.head();
        self.observe(&SimulationObservation::LogIndexReached {
            node,
            index: chain.applied_index(),
            pool: TxPoolFingerprint::from_pool(&chain.pool()),
            command_index: chain.development_state().last_change_log_index,
            head: (head.number, head.hash()),
        });
    }

    /// Checks the invariants against the effects of an applied log entry. `chain` is the state
    /// after it.
    pub(crate) fn observe_entry(
        &mut self,
        now: u64,
        chain: &SimulatedChain,
        entry: ObservedLogEntry<'_>,
    ) {
        let ObservedLogEntry { node, bytes, pool_before: mut known, result, events } = entry;
        let index = chain.applied_index();
        let command_index = chain.development_state().last_change_log_index;
        self.trace.add_line(now, node, format!("{index}: {result:?}"));
        if index > self.highest_applied_index {
            self.highest_applied_index = index;
            self.count_instant_blocks(result, events);
        }
        let mut added = None;
        for event in events {
            match event {
                ChainEvent::TransactionsAdmitted { entered, .. } => {
                    known.extend(entered.iter().cloned())
                }
                ChainEvent::BlocksRemoved(blocks) => {
                    let unwound = blocks.iter().flat_map(|block| &block.transactions);
                    unwound.for_each(|tx| self.observe_tx_removal(tx, PoolRemovalReason::Removed));
                }
                ChainEvent::BlockAdded(block) | ChainEvent::InstantBlockAdded(block) => {
                    let number = block.number();
                    let count = block.transactions.len();
                    let line = format!("{index}: block {number} {} with {count}", block.hash());
                    self.trace.add_line(now, node, line);
                    self.applied_block_indexes.insert((block.hash(), index));
                    self.observe(&SimulationObservation::BlockApplied {
                        block,
                        command_index,
                        unix_ms: SIMULATION_START_UNIX_MS + now,
                    });
                    added = Some(block);
                }
                ChainEvent::TransactionsEvicted(_) | ChainEvent::SettingsChanged(_) => {}
            }
        }
        let pool = chain.pool();
        let has_left =
            |hash: &B256| pool.get_by_hash(hash).is_none() && !chain.is_transaction_included(hash);
        for tx in known.iter().filter(|tx| has_left(tx.tx_hash())) {
            if let Some(departure) = pool.removal_reason(tx.tx_hash()) {
                self.observe_tx_removal(tx, departure);
            }
        }
        if let Some(rejection) = result.rejection() {
            self.observe_rejection(chain, bytes, rejection);
        }
        self.observe(&SimulationObservation::EntryApplied {
            index,
            settings: &chain.settings(),
            block: added,
            pool: &pool,
        });
    }

    fn count_instant_blocks(&mut self, result: &AppliedEntryResult, events: &[ChainEvent]) {
        match (result, events) {
            (AppliedEntryResult::AdmittedWithoutBlock { .. }, _) => {
                self.instant_block_counts.rejected += 1
            }
            (_, [ChainEvent::InstantBlockAdded(_)]) => {
                self.instant_block_counts.appended_with_batch += 1
            }
            (_, [ChainEvent::BlockAdded(block)]) => {
                self.instant_block_counts.overdue +=
                    u64::from(self.instant_block_hashes.contains(&block.hash()));
            }
            _ => {}
        }
    }

    fn observe_tx_removal(&mut self, tx: &Transaction, departure: PoolRemovalReason) {
        let hash = *tx.tx_hash();
        self.evicted_txs.extend((departure == PoolRemovalReason::Evicted).then_some(hash));
        self.denied_txs.extend((departure == PoolRemovalReason::NotAuthorized).then_some(hash));
        if matches!(
            departure,
            PoolRemovalReason::Evicted
                | PoolRemovalReason::Removed
                | PoolRemovalReason::NotAuthorized
        ) {
            self.txs_to_resend.insert(hash);
        }
        self.observe(&SimulationObservation::TransactionRemoved { hash });
    }

    fn observe_rejection(
        &mut self,
        chain: &SimulatedChain,
        bytes: &[u8],
        rejection: &LogEntryRejection,
    ) {
        let header = &match LogEntry::decode(bytes) {
            Ok(LogEntry::Block(entry)) => entry.header,
            Ok(LogEntry::InstantBlock(entry)) => entry.block.header,
            _ => return,
        };
        let (index, term) = chain.ledger.applied_index_and_term();
        let hash = header.hash_slow();
        let is_logged_in_build_term =
            BlockProposer::from_header(header).is_some_and(|origin| origin.term == term);
        match rejection {
            LogEntryRejection::StaleBlock => {
                self.observe(&SimulationObservation::BlockOutdated { hash })
            }
            LogEntryRejection::ParentNotHead => {
                self.observe(&SimulationObservation::BlockNotOnHead {
                    command_index: chain.development_state().last_change_log_index,
                    number: header.number,
                    hash,
                    parent: header.parent_hash,
                    is_logged_in_build_term,
                })
            }
            _ => {
                self.rejected_block_indexes.insert(index);
                self.observe(&SimulationObservation::BlockRejected {
                    hash,
                    rejection,
                    is_logged_in_build_term,
                });
            }
        }
    }
}
