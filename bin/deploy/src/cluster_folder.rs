//! A cluster's folder: its description, and a subfolder to install on each machine.
//!
//! All other files follow from the description. A command checks everything before its first write,
//! and saves the description first, so that repeating an interrupted command finishes it.

mod balancer_file;
mod bucket_file;
mod conversion;
mod description;
mod folder;
mod generated_files;
mod genesis_file;
mod inventory;
mod machine_files;
mod service_options;
mod state;

pub(crate) use bucket_file::read_bucket_access;
pub(crate) use description::{DescribedRole, flatten_options};
pub(crate) use folder::{ClusterFolder, read_inventory};
pub(crate) use genesis_file::{GenesisFile, backup_argument, hash_stream, is_backup};
pub(crate) use inventory::ClusterInventory;
pub(crate) use service_options::{datadir, option_key, variable_name};
pub(crate) use state::{KeptProtection, KnownMachine, PendingRestore, UnfinishedRestore};
