//! The report of a failover run.

use blockraft_harness::cluster_harness::{ScenarioReport, background_load::BackgroundTxLoadReport};
use serde::Serialize;
use std::fmt;

/// The timings measured after one kill of the leader.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct FailoverRound {
    /// The round number, starting at 1.
    pub(crate) round: u32,
    /// The leader that was killed.
    pub(crate) killed: u64,
    /// The term of the killed leader.
    pub(crate) term: u64,
    /// The node id of the leader that was elected after the kill.
    pub(crate) new_leader: u64,
    /// Time from the kill until a surviving member reports a new leader, in milliseconds.
    pub(crate) leader_ms: f64,
    /// Time from the kill until a surviving member has a block that it did not have when the new
    /// leader was first seen, in milliseconds.
    pub(crate) block_ms: f64,
    /// Time from the restart of the killed node until it reaches the height that the others had at
    /// that restart, in milliseconds.
    pub(crate) catch_up_ms: f64,
}

impl fmt::Display for FailoverRound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { round, killed, term, new_leader, leader_ms, block_ms, catch_up_ms } = self;
        write!(
            f,
            "round {round:>2}: killed node {killed} (term {term}), node {new_leader} leads after {leader_ms:.0} ms, \
             next block after {block_ms:.0} ms, caught up {catch_up_ms:.0} ms after its start"
        )
    }
}

/// The report of a failover run.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct FailoverReport {
    /// One round for each kill of the leader.
    pub(crate) rounds: Vec<FailoverRound>,
    /// Outcomes of the submitted transactions.
    #[serde(flatten)]
    pub(crate) load: BackgroundTxLoadReport,
    /// Median time from killing the leader to the next block ([`FailoverRound::block_ms`]).
    pub(crate) block_p50_ms: f64,
    /// The longest time from killing the leader to the next block ([`FailoverRound::block_ms`]).
    pub(crate) block_max_ms: f64,
    /// Maximum allowed duration of a failover, in milliseconds.
    pub(crate) limit_ms: f64,
}

impl ScenarioReport for FailoverReport {
    fn is_passed(&self) -> bool {
        self.load.all_succeeded_once() && self.block_max_ms <= self.limit_ms
    }
}

impl fmt::Display for FailoverReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.load)?;
        write!(
            f,
            "kill to block {} rounds, p50 {:.0} ms, max {:.0} ms (limit {:.0} ms)",
            self.rounds.len(),
            self.block_p50_ms,
            self.block_max_ms,
            self.limit_ms
        )
    }
}
