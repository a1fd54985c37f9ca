//! Finds the calls whose responses may be incomplete because their member has pruned history, so
//! that the forwarder can repeat them at a member that retains more.
//!
//! A member cannot tell a pruned hash from an unknown one, and its errors have geth's texts and no
//! code of their own. So this adapter reads the responses, which works with every release.
//!
//! A repeated read runs after its whole batch. If a later call may have changed the chain, the
//! first member is asked again. Only if its response is still the same can a different one stem
//! from history alone.

use crate::{
    error_objects::{UNAUTHORIZED_CODE, UNAVAILABLE_CODE},
    idempotent_requests::{MethodClassifier, RequestEffect, fail_all_calls},
    protocol::HistoryRetention,
    request_parser::{JsonRpcRequestEntry, ParsedRequest, parse_request},
};
use alloy_eips::BlockId;
use alloy_primitives::U64;
use blockraft_primitives::limits::RPC_FEE_HISTORY_BLOCK_COUNT_MAX;
use jsonrpsee::{
    core::middleware::BatchEntry,
    types::{Params, error::METHOD_NOT_FOUND_CODE},
};
use serde::{Deserialize, de::IgnoredAny};
use serde_json::{Value, value::RawValue};
use std::collections::BTreeSet;

/// The code of an error about a pruned block or access list.
pub const PRUNED_HISTORY_CODE: i32 = 4444;
/// The code of a reverted call, whose message is the contract's.
const REVERTED_CODE: i32 = 3;
/// The error for a read whose pruned part cannot be added without the effects of later calls.
const OVERTAKEN_READ_MESSAGE: &str = "this read needs pruned history, and a later call of its \
    batch may change its result: send it in a request of its own";

/// The calls of a request, each with the best response so far.
#[derive(Debug)]
pub struct ServedCalls {
    is_batch: bool,
    calls: Vec<ServedCall>,
    classify: MethodClassifier,
}

#[derive(Debug)]
struct ServedCall {
    request: String,
    response: String,
    gap: HistoryGap,
    /// The history of the member that has responded.
    history: HistoryRetention,
    /// Set if the response has a gap, and a later call of the batch may have changed the chain.
    overtaken: Option<OvertakenRead>,
}

/// The rule for a read that is repeated after later calls of its batch.
#[derive(Debug)]
enum OvertakenRead {
    /// Another member's response counts only if the first member confirms its own.
    Confirmable {
        first_response: String,
        /// Whether the first response is valid without more history.
        may_stand: bool,
    },
    /// The read has failed, and reaches up to the head. Its error would hide any change.
    Unconfirmable,
}

/// The kinds of history with more of which a response may differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct HistoryGap {
    blocks: bool,
    states: bool,
}

#[derive(Deserialize)]
struct CallResponse<'a> {
    #[serde(borrow)]
    result: Option<&'a RawValue>,
    error: Option<CallError>,
}

#[derive(Deserialize)]
struct CallError {
    code: i32,
    message: String,
}

#[derive(Deserialize)]
struct TransactionStatus<'a> {
    status: &'a str,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RangeEnd {
    to_block: Option<IgnoredAny>,
    block_hash: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct FeeHistoryRange {
    oldest_block: U64,
    gas_used_ratio: Vec<IgnoredAny>,
}

impl ServedCalls {
    /// Pairs a request's calls with the response of a member that has this `history`. Returns
    /// `None` if all responses are final.
    pub fn with_gaps(
        request: &[u8],
        response: &[u8],
        history: HistoryRetention,
        classify: MethodClassifier,
    ) -> Option<Self> {
        let parsed = parse_request(request);
        let is_batch = matches!(parsed, ParsedRequest::Batch(_));
        let calls: Vec<_> = split(request, is_batch)?
            .into_iter()
            .zip(parsed.entries())
            .enumerate()
            .filter(|(_, (_, entry))| !matches!(entry, Ok(BatchEntry::Notification(_))))
            .collect();
        // Responses are in the order of their calls.
        let responses = split(response, is_batch).filter(|all| all.len() == calls.len())?;

        let mut gaps = Vec::with_capacity(calls.len());
        for ((_, (_, entry)), response) in calls.iter().zip(&responses) {
            gaps.push(
                entry
                    .as_ref()
                    .map_or(HistoryGap::NONE, |call| HistoryGap::of(call, response, classify)),
            );
        }
        if gaps.iter().all(|gap| *gap == HistoryGap::NONE) {
            return None;
        }

        // A call of a method that the member lacks has changed nothing.
        let mut unserved = BTreeSet::new();
        for ((index, (_, entry)), response) in calls.iter().zip(&responses) {
            if may_write(entry, classify) && is_method_not_found(response) {
                unserved.insert(*index);
            }
        }
        let last_write = (0..parsed.entries().len()).rfind(|index| {
            may_write(&parsed.entries()[*index], classify) && !unserved.contains(index)
        });

        let mut served = Vec::with_capacity(calls.len());
        for (((index, (request, entry)), response), gap) in
            calls.into_iter().zip(responses).zip(gaps)
        {
            let is_overtaken = gap != HistoryGap::NONE && Some(index) < last_write;
            let overtaken = entry.as_ref().ok().filter(|_| is_overtaken);
            served.push(ServedCall {
                request: request.to_owned(),
                response: response.to_owned(),
                gap,
                history,
                overtaken: overtaken.and_then(|call| OvertakenRead::of(call, response)),
            });
        }
        Some(Self { is_batch, calls: served, classify })
    }

