//! Chain files into data directories and out again, as an operator does it.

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
