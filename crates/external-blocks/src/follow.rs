//! Following another chain through its JSON-RPC, and taking it over.
//!
//! The leader watches the head of each URL (`upstream_head_watcher.rs`), fetches blocks
//! (`block_fetch.rs`), has the engine validate them, and moves the head through the log
//! (`follower_task.rs`). The decisions are those of [`blockraft_replica::UpstreamFollower`]. Every
//! member sends its clients' transactions to the leader, which forwards them to the upstream
//! (`tx_forwarding.rs`).
//!
//! **Invariant**: the hash of a forwarded transaction is returned only if the member that forwarded
//! it still led afterwards, and had started no take-over. Any later take-over therefore finds the
//! transaction in the upstream's pool or chain (`upstream_take_over.rs`).

mod block_decoding;
mod block_fetch;
mod error;
mod follower_task;
mod importer;
mod inherited_chain_settings;
mod leader_request_handler;
mod leader_requests;
mod options;
mod tx_forwarding;
mod tx_forwarding_targets;
mod upstream_halt_check;
mod upstream_head_watcher;
mod upstream_take_over;

pub use error::FollowStartError;
pub use follower_task::UpstreamFollowTask;
pub use inherited_chain_settings::{
    settings_lost_by_chain_take_over, settings_retained_by_take_over,
};
pub use leader_request_handler::FollowService;
pub use leader_requests::ChainTakeOverReport;
pub use options::FollowChainOptions;
pub use upstream_head_watcher::UpstreamSources;