    /// Returns whether a member with this `history` may add to a response.
    pub fn may_gain_from(&self, history: HistoryRetention) -> bool {
        self.calls.iter().any(|call| call.may_gain_from(history))
    }

    /// Fails the reads that a member with this `history` could complete only with the effects of
    /// later calls.
    pub fn fail_unconfirmable_reads(&mut self, history: HistoryRetention) {
        for call in &mut self.calls {
            if matches!(call.overtaken, Some(OvertakenRead::Unconfirmable))
                && call.may_gain_from(history)
            {
                call.fail_as_overtaken();
            }
        }
    }

    /// Returns the request for a member with this `history`; `None` if it can add nothing.
    pub fn request_for(&self, history: HistoryRetention) -> Option<String> {
        let open = self.calls.iter().filter(|call| call.may_gain_from(history));
        let requests: Vec<_> = open.map(|call| call.request.as_str()).collect();
        (!requests.is_empty()).then(|| self.join(&requests))
    }

    /// Takes the response to [`Self::request_for`] with the same `history`. `is_ready` is the
    /// readiness of its member.
    pub fn record_response(&mut self, history: HistoryRetention, is_ready: bool, response: &[u8]) {
        let open: Vec<_> =
            self.calls.iter_mut().filter(|call| call.may_gain_from(history)).collect();
        let responses = split(response, self.is_batch).filter(|all| all.len() == open.len());

        for (call, response) in open.into_iter().zip(responses.unwrap_or_default()) {
            // That member may have other access rules. While it fetches older blocks it is unready,
            // and fails for every unknown hash, also that of a transaction that is not mined yet.
            let error = CallError::of(response);
            if error.is_some_and(|error| error.is_refusal() || (!is_ready && error.is_indexing())) {
                continue;
            }
            if let [Ok(entry)] = parse_request(call.request.as_bytes()).entries() {
                call.gap = HistoryGap::of(entry, response, self.classify);
            }
            response.clone_into(&mut call.response);
            call.history = history;
        }
    }

    /// Returns the request with which the first member confirms that later calls have not changed
    /// the completed reads; `None` if there are no such reads.
    pub fn confirmation_request(&self) -> Option<String> {
        let open = self.calls.iter().filter(|call| call.needs_confirmation());
        let requests: Vec<_> = open.map(|call| call.request.as_str()).collect();
        (!requests.is_empty()).then(|| self.join(&requests))
    }

    /// Takes the response to [`Self::confirmation_request`], which is empty if there was none.
    pub fn record_confirmation(&mut self, response: &[u8]) {
        let open: Vec<_> = self.calls.iter_mut().filter(|call| call.needs_confirmation()).collect();
        let responses = split(response, self.is_batch).filter(|all| all.len() == open.len());

        for (index, call) in open.into_iter().enumerate() {
            let Some(OvertakenRead::Confirmable { first_response, may_stand }) =
                call.overtaken.take()
            else {
                continue;
            };
            match responses.as_ref().map(|all| all[index]) {
                Some(current) if current == first_response => {}
                Some(current) if may_stand && !is_unavailable(current) => {
                    call.response = first_response;
                }
                _ => call.fail_as_overtaken(),
            }
        }
    }

    /// Returns the response for the client.
    pub fn into_response(self) -> String {
        self.join(&Vec::from_iter(self.calls.iter().map(|call| call.response.as_str())))
    }

    fn join(&self, parts: &[&str]) -> String {
        if self.is_batch { format!("[{}]", parts.join(",")) } else { parts.concat() }
    }
}

