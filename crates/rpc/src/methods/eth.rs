//! The `eth` namespace, one file for each subject.

pub(crate) mod access_list;
pub(crate) mod block_access_list;
pub(crate) mod blocks;
pub(crate) mod call;
pub(crate) mod call_many;
pub(crate) mod call_simulation;
pub(crate) mod capabilities;
pub(crate) mod chain_info;
pub(crate) mod config;
pub(crate) mod fees;
pub(crate) mod fork_prefetch;
pub(crate) mod gas_estimation;
pub(crate) mod logs;
pub(crate) mod proof;
pub(crate) mod reexecution;
pub(crate) mod send_transaction;
pub(crate) mod simulate;
pub(crate) mod state;
pub(crate) mod state_overrides;
pub(crate) mod transactions;
