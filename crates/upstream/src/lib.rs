//! Another chain's state, read over JSON-RPC as it is needed: the base of a fork, and the source of
//! a replay.
//!
//! **Public API**: [`Upstream`] makes requests, [`Origin::resolve`] pins a block, [`Base`] is the
//! state after that block, and a [`Trial`] finds the keys that a run needs, so that they are
//! fetched together. [`Base::lasting`] creates a backend whose values are persisted in the Raft
//! log. [`WitnessState`] is the state that an execution witness holds.
//!
//! **Invariants**: a base value never changes once it is known, unless the log has an earlier one.
//! A failed fetch is an error, never a value. A trial run's guesses affect only which keys are
//! fetched. A backend uses an endpoint only after that endpoint has matched the origin's
//! [`Anchor`]. Only the scheme, host and port of a URL appear in errors and logs.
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
pub use anchor::Anchor;
pub use base::{Base, Journal, UnloggedValues};
pub use budget::Budget;
pub use client_options::{Retry, UpstreamOptions};
pub use error::{ForkError, RemoteError};
pub use origin::{Origin, OriginBlock};
pub use rpc_call::{Call, Outcome};
pub use rules::BlockRules;
pub use trial::Trial;
pub use upstream::{RelayedCalls, Upstream};
pub use values::{Key, LoggedValues, Record};
pub use witness::WitnessState;
