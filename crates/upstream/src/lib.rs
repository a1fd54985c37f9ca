//! Another chain's state, read over JSON-RPC as it is needed: the base of a fork, and the source of
//! a replay.
//!
//! **Public API**: [`UpstreamClient`] makes requests, [`ForkOriginBlock::resolve`] pins a block,
//! [`ForkBackend`] is the state after that block, and a [`SpeculativeForkStateReader`] finds the
//! keys that a run needs, so that they are fetched together. [`ForkBackend::new_persistent`]
//! creates a backend whose values are persisted in the Raft log. [`ExecutionWitnessState`] is the
//! state that an execution witness holds.
//!
//! **Invariants**: a base value never changes once it is known, unless the log has an earlier one.
//! A failed fetch is an error, never a value. A trial run's guesses affect only which keys are
//! fetched. A backend uses an endpoint only after that endpoint has matched the origin's
//! [`UpstreamChainIdentity`]. Only the scheme, host and port of a URL appear in errors and logs.
//!
//! **Terms**: the *upstream* is the other chain's endpoint, or endpoints; the *origin* is its block
//! that a fork continues; a *base value* is an account, slot or block hash as it is after the
//! origin.

mod adaptive_batching;
mod call_rate_limit;
mod chain_identity;
mod client_options;
mod endpoint;
mod endpoint_verification;
mod error;
mod execution_witness;
mod fork_backend;
mod fork_origin;
mod hardfork_detection;
mod request_throttle;
mod rpc_call;
mod rpc_client;
mod speculative_prefetch;
mod state_cache;
mod state_fetcher;
mod transport;
mod url;

pub use self::url::EndpointUrl;
pub use call_rate_limit::UpstreamCallBudget;
pub use chain_identity::UpstreamChainIdentity;
pub use client_options::{UpstreamOptions, UpstreamRetryPolicy};
pub use error::{UpstreamError, UpstreamRpcError};
pub use execution_witness::ExecutionWitnessState;
pub use fork_backend::{
    BaseValueLogQueue, CachedForkStateReader, ForkBackend, PersistForkValuesCallback,
};
pub use fork_origin::{ForkBlockSelector, ForkOriginBlock};
pub use hardfork_detection::DetectedHardforkRules;
pub use rpc_call::{UpstreamCall, UpstreamCallResult};
pub use rpc_client::{RelayedUpstreamRequest, UpstreamClient};
pub use speculative_prefetch::SpeculativeForkStateReader;
pub use state_cache::{FetchedUpstreamValue, LoggedBaseValueReader, UpstreamStateKey};
