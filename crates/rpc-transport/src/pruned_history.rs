//! Finds the calls whose responses may be incomplete because their member has pruned history, so
//! that the forwarder can repeat them at a member that retains more.
//!
//! A member cannot tell a pruned hash from an unknown one, and its errors have geth's texts and no
//! code of their own. So this adapter reads the responses, which works with every release.

use crate::{
    error_objects::UNAUTHORIZED_CODE,
    idempotent_requests::{MethodClassifier, RequestEffect},
    protocol::HistoryRetention,
    request_parser::{ParsedRequest, parse_request},
};
use alloy_primitives::{B256, U64};
use blockraft_primitives::limits::RPC_FEE_HISTORY_BLOCK_COUNT_MAX;
use jsonrpsee::{
    core::middleware::BatchEntry,
    types::{Params, error::METHOD_NOT_FOUND_CODE},
};
use serde::{Deserialize, de::IgnoredAny};
use serde_json::value::RawValue;

/// The code of an error about a pruned block or access list.
pub const PRUNED_HISTORY_CODE: i32 = 4444;
/// The code of a reverted call, whose message is the contract's.
const REVERTED_CODE: i32 = 3;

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
            .filter(|(_, entry)| !matches!(entry, Ok(BatchEntry::Notification(_))))
            .collect();
        // Responses are in the order of their calls.
        let responses = split(response, is_batch).filter(|all| all.len() == calls.len())?;

        let mut gaps = Vec::with_capacity(calls.len());
        for ((_, entry), response) in calls.iter().zip(&responses) {
            gaps.push(
                entry
                    .as_ref()
                    .map_or(HistoryGap::NONE, |call| HistoryGap::of(call, response, classify)),
            );
        }
        if gaps.iter().all(|gap| *gap == HistoryGap::NONE) {
            return None;
        }

        let calls = calls.iter().zip(responses).zip(gaps).map(|(((request, _), response), gap)| {
            ServedCall {
                request: (*request).to_owned(),
                response: response.to_owned(),
                gap,
                history,
            }
        });
        Some(Self { is_batch, calls: calls.collect(), classify })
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
            let error = serde_json::from_str::<CallResponse<'_>>(response)
                .ok()
                .and_then(|parsed| parsed.error);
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
}

impl CallError {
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
            _ => Self { blocks: may_name_earliest_block(call), states: false },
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
    matches!(result.get(), r#""0x""# | "[]") && params.sequence().next::<B256>().is_ok()
}

fn may_name_earliest_block(call: &BatchEntry<'_>) -> bool {
    let params = call.params().map_or("", |params| params.get());
    let has_tag = |text: &str| text.split('"').any(|word| word.eq_ignore_ascii_case("earliest"));
    if params.contains("\\u00") {
        // Encoding the parameters again removes the escapes of letters.
        return serde_json::from_str::<serde_json::Value>(params)
            .is_ok_and(|params| has_tag(&params.to_string()));
    }
    has_tag(params)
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
    use serde_json::{Value, json};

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
            ("read", json!([{}]), result(json!([])), [false, false]),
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
