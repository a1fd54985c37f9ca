//! The `eth` namespace, one file for each subject.

pub(crate) mod access_list;
pub(crate) mod block_access_list;
pub(crate) mod blocks;
pub(crate) mod call;
pub(crate) mod call_many;
pub(crate) mod capabilities;
pub(crate) mod chain;
pub(crate) mod config;
pub(crate) mod estimate;
pub(crate) mod evm;
pub(crate) mod fees;
pub(crate) mod logs;
pub(crate) mod overrides;
pub(crate) mod prefetch;
pub(crate) mod proof;
pub(crate) mod replay;
pub(crate) mod simulate;
pub(crate) mod state;
pub(crate) mod submit;
pub(crate) mod transactions;
