//! One member of a cluster: the shell that runs everything else.
//!
//! **Public API**: [`NodeServices`]. The crates below contain the logic and the storage; this one
//! owns the tasks, threads, timers and sockets. Each task has its own file.
//!
//! **Folders**, each of which imports only those listed before it:
//!
//! - `observe/`: metrics; stage times and executing members of recent blocks.
//! - `peers/`: every kind of message between members (`wire_messages.rs`), one client,
//!   `PeerClient::request_from_leader` and the read barrier.
//! - `compat/`: the refusal of members below cluster version 7, and the comparison of chains that
//!   predate version 5.
//! - `sharing/`: sends execution and sender recovery to other members.
//! - `chain/`: performs the steps of entries (`apply_log_entry.rs`), executes planned blocks,
//!   prefetches state, keeps the trie.
//! - `health/`: `peer_monitor.rs` polls the members into `peer_table.rs`; readiness, fitness to
//!   lead, the cause of stopped writes, and the comparison of chains.
//! - `membership/`: bootstraps a cluster, joins one, and changes its members.
//! - `settings/`: changes of the replicated settings, and those that a kind of chain refuses.
//! - `state_sync/`: receives a state transfer, or abandons a minority's chain.
//! - `blocks/`: the gateway, the producer of blocks, and the executor of other members' work units.
//! - `import/`: chain files and the public suites.
//! - `engine/`: the task behind the Engine API; validates blocks from outside and moves the head.
//! - `follow/`: takes blocks from another chain, passes transactions on through the leader, and
//!   takes the chain over.
//! - `development/`: forwards test methods and a fork's base values to the leader; replays other
//!   chains' blocks on the members.
//! - `maintenance/`: background tasks of a running member: the scrub, the execution audit, and the
//!   maintenance of stored blocks.
//! - `offline/`: operations on a stopped directory: scrub, repair, restore, reset, cluster recovery
//!   and take-over.
//! - `admin/`: the operator's socket (decision 0011), backups and reports.
//! - `services/`: starts and stops `NodeServices`; `peer_handler.rs` dispatches members' requests,
//!   `rpc_backend.rs` implements `RpcBackend`.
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
mod config;
mod development;
mod error;
pub mod offline;
mod services;

pub use admin::{backup, operator_api};
pub use blockraft_cluster::membership::{
    ChainAbandoned, DEFAULT_RAFT_ELECTION_TIMEOUT_MS, DEFAULT_RAFT_HEARTBEAT_MS, RaftOptions,
    is_new_or_single_member,
};
pub use blockraft_cluster::{membership, settings};
pub use blockraft_external_blocks::follow::{
    FollowChainOptions, FollowStartError, settings_lost_by_chain_take_over,
};
pub use blockraft_external_blocks::import;
pub use blockraft_pipeline::{
    ChainError, chain::ExecutionAuditMode, clock::unix_now_seconds,
    execute::gas_used_per_transaction, modes::is_read_only_chain,
};
pub use blockraft_raft::{MemberAddresses, PeerTlsOptions, TransportSecurity};
pub use blockraft_scheduler::{
    AccountPartitionId, AvailableExecutorNode, BlockExecutionFeedback, ExecutionDistributionPolicy,
    ExecutionPlanner, ExecutionPlannerOptions, PartitionOwnerMap, SenderRecoveryPolicy,
    TxPlacementMode,
};
pub use blockraft_txpool::LocalTxSubmissionRules;
pub use config::{
    BlockProductionOptions, DevelopmentNodeOptions, NodeServicesConfig, PersistentForkOptions,
    RpcServerInfo, StorageOptions,
};
pub use error::{DevelopmentCommandError, NodeError};
pub use services::{ForwardedCallHandler, NodeServices};
