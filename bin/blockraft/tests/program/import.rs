//! Tests importing chain files into data directories and exporting them, with the operator's
//! commands.

mod era;
mod execution_apis;
pub(crate) mod follow;
pub(crate) mod harness;
mod invalid_files;
mod round_trip;
mod serve_imported;
mod serving_node;
mod side_branches;
mod witness;
