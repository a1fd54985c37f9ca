//! One member of a cluster: the shell that runs everything else.
//!
//! **Public API**: [`NodeServices`]. The crates below contain the logic and the storage; this one
//! owns the tasks, threads, timers and sockets. Each task has its own file.
//!
//! **Invariants**: only this crate spawns; nothing of a block is visible to a client before its
//! entry is committed; a node whose state is wrong stops.
//!
//! **Terms**: the *chain* is the replicated state machine of this node (state, trie, pool); the
//! *producer* is the task that makes blocks while this node leads; the *gateway* is the task that
//! takes transactions from clients; the *engine* is the task behind the Engine API; the *executor*
//! is the task that executes work units for other members, and the *distributor* sends them such
//! work units; the *data plane* carries the non-Raft messages between nodes; an *operator* changes
//! the membership and takes snapshots; the *scrub* looks for damage of the state on disk.
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests write their own files"))]

mod admin;
mod blocks;
mod chain;
mod clock;
mod compat;
mod config;
mod development;
mod engine;
mod error;
mod follow;
mod health;
pub mod import;
mod maintenance;
pub mod membership;
mod observe;
pub mod offline;
mod peers;
mod services;
pub mod settings;
mod sharing;
mod state_sync;
mod worker;

pub use admin::{backup, operator};
pub use blockraft_raft::{Member, Security, TlsOptions};
pub use blockraft_scheduler::{
    BlockFeedback, Distribution, PartitionId, PartitionMap, PlanMode, PlanOptions, Planner,
    RecoveryPolicy, Worker,
};
pub use blockraft_txpool::SubmissionRules;
pub use chain::read_only::is_read_only;
pub use clock::unix_seconds;
pub use config::{
    BlocksOptions, DevelopmentOptions, FollowOptions, ForkOptions, RAFT_ELECTION_MS,
    RAFT_HEARTBEAT_MS, RaftOptions, RpcServerInfo, ServicesConfig, StorageOptions,
};
pub use error::{CommandError, NodeError};
pub use follow::settings_not_kept;
pub use membership::bootstrap::has_no_peers;
pub use services::{ForwardedCallHandler, NodeServices};
pub use sharing::distributor::gas_used_of;
