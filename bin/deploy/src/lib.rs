//! Operates a cluster of machines from one description: `blockraft cluster`.
//!
//! `cluster_folder/` derives each machine's files from the description. `fleet/` observes the
//! machines through `ssh`, and takes the steps that `blockraft-rollout` decides on. `machine/` is
//! what those steps do on a machine.
//!
//! **Public API:** the [`cluster_command`], [`certificates`] and [`node_config_file`].
//!
//! **Invariants:** a command checks everything before its first change, and repeating an
//! interrupted command finishes it. No command deletes a chain.
//!
//! **Terms:** a cluster's *folder* has the operator's *description*, the program's *state*, and a
//! subfolder for each machine, whose content is that machine's *bundle*.

mod bucket_access;
mod bundle;
pub mod certificates;
pub mod cluster_command;
mod cluster_folder;
mod deadline;
mod fleet;
mod https_certificate;
mod machine;
pub mod node_config_file;
mod protocol;
mod variables;
mod writer_probe;

pub use bundle::{INSTALLED_MACHINE_FILE, installed_cluster_url};
