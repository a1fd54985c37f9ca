//! Propose: the leader logs batches of transactions, and the blocks that it has built.

pub(crate) mod fitness;
mod hand_over;
pub(crate) mod producer;
mod stall_detector;

pub use fitness::{ProducerFitness, ProducerStall};
pub use producer::{BlockProducerHandle, BlockProducerOptions, BlockProducerTask};
