//! Services for operators: the command socket, backups and reports.

pub mod backup;
pub mod operator;
pub(crate) mod reporter;
mod socket;
