//! Derives observations from the entries that members apply, and checks them against the
//! invariants.

use crate::{
    EPOCH_MS, InstantCounts,
    chain::Chain,
    invariants::{Fact, Fingerprint, Invariants},
    trace::Trace,
};
use alloy_primitives::B256;
use blockraft_primitives::{LogEntry, NodeId, Transaction};
use blockraft_replica::{ChainEvent, ChainView, EntryResult, Origin, Rejection};
use blockraft_txpool::Departure;
use std::collections::BTreeSet;

/// Checks the observations of a run against the invariants, and records its trace and its event
/// counts.
#[derive(Debug)]
pub(crate) struct Observer {
    invariants: Invariants,
    pub(crate) trace: Trace,
    /// Number of blocks built on a parent that was not applied yet.
    pub(crate) pipelined: u64,
    /// Number of transaction outcomes that followers computed for a leader.
    pub(crate) remote_outcomes: u64,
    /// The log indexes at which each block was applied.
    pub(crate) applied_at: BTreeSet<(B256, u64)>,
    /// The hashes of the instant blocks that leaders have built.
    pub(crate) built_from_batch: BTreeSet<B256>,
    pub(crate) instant: InstantCounts,
    /// The highest log index that any member has applied.
    last_index: u64,
    /// The log indexes of blocks that were rejected as invalid.
    pub(crate) refused_at: BTreeSet<u64>,
    /// Transactions that were evicted from the pool.
    pub(crate) evicted: BTreeSet<B256>,
    /// Transactions that a change of an allowlist has removed from the pool.
    pub(crate) denied: BTreeSet<B256>,
    /// Transactions that an eviction, a denial or a revert has removed, and that their clients must
    /// send again.
    pub(crate) removed: BTreeSet<B256>,
    /// The first violation: the invariant's name, and the problem.
    pub(crate) violation: Option<(&'static str, String)>,
}

/// An entry that a member has just applied.
pub(crate) struct AppliedEntry<'a> {
    pub(crate) node: NodeId,
    pub(crate) bytes: &'a [u8],
    /// The pool's transactions before the entry.
    pub(crate) pooled: Vec<Transaction>,
    pub(crate) result: &'a EntryResult,
    pub(crate) events: &'a [ChainEvent],
}

impl Observer {
    pub(crate) fn new(whole_trace: bool) -> Self {
        Self {
            invariants: Invariants::new(),
            trace: Trace::new(whole_trace),
            pipelined: 0,
            remote_outcomes: 0,
            applied_at: BTreeSet::new(),
            built_from_batch: BTreeSet::new(),
            instant: InstantCounts::default(),
            last_index: 0,
            refused_at: BTreeSet::new(),
            evicted: BTreeSet::new(),
            denied: BTreeSet::new(),
            removed: BTreeSet::new(),
            violation: None,
        }
    }

    pub(crate) fn observe(&mut self, observation: &Fact<'_>) {
        if self.violation.is_none() {
            self.violation = self.invariants.check(observation).err();
        }
    }

    pub(crate) fn fail(&mut self, name: &'static str, problem: String) {
        self.violation.get_or_insert((name, problem));
    }

    /// Observes a member's position, pool and head.
    pub(crate) fn observe_position(&mut self, node: NodeId, chain: &Chain) {
        let head = chain.ledger.head();
        self.observe(&Fact::At {
            node,
            index: chain.index(),
            pool: Fingerprint::of(&chain.pool()),
            epoch: chain.development().index,
            head: (head.number, head.hash()),
        });
    }

    /// Observes the effects of an entry. `chain` is the state after it.
    pub(crate) fn observe_entry(&mut self, now: u64, chain: &Chain, entry: AppliedEntry<'_>) {
        let AppliedEntry { node, bytes, pooled: mut known, result, events } = entry;
        let index = chain.index();
        let command_index = chain.development().index;
        self.trace.line(now, node, || format!("{index}: {result:?}"));
        if index > self.last_index {
            self.last_index = index;
            self.count_instant_blocks(result, events);
        }
        let mut added = None;
        for event in events {
            match event {
                ChainEvent::Admitted { entered, .. } => known.extend(entered.iter().cloned()),
                ChainEvent::BlocksRemoved(blocks) => {
                    let unwound = blocks.iter().flat_map(|block| &block.transactions);
                    unwound.for_each(|tx| self.observe_departure(tx, Departure::Removed));
                }
                ChainEvent::BlockAdded(block) | ChainEvent::InstantBlockAdded(block) => {
                    self.trace.line(now, node, || {
                        let number = block.number();
                        let count = block.transactions.len();
                        format!("{index}: block {number} {} with {count}", block.hash())
                    });
                    self.applied_at.insert((block.hash(), index));
                    self.observe(&Fact::BlockApplied {
                        block,
                        epoch: command_index,
                        unix_ms: EPOCH_MS + now,
                    });
                    added = Some(block);
                }
                ChainEvent::Evicted(_) | ChainEvent::SettingsChanged(_) => {}
            }
        }
        let pool = chain.pool();
        let has_left = |hash: &B256| pool.by_hash(hash).is_none() && !chain.is_included(hash);
        for tx in known.iter().filter(|tx| has_left(tx.tx_hash())) {
            if let Some(departure) = pool.departure(tx.tx_hash()) {
                self.observe_departure(tx, departure);
            }
        }
        if let Some(rejection) = result.rejection() {
            self.observe_rejection(chain, bytes, rejection);
        }
        self.observe(&Fact::Settings {
            index,
            settings: &chain.settings(),
            block: added,
            pool: &pool,
        });
    }

    fn count_instant_blocks(&mut self, result: &EntryResult, events: &[ChainEvent]) {
        match (result, events) {
            (EntryResult::AdmittedWithoutBlock { .. }, _) => self.instant.rejected += 1,
            (_, [ChainEvent::InstantBlockAdded(_)]) => self.instant.added += 1,
            (_, [ChainEvent::BlockAdded(block)]) => {
                self.instant.overdue += u64::from(self.built_from_batch.contains(&block.hash()));
            }
            _ => {}
        }
    }

    fn observe_departure(&mut self, tx: &Transaction, departure: Departure) {
        let hash = *tx.tx_hash();
        self.evicted.extend((departure == Departure::Evicted).then_some(hash));
        self.denied.extend((departure == Departure::NotAuthorized).then_some(hash));
        if matches!(departure, Departure::Evicted | Departure::Removed | Departure::NotAuthorized) {
            self.removed.insert(hash);
        }
        self.observe(&Fact::Departed { hash });
    }

    fn observe_rejection(&mut self, chain: &Chain, bytes: &[u8], rejection: &Rejection) {
        let header = &match LogEntry::decode(bytes) {
            Ok(LogEntry::Block(entry)) => entry.header,
            Ok(LogEntry::InstantBlock(entry)) => entry.block.header,
            _ => return,
        };
        let (index, term) = chain.ledger.position();
        let hash = header.hash_slow();
        let is_logged_in_build_term = Origin::of(header).is_some_and(|origin| origin.term == term);
        match rejection {
            Rejection::Stale => self.observe(&Fact::BlockOutdated { hash }),
            Rejection::NotOnHead => self.observe(&Fact::BlockLeftOut {
                epoch: chain.development().index,
                number: header.number,
                hash,
                parent: header.parent_hash,
                is_of_its_term: is_logged_in_build_term,
            }),
            _ => {
                self.refused_at.insert(index);
                self.observe(&Fact::BlockRefused {
                    hash,
                    rejection,
                    is_of_its_term: is_logged_in_build_term,
                });
            }
        }
    }
}
