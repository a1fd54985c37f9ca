//! One block: which transactions are in it, what its header says, and running it on one thread.

pub(crate) mod build;
pub(crate) mod execute;
mod finish;
pub(crate) mod listed;
pub(crate) mod ring_buffers;
pub(crate) mod runner;
pub(crate) mod serial;
pub(crate) mod transaction;
pub(crate) mod validate;
