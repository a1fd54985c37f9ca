//! The tasks that turn transactions into blocks.

pub(crate) mod executor;
pub(crate) mod gateway;
pub(crate) mod producer;
pub(crate) mod trusted_setup;
