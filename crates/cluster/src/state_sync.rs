//! Brings this member to the cluster's state when the log cannot: by a state transfer, or by
//! abandoning its own chain.

pub(crate) mod leadership_id_backfill;
pub(crate) mod minority_chain;
pub(crate) mod transfer;

pub use leadership_id_backfill::record_leaderships;
pub use minority_chain::MinorityChainShutdownTask;
pub use transfer::StateTransferTask;
