//! Starts and stops a whole member: the services of the `node` crate, and the RPC server on top of
//! them. Neither of those crates depends on the other.
//!
//! **Public API**: [`LaunchedNode::start`] takes a [`NodeConfig`].
//!
//! **Invariants**: the RPC server starts after the services, and stops before them.

mod config;
mod node;
mod rpc_servers;

pub use config::{EngineApiConfig, NodeConfig, RpcOptions, RpcRuntime};
pub use node::LaunchedNode;
