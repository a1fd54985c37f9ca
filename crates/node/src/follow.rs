//! Following another chain through its JSON-RPC, and taking it over.
//!
//! The leader watches the head of each URL (`upstream_source.rs`), fetches blocks
//! (`block_fetch.rs`), has the engine validate them, and moves the head through the log
//! (`task.rs`). The decisions are those of [`blockraft_replica::Follower`]. Every member sends its
//! clients' transactions to the leader, which forwards them to the upstream (`tx_forwarding.rs`).
//!
//! **Invariant**: the hash of a forwarded transaction is returned only if the member that forwarded
//! it still led afterwards, and had started no take-over. Any later take-over therefore finds the
//! transaction in the upstream's pool or chain (`take_over.rs`).

mod block_decoding;
mod block_fetch;
mod error;
mod forwarding_targets;
mod importer;
mod inherited_take_over;
mod local_chain;
mod messages;
mod service;
mod standstill_check;
mod take_over;
mod take_over_settings;
mod task;
mod tx_forwarding;
mod upstream_source;

pub(crate) use inherited_take_over::resolve_inherited_take_over;
pub use messages::TakeOverReport;
pub(crate) use service::FollowService;
pub use take_over_settings::settings_dropped_by_take_over;
pub(crate) use take_over_settings::settings_retained_by_take_over;
pub(crate) use task::UpstreamFollowTask;
pub(crate) use upstream_source::UpstreamSources;
