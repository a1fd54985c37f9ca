//! Brings this member to the cluster's state when the log cannot: by a state transfer, or by
//! abandoning its own chain.

mod minority_chain;
mod transfer;

pub use transfer::StateTransferTask;
