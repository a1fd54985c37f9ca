//! Chooses the members that complete the responses of one that has pruned history.

use super::{ForwarderRouting, RoutedMember};
use crate::FAILOVER_TIMEOUT;
use blockraft_rpc_transport::{idempotent_requests::ReadScope, protocol::HistoryRetention};
use std::cmp::Reverse;
use tokio::time::Instant;

/// A member that retains more blocks or states than another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HistorySource {
    pub(crate) member: usize,
    pub(crate) history: HistoryRetention,
}

impl ForwarderRouting {
    /// Returns a member's configured retention, less the history that it lacks; `None` for
    /// another forwarder.
    pub(crate) fn history(&self, index: usize) -> Option<HistoryRetention> {
        let profile = self.members[index].profile()?;
        let retention = profile.retention;
        let count = |retained: u64, lacks_below: u64| {
            if lacks_below == 0 {
                return retained;
            }
            let head = self.members.iter().filter_map(RoutedMember::block).max().unwrap_or(0);
            retained.min(head.saturating_sub(lacks_below))
        };
        Some(HistoryRetention {
            block_count: count(retention.block_count, profile.lacks_blocks_below),
            state_count: count(retention.state_count, profile.lacks_states_below),
        })
    }

    /// Returns the running members that retain more than `own`, in the order in which they are
    /// asked. Those with the primary's limits come first, so that a call gets other limits only if
    /// it must. `in_flight` returns a member's number of running requests.
    pub(crate) fn history_sources(
        &self,
        own: HistoryRetention,
        in_flight: impl Fn(usize) -> usize,
    ) -> Vec<HistorySource> {
        let mut sources: Vec<_> = (0..self.members.len())
            .filter_map(|member| self.as_history_source(member, own))
            .collect();
        sources.sort_by_cached_key(|source| {
            let profiles =
                self.members[source.member].profile().zip(self.members[self.primary].profile());
            let has_same_limits =
                profiles.is_some_and(|(own, primary)| own.has_same_limits(primary));
            (Reverse((has_same_limits, source.history)), in_flight(source.member))
        });
        sources
    }

    /// Returns whether a member may be asked to complete another's responses.
    pub(crate) fn is_history_source(&self, member: usize) -> bool {
        let mut histories = (0..self.members.len()).filter_map(|other| self.history(other));
        histories.any(|history| self.as_history_source(member, history).is_some())
    }

    /// Returns whether the members differ in their history.
    pub(crate) fn has_history_source(&self) -> bool {
        let mut histories = (0..self.members.len()).filter_map(|member| self.history(member));
        histories.next().is_some_and(|first| histories.any(|history| history != first))
    }

    /// Returns whether a read waits for a member's history. One that was recently ready may only
    /// be in an election, and counts until it has failed the longest wait.
    pub(crate) fn is_in_sync(&self, index: usize, scope: ReadScope, now: Instant) -> bool {
        let member = &self.members[index];
        let has_index = member.reported_index >= self.shown.entry(self.read_kind(scope)).index;
        let may_catch_up = member.last_ready_at.is_some_and(|ready_at| {
            now - ready_at < FAILOVER_TIMEOUT && member.overdue_at.is_none_or(|at| at < ready_at)
        });
        member.is_running()
            && !member.is_quarantined()
            && (member.is_ready() || has_index || may_catch_up)
    }

    fn as_history_source(&self, member: usize, own: HistoryRetention) -> Option<HistorySource> {
        let history = self.history(member).filter(|_| self.is_verified(member))?;
        let has_more =
            history.block_count > own.block_count || history.state_count > own.state_count;
        has_more.then_some(HistorySource { member, history })
    }
}
