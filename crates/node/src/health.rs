//! The health of this member and its peers: probes, faults, readiness and fitness to lead.

pub(crate) mod capabilities;
pub(crate) mod chain_comparison;
pub(crate) mod chain_retirement;
pub(crate) mod cluster_status;
pub(crate) mod faults;
pub(crate) mod history_range;
pub(crate) mod leader_fitness;
pub(crate) mod majority_history;
pub(crate) mod peer_monitor;
pub(crate) mod peer_table;
pub(crate) mod probe;
mod pulled_chain_check;
mod sync_state;
