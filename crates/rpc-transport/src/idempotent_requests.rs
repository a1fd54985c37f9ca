//! Decides which requests the forwarder may send twice, and to which members. It uses the members'
//! parser and declarations, so both see the same methods.

use crate::{
    error_objects::{UNAVAILABLE_CODE, error_object, invalid_request_response},
    protocol::FilterCriteria,
    request_ids::into_response_text,
    request_parser::{ParsedRequest, parse_request},
};
use alloy_eips::BlockNumberOrTag;
use alloy_primitives::U128;
use jsonrpsee::{MethodResponse, core::middleware::BatchEntry, types::Params};
use serde::Deserialize;
use serde_json::value::RawValue;
use std::collections::{BTreeMap, BTreeSet};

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

/// The replicated state on which a request depends. Each scope includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReadScope {
    /// The response only describes the member.
    Member,
    /// The request reads blocks or their state.
    Chain,
    /// The request estimates gas, which on some chains reads the pool.
    GasEstimate,
    /// The request reads the transaction pool.
    Pool,
}

/// The properties of a method that decide how the forwarder routes its calls.
#[derive(Clone, Copy, Debug)]
pub struct MethodClass {
    /// The effect of a call on the chain.
    pub effect: RequestEffect,
    /// Whether any member can serve a call.
    pub is_balanced: bool,
    /// Whether a call reads the chain, and does not only describe the member.
    pub reads_chain: bool,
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
    /// The widest scope of the calls.
    pub scope: ReadScope,
    /// The number of calls that submit a signed transaction.
    pub signed_transaction_count: usize,
    /// The calls of filter methods.
    pub filters: FilterCalls,
}

/// The filters that a request uses.
#[derive(Clone, Debug, Default)]
pub struct FilterCalls {
    /// Whether a call installs a log or block filter.
    pub installs: bool,
    /// The ids that any call names.
    pub named: BTreeSet<U128>,
    /// The ids that are polled.
    pub polled: BTreeSet<U128>,
    /// The ids that are uninstalled.
    pub uninstalled: BTreeSet<U128>,
}

#[derive(Deserialize)]
struct CallResponse<'a> {
    #[serde(borrow)]
    result: Option<&'a RawValue>,
}

impl RequestClass {
    /// The class of a request without calls: a page, a probe or a handshake.
    pub const PAGE: Self = Self {
        effect: RequestEffect::Read,
        is_balanced: false,
        scope: ReadScope::Member,
        signed_transaction_count: 0,
        filters: FilterCalls {
            installs: false,
            named: BTreeSet::new(),
            polled: BTreeSet::new(),
            uninstalled: BTreeSet::new(),
        },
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

            class.filters.add(entry);
            class.is_balanced &= method.is_some_and(|method| method.is_balanced);
            class.scope =
                class.scope.max(method.map_or(ReadScope::Pool, |method| method.scope_of(entry)));
        }
        class
    }
}

impl MethodClass {
    fn scope_of(self, call: &BatchEntry<'_>) -> ReadScope {
        let reads_pool = match self.pool_read_condition {
            // A test method may mine or drop pooled transactions.
            PoolReadCondition::Never => self.effect == RequestEffect::Command,
            PoolReadCondition::IfPendingBlock => may_name_pending_block(call),
            PoolReadCondition::IfUnknownHash | PoolReadCondition::Always => true,
        };
        if reads_pool {
            ReadScope::Pool
        } else if call.method_name() == "eth_estimateGas" {
            ReadScope::GasEstimate
        } else if self.reads_chain {
            ReadScope::Chain
        } else {
            ReadScope::Member
        }
    }
}

impl FilterCalls {
    fn add(&mut self, call: &BatchEntry<'_>) {
        self.installs |= filter_criteria(call).is_some();
        let polled = polled_filter(call);
        let uninstalled = filter_id(call, "eth_uninstallFilter");
        self.polled.extend(polled);
        self.uninstalled.extend(uninstalled);
        self.named.extend(polled.or(uninstalled).or_else(|| filter_id(call, "eth_getFilterLogs")));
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

/// Returns the criteria of the log and block filters whose ids a response returns.
pub fn installed_filters(request: &[u8], response: &[u8]) -> BTreeMap<U128, FilterCriteria> {
    let responses: Vec<CallResponse<'_>> = if response.starts_with(b"[") {
        serde_json::from_slice(response).unwrap_or_default()
    } else {
        Vec::from_iter(serde_json::from_slice::<CallResponse<'_>>(response).ok())
    };
    let request = parse_request(request);
    let calls =
        request.entries().iter().filter(|entry| !matches!(entry, Ok(BatchEntry::Notification(_))));

    calls
        .zip(responses)
        .filter_map(|(call, response)| {
            let criteria = filter_criteria(call.as_ref().ok()?)?;
            Some((serde_json::from_str::<U128>(response.result?.get()).ok()?, criteria))
        })
        .collect()
}

/// Returns whether a call's parameters contain the tag `pending`, or an escape that may hide it.
pub fn may_name_pending_block(entry: &BatchEntry<'_>) -> bool {
    let params = entry.params().map_or("", |params| params.get());
    params.contains('\\') || params.split('"').any(is_pending_tag)
}

/// Returns whether the parser of block tags reads `text` as `pending`.
pub fn is_pending_tag(text: &str) -> bool {
    text.len() == "pending".len()
        && serde_json::from_value::<BlockNumberOrTag>(text.into()).is_ok_and(|tag| tag.is_pending())
}

fn filter_criteria(call: &BatchEntry<'_>) -> Option<FilterCriteria> {
    match call.method_name() {
        "eth_newBlockFilter" => Some(FilterCriteria::Blocks),
        "eth_newFilter" => Some(FilterCriteria::Logs(call.params()?.get().to_owned())),
        _ => None,
    }
}

fn polled_filter(call: &BatchEntry<'_>) -> Option<U128> {
    filter_id(call, "eth_getFilterChanges")
}

fn filter_id(call: &BatchEntry<'_>, method: &str) -> Option<U128> {
    let params = call.params().filter(|_| call.method_name() == method)?;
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
