//! A deterministic simulator that runs a whole cluster in one thread, from one seed.
//!
//! **Public API**: [`run`] runs one seed and returns the outcome. The real pure crates run: the protocol's `Leader`
//! and `Pool`, block building and serial execution, the state trie, and the encodings of log entries, pool
//! records and messages. Raft, disks, network, clocks and clients are simulated; the shell between
//! (`node.rs`, `producer.rs`, `gateway.rs`, `chain.rs`) mirrors the `node` crate, in minimal form.
//!
//! A run has two phases, as in TigerBeetle's simulator: first faults are injected (crashes with an unsynced tail lost, restarts,
//! disks lost, partitions in both or one direction, loss, duplication and reordering, pauses, clocks that jump by seconds or a
//! month, proposals without a known outcome, and in every fourth seed reverts), then the faults stop, and the cluster must settle.
//!
//! **Invariants**: see `src/invariants/`, which has one file per property. A seed always gives the same trace, bit for bit.
//! [`Mutant`]s are bugs planted into the simulated shell: a simulator that does not find them would not find real ones.

mod chain;
mod clocks;
mod faults;
mod gateway;
mod invariants;
mod members;
mod network;
mod node;
mod producer;
mod raft;
mod rng;
mod trace;
mod transfer;
mod workload;
mod world;

use world::World;

/// A bug in the simulated shell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// A client gets its hash when the batch is proposed, not when it is applied.
    AckBeforeCommit,
    /// A new leader builds blocks before it has applied all committed entries.
    NoBarrier,
    /// A block whose outcome is unknown is treated as not proposed, so another is built in its place.
    SecondBlock,
    /// A block is executed on the head's state, although its parent is a block that is not applied yet.
    StateOfTheHead,
    /// A block is proposed before its parent.
    ChildBeforeParent,
    /// A node starts with an empty pool.
    PoolNotRestored,
    /// A leader builds blocks with its own genesis file's settings, ignoring the log.
    OwnSettings,
    /// The producer compares heads, and misses a revert that leaves the head where it saw it last.
    TurnsIgnored,
    /// A leader uses its own wall clock, ignoring the other members' clocks.
    OwnClock,
    /// Log entries count as durable before they are synced.
    TailLostAfterAck,
    /// A machine that lost its log rejoins under its old id and votes immediately, because the
    /// first append suggested that it lacks nothing.
    OldIdWithoutLog,
    /// A machine that lost its log rejoins under its old id. It waits for the log before it votes,
    /// but elects itself when it replays a membership in which it was the only voter.
    OldIdLeadsInReplay,
    /// Members compact their logs regardless of a transfer's holds.
    HoldsIgnored,
}

/// The options of a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// The bug to plant.
    pub mutant: Option<Mutant>,
    /// Keep every line of the trace, not only the last ones.
    pub whole_trace: bool,
}

/// Counts of events in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    /// Height of the chain at the end.
    pub blocks: u64,
    /// Number of transactions in the chain.
    pub transactions: usize,
    /// Number of blocks built on a parent that was not applied yet.
    pub pipelined: u64,
    /// Blocks that a revert took out of the chain.
    pub unwound: u64,
    /// Number of blocks that were applied again after a revert, with the same hash.
    pub repeated: usize,
    /// The last Raft term.
    pub terms: u64,
    /// Disks that were lost.
    pub wipes: u64,
    /// Clocks that were set wrong by a month.
    pub wrong_clocks: u64,
    /// Simulated milliseconds.
    pub virtual_ms: u64,
}

/// The result of a seed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The first invariant that was violated, and how; `None` after a good run.
    pub violation: Option<(&'static str, String)>,
    /// Hash of the whole trace: equal for equal runs.
    pub trace_hash: u64,
    /// The trace, or its end.
    pub trace: Vec<String>,
    /// Counts of events.
    pub summary: Summary,
}

/// Runs the simulation for one seed.
pub fn run(seed: u64, options: &Options) -> Outcome {
    let mut world = World::new(seed, options);
    world.run();
    Outcome {
        summary: world.summary(),
        violation: world.observer.violation.take(),
        trace_hash: world.observer.trace.hash,
        trace: std::mem::take(&mut world.observer.trace.lines).into(),
    }
}
