//! Decides which requests the forwarder may send twice. It uses the members' parser and
//! declarations, so both see the same methods.

use super::{
    invalid_request_response,
    request_ids::into_response_text,
    request_parser::{ParsedRequest, parse_request},
};
use crate::{
    error::{RpcError, UNAVAILABLE_CODE},
    methods::{
        ALL_METHODS,
        method_metadata::{RpcMethodSideEffect, UpstreamRpcRouting},
    },
};
use alloy_primitives::U128;
use jsonrpsee::{MethodResponse, core::middleware::BatchEntry, types::Params};
use std::collections::BTreeSet;

/// The strongest effect of a request's calls on the chain, ordered from weakest to strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RequestEffect {
    Read,
    /// The request submits transactions that the client has signed.
    SignedTransaction,
    /// The request submits a transaction that the node signs, each time with the next nonce.
    NodeSignedTransaction,
    /// The request has a test method, another command, or a method that this release does not know.
    Command,
}

impl RequestEffect {
    /// Returns the effect of a request's text.
    pub(crate) fn of_request(text: &[u8]) -> Self {
        let request = parse_request(text, None);
        let entries = request.entries().iter().flatten();
        entries.map(|entry| Self::of_method(entry.method_name())).max().unwrap_or(Self::Read)
    }

    /// Returns whether executing the request twice changes the chain no more than executing it
    /// once.
    pub(crate) fn is_repeatable(self) -> bool {
        self <= Self::SignedTransaction
    }

    fn of_method(name: &str) -> Self {
        let Some(method) = ALL_METHODS.get(name) else { return Self::Command };
        match (method.declaration.effect, method.declaration.follower_route) {
            (RpcMethodSideEffect::Read, _) => Self::Read,
            (RpcMethodSideEffect::SubmitTransaction, _) => Self::SignedTransaction,
            (RpcMethodSideEffect::ChangeChain, UpstreamRpcRouting::Submission) => {
                Self::NodeSignedTransaction
            }
            (RpcMethodSideEffect::ChangeChain, _) => Self::Command,
        }
    }
}

/// Returns the ids of the filters whose events a request consumes.
pub(crate) fn polled_filter_ids(text: &[u8]) -> BTreeSet<U128> {
    let request = parse_request(text, None);
    let entries = request.entries().iter().flatten();
    entries
        .filter(|entry| entry.method_name() == "eth_getFilterChanges")
        .filter_map(|poll| Params::new(Some(poll.params()?.get())).sequence().next().ok())
        .collect()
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
    use super::{RequestEffect::*, *};

    #[test]
    fn request_has_the_strongest_effect_of_its_calls() {
        for (method, expected) in [
            ("eth_call", Read),
            ("eth_sendRawTransactionSync", SignedTransaction),
            ("eth_getFilterChanges", Read),
            ("eth_signTypedData_v4", Read),
            ("anvil_nodeInfo", Read),
            ("eth_sendTransaction", NodeSignedTransaction),
            (r"eth_\u0073endTransaction", NodeSignedTransaction),
            ("evm_mine", Command),
            ("debug_setHead", Command),
            ("perm_addAccountsToAllowlist", Command),
            ("eth_futureMethod", Command),
        ] {
            let call = format!(r#"{{"jsonrpc":"2.0","id":1,"method":"{method}"}}"#);
            let notification = call.replace(r#""id":1,"#, "");
            let batch = format!(r#"[{{"jsonrpc":"2.0","id":2,"method":"eth_chainId"}},7,{call}]"#);
            for text in [call, notification, batch] {
                assert_eq!(RequestEffect::of_request(text.as_bytes()), expected, "{text}");
            }
        }
    }
}
