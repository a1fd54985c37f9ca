//! Decides which requests the forwarder may send twice, and to which members. It uses the members'
//! parser and declarations, so both see the same methods.

use super::{
    invalid_request_response,
    request_ids::into_response_text,
    request_parser::{ParsedRequest, parse_request},
    txpool_read_barrier::may_name_pending_block,
};
use crate::{
    error::{RpcError, UNAVAILABLE_CODE},
    methods::{
        ALL_METHODS,
        method_metadata::{
            PoolReadCondition, RpcMethodProperties, RpcMethodSideEffect, UpstreamRpcRouting,
        },
    },
};
use alloy_primitives::U128;
use jsonrpsee::{MethodResponse, core::middleware::BatchEntry, types::Params};
use serde::Deserialize;
use serde_json::value::RawValue;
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

/// The properties of a request's calls that decide how the forwarder routes it.
#[derive(Debug)]
pub(crate) struct RequestClass {
    pub(crate) effect: RequestEffect,
    /// Whether any member can serve all calls.
    pub(crate) is_balanced: bool,
    /// Whether a call may depend on the transaction pool.
    pub(crate) reads_pool: bool,
    pub(crate) signed_transaction_count: usize,
    pub(crate) polled_filters: BTreeSet<U128>,
}

impl RequestClass {
    /// The class of a request without calls: a page, a probe or a handshake.
    pub(crate) const PAGE: Self = Self {
        effect: RequestEffect::Read,
        is_balanced: false,
        reads_pool: false,
        signed_transaction_count: 0,
        polled_filters: BTreeSet::new(),
    };

    /// Classifies the text of a request.
    pub(crate) fn of_request(text: &[u8]) -> Self {
        let mut class = Self { is_balanced: true, ..Self::PAGE };
        for entry in parse_request(text, None).entries().iter().flatten() {
            let method = ALL_METHODS.get(entry.method_name()).map(|method| &method.declaration);
            let effect = method.map_or(RequestEffect::Command, RequestEffect::of_method);
            class.effect = class.effect.max(effect);
            class.signed_transaction_count +=
                usize::from(effect == RequestEffect::SignedTransaction);

            class.polled_filters.extend(polled_filter(entry));
            let balanced = method.filter(|method| method.is_balanced());
            class.is_balanced &= balanced.is_some();
            class.reads_pool |= match balanced.map(|method| method.pool_read_condition) {
                Some(PoolReadCondition::Never) => false,
                Some(PoolReadCondition::IfPendingBlock) => may_name_pending_block(entry),
                Some(PoolReadCondition::IfUnknownHash | PoolReadCondition::Always) | None => true,
            };
        }
        class
    }
}

impl RequestEffect {
    /// Returns whether executing the request twice changes the chain no more than executing it
    /// once.
    pub(crate) fn is_repeatable(self) -> bool {
        self <= Self::SignedTransaction
    }

    fn of_method(method: &RpcMethodProperties) -> Self {
        match (method.effect, method.follower_route) {
            (RpcMethodSideEffect::Read, _) => Self::Read,
            (RpcMethodSideEffect::SubmitTransaction, _) => Self::SignedTransaction,
            (RpcMethodSideEffect::ChangeChain, UpstreamRpcRouting::Submission) => {
                Self::NodeSignedTransaction
            }
            (RpcMethodSideEffect::ChangeChain, _) => Self::Command,
        }
    }
}

/// Returns the filters whose events are missing from a response. A poll that has run can still
/// fail, if its batch exceeds the limit on size or time.
pub(crate) fn filters_with_failed_polls(request: &[u8], response: &str) -> BTreeSet<U128> {
    #[derive(Deserialize)]
    struct CallResponse<'a> {
        #[serde(borrow)]
        result: Option<&'a RawValue>,
    }
    if !response.contains(r#""error":"#) {
        return BTreeSet::new();
    }

    // Responses are in the order of their calls. A single one is the error.
    let responses: Vec<CallResponse<'_>> = serde_json::from_str(response).unwrap_or_default();
    let request = parse_request(request, None);
    let calls =
        request.entries().iter().filter(|it| !matches!(it, Ok(BatchEntry::Notification(_))));
    let mut failed = BTreeSet::new();
    let mut delivered = BTreeSet::new();
    for (index, call) in calls.enumerate() {
        let filter = call.as_ref().ok().and_then(polled_filter);
        match responses.get(index).and_then(|it| it.result).map(RawValue::get) {
            None => failed.extend(filter),
            Some("[]") => {}
            Some(_) => delivered.extend(filter),
        }
    }
    &failed - &delivered
}

fn polled_filter(entry: &BatchEntry<'_>) -> Option<U128> {
    let params = entry.params().filter(|_| entry.method_name() == "eth_getFilterChanges")?;
    Params::new(Some(params.get())).sequence().next().ok()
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
    fn poll_has_failed_if_it_has_an_error_and_its_events_are_in_no_result() {
        let poll = r#"{"jsonrpc":"2.0","id":1,"method":"eth_getFilterChanges","params":["0x1"]}"#;
        let other = r#"{"jsonrpc":"2.0","id":1,"method":"eth_chainId"}"#;
        let notification = other.replace(r#""id":1,"#, "");
        let [events, empty, error] = [r#"{"result":[1]}"#, r#"{"result":[]}"#, r#"{"error":{}}"#];
        for (request, response, count) in [
            (poll.to_owned(), events.to_owned(), 0),
            (poll.to_owned(), error.to_owned(), 1),
            (format!("[{other},{poll}]"), format!("[{events},{error}]"), 1),
            (
                format!("[{notification},7,{poll},{other}]"),
                format!("[{error},{events},{error}]"),
                0,
            ),
            (format!("[{poll},{poll}]"), format!("[{events},{error}]"), 0),
            (format!("[{poll},{poll}]"), format!("[{empty},{error}]"), 1),
        ] {
            assert_eq!(
                filters_with_failed_polls(request.as_bytes(), &response).len(),
                count,
                "{request}"
            );
        }
    }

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
                assert_eq!(RequestClass::of_request(text.as_bytes()).effect, expected, "{text}");
            }
        }
    }
}
