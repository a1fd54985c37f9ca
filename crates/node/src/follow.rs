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

mod decode;
mod error;
mod fetch;
mod forward;
mod import;
mod inherited;
mod kept;
mod local;
mod messages;
mod service;
mod source;
mod standstill;
mod take_over;
mod targets;
mod task;

pub(crate) use inherited::resolve_inherited_take_over;
pub use kept::settings_dropped_by_take_over;
pub(crate) use kept::settings_retained_by_take_over;
pub use messages::TakeOverReport;
pub(crate) use service::FollowService;
pub(crate) use source::UpstreamSources;
pub(crate) use task::UpstreamFollowTask;
