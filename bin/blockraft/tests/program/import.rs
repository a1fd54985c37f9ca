//! Tests importing chain files into data directories and exporting them, with the operator's
//! commands.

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
