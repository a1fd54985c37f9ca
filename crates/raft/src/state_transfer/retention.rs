//! Log compaction: purges entries that the application has persisted, but retains those that other
//! members still need.
//!
//! **Invariant:** the log is purged only up to [`Application::persisted`], so it always reaches
//! back to the database.

use crate::{
    Application, LogDevice, RaftConfig,
    runtime::{Instant, sleep},
    state_machine::StateMachine,
    types::TypeConfig,
};
use blockraft_primitives::{LogPosition, NodeId};
use openraft::{Raft, async_runtime::watch::WatchReceiver, errors::Fatal};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// Interval between compaction checks.
const CUT_PAUSE: Duration = Duration::from_millis(250);
/// Time after startup in which nothing is purged, so that other members can renew their holds.
const START_GRACE: Duration = Duration::from_secs(2);

/// The positions after which other members need the log retained. They are kept only in memory.
#[derive(Debug)]
pub(crate) struct Holds {
    lifetime: Duration,
    state: Mutex<HoldState>,
}

#[derive(Debug, Default)]
struct HoldState {
    holds: BTreeMap<NodeId, (LogPosition, Instant)>,
    /// The index of the last entry that is purged, or about to be.
    cut: Option<u64>,
}

impl Holds {
    pub(crate) fn new(lifetime: Duration) -> Self {
        Self { lifetime, state: Mutex::default() }
    }

    /// Sets or renews a member's log hold.
    pub(crate) fn renew(&self, member: NodeId, position: LogPosition) {
        self.state.lock().holds.insert(member, (position, Instant::now()));
    }

    /// Returns the index of the last entry that is purged, or about to be.
    pub(crate) fn cut(&self) -> Option<u64> {
        self.state.lock().cut
    }

    /// Returns the lowest held position whose following entries are still in the log.
    pub(crate) fn lowest(&self) -> Option<LogPosition> {
        self.state.lock().lowest(self.lifetime)
    }
}

impl HoldState {
    fn lowest(&mut self, lifetime: Duration) -> Option<LogPosition> {
        self.holds.retain(|_, (_, renewed_at)| renewed_at.elapsed() < lifetime);
        let positions = self.holds.values().map(|(position, _)| *position);
        positions.filter(|position| Some(position.index) >= self.cut).min()
    }
}

/// The inputs of a compaction decision. Each is an entry index; a purge drops that entry and all
/// before it.
#[derive(Clone, Copy, Debug, Default)]
struct Marks {
    cut: Option<u64>,
    persisted: u64,
    /// The purge index that the log's size limit requires.
    oversize: Option<u64>,
    /// The lowest index among the log holds and the followers' matched entries.
    needed: Option<u64>,
    /// The purge index that is forced regardless of holds, because the disk would otherwise fill.
    forced: Option<u64>,
}

/// Returns the index up to which the log should be purged next, if a compaction is due.
fn next_cut(config: &RaftConfig, inputs: Marks) -> Option<u64> {
    let length = (inputs.persisted + 1).saturating_sub(inputs.cut.map_or(0, |cut| cut + 1));
    let is_long = length >= config.snapshot_entry_interval.saturating_add(config.log_entries_kept);
    let by_count = inputs.persisted.checked_sub(config.log_entries_kept).filter(|_| is_long);
    let wanted = by_count.max(inputs.oversize).max(config.has_unlogged_state.then_some(0))?;
    let allowed = inputs.needed.map_or(u64::MAX, |needed| needed.max(inputs.forced.unwrap_or(0)));
    Some(wanted.min(allowed).min(inputs.persisted)).filter(|cut| Some(*cut) > inputs.cut)
}

/// The task that periodically compacts the log.
pub(crate) struct Retention {
    pub(crate) raft: Raft<TypeConfig, StateMachine>,
    pub(crate) application: Arc<dyn Application>,
    pub(crate) log: Arc<dyn LogDevice>,
    pub(crate) holds: Arc<Holds>,
    pub(crate) config: RaftConfig,
}

impl Retention {
    /// Runs for as long as it is polled.
    pub(crate) async fn run(self) {
        let started_at = Instant::now();
        loop {
            let (purged, is_single_member) = {
                let metrics = self.raft.metrics();
                let metrics = metrics.borrow_watched();
                let is_single_member = metrics.membership_config.membership().nodes().count() == 1;
                (metrics.purged.map(|id| id.index), is_single_member)
            };
            {
                // Installing a snapshot purges the log, too.
                let mut state = self.holds.state.lock();
                state.cut = state.cut.max(purged);
            }
            if is_single_member || started_at.elapsed() >= START_GRACE {
                self.decide();
            }
            // If Raft has stopped, its status reports why.
            let _ = self.purge(purged).await;
            sleep(CUT_PAUSE).await;
        }
    }

