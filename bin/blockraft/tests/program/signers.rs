//! Tests chains that began under Clique, IBFT or QBFT: their genesis files, their import, and the
//! take-over.

mod client_differences;
pub(crate) mod cluster;
mod follow;
pub(crate) mod generator;
mod genesis;
mod import;
mod take_over;
