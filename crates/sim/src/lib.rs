//! A deterministic simulator that runs a whole cluster in one thread, from one seed.
//!
//! **Public API**: [`run_chain_simulation`] runs one seed and returns the outcome. Every member
//! runs the product's `replica` crate, with the real pool, executor, trie and encodings. This crate
//! supplies what surrounds it: Raft, disks, the network, clocks and clients.
//! [`run_chain_follow_simulation`] runs a cluster that follows another chain, and
//! [`run_recovery_simulation`] one that recovers from a fault outside Raft's model.
//!
//! A run has two phases, as in TigerBeetle's simulator: first faults are injected (crashes with an
//! unsynced tail lost, restarts, disks lost, partitions in both or one direction, loss, duplication
//! and reordering, pauses, clocks that jump by seconds or a month, proposals without a known
//! outcome, corrupted blocks, in every third seed a small pool, in every fourth reverts, and in
//! every fifth accounts that are denied), then the faults stop, and the cluster must settle. In two
//! seeds of seven, clients wait for inclusion before they send more, so that instant blocks share
//! log entries with their transactions. In three seeds of eleven, leaders distribute execution.
//!
//! **Invariants**: see `src/invariants/`, which has one file per property. A seed always gives the
//! same trace, bit for bit. [`ChainSimulationMutant`]s are bugs that a run plants around the
//! product's code: a simulator that does not find them would not find real ones.

mod chain_simulation;
mod cluster_recovery;
mod event_trace;
mod faults;
mod follow_upstream;
mod invariant_observer;
mod invariants;
mod log_entry_builders;
mod network;
mod node;
mod operator_actions;
mod planted_bugs;
mod raft;
mod raft_membership;
mod rng;
mod simulated_chain;
mod simulated_storage;
mod workload;

use chain_simulation::ChainSimulation;
pub use cluster_recovery::{
    ClusterRecoveryMutant, DataLossSafeguard, FaultOutsideRaftModel, RecoverySimulationOutcome,
    RecoverySimulationStats, run_recovery_simulation, run_recovery_without_safeguard,
};
pub use follow_upstream::{
    ChainFollowSimulationStats, run_chain_follow_simulation, run_upstream_reset_simulation,
};
pub use planted_bugs::ChainSimulationMutant;

/// The Unix time at which a simulated run starts, in milliseconds.
const SIMULATION_START_UNIX_MS: u64 = 1_800_000_000_000;

/// The options of one run of the chain simulator.
#[derive(Clone, Copy, Debug, Default)]
pub struct ChainSimulationOptions {
    /// The deliberate bug to plant, to show that the invariants detect it.
    pub injected_bug: Option<ChainSimulationMutant>,
    /// Whether to retain every line of the trace, instead of only the last ones.
    pub retains_whole_trace: bool,
}

/// Event counts of one run of the chain simulator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChainSimulationStats {
    /// Height of the chain at the end.
    pub final_height: u64,
    /// Number of transactions in the chain.
    pub transactions: usize,
    /// Number of blocks built on a parent that was not applied yet.
    pub pipelined_blocks: u64,
    /// Number of blocks that reverts removed from the chain.
    pub unwound_blocks: u64,
    /// Number of blocks that were applied again after a revert, with the same hash.
    pub reapplied_blocks: usize,
    /// Number of transactions that were evicted from the pool.
    pub evicted_transactions: usize,
    /// Number of transactions that a change of an allowlist removed from the pool.
    pub disallowed_transactions: usize,
    /// Number of committed blocks that were rejected as invalid.
    pub rejected_blocks: usize,
    /// Counts of instant blocks, which are built from a batch of transactions before its admission.
    pub instant_blocks: InstantBlockBuildCounts,
    /// Number of transaction execution results that followers computed for a leader.
    pub remote_tx_outcomes: u64,
    /// Number of those that were computed on predicted slots, in a second round.
    pub second_round_outcomes: u64,
    /// The last Raft term.
    pub last_raft_term: u64,
    /// Number of disks that were erased.
    pub disk_wipes: u64,
    /// Number of clocks that were set wrong by a month.
    pub clock_faults: u64,
    /// Simulated duration of the run, in milliseconds.
    pub simulated_time_ms: u64,
}

/// Counts of instant blocks, which are built directly from a submitted batch of transactions, by
/// their outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InstantBlockBuildCounts {
    /// Number of instant blocks that were appended in the same log entry as the transaction batch
    /// that they were built from.
    pub appended_with_batch: u64,
    /// Number of instant blocks that were rejected, while their transaction batch was admitted to
    /// the pool.
    pub rejected: u64,
    /// Number of instant blocks that were appended in a separate log entry, because their build was
    /// overdue.
    pub overdue: u64,
    /// Number of submitted transaction batches from which no block could be built directly.
    pub failed: u64,
}

/// The result of one run of the chain simulator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChainSimulationOutcome {
    /// The name of the first violated invariant and a description, or `None` if all held.
    pub violation: Option<(&'static str, String)>,
    /// Hash of the whole trace: equal for equal runs.
    pub trace_hash: u64,
    /// The last lines of the simulation's event trace, or all of them if the options request that.
    pub trace: Vec<String>,
    /// Counts of the run's blocks, transactions and faults.
    pub summary: ChainSimulationStats,
}

/// Runs the chain simulator for one seed.
pub fn run_chain_simulation(seed: u64, options: &ChainSimulationOptions) -> ChainSimulationOutcome {
    let mut world = ChainSimulation::new(seed, options);
    world.run();
    ChainSimulationOutcome {
        summary: world.summary(),
        violation: world.observer.violation.take(),
        trace_hash: world.observer.trace.hash,
        trace: std::mem::take(&mut world.observer.trace.lines).into(),
    }
}
