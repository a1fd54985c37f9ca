//! Propose: the leader logs batches of transactions, and the blocks that it has built.

pub(crate) mod fitness;
pub(crate) mod producer;
mod stall_detector;

pub use fitness::ProducerFitness;
pub use producer::{BlockProducerHandle, BlockProducerOptions, BlockProducerTask};
