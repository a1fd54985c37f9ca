//! The tasks that turn transactions into blocks.

pub(crate) mod gateway;
pub(crate) mod producer;
pub(crate) mod trusted_setup;
pub(crate) mod work_unit_executor;
