//! One member of a cluster: its configuration, and the start and stop of all its tasks.
//!
//! **Public API**: [`NodeServices`], [`offline`], [`operator_api`], [`backup`] and [`placement`],
//! with the types
//! of lower crates that the commands need. Each folder imports only those before it.
//!
//! - `development/` passes test methods and a fork's base values to the leader.
//! - `offline/` scrubs, repairs, restores, resets, recovers and takes over a stopped directory.
//! - `admin/` has the operator's socket (decision 0011), backups and reports.
//! - `services/` starts and stops `NodeServices`. `peer_handler.rs` dispatches the requests of
//!   members, and `rpc_backend.rs` serves the RPC server.
//!
//! **Invariants**: the node stops if a critical task exits.
//!
//! **Terms**: an *operator* changes the membership and takes backups.
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests write their own files"))]

mod admin;
mod config;
mod development;
mod error;
pub mod offline;
mod services;

pub use admin::{backup, operator_api, placement};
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
