//! The state that all machines of a recovery run share: the clock, the network, the scenario's
//! parameters, and the records that the invariants read.

use super::{RecoveryMutant, RecoverySummary, Safeguard, messages::Packet};
use crate::{network::Network, rng::Rng, trace::Trace};
use alloy_primitives::B256;
use blockraft_membership::ChainPoint;
use blockraft_primitives::{NodeId, node_number};
use std::collections::{BTreeMap, BTreeSet};

/// The state of a recovery run outside its machines: time, randomness, network, scenario and
/// records.
#[derive(Debug)]
pub(super) struct Environment {
    pub(super) now: u64,
    pub(super) rng: Rng,
    pub(super) network: Network,
    pub(super) machine_count: u64,
    /// The number of entries that a log retains before the persisted position.
    pub(super) log_kept: u64,
    /// The number of recent blocks that a donor retains, and that a pulled chain therefore shows.
    pub(super) blocks_kept: usize,
    /// The only kind of entry that leaders propose at present, if there is one.
    pub(super) only_kind: Option<EntryKind>,
    /// The kind of all entries that a disk rollback loses, or `None` for mixed kinds.
    pub(super) lost_kind: Option<EntryKind>,
    /// Whether the disk rollback also loses later entries of all kinds, after those of `lost_kind`.
    pub(super) loses_later_blocks: bool,
    /// Whether the entries that a rollback loses are only in logs, and in no database.
    pub(super) loses_log_tail: bool,
    /// The additional downtime of the machines that retain the entries which a rollback loses, so
    /// that they need a state transfer.
    pub(super) absence_ms: u64,
    /// Whether machines write their applied steps to their databases at present.
    pub(super) is_persisting: bool,
    /// The last id that was prepared for a leadership. The counter replaces the real node's random
    /// number.
    pub(super) leadership_id: u64,
    /// The first leadership id that any machine has applied for each term.
    pub(super) applied_ids: BTreeMap<u64, u64>,
    pub(super) transactions: Transactions,
    pub(super) omitted: Option<Safeguard>,
    pub(super) can_unwind: bool,
    /// Whether some transactions are admitted. Otherwise all are in instant blocks.
    pub(super) uses_pool: bool,
    /// The height to which clients revert.
    pub(super) reverts_to: u64,
    pub(super) mutant: Option<RecoveryMutant>,
    pub(super) is_faulty: bool,
    pub(super) corrupts_next_block: bool,
    /// The hash of the block with a wrong state root.
    pub(super) wrong_block: Option<B256>,
    pub(super) trace: Trace,
    pub(super) summary: RecoverySummary,
    /// Packets with sender and receiver, by their time of arrival.
    pub(super) packets: BTreeMap<u64, Vec<(NodeId, NodeId, Packet)>>,
}

impl Environment {
    /// Sends a packet to a Raft id, or to a machine by its number.
    pub(super) fn send(&mut self, from: NodeId, to: NodeId, packet: Packet) {
        let source = node_number(from);
        let target = node_number(to);
        if source != target && target < self.machine_count {
            for delay in self.network.send(source, target, &mut self.rng) {
                self.packets.entry(self.now + delay).or_default().push((from, to, packet.clone()));
            }
        }
    }

    pub(super) fn note(&mut self, node: NodeId, text: String) {
        self.trace.line(self.now, node, || text);
    }

    /// Returns whether a history includes the block with a wrong state root.
    pub(super) fn is_tainted(&self, history: &[ChainPoint]) -> bool {
        self.wrong_block.is_some_and(|hash| history.iter().any(|point| point.hash == hash))
    }
}

/// A kind of log entry that does not change the chain's head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EntryKind {
    Admission,
    Settings,
}

/// Tracks which transactions of a run were acknowledged, removed or preserved.
#[derive(Debug, Default)]
pub(super) struct Transactions {
    /// Transactions that a member has applied, except those whose last copy the injected fault has
    /// destroyed.
    pub(super) acknowledged: BTreeSet<B256>,
    /// Transactions that a log entry has removed from a chain or a pool.
    pub(super) dropped: BTreeSet<B256>,
    /// Transactions in some machine's evidence or retired generations.
    pub(super) saved: BTreeSet<B256>,
}

impl Transactions {
    /// Records the transactions that a member has before and after an entry.
    pub(super) fn note_entry(&mut self, before: &BTreeSet<B256>, after: &BTreeSet<B256>) {
        self.acknowledged.extend(after.difference(before));
        self.dropped.extend(before.difference(after));
    }
}
