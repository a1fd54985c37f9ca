//! Fork routing of methods that take a block range. The range is split at the forked block, and the
//! upstream's part comes first. If either part fails, the call fails; only a fee history may be
//! shorter than requested.

use super::{ForkRoutingLayer, ForkRoutingResult, InnerRpcService};
use crate::{
    error::{RpcError, RpcResult},
    methods::method_metadata::BlockRangeQuery,
    response::to_raw_json,
};
use alloy_eips::{BlockId, BlockNumberOrTag};
use alloy_primitives::{B256, U64, U128};
use blockraft_primitives::limits::FORK_FILTER_COUNT_MAX;
use blockraft_rpc_transport::idempotent_requests::is_pending_tag;
use blockraft_upstream::{ForkBackend, UpstreamCall, UpstreamRetryPolicy};
use jsonrpsee::types::{Id, Request, Response, ResponsePayload};
use parking_lot::Mutex;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json, value::RawValue};
use std::collections::VecDeque;

/// The ids of the log filters whose first poll will begin with the upstream's logs, oldest first.
pub(super) type UnpolledPreForkFilters = Mutex<VecDeque<U128>>;

impl<S: InnerRpcService> ForkRoutingLayer<S> {
    pub(super) async fn route_range(
        &self,
        base: &ForkBackend,
        route: BlockRangeQuery,
        call: UpstreamCall,
    ) -> ForkRoutingResult {
        let first_param = call.decode_params()[0].clone();
        match route {
            BlockRangeQuery::FeeHistory => self.route_fee_history(base, call).await,
            BlockRangeQuery::NewFilter => self.route_new_filter(base, first_param).await,
            BlockRangeQuery::FilterLogs => self.route_filter_logs(base, call).await,
            BlockRangeQuery::FilterChanges => self.route_first_poll(base, call).await,
            BlockRangeQuery::Traces
                if self.api.rules.traces_from_first_block
                    && first_param.is_object()
                    && first_param["fromBlock"].is_null() =>
            {
                let mut filter = first_param;
                filter["fromBlock"] = json!("earliest");
                self.join_upstream_and_local(base, &call.method, filter).await
            }
            BlockRangeQuery::Logs | BlockRangeQuery::Traces => {
                self.join_upstream_and_local(base, &call.method, first_param).await
            }
        }
    }

    /// Serves `eth_getFilterLogs` by the filter's criteria, which every member has.
    async fn route_filter_logs(&self, base: &ForkBackend, call: UpstreamCall) -> ForkRoutingResult {
        let Ok(id) = U128::deserialize(&call.decode_params()[0]) else { return Ok(None) };
        // This fails if the filter has expired, and fetches its record if this member lacks it.
        let local_part: Box<RawValue> = self.call_local(call).await?;
        let Some(criteria) = self.filters.log_criteria(id) else { return Ok(Some(local_part)) };
        let joined = self.join_upstream_and_local(base, "eth_getLogs", criteria).await?;
        Ok(Some(joined.unwrap_or(local_part)))
    }

    /// Puts the upstream's logs in front of a filter's first poll, if that includes past logs.
    async fn route_first_poll(&self, base: &ForkBackend, call: UpstreamCall) -> ForkRoutingResult {
        let Ok(id) = U128::deserialize(&call.decode_params()[0]) else { return Ok(None) };
        if !self.unpolled_filters.lock().contains(&id) {
            return Ok(None);
        }
        let Some(mut criteria) = self.filters.log_criteria(id) else { return Ok(None) };
        let Some((from, to)) = self.pre_fork_range(base, &criteria) else { return Ok(None) };
        criteria["fromBlock"] = json!(U64::from(from));
        criteria["toBlock"] = json!(U64::from(to.min(base.origin().number)));
        let upstream_part =
            base.call_cached(UpstreamCall::new("eth_getLogs", json!([criteria])), |_| true).await?;
        let mut logs: Vec<Box<RawValue>> = decode_partial_response(upstream_part.get())?;
        logs.extend(self.call_local::<Vec<_>>(call).await?);
        self.unpolled_filters.lock().retain(|unpolled| *unpolled != id);
        to_raw_json(&logs).map(Some)
    }

    /// Serves `eth_getLogs` and `trace_filter` by concatenating the upstream's and the local
    /// results.
    async fn join_upstream_and_local(
        &self,
        base: &ForkBackend,
        method: &str,
        filter: Value,
    ) -> ForkRoutingResult {
        let fork_block = base.origin().number;
        if let Ok(hash) = B256::deserialize(&filter["blockHash"]) {
            return match self.resolve_block_id(base, BlockId::hash(hash)).await? {
                Some(number) if number <= fork_block => Ok(Some(
                    base.call_cached(UpstreamCall::new(method, json!([filter])), |_| true).await?,
                )),
                _ => Ok(None),
            };
        }
        let Some((from, to)) = self.pre_fork_range(base, &filter) else { return Ok(None) };
        let part = |from: u64, to: Value| {
            let mut filter = filter.clone();
            filter["fromBlock"] = json!(U64::from(from));
            filter["toBlock"] = to;
            UpstreamCall::new(method, json!([filter]))
        };
        if to > fork_block && !(filter["after"].is_null() && filter["count"].is_null()) {
            return Err(RpcError::invalid_params(format!(
                "`after` and `count` cannot be used with a range that spans block {fork_block}, at \
                 which this chain was forked: split the range there"
            )));
        }
        let upstream_part =
            base.call_cached(part(from, json!(U64::from(to.min(fork_block)))), |_| true).await?;
        if upstream_part.get().len() > self.response_bytes_max {
            // The response is refused for its size; it is not copied first.
            return Ok(Some(upstream_part));
        }
        let mut items: Vec<Box<RawValue>> = decode_partial_response(upstream_part.get())?;
        // Unless it is clamped, a range that ends beyond the head must fail in its local part.
        let is_clamped = self.api.rules.clamps_log_ranges
            && self.api.store.head_number() == fork_block
            && !filter["toBlock"].as_str().is_some_and(is_pending_tag);
        if to > fork_block && !is_clamped {
            items.extend(
                self.call_local::<Vec<_>>(part(fork_block + 1, filter["toBlock"].clone())).await?,
            );
        }
        to_raw_json(&items).map(Some)
    }

