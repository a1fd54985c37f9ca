//! The health of this member and its peers: probes, faults, readiness and fitness to lead.

pub(crate) mod capabilities;
pub(crate) mod comparison;
pub(crate) mod faults;
pub(crate) mod fitness;
pub(crate) mod history;
pub(crate) mod history_range;
pub(crate) mod monitor;
pub(crate) mod peer_table;
pub(crate) mod probe;
mod pulled_chain;
pub(crate) mod retirement;
pub(crate) mod status;
mod sync_state;
