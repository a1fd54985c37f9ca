//! Block-level execution: transaction selection, header fields, and execution that is serial,
//! optimistically parallel, or guided by a block access list.

pub(crate) mod build;
pub(crate) mod execute;
mod finish;
pub(crate) mod listed;
pub(crate) mod ring_buffers;
pub(crate) mod runner;
pub(crate) mod serial;
pub(crate) mod transaction;
pub(crate) mod validate;