/// Returns whether a request's response may have a gap although it is large enough to be
/// compressed. Errors and empty results never are.
pub fn may_have_gap_in_large_response(request: &[u8]) -> bool {
    match parse_request(request) {
        ParsedRequest::Single(Ok(call)) => {
            HistoryGap::of_request(&call) != HistoryGap::NONE
                || call.method_name() == "eth_feeHistory"
        }
        ParsedRequest::Batch(_) => true,
        ParsedRequest::Single(Err(_)) | ParsedRequest::BatchTooLarge(_) => false,
    }
}

impl ServedCall {
    fn may_gain_from(&self, history: HistoryRetention) -> bool {
        (self.gap.blocks && history.block_count > self.history.block_count)
            || (self.gap.states && history.state_count > self.history.state_count)
    }

    fn needs_confirmation(&self) -> bool {
        match &self.overtaken {
            Some(OvertakenRead::Confirmable { first_response, .. }) => {
                *first_response != self.response
            }
            Some(OvertakenRead::Unconfirmable) | None => false,
        }
    }

    fn fail_as_overtaken(&mut self) {
        self.response = fail_all_calls(self.request.as_bytes(), OVERTAKEN_READ_MESSAGE);
        self.gap = HistoryGap::NONE;
    }
}

impl OvertakenRead {
    /// Returns `None` for a read of old blocks alone, which no later call changes.
    fn of(call: &BatchEntry<'_>, response: &str) -> Option<Self> {
        if let Some(error) = CallError::of(response) {
            if may_reach_head(call) {
                return Some(Self::Unconfirmable);
            }
            // Unlike "not found", these errors prove that the block is old.
            if HistoryGap::of_error(&error).states {
                return None;
            }
        }

        // A search and a fee history show where they end, but other ranges do not.
        let may_stand = call.method_name() != "eth_getFilterLogs" && !has_tag(call, &["earliest"]);
        Some(Self::Confirmable { first_response: response.to_owned(), may_stand })
    }
}

impl CallError {
    fn of(response: &str) -> Option<Self> {
        serde_json::from_str::<CallResponse<'_>>(response).ok()?.error
    }

    /// Returns whether the member's namespaces or keys exclude the call.
    fn is_refusal(&self) -> bool {
        matches!(self.code, METHOD_NOT_FOUND_CODE | UNAUTHORIZED_CODE)
            || (self.code != REVERTED_CODE && self.message.contains("needs this node's test key"))
    }

    fn is_indexing(&self) -> bool {
        self.message == "transaction indexing is in progress"
    }
}

impl HistoryGap {
    const NONE: Self = Self { blocks: false, states: false };
    const BLOCKS: Self = Self { blocks: true, states: false };
    const BOTH: Self = Self { blocks: true, states: true };

    fn of(call: &BatchEntry<'_>, response: &str, classify: MethodClassifier) -> Self {
        // A subscription belongs to its socket.
        let may_repeat = !call.method_name().ends_with("subscribe")
            && classify(call.method_name())
                .is_some_and(|method| method.effect == RequestEffect::Read && method.reads_chain);
        let response = serde_json::from_str::<CallResponse<'_>>(response);
        let Some(CallResponse { result, error }) = response.ok().filter(|_| may_repeat) else {
            return Self::NONE;
        };

        let shown = match error {
            // No other member may serve what this one's access rules refuse.
            Some(error) if error.is_refusal() => return Self::NONE,
            Some(error) => Self::of_error(&error),
            None => Self { blocks: may_lack_blocks(call, result), states: false },
        };
        let silent = Self::of_request(call);
        Self { blocks: shown.blocks || silent.blocks, states: shown.states || silent.states }
    }

    /// Returns the gap of a call whose range silently begins at its member's oldest block.
    fn of_request(call: &BatchEntry<'_>) -> Self {
        match call.method_name() {
            "eth_capabilities" | "ots_searchTransactionsAfter" | "ots_searchTransactionsBefore" => {
                Self::BOTH
            }
            // The filter's criteria may name the earliest block, which only this call resolves.
            "eth_getFilterLogs" => Self::BLOCKS,
            "eth_newFilter" => Self::NONE,
            _ => Self { blocks: has_tag(call, &["earliest"]), states: false },
        }
    }

