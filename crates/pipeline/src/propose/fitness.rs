//! The interface through which the producer checks its member's fitness to lead.

use crate::clock::BlockTimestampClock;
use blockraft_primitives::NodeId;
use blockraft_replica::BlockBuildRequest;
use futures::{future::BoxFuture, stream::BoxStream};
use std::fmt::Debug;

/// The role of a member whose producer or block build hangs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProducerStall {
    /// The member still leads. It is not ready, but stays fit.
    Leading,
    /// The member has lost its leadership. It is neither ready nor fit.
    Deposed,
}

/// Decides whether this member is fit to lead. The checks need the other members' health, so a
/// higher crate implements them.
pub trait ProducerFitness: Debug + Send + Sync {
    /// Returns the clock for block timestamps, which the checks compare with the other members'.
    fn block_clock(&self) -> BlockTimestampClock;

    /// Returns an endless stream that yields whether this member is fit: after each change, and
    /// every second while it is not.
    fn changes(&self) -> BoxStream<'static, bool>;

    /// Checks whether this newly elected member is fit. Returns `None` while that cannot be known.
    fn check_after_election(&self) -> BoxFuture<'_, Option<bool>>;

    /// Returns the voter with the longest replicated log among those that are fit.
    fn best_successor(&self) -> Option<NodeId>;

    /// Reports that work which this member began as leader hangs, or with `None` that none does.
    fn set_stall(&self, stall: Option<ProducerStall>);

    /// Records a successful block build.
    fn record_build_success(&self);

    /// Records a failed block build, and returns whether it is the first of a streak.
    fn record_build_failure(&self, request: &BlockBuildRequest) -> bool;
}
