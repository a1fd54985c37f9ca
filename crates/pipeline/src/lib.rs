//! The path of a transaction: a gateway accepts it, the leader dispatches it by partition,
//! followers execute it, the trie gives a root, and Raft commits the block.
//!
//! The pure crates below decide, and this one owns the tasks, threads and locks that act on their
//! decisions. Its folders are the steps, under the names by which the live page times them.
//!
//! | step | what happens |
//! |---|---|
//! | [`accept`] | Any member's gateway recovers the sender and submits the transaction. |
//! | `wait` | An `Admit` entry puts it into every member's pool. The client gets its hash. |
//! | [`pick`] | When a block is due, the leader selects transactions from its pool. |
//! | [`execute`] | `leader/` sends shares to `follower/`, and validates all outcomes in order. |
//! | [`state_root`] | The leader puts the block's state diff into its trie. |
//! | [`propose`] | The leader logs a `Block` entry with the header, the receipts and the diff. |
//! | [`replicate`] | A majority stores the entry, and Raft passes it to every member's chain. |
//! | [`apply`] | Every member checks the root with its own trie, and makes the block visible. |
//!
//! One task, the producer in [`propose`], drives the leader's part. It logs the gateways' batches,
//! and calls [`pick::BlockBuilder::build`], which takes a block from the pool to its root.
//!
//! **How a follower gets its share.** The planner groups the transactions that are likely to
//! conflict, and gives the groups to members by account partition and by load. A work unit names
//! the term, the parent block and the pool ids of a share. The follower has the same pool and state
//! from the log, so it waits until it has applied that parent, executes the transactions, and
//! returns what each has read and written.
//!
//! **Why a stale outcome cannot enter a block.** The leader takes a result only from the assignee
//! of a work unit of this term and this parent, so the outcome ran on the right state. It then
//! checks in block order that no earlier transaction has changed what the outcome read, and
//! executes the transaction again otherwise. Members may crash or lag, but are trusted to execute
//! correctly; an audit repeats a sample of the blocks serially.
//!
//! The steps share [`chain`] (the store, the pool and the trie of this member), [`peers`] (requests
//! to other members), [`prefetch`], [`observe`], [`clock`] and `threads`. Development chains, forks
//! and payloads have their steps in [`modes`]. A block's builder enters it for a fork, and an entry
//! does if it has several steps or removes blocks.
//!
//! **Public API**: the tasks of the steps, which `blockraft_node` starts, and
//! [`chain::ReplicatedChain`].
//!
//! **Invariants**: no hash is returned and nothing of a block is visible before its entry is
//! committed. A block equals its serial execution. A member whose state is wrong stops.
//!
//! **Terms**: a *share* is the part of a block that one member executes, a *work unit* the request
//! for it, and an *outcome* the reads, writes and receipt of one transaction.
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests write their own files"))]

pub mod accept;
pub mod apply;
mod blocking_task;
pub mod chain;
pub mod clock;
mod error;
pub mod execute;
mod full_disk;
pub mod modes;
pub mod observe;
pub mod peers;
pub mod pick;
pub mod prefetch;
pub mod propose;
pub mod replicate;
pub mod state_root;
mod threads;
mod wait;

pub use blocking_task::run_blocking_task;
pub use error::ChainError;
pub use full_disk::FullDiskWait;
