//! The Engine API: the port at which a consensus client drives the chain.
//!
//! This module decodes and validates calls, and passes them to the node in order as
//! [`EngineCall`](blockraft_api::EngineCall)s. The port also serves the `eth` namespace, as the
//! specification requires.
//!
//! **Terms**: a *payload* is a block as the consensus client names it; *forkchoice* is its word on
//! which block is the head, and which are safe and final.

mod blobs;
mod bodies;
mod errors;
mod methods;
mod payload;
mod reth;
mod rules;

pub(crate) use methods::{register, register_methods};
pub(crate) use payload::newest_answer;
