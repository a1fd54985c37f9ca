//! The state that all machines of a recovery run share: the clock, the network, the scenario's
//! parameters, and the records that the invariants read.

use super::{
    ClusterRecoveryMutant, DataLossSafeguard, RecoverySimulationStats,
    messages::RecoverySimulationPacket,
};
use crate::{event_trace::SimulationTrace, network::SimulatedNetwork, rng::SeededRng};
use alloy_primitives::B256;
use blockraft_membership::HeadAtLogIndex;
use blockraft_primitives::{NodeId, node_number_from_raft_id};
use std::collections::{BTreeMap, BTreeSet};

/// The state of a cluster recovery simulation outside its machines: time, randomness, network,
/// scenario and records.
#[derive(Debug)]
pub(super) struct RecoverySimulationEnvironment {
    pub(super) now: u64,
    pub(super) rng: SeededRng,
    pub(super) network: SimulatedNetwork,
    pub(super) machine_count: u64,
    /// The number of log entries that compaction retains below the index that is persisted in the
    /// database.
    pub(super) retained_entry_count: u64,
    /// The number of recent blocks that the sender of a state transfer retains, and that the
    /// receiver can therefore see.
    pub(super) retained_block_count: usize,
    /// The only kind of log entry that leaders propose at present, if there is one.
    pub(super) forced_entry_kind: Option<NonBlockEntryKind>,
    /// The kind of all entries that a disk rollback loses, or `None` for mixed kinds.
    pub(super) lost_entry_kind: Option<NonBlockEntryKind>,
    /// Whether the disk rollback also loses later entries of all kinds, after those of
    /// `lost_entry_kind`.
    pub(super) loses_later_blocks: bool,
    /// Whether the entries that a rollback loses are only in logs, and in no database.
    pub(super) loses_log_tail: bool,
    /// The additional downtime of the machines that retain the entries which a rollback loses, so
    /// that they need a state transfer.
    pub(super) extra_downtime_ms: u64,
    /// Whether machines write their applied changes to their databases at present.
    pub(super) is_persisting: bool,
    /// The last id that was issued to identify one leader's time in office. The counter replaces
    /// the real node's random number.
    pub(super) last_leadership_id: u64,
    /// The id of the first leader's time in office that any machine has applied, for each Raft
    /// term.
    pub(super) leadership_id_by_term: BTreeMap<u64, u64>,
    pub(super) transactions: TransactionLossTracker,
    pub(super) disabled_safeguard: Option<DataLossSafeguard>,
    pub(super) can_unwind: bool,
    /// Whether some transactions go through the pool. Otherwise all are in instant blocks.
    pub(super) uses_pool: bool,
    /// The block height to which simulated clients revert the chain.
    pub(super) revert_target_height: u64,
    pub(super) mutant: Option<ClusterRecoveryMutant>,
    pub(super) is_injecting_faults: bool,
    pub(super) corrupts_next_block: bool,
    /// The hash of the block with a wrong state root.
    pub(super) corrupted_block: Option<B256>,
    pub(super) trace: SimulationTrace,
    pub(super) summary: RecoverySimulationStats,
    /// Packets with sender and receiver, by their time of arrival.
    pub(super) packets: BTreeMap<u64, Vec<(NodeId, NodeId, RecoverySimulationPacket)>>,
}

impl RecoverySimulationEnvironment {
    /// Sends a packet to a Raft id, or to a machine by its number.
    pub(super) fn send(&mut self, from: NodeId, to: NodeId, packet: RecoverySimulationPacket) {
        let source = node_number_from_raft_id(from);
        let target = node_number_from_raft_id(to);
        if source != target && target < self.machine_count {
            for delay in self.network.delivery_delays(source, target, &mut self.rng) {
                self.packets.entry(self.now + delay).or_default().push((from, to, packet.clone()));
            }
        }
    }

    pub(super) fn add_trace_line(&mut self, node: NodeId, text: String) {
        self.trace.add_line(self.now, node, text);
    }

    /// Returns whether a machine's history of heads includes the block with a wrong state root.
    pub(super) fn includes_corrupted_block(&self, history: &[HeadAtLogIndex]) -> bool {
        self.corrupted_block.is_some_and(|hash| history.iter().any(|point| point.hash == hash))
    }
}

/// A kind of log entry that does not change the chain's head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NonBlockEntryKind {
    Admission,
    Settings,
}

/// Tracks which transactions of a run were acknowledged, removed or preserved.
#[derive(Debug, Default)]
pub(super) struct TransactionLossTracker {
    /// Transactions that a member has applied, except those whose last copy the injected fault has
    /// destroyed.
    pub(super) acknowledged: BTreeSet<B256>,
    /// Transactions that a log entry has removed from a chain or a pool.
    pub(super) dropped: BTreeSet<B256>,
    /// Transactions that some machine has preserved for the operator, in a file or in a database
    /// that it set aside.
    pub(super) saved: BTreeSet<B256>,
}

impl TransactionLossTracker {
    /// Records the transactions that a member has before and after it applies a log entry.
    pub(super) fn record_entry(&mut self, before: &BTreeSet<B256>, after: &BTreeSet<B256>) {
        self.acknowledged.extend(after.difference(before));
        self.dropped.extend(before.difference(after));
    }
}
