//! The methods of one port, each with its declaration and its callback.

use crate::{
    context::{admin_api_key::is_admin, dev_method_auth::is_unauthenticated},
    error::{RpcError, RpcResult, UNAUTHORIZED_CODE},
    methods::{
        method_metadata::{ResponseSizeLimit, RpcMethodCredential, RpcMethodProperties},
        registry::MethodRegistry,
    },
};
use alloy_primitives::map::HashMap;
use blockraft_primitives::limits::RPC_BLOCK_RESPONSE_BYTES_MAX;
use jsonrpsee::{MethodCallback, types::Request};

/// The routing properties of a port's RPC methods, by method name. Every middleware layer reads
/// this table.
pub(super) type MethodRoutes = HashMap<&'static str, MethodRoute>;

/// The properties of one RPC method that a port's middleware needs to route and limit its calls.
pub(super) struct MethodRoute {
    pub(super) declaration: RpcMethodProperties,
    pub(super) callback: MethodCallback,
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
    let routes = module.bind_callbacks().map(|(name, method, callback)| {
        let response_bytes_max = match method.declaration.response_limit {
            ResponseSizeLimit::Standard => response_bytes_max,
            ResponseSizeLimit::WholeBlock => response_bytes_max.max(RPC_BLOCK_RESPONSE_BYTES_MAX),
        };
        let declaration = method.declaration;
        let needs_read_permit = method.has_long_responses;
        (name, MethodRoute { declaration, callback, needs_read_permit, response_bytes_max })
    });
    routes.collect()
}

impl MethodRoute {
    /// Fails if the caller lacks the access key that the method requires, or a list in the
    /// parameters has too many items.
    pub(super) fn check_access_and_limits(&self, request: &Request<'_>) -> RpcResult<()> {
        match self.declaration.access {
            RpcMethodCredential::AdminKey if !is_admin() => {
                Err(RpcError::new(UNAUTHORIZED_CODE, "Unauthorized"))
            }
            RpcMethodCredential::TestKey if is_unauthenticated() => Err(RpcError::server(format!(
                "{} needs this node's test key: append it to the URL, or send `Authorization: Bearer KEY`",
                request.method
            ))),
            RpcMethodCredential::Public
            | RpcMethodCredential::AdminKey
            | RpcMethodCredential::TestKey
            | RpcMethodCredential::EngineToken => {
                let params = request.params.as_deref().map_or("", |params| params.get());
                self.declaration.param_list_limits.iter().try_for_each(|limit| limit.check(params))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::methods::method_metadata::LOCAL_READ;
    use blockraft_api::{ProcessClockTime, RequestContext, RequestDeadline};
    use jsonrpsee::types::Id;
    use std::sync::Arc;
    use tokio::runtime::Handle;

    const PUBLIC_ONLY: [bool; 3] = [true, false, false];

    /// Returns whether the running code may call a public, a test and an admin method.
    fn allowed_calls() -> [bool; 3] {
        use RpcMethodCredential::{AdminKey, Public, TestKey};
        [Public, TestKey, AdminKey].map(|access| {
            let route = MethodRoute {
                declaration: RpcMethodProperties { access, ..LOCAL_READ },
                callback: MethodCallback::Sync(Arc::new(|_, _, _, _| unreachable!())),
                needs_read_permit: false,
                response_bytes_max: 0,
            };
            route.check_access_and_limits(&Request::borrowed("method", None, Id::Null)).is_ok()
        })
    }

    #[tokio::test]
    async fn call_has_the_privileges_of_its_context_and_none_outside_it() {
        let runtime = Handle::current();
        for (has_test_access, has_admin_access) in
            [(false, false), (false, true), (true, false), (true, true)]
        {
            let context =
                RequestContext { has_test_access, has_admin_access, ..RequestContext::default() };
            let request = async {
                assert_eq!(runtime.spawn(async { allowed_calls() }).await.unwrap(), PUBLIC_ONLY);
                assert_eq!(runtime.spawn_blocking(allowed_calls).await.unwrap(), PUBLIC_ONLY);
                let peer_deadline = RequestDeadline::expiring_at(ProcessClockTime(0));
                assert_eq!(peer_deadline.scope(async { allowed_calls() }).await, PUBLIC_ONLY);
                allowed_calls()
            };

            assert_eq!(context.scope(request).await, [true, has_test_access, has_admin_access]);
            assert_eq!(allowed_calls(), PUBLIC_ONLY);
        }
    }
}
