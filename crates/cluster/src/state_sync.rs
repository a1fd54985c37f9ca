//! Brings this member to the cluster's state when the log cannot: by a state transfer, or by
//! abandoning its own chain.

mod leadership_id_backfill;
mod minority_chain;
mod transfer;

pub use leadership_id_backfill::record_leaderships;
pub use transfer::StateTransferTask;
