//! The history observed by all members and clients, and the invariants checked on it.

use super::{Host, Outcome, executor};
use crate::types::StoredMembership;
use blockraft_primitives::NodeId;
use serde::{Deserialize, Serialize};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
};

thread_local! {
    static HISTORY: RefCell<History> = RefCell::default();
    static OUTCOME: RefCell<Outcome> = RefCell::default();
}

/// An applied entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Item {
    pub(super) term: u64,
    /// The number that a client proposed; `None` for Raft's own entries.
    pub(super) write: Option<u64>,
}

#[derive(Default)]
struct History {
    /// The entry that was applied first at each index.
    log: Vec<Item>,
    /// The index of each write in `log`.
    indices: BTreeMap<u64, usize>,
    /// The length of `log` up to the last acknowledged write.
    acked_len: usize,
    refusals: BTreeSet<u64>,
    leaders: BTreeMap<u64, NodeId>,
    /// The last membership in `log`.
    membership: StoredMembership,
    /// After a rollback, the machine that still has the abandoned log, and that log.
    stray: Option<(Host, Vec<Item>)>,
}

/// Counts an event of the running machine, and adds it to the trace.
pub(super) fn event(kind: &'static str, detail: impl Display) {
    let line = format!("{:>9} n{} {kind} {detail}", executor::now().as_micros(), executor::host());
    OUTCOME.with_borrow_mut(|outcome| {
        *outcome.counts.entry(kind).or_default() += 1;
        outcome.trace.push(line);
    });
}

/// Records the violation of an invariant, which ends the run.
pub(super) fn violate(invariant: &'static str, problem: String) {
    event("violation", invariant);
    OUTCOME.with_borrow_mut(|outcome| {
        outcome.violation.get_or_insert((invariant, problem));
    });
}

pub(super) fn is_violated() -> bool {
    OUTCOME.with_borrow(|outcome| outcome.violation.is_some())
}

pub(super) fn take_outcome() -> Outcome {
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
            event("membership", format_args!("{voters:x?}"));
            history.membership = membership;
        } else if membership.log_id() == history.membership.log_id()
            && membership != history.membership
        {
            violate("one_entry_per_index", format!("{membership:?} and {:?}", history.membership));
        }
    });
}

/// Abandons the entries from `len` on, which a majority of the disks has lost. Only the `diverged`
/// machine still has them.
pub(super) fn roll_back(len: usize, diverged: Host) {
    event("rollback", len);
    HISTORY.with_borrow_mut(|history| {
        history.stray = Some((diverged, history.log.clone()));
        history.log.truncate(len);
        history.indices.retain(|_, index| *index < len);
        history.acked_len = history.acked_len.min(len);
        // The rolled-back disks have also forgotten their votes.
        history.leaders.clear();
    });
}

/// Records that no disk has the abandoned entries any more.
pub(super) fn forget_stray() {
    HISTORY.with_borrow_mut(|history| history.stray = None);
}

pub(super) fn check_entry(index: usize, item: Item) {
    HISTORY.with_borrow_mut(|history| match history.log.get(index) {
        current if history.stray.as_ref().is_some_and(|(host, _)| *host == executor::host()) => {
            let abandoned = history.stray.as_ref().and_then(|(_, log)| log.get(index));
            if current == Some(&item) && abandoned != Some(&item) {
                violate("no_spliced_log", format!("entry {index} follows abandoned entries"));
            }
        }
        Some(first) if *first == item => {}
        Some(first) => {
            let is_acked = index < history.acked_len;
            let invariant = if is_acked { "no_acked_write_lost" } else { "one_entry_per_index" };
            violate(invariant, format!("entry {index} was {first:?} and is {item:?}"));
        }
        None => {
            history.log.push(item);
            if let Some(write) = item.write
                && (history.indices.insert(write, index).is_some()
                    || history.refusals.contains(&write))
            {
                violate("at_most_once", format!("write {write} was applied or refused before"));
            }
        }
    });
}

pub(super) fn check_ack(write: u64) {
    HISTORY.with_borrow_mut(|history| match history.indices.get(&write) {
        Some(index) => {
            event("write acked", index);
            history.acked_len = history.acked_len.max(index + 1);
        }
        None => violate("no_acked_write_lost", format!("write {write} is not in the log")),
    });
}

/// Records a refused write. A client may retry it, so it must never be applied.
pub(super) fn check_refusal(write: u64) {
    HISTORY.with_borrow_mut(|history| {
        history.refusals.insert(write);
        if history.indices.contains_key(&write) {
            violate("at_most_once", format!("write {write} is refused and was applied"));
        }
    });
}

/// Checks that a read is linearizable. `acked_len` is the acknowledged log length when the read
/// started.
pub(super) fn check_read(acked_len: usize, entry_count: usize) {
    event("read", entry_count);
    if entry_count < acked_len {
        violate("reads_are_linearizable", format!("{entry_count} entries of {acked_len} are read"));
    }
}

pub(super) fn check_leader(term: u64, id: NodeId) {
    match HISTORY.with_borrow_mut(|history| history.leaders.insert(term, id)) {
        None => event("leader", format_args!("of term {term}")),
        Some(first) if first == id => {}
        Some(first) => {
            violate("one_leader_per_term", format!("{first:x} and {id:x} lead term {term}"))
        }
    }
}