    /// Advances the purge index ([`Holds::cut`]) if a compaction is due.
    fn decide(&self) {
        let Some(persisted) = self.application.persisted().position else { return };
        let size = self.log.size_bytes();
        let purge_index_for_size = |bytes| self.log.start_of_last(bytes)?.checked_sub(1);
        let bytes_max = self.config.log_bytes_max;
        let held_max = self.config.log_held_bytes_max;
        let oversize = (size > bytes_max).then(|| purge_index_for_size(bytes_max / 2)).flatten();
        let forced = (size > held_max).then(|| purge_index_for_size(held_max)).flatten();
        let followers = self.followers();

        let mut state = self.holds.state.lock();
        let held = state.lowest(self.holds.lifetime).map(|position| position.index);
        let followers = followers.into_iter().filter(|matched| Some(*matched) >= state.cut);
        let needed = followers.chain(held).min();
        let inputs = Marks { cut: state.cut, persisted: persisted.index, oversize, needed, forced };
        let unlogged = self.application.has_unlogged_state().then_some(0);
        let cut = next_cut(&self.config, inputs).max(unlogged.filter(|_| state.cut.is_none()));
        let Some(cut) = cut else { return };
        state.cut = Some(cut);
        if needed.is_some_and(|needed| needed < cut) {
            tracing::warn!(
                bytes = size,
                "compacting Raft log entries that a lagging member still needs, because the log uses too much \
                 disk space; that member will need a state transfer"
            );
        }
    }

    /// Returns the matched index of each follower that has responded within the lifetime of a hold.
    /// It is empty unless this member leads.
    fn followers(&self) -> Vec<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let Some(heartbeats) = &metrics.heartbeat else { return Vec::new() };
        let Some(matched) = &metrics.replication else { return Vec::new() };
        let is_responsive = |id: &NodeId| {
            let at = heartbeats.get(id).and_then(|at| at.as_deref());
            at.is_some_and(|at| openraft::Instant::elapsed(at) < self.holds.lifetime)
        };
        let followers = matched.iter().filter(|(id, _)| **id != metrics.id && is_responsive(id));
        followers.filter_map(|(_, matched)| matched.map(|id| id.index)).collect()
    }

    /// Triggers openraft's purge up to the purge index. openraft purges only up to its snapshot,
    /// which here is just a position; if that has not advanced in time, the next round purges the
    /// rest.
    async fn purge(&self, purged: Option<u64>) -> Result<(), Fatal<TypeConfig>> {
        let Some(cut) = self.holds.cut().filter(|cut| Some(*cut) > purged) else { return Ok(()) };
        self.raft.trigger().snapshot().await?;
        let wait = self.raft.wait(Some(CUT_PAUSE));
        let _ = wait.metrics(|now| now.snapshot.map(|id| id.index) >= Some(cut), "snapshot").await;
        self.raft.trigger().purge_log(cut).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_compaction_by_count_or_size_keeps_entries_needed_by_database_or_members() {
        let config = RaftConfig {
            snapshot_entry_interval: 100,
            log_entries_kept: 50,
            ..RaftConfig::default()
        };
        let at = |persisted| Marks { cut: Some(1000), persisted, ..Marks::default() };
        for (inputs, expected) in [
            (Marks { cut: None, ..at(148) }, None),
            (Marks { cut: None, ..at(149) }, Some(99)),
            (at(1149), None),
            (at(1150), Some(1100)),
            (Marks { oversize: Some(1010), ..at(1020) }, Some(1010)),
            (Marks { oversize: Some(1030), ..at(1020) }, Some(1020)),
            (Marks { needed: Some(1070), ..at(1500) }, Some(1070)),
            (Marks { needed: Some(1000), ..at(1500) }, None),
            (Marks { needed: Some(1000), forced: Some(1200), ..at(1500) }, Some(1200)),
            (Marks { needed: Some(1490), ..at(1500) }, Some(1450)),
        ] {
            assert_eq!(next_cut(&config, inputs), expected, "{inputs:?}");
        }
        let imported = RaftConfig { has_unlogged_state: true, ..config };
        assert_eq!(next_cut(&imported, Marks { cut: None, ..at(2) }), Some(0));
        assert_eq!(next_cut(&imported, Marks { cut: Some(0), ..at(3) }), None);
    }
}