    /// Returns the block range of a well-formed filter that begins at or below the forked block.
    fn pre_fork_range(&self, base: &ForkBackend, filter: &Value) -> Option<(u64, u64)> {
        let bound = |key| {
            Some(
                self.resolve_block_tag(Option::deserialize(&filter[key]).ok()?.unwrap_or_default()),
            )
        };
        let from = bound("fromBlock")?;
        let to = bound("toBlock")?;
        (filter.is_object() && from <= to.min(base.origin().number)).then_some((from, to))
    }

    /// Installs a filter whose first poll includes the logs of pre-fork blocks.
    async fn route_new_filter(&self, base: &ForkBackend, mut criteria: Value) -> ForkRoutingResult {
        // Such a filter has the forked block's logs only while that is the head, and never in a
        // poll.
        let starts_at_head = criteria["fromBlock"].is_null() || criteria["fromBlock"] == "latest";
        if starts_at_head || !self.api.rules.first_poll_has_past_logs {
            return Ok(None);
        }
        let Some((from, _)) = self.pre_fork_range(base, &criteria) else { return Ok(None) };

        criteria["fromBlock"] = json!(U64::from(from));
        let id = self.call_local(UpstreamCall::new("eth_newFilter", json!([criteria]))).await?;
        let mut filters = self.unpolled_filters.lock();
        if filters.len() == FORK_FILTER_COUNT_MAX {
            filters.pop_front();
        }
        filters.push_back(id);
        to_raw_json(&id).map(Some)
    }

    async fn route_fee_history(&self, base: &ForkBackend, call: UpstreamCall) -> ForkRoutingResult {
        let params = call.decode_params();
        let parsed = (U64::deserialize(&params[0]), BlockNumberOrTag::deserialize(&params[1]));
        let (Ok(count), Ok(tag)) = parsed else { return Ok(None) };
        let count = count.to::<u64>();
        let newest = self.resolve_block_tag(tag);
        let local_newest = if tag.is_pending() { tag } else { newest.into() };
        let fork_block = base.origin().number;
        let local_count = newest.saturating_sub(fork_block);
        if count <= local_count || (newest > self.api.store.head_number() && !tag.is_pending()) {
            return Ok(None);
        }
        let part = |count: u64, newest: BlockNumberOrTag| {
            let percentiles = Some(&params[2]).filter(|list| !list.is_null());
            UpstreamCall::new(
                &call.method,
                json!([U64::from(count), newest, percentiles.unwrap_or(&json!([]))]),
            )
        };
        let upstream_part = part(count - local_count, newest.min(fork_block).into());
        if newest < fork_block {
            return Ok(Some(base.call_cached(upstream_part, |_| true).await?));
        }
        let Ok(upstream_part) =
            base.call_cached_with_retry(upstream_part, UpstreamRetryPolicy::Brief, |_| true).await
        else {
            // Clients estimate fees from this, so it must work without the upstream. The forked
            // block's header is local.
            return self.call_local(part(local_count + 1, local_newest)).await.map(Some);
        };
        // The local part is requested even without a block, since the fee after the forked block is
        // this chain's.
        let local_part: Value = self.call_local(part(local_count.max(1), local_newest)).await?;
        let mut history: Value = decode_partial_response(upstream_part.get())?;
        let repeated = usize::from(local_count == 0);
        for (key, list) in history.as_object_mut().into_iter().flatten() {
            let (Some(list), Some(later)) = (list.as_array_mut(), local_part[key].as_array())
            else {
                continue;
            };
            if key.starts_with("baseFee") {
                list.pop();
            }
            list.extend(later.iter().skip(repeated).cloned());
        }
        to_raw_json(&history).map(Some)
    }

    pub(super) async fn call_local<T: DeserializeOwned>(&self, call: UpstreamCall) -> RpcResult<T> {
        let request = Request::owned(call.method, Some(call.params), Id::Number(0));
        let response = self.inner.call(request).await;
        match decode_partial_response::<Response<'_, &RawValue>>(response.as_json())?.payload {
            ResponsePayload::Success(result) => decode_partial_response(result.get()),
            ResponsePayload::Error(error) => Err(error.into_owned().into()),
        }
    }
}

pub(super) fn decode_partial_response<'a, T: Deserialize<'a>>(json: &'a str) -> RpcResult<T> {
    serde_json::from_str(json).map_err(|error| {
        RpcError::internal(format!("a part of the response cannot be read: {error}"))
    })
}
