//! The revm integration: environments, system calls, custom instructions and database adapters.

pub(crate) mod access_list;
pub(crate) mod balances;
pub(crate) mod block_instructions;
pub(crate) mod codes;
pub(crate) mod coinbase;
pub(crate) mod collision;
pub(crate) mod constantinople;
mod crypto;
pub(crate) mod database;
pub(crate) mod env;
pub(crate) mod error;
pub(crate) mod executor;
pub(crate) mod handler;
pub(crate) mod input;
pub(crate) mod instructions;
pub(crate) mod plain;
pub(crate) mod prefetch;
pub(crate) mod prologue;
pub(crate) mod refusal;
mod sender;
pub(crate) mod signatures;
pub(crate) mod source;
pub(crate) mod system;
pub(crate) mod system_calls;
#[cfg(test)]
pub(crate) mod testing;
pub(crate) mod transfer;
pub(crate) mod tx_database;
pub(crate) mod watchdog;
mod writes;
