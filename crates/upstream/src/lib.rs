//! Another chain's state, read over JSON-RPC as it is needed: the base of a fork, and the source of
//! a replay.
//!
//! **Public API**: [`UpstreamClient`] makes requests, [`Origin::resolve`] pins a block,
//! [`ForkBackend`] is the state after that block, and a [`TrialRunStateReader`] finds the keys that
//! a run needs, so that they are fetched together. [`Base::new_persistent`] creates a backend whose
//! values are persisted in the Raft log. [`ExecutionWitnessState`] is the state that an execution
//! witness holds.
//!
//! **Invariants**: a base value never changes once it is known, unless the log has an earlier one.
//! A failed fetch is an error, never a value. A trial run's guesses affect only which keys are
//! fetched. A backend uses an endpoint only after that endpoint has matched the origin's
//! [`UpstreamChainIdentity`]. Only the scheme, host and port of a URL appear in errors and logs.
//!
//! **Terms**: the *upstream* is the other chain's endpoint, or endpoints; the *origin* is its block
//! that a fork continues; a *base value* is an account, slot or block hash as it is after the
//! origin.

mod anchor;
mod base;
mod batching;
mod budget;
mod client_options;
mod endpoint;
mod endpoint_verification;
mod error;
mod fetch;
mod origin;
mod rpc_call;
mod rules;
mod throttle;
mod transport;
mod trial;
mod upstream;
mod url;
mod values;
mod witness;

pub use self::url::EndpointUrl;
pub use anchor::UpstreamChainIdentity;
pub use base::{BaseValueLogQueue, ForkBackend, PersistRecordsCallback};
pub use budget::UpstreamCallBudget;
pub use client_options::{UpstreamOptions, UpstreamRetryPolicy};
pub use error::{UpstreamError, UpstreamRpcError};
pub use origin::{ForkBlockSelector, ForkOriginBlock};
pub use rpc_call::{UpstreamCall, UpstreamCallResult};
pub use rules::DetectedHardforkRules;
pub use trial::TrialRunStateReader;
pub use upstream::{RelayedUpstreamCalls, UpstreamClient};
pub use values::{FetchedUpstreamValue, LoggedBaseValueReader, UpstreamStateKey};
pub use witness::ExecutionWitnessState;
