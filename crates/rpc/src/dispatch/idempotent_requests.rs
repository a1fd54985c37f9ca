//! Decides which requests the forwarder may send twice. It uses the members' parser and
//! declarations, so both see the same methods.

use super::{
    invalid_request_response,
    request_ids::into_response_text,
    request_parser::{ParsedRequest, parse_request},
};
use crate::{
    error::{RpcError, UNAVAILABLE_CODE},
    methods::ALL_METHODS,
};
use jsonrpsee::{MethodResponse, core::middleware::BatchEntry};

/// Returns whether executing a request twice changes the chain no more than executing it once.
pub(crate) fn is_repeatable_request(text: &[u8]) -> bool {
    parse_request(text, None).entries().iter().flatten().all(|entry| {
        ALL_METHODS
            .get(entry.method_name())
            .is_some_and(|method| method.declaration.is_idempotent())
    })
}

/// Returns the response in which every call of a request fails with this message.
pub(crate) fn fail_all_calls(text: &[u8], message: &str) -> String {
    let fail = |entry| match entry {
        Ok(BatchEntry::Call(call)) => Some(into_response_text(MethodResponse::error(
            call.id,
            RpcError::new(UNAVAILABLE_CODE, message),
        ))),
        Ok(BatchEntry::Notification(_)) => None,
        Err(invalid) => Some(into_response_text(invalid_request_response(invalid))),
    };
    let responses: Vec<_> = match parse_request(text, None) {
        ParsedRequest::Single(entry) => return fail(entry).unwrap_or_default(),
        ParsedRequest::Batch(entries) => entries.into_iter().filter_map(fail).collect(),
        ParsedRequest::BatchTooLarge(invalid) => {
            vec![into_response_text(invalid_request_response(invalid))]
        }
    };
    if responses.is_empty() { String::new() } else { format!("[{}]", responses.join(",")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_with_any_side_effecting_call_is_not_retryable() {
        for (method, expected) in [
            ("eth_call", true),
            ("eth_sendRawTransactionSync", true),
            ("eth_getFilterChanges", true),
            ("eth_signTypedData_v4", true),
            ("anvil_nodeInfo", true),
            ("eth_sendTransaction", false),
            (r"eth_\u0073endTransaction", false),
            ("evm_mine", false),
            ("debug_setHead", false),
            ("perm_addAccountsToAllowlist", false),
            ("eth_futureMethod", false),
        ] {
            let call = format!(r#"{{"jsonrpc":"2.0","id":1,"method":"{method}"}}"#);
            let notification = call.replace(r#""id":1,"#, "");
            let batch = format!(r#"[{{"jsonrpc":"2.0","id":2,"method":"eth_chainId"}},7,{call}]"#);
            for text in [call, notification, batch] {
                assert_eq!(is_repeatable_request(text.as_bytes()), expected, "{text}");
            }
        }
    }
}
