//! This member's place in its cluster: bootstrap, membership, fitness, status and settings.

pub(crate) mod bootstrap;
pub(crate) mod capabilities;
pub(crate) mod comparison;
pub(crate) mod cut_off;
pub(crate) mod faults;
pub(crate) mod fitness;
mod free_gas;
pub(crate) mod gate;
pub(crate) mod history;
pub(crate) mod introduction;
pub(crate) mod leadership;
pub mod membership;
pub(crate) mod monitor;
pub(crate) mod outvoted;
mod peer_table;
pub(crate) mod probe;
mod pulled;
pub(crate) mod reconcile;
mod retirement;
mod setting_modes;
pub mod settings;
pub(crate) mod split_brain;
pub(crate) mod status;
pub(crate) mod transfer;
