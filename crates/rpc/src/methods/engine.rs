//! The Engine API: the port at which a consensus client drives the chain.
//!
//! This module decodes and checks calls; what they do to the chain is the node's business, which takes
//! them as [`EngineCall`](blockraft_api::EngineCall)s, in order. The port serves the `eth` namespace too, as the specification asks.
//!
//! **Terms**: a *payload* is a block as the consensus client names it; *forkchoice* is its word on which
//! block is the head, and which are safe and final.

mod blobs;
mod bodies;
mod errors;
mod methods;
mod payload;
mod reth;
mod rules;

pub(crate) use methods::register;
pub(crate) use payload::newest_answer;
