//! Pick: the leader selects transactions from the pool, and builds a block of them.

pub(crate) mod block_builder;
pub(crate) mod block_capacity_estimate;

pub use block_builder::BlockBuilder;
pub use block_capacity_estimate::BlockCapacityEstimator;