    fn of_error(CallError { code, message }: &CallError) -> Self {
        match *code {
            PRUNED_HISTORY_CODE => Self::BOTH,
            REVERTED_CODE => Self::NONE,
            _ => Self {
                blocks: message.ends_with("not found") || message == "unknown block",
                states: message.starts_with("historical state")
                    || message.starts_with("proofs for block"),
            },
        }
    }
}

/// Returns whether a result is the one that a pruned block would give. `None` is `null`.
fn may_lack_blocks(call: &BatchEntry<'_>, result: Option<&RawValue>) -> bool {
    let Some(result) = result else { return true };
    let params = Params::new(call.params().map(|params| params.get()));
    if call.method_name() == "eth_feeHistory" {
        let count = params.sequence().next::<U64>().map_or(u64::MAX, |count| count.to());
        return serde_json::from_str::<FeeHistoryRange>(result.get()).is_ok_and(|range| {
            !range.oldest_block.is_zero()
                && (range.gas_used_ratio.len() as u64) < count.min(RPC_FEE_HISTORY_BLOCK_COUNT_MAX)
        });
    }
    if call.method_name() == "blockraft_txStatus" {
        return serde_json::from_str::<TransactionStatus<'_>>(result.get())
            .is_ok_and(|result| result.status == "unknown");
    }
    matches!(result.get(), r#""0x""# | "[]")
        && matches!(params.sequence().next::<BlockId>(), Ok(BlockId::Hash(_)))
}

fn may_write(entry: &JsonRpcRequestEntry<'_>, classify: MethodClassifier) -> bool {
    entry.as_ref().is_ok_and(|call| {
        classify(call.method_name()).is_none_or(|method| method.effect != RequestEffect::Read)
    })
}

fn is_method_not_found(response: &str) -> bool {
    CallError::of(response).is_some_and(|error| error.code == METHOD_NOT_FOUND_CODE)
}

fn is_unavailable(response: &str) -> bool {
    CallError::of(response).is_some_and(|error| error.code == UNAVAILABLE_CODE)
}

/// Returns whether a call reads a range of blocks that may end at the head.
fn may_reach_head(call: &BatchEntry<'_>) -> bool {
    let is_open_ended = match call.method_name() {
        "eth_getFilterChanges"
        | "eth_getFilterLogs"
        | "ots_searchTransactionsAfter"
        | "ots_searchTransactionsBefore" => true,
        "eth_getLogs" | "trace_filter" => {
            let params = Params::new(call.params().map(|params| params.get()));
            let end = params.sequence().next::<RangeEnd>();
            !end.is_ok_and(|end| end.to_block.is_some() || end.block_hash.is_some())
        }
        _ => false,
    };
    is_open_ended || has_tag(call, &["latest", "pending", "safe", "finalized"])
}

/// Returns whether a call's parameters have a string that is one of these block tags.
fn has_tag(call: &BatchEntry<'_>, tags: &[&str]) -> bool {
    let params = call.params().map_or("", |params| params.get());
    let is_tag = |word: &str| tags.iter().any(|tag| word.eq_ignore_ascii_case(tag));
    if params.contains("\\u00") {
        // Encoding the parameters again removes the escapes of letters.
        return serde_json::from_str::<Value>(params)
            .is_ok_and(|params| params.to_string().split('"').any(is_tag));
    }
    params.split('"').any(is_tag)
}

/// Returns the elements of a batch, or else the whole text.
fn split(text: &[u8], is_batch: bool) -> Option<Vec<&str>> {
    if !is_batch {
        return Some(vec![std::str::from_utf8(text).ok()?]);
    }
    let elements: Vec<&RawValue> = serde_json::from_slice(text).ok()?;
    Some(elements.into_iter().map(RawValue::get).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::idempotent_requests::{MethodClass, PoolReadCondition};
    use alloy_primitives::B256;
    use serde_json::json;

    const PRUNED: HistoryRetention = HistoryRetention { block_count: 128, state_count: 128 };
    const MORE_BLOCKS: HistoryRetention = HistoryRetention { block_count: 999, ..PRUNED };
    const MORE_STATES: HistoryRetention = HistoryRetention { state_count: 999, ..PRUNED };

    fn classify(name: &str) -> Option<MethodClass> {
        (name != "unknown").then(|| MethodClass {
            effect: if name == "write" { RequestEffect::Command } else { RequestEffect::Read },
            is_balanced: true,
            reads_chain: name != "info",
            pool_read_condition: PoolReadCondition::Never,
        })
    }

    fn call(method: &str, params: Value) -> Value {
        json!({ "jsonrpc": "2.0", "id": 1, "method": method, "params": params })
    }

    fn error(code: i32, message: &str) -> Value {
        json!({ "error": { "code": code, "message": message } })
    }

    fn served(request: &Value, response: &Value) -> Option<ServedCalls> {
        let [request, response] = [request, response].map(Value::to_string);
        ServedCalls::with_gaps(request.as_bytes(), response.as_bytes(), PRUNED, classify)
    }

    #[test]
    fn only_a_read_that_may_lack_history_is_repeated_and_only_where_there_is_more_of_it() {
        let result = |value: Value| json!({ "result": value });
        let fees = |oldest| result(json!({ "oldestBlock": oldest, "gasUsedRatio": [0, 0] }));
        for (method, params, response, expected) in [
            ("read", json!([]), result(json!("0x1")), [false, false]),
            ("read", json!([]), result(Value::Null), [true, false]),
            ("write", json!([]), result(Value::Null), [false, false]),
            ("info", json!([]), result(Value::Null), [false, false]),
            ("unknown", json!([]), result(Value::Null), [false, false]),
            ("eth_subscribe", json!(["earliest"]), result(json!("0x1")), [false, false]),
            ("read", json!([B256::ZERO]), result(json!("0x")), [true, false]),
            ("read", json!([{ "blockHash": B256::ZERO }]), result(json!([])), [true, false]),
            ("read", json!([{}]), result(json!([])), [false, false]),
            (
                "blockraft_txStatus",
                json!([]),
                result(json!({ "status": "unknown" })),
                [true, false],
            ),
            (
                "blockraft_txStatus",
                json!([]),
                result(json!({ "status": "pending" })),
                [false, false],
            ),
            ("read", json!([{ "fromBlock": "Earliest" }]), result(json!([1])), [true, false]),
            ("read", json!([]), error(4444, "pruned history unavailable"), [true, true]),
            (
                "read",
                json!([]),
                error(-32000, "historical state 00 is not available"),
                [false, true],
            ),
            ("read", json!([]), error(-32000, "transaction not found"), [true, false]),
            ("read", json!([]), error(3, "execution reverted: not found"), [false, false]),
            ("read", json!([]), error(-32000, "out of gas"), [false, false]),
            ("eth_feeHistory", json!([2]), fees("0x9"), [false, false]),
            ("eth_feeHistory", json!(["0x3"]), fees("0x9"), [true, false]),
            ("eth_feeHistory", json!([3]), fees("0x0"), [false, false]),
            ("ots_searchTransactionsBefore", json!([]), result(json!({})), [true, true]),
        ] {
            let calls = served(&call(method, params), &response);
            let is_repeated =
                |history| calls.as_ref().is_some_and(|calls| calls.request_for(history).is_some());
            assert_eq!(
                [MORE_BLOCKS, MORE_STATES].map(is_repeated),
                expected,
                "{method}: {response}"
            );
            assert!(!is_repeated(PRUNED));
        }
    }

    #[test]
    fn refusal_is_final_at_the_first_member_and_ignored_at_a_later_one() {
        let empty = json!({ "result": null });
        for refusal in [
            error(METHOD_NOT_FOUND_CODE, "the method read does not exist/is not available"),
            error(UNAUTHORIZED_CODE, "Unauthorized"),
            error(-32000, "read needs this node's test key: append it to the URL"),
        ] {
            for request in [
                call("read", json!([])),
                call("read", json!(["earliest"])),
                call("ots_searchTransactionsBefore", json!([])),
            ] {
                assert!(served(&request, &refusal).is_none(), "{request}: {refusal}");

                let mut calls = served(&request, &empty).unwrap();
                calls.record_response(MORE_BLOCKS, true, refusal.to_string().as_bytes());
                assert_eq!(calls.into_response(), empty.to_string(), "{request}: {refusal}");
            }
        }
    }

    #[test]
    fn member_that_still_fetches_older_blocks_does_not_fail_a_poll_for_a_receipt() {
        let empty = json!({ "result": null });
        let found = json!({ "result": 1 });
        let indexing = error(-32000, "transaction indexing is in progress");
        for (is_ready, response, expected) in
            [(false, &indexing, &empty), (false, &found, &found), (true, &indexing, &indexing)]
        {
            let mut calls = served(&call("read", json!([B256::ZERO])), &empty).unwrap();
            calls.record_response(MORE_BLOCKS, is_ready, response.to_string().as_bytes());
            assert_eq!(calls.request_for(MORE_BLOCKS).is_some(), *expected == empty);
            assert_eq!(calls.into_response(), expected.to_string());
        }
    }

    #[test]
    fn read_before_a_write_gains_pruned_history_but_no_effect_of_that_write() {
        let [empty, old, new] =
            [json!(null), json!([1]), json!([2])].map(|result| json!({ "result": result }));
        let pruned = error(4444, "pruned history unavailable");
        let unavailable = error(UNAVAILABLE_CODE, "no member");
        let mut failed = error(UNAVAILABLE_CODE, OVERTAKEN_READ_MESSAGE);
        failed["jsonrpc"] = json!("2.0");
        failed["id"] = json!(1);
        let lookup = call("read", json!([B256::ZERO]));
        let logs = |range: Value| call("eth_getLogs", json!([range]));
        let from_earliest = logs(json!({ "fromBlock": "earliest" }));

        // A read; the responses of its member, the archive and its member again; the result.
        for (read, first, archived, current, expected) in [
            (&lookup, &empty, &old, Some(&empty), &old),
            (&lookup, &empty, &new, Some(&new), &empty),
            (&lookup, &empty, &new, Some(&unavailable), &failed),
            (&lookup, &empty, &empty, None, &empty),
            (&from_earliest, &new, &old, Some(&new), &old),
            (&from_earliest, &empty, &old, Some(&new), &failed),
            (&logs(json!({ "toBlock": "0x1" })), &pruned, &old, None, &old),
            (&logs(json!({ "toBlock": "latest" })), &pruned, &new, None, &failed),
            (&logs(json!({ "fromBlock": "0x1" })), &pruned, &new, None, &failed),
        ] {
            let request = json!([read, call("write", json!([]))]);
            let mut calls = served(&request, &json!([first, empty])).unwrap();
            calls.fail_unconfirmable_reads(MORE_BLOCKS);
            calls.record_response(MORE_BLOCKS, true, json!([archived]).to_string().as_bytes());

            let confirmation = current.map(|_| json!([read]).to_string());
            assert_eq!(calls.confirmation_request(), confirmation, "{read}: {first}");
            calls.record_confirmation(json!([current]).to_string().as_bytes());
            let response: Value = serde_json::from_str(&calls.into_response()).unwrap();
            assert_eq!(response, json!([expected, empty]), "{read}: {first}, {current:?}");
        }
    }

    #[test]
    fn call_of_a_method_that_the_member_lacks_is_no_write() {
        let logs = call("eth_getLogs", json!([{ "fromBlock": "0x0", "toBlock": "latest" }]));
        let pruned = error(4444, "pruned history unavailable");
        let missing = error(METHOD_NOT_FOUND_CODE, "the method does not exist");
        let done = json!({ "result": null });
        for (method, response, is_repeated) in
            [("unknown", &missing, true), ("write", &missing, true), ("unknown", &done, false)]
        {
            let request = json!([logs, call(method, json!([]))]);
            let mut calls = served(&request, &json!([pruned, response])).unwrap();
            calls.fail_unconfirmable_reads(MORE_BLOCKS);
            let expected = is_repeated.then(|| json!([logs]).to_string());
            assert_eq!(calls.request_for(MORE_BLOCKS), expected, "{method}: {response}");
        }
    }

    #[test]
    fn batch_repeats_only_its_incomplete_calls_and_keeps_their_order() {
        let notification = json!({ "jsonrpc": "2.0", "method": "read" });
        let [block, state] = [1, 2].map(|number| call("read", json!([number])));
        let request = json!([notification, call("write", json!([])), 7, block, state, state]);
        let empty = json!({ "result": null });
        let invalid = error(-32600, "invalid request");
        let pruned = error(-32000, "historical state 00 is not available");
        let mut calls = served(&request, &json!([empty, invalid, empty, pruned, pruned])).unwrap();

        assert_eq!(calls.request_for(MORE_BLOCKS), Some(json!([block]).to_string()));
        calls.record_response(MORE_BLOCKS, true, br#"[{"result":1}]"#);
        assert_eq!(calls.request_for(MORE_BLOCKS), None);
        assert_eq!(calls.request_for(MORE_STATES), Some(json!([state, state]).to_string()));
        let response = json!([{ "result": 2 }, error(METHOD_NOT_FOUND_CODE, "")]).to_string();
        calls.record_response(MORE_STATES, true, response.as_bytes());

        let expected = json!([empty, invalid, { "result": 1 }, { "result": 2 }, pruned]);
        assert_eq!(calls.into_response(), expected.to_string());
    }
}
