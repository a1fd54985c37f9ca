//! Brings this member to the cluster's state when the log cannot: by a state transfer, or by
//! abandoning its own chain.

pub(crate) mod leadership;
pub(crate) mod outvoted;
pub(crate) mod transfer;
