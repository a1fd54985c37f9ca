//! The methods of one port, each with its declaration and its callback.

use crate::{
    error::RpcResult,
    methods::{
        method_groups::RequiredAccess,
        method_metadata::{ResponseSizeLimit, RpcMethodProperties},
        registry::{AccountEditDecoder, MethodRegistry, RpcCallback},
    },
};
use alloy_primitives::map::HashMap;
use blockraft_primitives::limits::RPC_BLOCK_RESPONSE_BYTES_MAX;
use jsonrpsee::types::Request;
use std::sync::Arc;

/// The routing properties of a port's RPC methods, by method name. Every middleware layer reads
/// this table.
pub(super) type MethodRoutes = HashMap<&'static str, MethodRoute>;

/// The properties of one RPC method that a port's middleware needs to route and limit its calls.
pub(super) struct MethodRoute {
    pub(super) declaration: RpcMethodProperties,
    pub(super) required_access: RequiredAccess,
    pub(super) callback: RpcCallback,
    /// The decoder of a call's edits, if the method only edits accounts.
    pub(super) edit_decoder: Option<Arc<AccountEditDecoder>>,
    /// Whether a call over a WebSocket waits for a permit, because its response may be long.
    pub(super) needs_read_permit: bool,
    pub(super) response_bytes_max: usize,
}

/// Returns the method table of a port whose ordinary responses have at most `response_bytes_max`
/// bytes.
pub(super) fn build_method_routes(
    module: &MethodRegistry,
    response_bytes_max: usize,
) -> MethodRoutes {
    let routes = module.bind_callbacks().filter_map(|(name, method, callback)| {
        let response_bytes_max = match method.declaration.response_limit {
            ResponseSizeLimit::Standard => response_bytes_max,
            ResponseSizeLimit::WholeBlock => response_bytes_max.max(RPC_BLOCK_RESPONSE_BYTES_MAX),
        };
        let declaration = method.declaration;
        let needs_read_permit = method.has_long_responses;
        let required_access = RequiredAccess::of_method(name, &declaration)?;
        Some((
            name,
            MethodRoute {
                declaration,
                required_access,
                callback,
                edit_decoder: method.edit_decoder.clone(),
                needs_read_permit,
                response_bytes_max,
            },
        ))
    });
    routes.collect()
}

impl MethodRoute {
    /// Fails if a list in the parameters has too many items.
    pub(super) fn check_list_limits(&self, request: &Request<'_>) -> RpcResult<()> {
        let params = request.params.as_deref().map_or("", |params| params.get());
        self.declaration.param_list_limits.iter().try_for_each(|limit| limit.check(params))
    }
}
