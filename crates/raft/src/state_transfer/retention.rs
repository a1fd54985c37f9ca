//! Log compaction: purges entries that the application has persisted, but retains those that other
//! members still need.
//!
//! **Invariant:** the log is cut only up to [`Application::persisted`], so it always reaches back
//! to the database.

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
    /// The last entry that is dropped, or about to be.
    cut: Option<u64>,
}

impl Holds {
    pub(crate) fn new(lifetime: Duration) -> Self {
        Self { lifetime, state: Mutex::default() }
    }

    /// Sets the hold of a member.
    pub(crate) fn renew(&self, member: NodeId, position: LogPosition) {
        self.state.lock().holds.insert(member, (position, Instant::now()));
    }

    /// The last entry that is dropped, or about to be.
    pub(crate) fn cut(&self) -> Option<u64> {
        self.state.lock().cut
    }

    /// The lowest held position that the log still continues.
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

/// The inputs of a compaction decision. Each is an entry index; a cut purges that entry and all
/// before it.
#[derive(Clone, Copy, Debug, Default)]
struct Marks {
    cut: Option<u64>,
    persisted: u64,
    /// The cut required by the size limit.
    oversize: Option<u64>,
    /// The lowest position of a hold or of a follower.
    needed: Option<u64>,
    /// The cut that is forced regardless of holds, because the disk would otherwise fill.
    forced: Option<u64>,
}

/// The next cut, if one is due.
fn next_cut(config: &RaftConfig, marks: Marks) -> Option<u64> {
    let length = (marks.persisted + 1).saturating_sub(marks.cut.map_or(0, |cut| cut + 1));
    let is_long = length >= config.snapshot_entry_interval.saturating_add(config.log_entries_kept);
    let by_count = marks.persisted.checked_sub(config.log_entries_kept).filter(|_| is_long);
    let wanted = by_count.max(marks.oversize).max(config.has_unlogged_state.then_some(0))?;
    let allowed = marks.needed.map_or(u64::MAX, |needed| needed.max(marks.forced.unwrap_or(0)));
    Some(wanted.min(allowed).min(marks.persisted)).filter(|cut| Some(*cut) > marks.cut)
}

/// The task that cuts the log.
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
        let started = Instant::now();
        loop {
            let (purged, is_alone) = {
                let metrics = self.raft.metrics();
                let metrics = metrics.borrow_watched();
                let is_alone = metrics.membership_config.membership().nodes().count() == 1;
                (metrics.purged.map(|id| id.index), is_alone)
            };
            {
                // Installed state cuts the log, too.
                let mut state = self.holds.state.lock();
                state.cut = state.cut.max(purged);
            }
            if is_alone || started.elapsed() >= START_GRACE {
                self.decide();
            }
            // If Raft has stopped, its status reports why.
            let _ = self.purge(purged).await;
            sleep(CUT_PAUSE).await;
        }
    }

    /// Moves [`Holds::cut`].
    fn decide(&self) {
        let Some(persisted) = self.application.persisted().position else { return };
        let size = self.log.size_bytes();
        let cut_to_size = |bytes| self.log.start_of_last(bytes)?.checked_sub(1);
        let bytes_max = self.config.log_bytes_max;
        let held_max = self.config.log_held_bytes_max;
        let oversize = (size > bytes_max).then(|| cut_to_size(bytes_max / 2)).flatten();
        let forced = (size > held_max).then(|| cut_to_size(held_max)).flatten();
        let followers = self.followers();

        let mut state = self.holds.state.lock();
        let held = state.lowest(self.holds.lifetime).map(|position| position.index);
        let followers = followers.into_iter().filter(|matched| Some(*matched) >= state.cut);
        let needed = followers.chain(held).min();
        let marks = Marks { cut: state.cut, persisted: persisted.index, oversize, needed, forced };
        let unlogged = self.application.has_unlogged_state().then_some(0);
        let cut = next_cut(&self.config, marks).max(unlogged.filter(|_| state.cut.is_none()));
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

    /// On a leader, the last entries of the followers that were heard within the lifetime of a
    /// hold.
    fn followers(&self) -> Vec<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let (Some(heard), Some(matched)) = (&metrics.heartbeat, &metrics.replication) else {
            return Vec::new();
        };
        let is_heard = |id: &NodeId| {
            let at = heard.get(id).and_then(|at| at.as_deref());
            at.is_some_and(|at| openraft::Instant::elapsed(at) < self.holds.lifetime)
        };
        let followers = matched.iter().filter(|(id, _)| **id != metrics.id && is_heard(id));
        followers.filter_map(|(_, matched)| matched.map(|id| id.index)).collect()
    }

    /// Has openraft carry out the cut. It purges only behind a snapshot, which here is a mere
    /// position; if that has not moved in time, the next round purges the rest.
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
        for (marks, expected) in [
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
            assert_eq!(next_cut(&config, marks), expected, "{marks:?}");
        }
        let imported = RaftConfig { has_unlogged_state: true, ..config };
        assert_eq!(next_cut(&imported, Marks { cut: None, ..at(2) }), Some(0));
        assert_eq!(next_cut(&imported, Marks { cut: Some(0), ..at(3) }), None);
    }
}
