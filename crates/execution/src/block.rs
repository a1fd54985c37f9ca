//! Block-level execution: transaction selection, header fields, and execution that is serial,
//! optimistically parallel, or guided by a block access list.

pub(crate) mod bal;
pub(crate) mod build;
pub(crate) mod execute;
pub(crate) mod header_commitments;
mod post_execution;
pub(crate) mod serial;
pub(crate) mod serial_runner;
pub(crate) mod single_transaction;
pub(crate) mod system_ring_buffers;
