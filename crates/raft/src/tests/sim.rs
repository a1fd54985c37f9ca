//! This crate and openraft in a simulator: whole clusters on one thread, from one seed. See
//! `docs/internals/simulators.md`.
//!
//! [`executor`], [`network`] and [`disk`] implement `crate::runtime_abstraction`. Their state is
//! thread-local, and each run has its own thread. [`faults`] is the random fault schedule,
//! [`history`] has the invariants.

mod application;
mod cluster;
mod commit_deferral;
pub(super) mod disk;
pub(super) mod executor;
mod failover;
mod faults;
mod health;
mod history;
mod lost_entries;
mod mutants;
pub(super) mod network;
mod process;
mod regressions;
pub(super) mod rng;
mod seeds;
mod state_transfer;

use std::{
    cell::Cell, collections::BTreeMap, ops::RangeInclusive, panic::catch_unwind, rc::Rc, thread,
};

/// The node number of a simulated machine.
type SimHostId = u64;

const HOSTS: RangeInclusive<SimHostId> = 1..=5;

/// A bug that is planted in the code around this crate, and that the simulator must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RaftMutant {
    /// A machine that lost its log comes back under its old id and votes.
    OldIdWithoutLog,
    /// A machine that lost its log comes back under its old id. It waits for the log before it
    /// votes, but leads as soon as it applies entries of its former single-member cluster.
    OldIdLeadsInReplay,
    /// Log entries count as durable before they are synced.
    TailLostAfterAck,
    /// A leader serves reads without a read barrier.
    NoBarrier,
    /// Members purge their logs regardless of a state transfer's log hold.
    HoldsIgnored,
    /// A member does not compare its log with its database, so a shortened log keeps its id.
    ShortenedLogKeepsId,
    /// A member appends a leader's entries behind committed ones that the leader contradicts.
    ContradictionSpliced,
}

/// The result of one simulation run.
#[derive(Debug, Default, PartialEq, Eq)]
struct RaftSimOutcome {
    /// The first invariant that was violated, and how.
    violation: Option<(&'static str, String)>,
    /// One line for each event: microseconds, machine, kind, detail.
    trace: Vec<String>,
    /// The number of events of each kind.
    event_counts: BTreeMap<&'static str, u64>,
}

/// Simulates `scenario` until it ends or an invariant is violated.
fn run_simulation<F: Future<Output = ()> + 'static>(
    seed: u64,
    scenario: impl FnOnce() -> F + Send,
) -> RaftSimOutcome {
    thread::scope(|scope| scope.spawn(|| simulate_on_this_thread(seed, scenario())).join().unwrap())
}

fn simulate_on_this_thread(
    seed: u64,
    scenario: impl Future<Output = ()> + 'static,
) -> RaftSimOutcome {
    rng::seed(seed);
    executor::start();
    let has_ended = Rc::new(Cell::new(false));
    let end = Rc::clone(&has_ended);
    executor::spawn(async move {
        scenario.await;
        end.set(true);
    });
    while !has_ended.get() && !history::is_violated() {
        if let Err(panic) = catch_unwind(executor::step) {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
            history::record_violation("no_member_fails", text.unwrap_or("a panic").to_owned());
        }
    }
    HOSTS.chain([0]).for_each(executor::kill);
    history::take_outcome()
}
