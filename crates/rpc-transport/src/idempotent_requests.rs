//! Decides which requests the forwarder may send twice, and to which members. It uses the members'
//! parser and declarations, so both see the same methods.

use crate::{
    error_objects::{UNAVAILABLE_CODE, error_object, invalid_request_response},
    request_ids::into_response_text,
    request_parser::{ParsedRequest, parse_request},
};
use alloy_primitives::U128;
use jsonrpsee::{MethodResponse, core::middleware::BatchEntry, types::Params};
use serde::Deserialize;
use serde_json::value::RawValue;
use std::collections::BTreeSet;

/// The strongest effect of a request's calls on the chain, ordered from weakest to strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestEffect {
    /// The request changes nothing.
    Read,
    /// The request submits transactions that the client has signed.
    SignedTransaction,
    /// The request submits a transaction that the node signs, each time with the next nonce.
    NodeSignedTransaction,
    /// The request has a test method, another command, or a method that this release does not know.
    Command,
}

/// The condition under which a call reads the transaction pool. Before such a call, a member
/// applies the pool admissions that are in its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolReadCondition {
    /// No call of the method reads the transaction pool.
    Never,
    /// A call reads the pool if it names the `pending` block.
    IfPendingBlock,
    /// A call reads the pool if its first parameter is the hash of a transaction that is not in
    /// memory.
    IfUnknownHash,
    /// Every call of the method reads the transaction pool.
    Always,
}

/// The properties of a method that decide how the forwarder routes its calls.
#[derive(Clone, Copy, Debug)]
pub struct MethodClass {
    /// The effect of a call on the chain.
    pub effect: RequestEffect,
    /// Whether any member can serve a call.
    pub is_balanced: bool,
    /// The condition under which a call reads the transaction pool.
    pub pool_read_condition: PoolReadCondition,
}

/// Returns the class of the method with a given name; `None` if it is unknown.
pub type MethodClassifier = fn(&str) -> Option<MethodClass>;

/// The properties of a request's calls that decide how the forwarder routes it.
#[derive(Debug)]
pub struct RequestClass {
    /// The strongest effect of the calls.
    pub effect: RequestEffect,
    /// Whether any member can serve all calls.
    pub is_balanced: bool,
    /// Whether a call may depend on the transaction pool.
    pub reads_pool: bool,
    /// The number of calls that submit a signed transaction.
    pub signed_transaction_count: usize,
    /// The ids of the filters that the calls poll.
    pub polled_filters: BTreeSet<U128>,
}

impl RequestClass {
    /// The class of a request without calls: a page, a probe or a handshake.
    pub const PAGE: Self = Self {
        effect: RequestEffect::Read,
        is_balanced: false,
        reads_pool: false,
        signed_transaction_count: 0,
        polled_filters: BTreeSet::new(),
    };

    /// Classifies the text of a request.
    pub fn of_request(text: &[u8], classify: MethodClassifier) -> Self {
        let mut class = Self { is_balanced: true, ..Self::PAGE };
        for entry in parse_request(text).entries().iter().flatten() {
            let method = classify(entry.method_name());
            let effect = method.map_or(RequestEffect::Command, |method| method.effect);
            class.effect = class.effect.max(effect);
            class.signed_transaction_count +=
                usize::from(effect == RequestEffect::SignedTransaction);

            class.polled_filters.extend(polled_filter(entry));
            let balanced = method.filter(|method| method.is_balanced);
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
    pub fn is_repeatable(self) -> bool {
        self <= Self::SignedTransaction
    }
}

/// Returns the filters whose events are missing from a response. A poll that has run can still
/// fail, if its batch exceeds the limit on size or time.
pub fn filters_with_failed_polls(request: &[u8], response: &str) -> BTreeSet<U128> {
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
    let request = parse_request(request);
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

/// Returns whether a call's parameters contain the tag `pending`.
pub fn may_name_pending_block(entry: &BatchEntry<'_>) -> bool {
    entry.params().is_some_and(|params| params.get().contains("\"pending\""))
}

fn polled_filter(entry: &BatchEntry<'_>) -> Option<U128> {
    let params = entry.params().filter(|_| entry.method_name() == "eth_getFilterChanges")?;
    Params::new(Some(params.get())).sequence().next().ok()
}

/// Returns the response in which every call of a request fails with this message.
pub fn fail_all_calls(text: &[u8], message: &str) -> String {
    let fail = |entry| match entry {
        Ok(BatchEntry::Call(call)) => Some(into_response_text(MethodResponse::error(
            call.id,
            error_object(UNAVAILABLE_CODE, message),
        ))),
        Ok(BatchEntry::Notification(_)) => None,
        Err(invalid) => Some(into_response_text(invalid_request_response(invalid))),
    };
    let responses: Vec<_> = match parse_request(text) {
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
}
