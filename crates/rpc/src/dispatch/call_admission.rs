//! Checks each call of a request against its client's groups and rate, before any of them runs.

use super::method_routes::MethodRoutes;
use crate::{
    context::access::ClientGrant,
    error::{METHOD_NOT_FOUND_CODE, RpcError, UNAUTHORIZED_CODE},
    methods::method_groups::{RequiredAccess, SUBSCRIBE_METHOD, subscribe_call_group},
};
use blockraft_primitives::AccessGroup;
use blockraft_rpc_transport::request_parser::{JsonRpcRequestEntry, ParsedRequest};
use jsonrpsee::core::middleware::{BatchEntry, BatchEntryErr};
use std::num::NonZeroU32;

/// The code of a call above its key's rate (EIP-1474), after which libraries repeat it.
const LIMIT_EXCEEDED_CODE: i32 = -32005;

/// Replaces the calls that the client may not make by their errors, and drops such notifications.
/// Returns `None` if that leaves nothing.
pub(super) fn admit_calls<'a>(
    request: ParsedRequest<'a>,
    routes: &MethodRoutes,
    grant: &ClientGrant,
) -> Option<ParsedRequest<'a>> {
    let is_within_rate = grant.take_calls(request.entries().len().max(1));
    let admit = |entry: JsonRpcRequestEntry<'a>| {
        let Ok(call) = &entry else { return Some(entry) };
        let refusal = if is_within_rate {
            group_refusal(call, routes, grant)
        } else {
            Some(rate_error(grant))
        };
        match (refusal, entry) {
            (None, entry) => Some(entry),
            (Some(error), Ok(BatchEntry::Call(call))) => {
                Some(Err(BatchEntryErr::new(call.id, error.into())))
            }
            (Some(_), _) => None,
        }
    };

    match request {
        ParsedRequest::Single(entry) => admit(entry).map(ParsedRequest::Single),
        ParsedRequest::Batch(entries) => {
            let entries: Vec<_> = entries.into_iter().filter_map(admit).collect();
            (!entries.is_empty()).then_some(ParsedRequest::Batch(entries))
        }
        ParsedRequest::BatchTooLarge(_) => Some(request),
    }
}

/// Returns the right that a call needs; `None` if its method is not served.
pub(super) fn required_access(
    call: &BatchEntry<'_>,
    routes: &MethodRoutes,
) -> Option<RequiredAccess> {
    let access = routes.get(call.method_name())?.required_access;
    if call.method_name() == SUBSCRIBE_METHOD {
        let params = call.params().map(|params| params.get());
        return Some(RequiredAccess::Group(subscribe_call_group(params)));
    }
    Some(access)
}

fn group_refusal(
    call: &BatchEntry<'_>,
    routes: &MethodRoutes,
    grant: &ClientGrant,
) -> Option<RpcError> {
    let error = match required_access(call, routes)? {
        RequiredAccess::Group(group) if !grant.allows(group) => {
            let data = serde_json::json!({ "group": group.name() });
            group_error(call.method_name(), group, grant).with_data(&data)
        }
        RequiredAccess::AdminKey if !grant.is_admin => {
            RpcError::new(UNAUTHORIZED_CODE, "Unauthorized")
        }
        RequiredAccess::Group(_) | RequiredAccess::AdminKey | RequiredAccess::EngineToken => {
            return None;
        }
    };
    grant.count_refused_group();
    Some(error)
}

/// Returns the error for a method outside the client's groups. Tools fall back on other methods
/// only after the code of a missing one.
fn group_error(method: &str, group: AccessGroup, grant: &ClientGrant) -> RpcError {
    if group == AccessGroup::Test && grant.key().is_none() {
        return RpcError::server(format!(
            "{method} needs this node's test key, or another key that allows `test`: append it to \
             the URL, or send `Authorization: Bearer KEY`"
        ));
    }
    let text = format!(
        "the method {method} is not available: it needs a key that allows `{}`",
        group.name()
    );
    RpcError::new(METHOD_NOT_FOUND_CODE, text)
}

fn rate_error(grant: &ClientGrant) -> RpcError {
    let rate = grant.key().and_then(|key| key.rate).map_or(0, NonZeroU32::get);
    let text = format!("rate limit exceeded: this key may make {rate} calls per second; try again");
    RpcError::new(LIMIT_EXCEEDED_CODE, text)
}
