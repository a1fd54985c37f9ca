//! The history observed by all members and clients, and the invariants checked on it.

use super::{RaftSimOutcome, SimHostId, executor};
use crate::types::StoredMembership;
use blockraft_primitives::NodeId;
use serde::{Deserialize, Serialize};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
};

thread_local! {
    static HISTORY: RefCell<ObservedHistory> = RefCell::default();
    static OUTCOME: RefCell<RaftSimOutcome> = RefCell::default();
}

/// An applied entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SimAppliedEntry {
    pub(super) term: u64,
    /// The number that a client proposed; `None` for Raft's own entries.
    pub(super) write: Option<u64>,
}

#[derive(Default)]
struct ObservedHistory {
    /// The entry that was applied first at each index.
    log: Vec<SimAppliedEntry>,
    /// The index of each write in `log`.
    write_indexes: BTreeMap<u64, usize>,
    /// The length of `log` up to the last acknowledged write.
    acked_len: usize,
    refused_writes: BTreeSet<u64>,
    leaders: BTreeMap<u64, NodeId>,
    /// The last membership in `log`.
    membership: StoredMembership,
    /// After a rollback, the machine that still has the abandoned log, and that log.
    diverged_log: Option<(SimHostId, Vec<SimAppliedEntry>)>,
}

/// Counts an event of the running machine, and adds it to the trace.
pub(super) fn record_event(kind: &'static str, detail: impl Display) {
    let line = format!("{:>9} n{} {kind} {detail}", executor::now().as_micros(), executor::host());
    OUTCOME.with_borrow_mut(|outcome| {
        *outcome.event_counts.entry(kind).or_default() += 1;
        outcome.trace.push(line);
    });
}

/// Records the violation of an invariant, which ends the run.
pub(super) fn record_violation(invariant: &'static str, problem: String) {
    record_event("violation", invariant);
    OUTCOME.with_borrow_mut(|outcome| {
        outcome.violation.get_or_insert((invariant, problem));
    });
}

pub(super) fn is_violated() -> bool {
    OUTCOME.with_borrow(|outcome| outcome.violation.is_some())
}

pub(super) fn take_outcome() -> RaftSimOutcome {
    OUTCOME.take()
}

/// The number of entries that a read must see from now on.
pub(super) fn acked_len() -> usize {
    HISTORY.with_borrow(|history| history.acked_len)
}

/// The last term that had a leader, and that leader.
pub(super) fn last_leader() -> Option<(u64, NodeId)> {
    HISTORY.with_borrow(|history| history.leaders.last_key_value().map(|(term, id)| (*term, *id)))
}

/// Whether the committed membership is these voters and nothing else.
pub(super) fn has_voters(voters: &BTreeSet<NodeId>) -> bool {
    HISTORY.with_borrow(|history| {
        let membership = history.membership.membership();
        matches!(&membership.get_joint_config()[..], [only] if only == voters)
            && membership.nodes().count() == voters.len()
    })
}

pub(super) fn check_membership(membership: StoredMembership) {
    HISTORY.with_borrow_mut(|history| {
        if membership.log_id() > history.membership.log_id() {
            let voters = membership.membership().get_joint_config();
            record_event("membership", format_args!("{voters:x?}"));
            history.membership = membership;
        } else if membership.log_id() == history.membership.log_id()
            && membership != history.membership
        {
            record_violation(
                "one_entry_per_index",
                format!("{membership:?} and {:?}", history.membership),
            );
        }
    });
}

/// Abandons the entries from `len` on, which a majority of the disks has lost. Only the `diverged`
/// machine still has them.
pub(super) fn roll_back(len: usize, diverged: SimHostId) {
    record_event("rollback", len);
    HISTORY.with_borrow_mut(|history| {
        history.diverged_log = Some((diverged, history.log.clone()));
        history.log.truncate(len);
        history.write_indexes.retain(|_, index| *index < len);
        history.acked_len = history.acked_len.min(len);
        // The rolled-back disks have also forgotten their votes.
        history.leaders.clear();
    });
}

/// Records that no disk has the abandoned entries any more.
pub(super) fn forget_diverged_log() {
    HISTORY.with_borrow_mut(|history| history.diverged_log = None);
}

pub(super) fn check_entry(index: usize, item: SimAppliedEntry) {
    HISTORY.with_borrow_mut(|history| match history.log.get(index) {
        current
            if history.diverged_log.as_ref().is_some_and(|(host, _)| *host == executor::host()) =>
        {
            let abandoned = history.diverged_log.as_ref().and_then(|(_, log)| log.get(index));
            if current == Some(&item) && abandoned != Some(&item) {
                record_violation(
                    "no_spliced_log",
                    format!("entry {index} follows abandoned entries"),
                );
            }
        }
        Some(first) if *first == item => {}
        Some(first) => {
            let is_acked = index < history.acked_len;
            let invariant = if is_acked { "no_acked_write_lost" } else { "one_entry_per_index" };
            record_violation(invariant, format!("entry {index} was {first:?} and is {item:?}"));
        }
        None => {
            history.log.push(item);
            if let Some(write) = item.write
                && (history.write_indexes.insert(write, index).is_some()
                    || history.refused_writes.contains(&write))
            {
                record_violation(
                    "at_most_once",
                    format!("write {write} was applied or refused before"),
                );
            }
        }
    });
}

pub(super) fn check_ack(write: u64) {
    HISTORY.with_borrow_mut(|history| match history.write_indexes.get(&write) {
        Some(index) => {
            record_event("write acked", index);
            history.acked_len = history.acked_len.max(index + 1);
        }
        None => record_violation("no_acked_write_lost", format!("write {write} is not in the log")),
    });
}

/// Records a refused write. A client may retry it, so it must never be applied.
pub(super) fn check_refusal(write: u64) {
    HISTORY.with_borrow_mut(|history| {
        history.refused_writes.insert(write);
        if history.write_indexes.contains_key(&write) {
            record_violation("at_most_once", format!("write {write} is refused and was applied"));
        }
    });
}

/// Checks that a read is linearizable. `acked_len` is the acknowledged log length when the read
/// started.
pub(super) fn check_read(acked_len: usize, entry_count: usize) {
    record_event("read", entry_count);
    if entry_count < acked_len {
        record_violation(
            "reads_are_linearizable",
            format!("{entry_count} entries of {acked_len} are read"),
        );
    }
}

pub(super) fn check_leader(term: u64, id: NodeId) {
    match HISTORY.with_borrow_mut(|history| history.leaders.insert(term, id)) {
        None => record_event("leader", format_args!("of term {term}")),
        Some(first) if first == id => {}
        Some(first) => record_violation(
            "one_leader_per_term",
            format!("{first:x} and {id:x} lead term {term}"),
        ),
    }
}
