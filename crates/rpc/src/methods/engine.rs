//! The Engine API: the port at which a consensus client drives the chain.
//!
//! This module decodes and validates calls, and passes them to the node in order as
//! [`EngineApiCall`](blockraft_api::EngineApiCall)s. The port also serves the `eth` namespace, as
//! the specification requires.
//!
//! **Terms**: a *payload* is a block as the consensus client names it; *forkchoice* is its
//! selection of the head, safe and finalized blocks.

mod blobs;
mod engine_handle;
mod errors;
mod hardfork;
mod methods;
mod payload;
mod payload_bodies;
mod reth_extensions;
mod version_rules;

pub(crate) use methods::{register, register_methods};
pub(crate) use payload::encode_payload_in_newest_version;
