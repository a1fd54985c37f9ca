//! The health of this member and its peers: probes, faults, readiness and fitness to lead.

mod build_failures;
pub(crate) mod chain_comparison;
pub(crate) mod cluster_status;
pub(crate) mod diverged_chain_removal;
mod downloaded_chain_check;
mod founding_record;
pub(crate) mod leader_fitness;
mod majority_unwind_depth;
pub(crate) mod peer_monitor;
pub(crate) mod peer_table;
pub(crate) mod probe;
pub(crate) mod retained_state_range;
pub(crate) mod supported_features;
mod sync_state;
pub(crate) mod write_impediments;
pub(crate) mod write_stop;

pub use cluster_status::ClusterStatusTask;
pub use founding_record::FoundingRecord;
pub use leader_fitness::LeaderFitness;
pub use majority_unwind_depth::query_majority_history;
pub use peer_monitor::PeerMonitor;
pub use retained_state_range::StateHistoryRange;
