//! The commands that reach a cluster's machines from the operator's computer, through `ssh`.
//!
//! `blockraft-rollout` decides on each step. This module observes the machines for it, and has them
//! carry the steps out.

pub(crate) mod apply;
mod backup_download;
mod backup_health;
mod command_files;
mod health;
mod interrupted_restore;
mod machines;
mod plan;
mod prefix;
pub(crate) mod remote_command;
pub(crate) mod restore;
mod session;
mod ssh;
pub(crate) mod status;
mod steps;
mod wording;
