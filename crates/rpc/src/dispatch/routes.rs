//! The methods of one port, each with its declaration and its callback.

use crate::{
    context::{admin_key::is_admin, guests::is_guest},
    error::{RpcError, RpcResult, UNAUTHORIZED},
    methods::{
        declaration::{Access, Declaration, ResponseLimit},
        module::Module,
    },
};
use alloy_primitives::map::HashMap;
use blockraft_primitives::limits::RPC_BLOCK_RESPONSE_BYTES_MAX;
use jsonrpsee::{MethodCallback, types::Request};

/// A port's methods by name. Every middleware layer reads this table.
pub(super) type Routes = HashMap<&'static str, Route>;

/// A method that a port serves.
pub(super) struct Route {
    pub(super) declaration: Declaration,
    pub(super) callback: MethodCallback,
    /// Whether a call over a WebSocket waits for a permit, because its response may be long.
    pub(super) needs_permit: bool,
    pub(super) response_bytes_max: usize,
}

/// Returns the routes of a port whose ordinary responses have at most `response_bytes_max` bytes.
pub(super) fn routes(module: &Module, response_bytes_max: usize) -> Routes {
    let routes = module.bind().map(|(name, method, callback)| {
        let response_bytes_max = match method.declaration.response {
            ResponseLimit::Standard => response_bytes_max,
            ResponseLimit::WholeBlock => response_bytes_max.max(RPC_BLOCK_RESPONSE_BYTES_MAX),
        };
        let declaration = method.declaration;
        let needs_permit = method.has_long_responses;
        (name, Route { declaration, callback, needs_permit, response_bytes_max })
    });
    routes.collect()
}

impl Route {
    /// Fails if the caller lacks the method's key, or a list in the parameters has too many items.
    pub(super) fn check(&self, request: &Request<'_>) -> RpcResult<()> {
        match self.declaration.access {
            Access::AdminKey if !is_admin() => Err(RpcError::new(UNAUTHORIZED, "Unauthorized")),
            Access::TestKey if is_guest() => Err(RpcError::server(format!(
                "{} needs this node's test key: at the end of the URL, or as `Authorization: Bearer KEY`",
                request.method
            ))),
            Access::Public | Access::AdminKey | Access::TestKey | Access::EngineToken => {
                let params = request.params.as_deref().map_or("", |params| params.get());
                self.declaration.lists.iter().try_for_each(|limit| limit.check(params))
            }
        }
    }
}
