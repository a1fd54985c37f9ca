//! The revm integration: environments, system calls, custom instructions and database adapters.

pub(crate) mod bal_builder;
pub(crate) mod balance_reads;
pub(crate) mod benchmark_baseline;
pub(crate) mod block_inputs;
pub(crate) mod call_prologue_skipping;
pub(crate) mod code_cache;
pub(crate) mod coinbase;
pub(crate) mod constantinople;
pub(crate) mod create_collision;
pub(crate) mod database;
pub(crate) mod env;
pub(crate) mod error;
pub(crate) mod execution_timeout;
pub(crate) mod handler;
pub(crate) mod in_block_state;
pub(crate) mod instructions;
pub(crate) mod keccak_precomputation;
pub(crate) mod opcode_overrides;
pub(crate) mod oversized_fee;
pub(crate) mod pre_post_execution;
mod precompile_crypto;
pub(crate) mod recording_database;
mod sender_state_precondition;
pub(crate) mod system_calls;
#[cfg(test)]
pub(crate) mod testing;
pub(crate) mod tx_executor;
pub(crate) mod tx_rejection;
pub(crate) mod value_transfer;
mod write_set;
