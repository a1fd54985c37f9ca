//! The commands that run, inspect and maintain a node.

pub(crate) mod certificates;
pub(crate) mod check_upgrade;
pub(crate) mod db;
pub(crate) mod engine_api;
pub(crate) mod export;
pub(crate) mod genesis;
pub(crate) mod genesis_stamp;
pub(crate) mod health;
pub(crate) mod import;
pub(crate) mod init;
pub(crate) mod load;
pub(crate) mod manual;
pub(crate) mod member;
pub(crate) mod node;
mod node_development;
pub(crate) mod recover;
pub(crate) mod replay;
mod retired;
pub(crate) mod script_host;
pub(crate) mod settings;
pub(crate) mod snapshot;
mod state_dump;
pub(crate) mod status;
pub(crate) mod take_over;
pub(crate) mod top;
pub(crate) mod tx;
mod workload;
