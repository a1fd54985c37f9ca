//! Simulates a cluster that bootstraps, and then recovers from one [`FaultOutsideRaftModel`] among
//! crashes and partitions.
//!
//! Members run the `membership` crate on the simulated Raft and on the `replica` crate. Such a
//! fault may lose acknowledged transactions, so these runs have invariants of their own
//! (`invariants.rs`).

mod client_workload;
mod discarded_state_retention;
mod divergent_block_check;
mod environment;
mod fault_injection;
mod invariants;
mod messages;
mod planted_bugs;
mod simulated_machine;
mod simulation_loop;

pub use planted_bugs::ClusterRecoveryMutant;

use environment::RecoverySimulationEnvironment;
use simulation_loop::ClusterRecoverySimulation;

/// The name of an invariant, and how it was violated.
type InvariantViolation = (&'static str, String);

/// A fault that Raft's guarantees do not cover, such as a lost or rolled-back disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultOutsideRaftModel {
    /// A member loses its disk.
    Wipe,
    /// A leader applies a block that it built with a wrong state root.
    WrongRoot,
    /// A disk is rolled back to an older image, so that a majority lacks committed entries.
    Rollback,
    /// A backup is restored on a member, under the cluster's name.
    Restore,
}

/// A mechanism that preserves data which a member discards during recovery. A run can omit one, to
/// show that the invariants notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataLossSafeguard {
    /// Log entries that Raft truncates are saved to a file for the operator.
    TruncatedTail,
    /// Log entries that a state transfer purges are saved to a file for the operator.
    PurgedTail,
    /// A database that a state transfer does not continue is set aside instead of deleted. Without
    /// it only the blocks are saved, and those cannot be imported if their branch has changed a
    /// setting.
    Retirement,
}

/// Event counts of one run of the cluster recovery simulator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecoverySimulationStats {
    /// The fault outside Raft's model that was injected, if any.
    pub injected_fault: Option<FaultOutsideRaftModel>,
    /// Number of chains that members abandoned after querying their peers showed that they diverge
    /// from the cluster's.
    pub abandoned_diverged_chains: u64,
    /// Number of single-member clusters that gave up a chain without client activity, to join the
    /// other cluster.
    pub split_brain_chains_abandoned: u64,
    /// Number of single-member clusters that retained their chain despite another cluster, because
    /// clients had used it.
    pub split_brain_chains_retained: u64,
    /// Number of restarts and state transfers that found a half-applied log entry.
    pub half_applied_log_entries: u64,
    /// Number of state transfers that were installed.
    pub state_transfers: u64,
    /// Number of state transfers whose sender had already pruned the receiver's head block.
    pub transfers_with_pruned_head: u64,
    /// Number of times that a leader's disk was rolled back to an older image.
    pub leader_disk_rollbacks: u64,
    /// Whether members have applied the entries of two leaders of one term.
    pub has_reused_term: bool,
    /// Number of databases that were set aside and differed from the cluster's state only in the
    /// pool.
    pub pool_only_divergences: u64,
    /// Number of databases that were set aside and differed from the cluster's state only in the
    /// settings.
    pub settings_only_divergences: u64,
    /// Number of transactions that were saved from truncated log entries.
    pub truncated_transactions: u64,
    /// Number of transactions that were saved from the log entries that a state transfer purged.
    pub purged_transactions: u64,
    /// Number of state transfers that set the replaced database aside instead of deleting it.
    pub databases_retired_by_transfer: u64,
    /// Number of state transfers that deleted a database whose history they did not continue.
    pub databases_lost_by_transfer: u64,
    /// Number of state transfers that were refused because a block below their head has a wrong
    /// state root.
    pub refused_state_transfers: u64,
    /// Whether a bare majority had to elect a leader and commit an entry.
    pub ran_with_minimal_quorum: bool,
    /// Whether no majority of the members shared one chain at the end, so that the members wait for
    /// an operator.
    pub lacks_majority_chain: bool,
}

/// The result of one run of the cluster recovery simulator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoverySimulationOutcome {
    /// The name of the violated invariant and a description, or `None` if all held.
    pub violation: Option<(&'static str, String)>,
    /// All lines of the run's trace.
    pub trace: Vec<String>,
    /// Counts of the run's faults, decisions and state transfers.
    pub summary: RecoverySimulationStats,
}

/// Runs the cluster recovery simulator for one seed, optionally with a planted bug.
pub fn run_recovery_simulation(
    seed: u64,
    mutant: Option<ClusterRecoveryMutant>,
) -> RecoverySimulationOutcome {
    run_to_outcome(ClusterRecoverySimulation::new(seed, mutant))
}

/// Runs the cluster recovery simulator for one seed, with one safeguard against data loss disabled.
pub fn run_recovery_without_safeguard(
    seed: u64,
    safeguard: DataLossSafeguard,
) -> RecoverySimulationOutcome {
    let mut world = ClusterRecoverySimulation::new(seed, None);
    world.env.disabled_safeguard = Some(safeguard);
    run_to_outcome(world)
}

fn run_to_outcome(mut world: ClusterRecoverySimulation) -> RecoverySimulationOutcome {
    let violation = world.run().and_then(|()| world.check_discarded_state_is_saved()).err();
    world.trace_final_states();
    let RecoverySimulationEnvironment { trace, summary, .. } = world.env;
    RecoverySimulationOutcome { violation, trace: trace.lines.into(), summary }
}
