//! The tasks that turn transactions into blocks.

pub(crate) mod kzg_trusted_setup;
pub(crate) mod producer;
pub(crate) mod producer_fitness;
pub(crate) mod remote_execution_worker;
pub(crate) mod tx_gateway;
pub(crate) mod write_stop_refresh;
