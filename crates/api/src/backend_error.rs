//! The error type of the traits that the node implements.

/// A boxed error of the node, whose concrete type this crate cannot name. The RPC server only shows
/// it to the client.
pub type RpcBackendError = Box<dyn std::error::Error + Send + Sync>;
