//! Chain files into data directories and out again, as an operator does it.
#![expect(clippy::disallowed_methods, reason = "tokens of the Engine API have an age")]

mod branches;
mod chains;
mod damage;
mod era;
pub(crate) mod files;
pub(crate) mod follow;
mod rpc_cases;
mod serve;
mod server;
mod witness;
