//! Services for operators: the command socket, backups and reports.

pub mod backup;
pub(crate) mod cluster_report;
mod keys;
pub mod operator_api;
pub mod placement;
mod socket_protocol;
mod transaction_blocks;
