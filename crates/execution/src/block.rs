//! Block-level execution: transaction selection, header fields, and execution that is serial,
//! optimistically parallel, or guided by a block access list.

pub(crate) mod bal_execution;
pub(crate) mod build;
pub(crate) mod execute;
pub(crate) mod header_commitments;
mod post_execution;
pub(crate) mod serial_execution;
pub(crate) mod serial_runner;
pub(crate) mod state_test_transaction;
pub(crate) mod system_contract_slots;
