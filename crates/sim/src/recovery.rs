//! A cluster that is founded, and then recovers from one [`Mistake`] among crashes and partitions.
//!
//! Members run the `membership` crate on the simulated Raft and on the `replica` crate. A mistake
//! may lose acknowledged transactions, so these runs have invariants of their own
//! (`invariants.rs`).

mod clients;
mod disputes;
mod invariants;
mod machine;
mod mistakes;
mod mutants;
mod preservation;
mod rounds;
mod world;

pub use mutants::RecoveryMutant;

/// An event that Raft's guarantees do not cover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mistake {
    /// A member loses its disk.
    Wipe,
    /// A leader applies its own block, which has a wrong state root.
    WrongRoot,
    /// A disk returns to an older image, so that a majority lacks committed entries.
    Rollback,
    /// A backup is restored on a member, under the cluster's name.
    Restore,
}

/// A way to preserve discarded state. A run can omit one, to show that the invariants notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Safeguard {
    /// The evidence of entries that Raft truncates.
    TruncatedTail,
    /// The evidence of entries that a state transfer purges.
    PurgedTail,
    /// The retirement of a database that a state transfer does not continue. Without it only the
    /// blocks are saved, and those cannot be imported if their branch has changed a setting.
    Retirement,
}

/// Counts of events in a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecoverySummary {
    /// The mistake that was made.
    pub mistake: Option<Mistake>,
    /// Chains that an inquiry condemned.
    pub condemned: u64,
    /// Unused chains that a sole member yielded.
    pub yielded: u64,
    /// Used chains that a sole member kept.
    pub kept: u64,
    /// Starts and transfers that found a half-applied entry.
    pub half_applied: u64,
    /// Installed state transfers.
    pub transfers: u64,
    /// State transfers whose donor had pruned the member's head.
    pub pruned_heads: u64,
    /// Rollbacks of the disk of a leader.
    pub rolled_back_leaders: u64,
    /// Whether members have applied the entries of two leaders of one term.
    pub has_reused_term: bool,
    /// Retired databases that differed from the cluster's state only in the pool.
    pub pool_differences: u64,
    /// Retired databases that differed from the cluster's state only in the settings.
    pub settings_differences: u64,
    /// Transactions that were saved from truncated log entries.
    pub truncated_transactions: u64,
    /// Transactions that were saved from the log entries that a state transfer purged.
    pub purged_transactions: u64,
    /// State transfers that retired the replaced database.
    pub retired_by_transfers: u64,
    /// State transfers that deleted a database which they did not continue.
    pub lost_states: u64,
    /// State transfers that were refused because of a wrong root below their head.
    pub refused_transfers: u64,
    /// Whether a bare majority had to elect a leader and commit an entry.
    pub ran_bare_majority: bool,
    /// Whether no majority had one chain at the end, so that the members wait for an operator.
    pub is_undecidable: bool,
}

/// The result of a seed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryOutcome {
    /// The invariant that was violated, and how.
    pub violation: Option<(&'static str, String)>,
    /// The trace.
    pub trace: Vec<String>,
    /// Counts of events.
    pub summary: RecoverySummary,
}

/// Runs one seed, optionally with a planted bug.
pub fn run_recovery(seed: u64, mutant: Option<RecoveryMutant>) -> RecoveryOutcome {
    run(world::World::new(seed, mutant))
}

/// Runs one seed without a safeguard.
pub fn run_recovery_without(seed: u64, safeguard: Safeguard) -> RecoveryOutcome {
    let mut world = world::World::new(seed, None);
    world.env.omitted = Some(safeguard);
    run(world)
}

fn run(mut world: world::World) -> RecoveryOutcome {
    let violation = world.run().and_then(|()| world.check_preservation()).err();
    world.trace_machines();
    let world::Environment { trace, summary, .. } = world.env;
    RecoveryOutcome { violation, trace: trace.lines.into(), summary }
}
