//! `eth_getLogs` and log filters. The limits on a query never apply to a single block, so every
//! block's logs can be read.

use crate::{
    context::{
        RpcApi,
        block_id::ResolvedBlockRange,
        head_event::{EventLogPosition, LogFilterValues},
        json_conversion::{self, RpcLogList},
        workers::{CancelToken, read_timeout_error},
    },
    error::{RpcError, RpcResult},
    methods::{
        method_metadata::{
            BlockParamLocation, BlockRangeQuery, ForkRpcRouting, ResponseSizeLimit,
            RpcMethodProperties, read_with_block_param,
        },
        params,
        registry::{MethodRegistry, RpcMethodThreadPolicy, SearchLimits},
    },
};
use alloy_eips::BlockNumberOrTag;
use alloy_primitives::{Address, B256};
use alloy_rpc_types_eth::{Filter, FilterBlockOption, Log};
use blockraft_primitives::{
    SealedBlock,
    limits::{
        RPC_FILTER_ITEM_COUNT_MAX, RPC_LOGS_BLOCK_RANGE_MAX, RPC_LOGS_COUNT_MAX,
        RPC_RESPONSE_BYTES_MAX,
    },
};
use blockraft_storage::{EventLogMatcher, EventLogQuery, IncludedLog, MatchingBlockLogs};
use jsonrpsee::types::Params;
use serde::{
    Deserialize, Deserializer,
    de::{Error as _, IgnoredAny},
};
use serde_json::{Value, value::RawValue};
use std::ops::RangeInclusive;

/// Maximum size of a log in a response, in bytes, excluding its data.
const LOG_JSON_OVERHEAD_BYTES_MAX: usize = 900;
/// Minimum size of a log in a response, in bytes.
const LOG_JSON_BYTES_MIN: usize = 400;
/// The number of results from which a log search yields its thread before encoding them, because
/// encoding takes milliseconds and cannot yield.
const YIELDING_LOG_COUNT_MIN: usize = 1000;

pub(crate) fn register(module: &mut MethodRegistry) {
    let range = read_with_block_param(
        BlockParamLocation::Range(0),
        ForkRpcRouting::SplitRange(BlockRangeQuery::Logs),
    );
    let declaration =
        RpcMethodProperties { response_limit: ResponseSizeLimit::WholeBlock, ..range };
    module.add_cancellable(
        RpcMethodThreadPolicy::Search(is_log_search_within),
        "eth_getLogs",
        declaration,
        |api, (filter,): (LogFilter,), cancel| api.get_logs(&filter.validated()?, cancel),
    );
}

/// Returns whether a log search reads no more blocks and finds no more logs than `limits` allow,
/// as a call that will fail does. It builds no log.
pub(crate) fn is_log_search_within(
    api: &RpcApi,
    params: &Params<'_>,
    limits: SearchLimits,
) -> bool {
    let check = || -> RpcResult<bool> {
        let (filter,): (LogFilter,) = params::parse_with_server_rules(api, params)?;
        let head = api.store.head_number();
        let (from, to) = match filter.block_option() {
            FilterBlockOption::AtBlockHash(hash) => {
                let Some(number) = api.store.block_number_by_hash(&hash)? else { return Ok(true) };
                (number, number)
            }
            FilterBlockOption::Range { from_block, to_block } => {
                // The pending block may have to be built.
                if [from_block, to_block].contains(&Some(BlockNumberOrTag::Pending)) {
                    return Ok(false);
                }
                let number =
                    |tag: Option<_>| api.resolve_block_tag(tag.unwrap_or_default(), head).min(head);
                (number(from_block), number(to_block))
            }
        };
        if from > to {
            return Ok(true);
        }

        let query = filter.index_query(from, to);
        let candidates = api.store.blocks_with_logs(&query)?.take(limits.block_count_max + 1);
        let candidates = candidates.collect::<Result<Vec<u64>, _>>()?;
        if candidates.len() > limits.block_count_max {
            return Ok(false);
        }

        let matcher = EventLogMatcher::new(query);
        let mut count_left = limits.result_count_max;
        for number in candidates {
            let count = api.store.count_matching_logs(number, &matcher, count_left + 1)?;
            if count > count_left {
                return Ok(false);
            }
            count_left -= count;
        }
        Ok(true)
    };
    check().unwrap_or(true)
}

/// A client's log filter, with its number of topic positions. An empty position still requires a
/// log to have a topic there, and alloy's filter drops that information.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogFilter {
    filter: Filter,
    topic_count: usize,
}

impl<'de> Deserialize<'de> for LogFilter {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct TopicPositions {
            topics: Option<Vec<IgnoredAny>>,
        }
        let json = Box::<RawValue>::deserialize(deserializer)?;
        let json = params::without_repeated_keys(json);
        let filter = serde_json::from_str(json.get()).map_err(D::Error::custom)?;
        let TopicPositions { topics } =
            serde_json::from_str(json.get()).map_err(D::Error::custom)?;
        let topic_count = topics.map_or(0, |topics| topics.len());
        Ok(Self { filter, topic_count })
    }
}

impl serde::Serialize for LogFilter {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut value = serde_json::to_value(&self.filter).map_err(serde::ser::Error::custom)?;
        let mut topics = value["topics"].as_array().cloned().unwrap_or_default();
        topics.resize(self.topic_count, Value::Null);
        value["topics"] = topics.into();
        value.serialize(serializer)
    }
}

impl LogFilter {
    /// Returns the filter if it is within the limits and its range is in order.
    pub(crate) fn validated(self) -> RpcResult<Self> {
        let filter = &self.filter;
        let longest = filter.topics.iter().map(|topic| topic.len()).max().unwrap_or(0);
        if longest.max(filter.address.len()) > RPC_FILTER_ITEM_COUNT_MAX {
            let text = format!(
                "exceed max addresses or topics per search position ({RPC_FILTER_ITEM_COUNT_MAX})"
            );
            return Err(RpcError::invalid_params(text));
        }
        let range = filter.get_from_block().zip(filter.get_to_block());
        if range.is_some_and(|(from, to)| from > to) {
            return Err(reversed_range_error());
        }
        Ok(self)
    }

    /// Returns the filter's block range or block hash.
    pub(crate) fn block_option(&self) -> FilterBlockOption {
        self.filter.block_option
    }

    /// Returns the matching logs of one block. The filter's own block range is ignored.
    pub(crate) fn matching_logs<'a>(
        &'a self,
        block: &'a SealedBlock,
    ) -> impl Iterator<Item = Log> + 'a {
        let possible = self.filter.matches_bloom(block.header.logs_bloom);
        let positions =
            possible.then(|| EventLogPosition::all_in_block(block)).into_iter().flatten();
        positions.filter_map(|position| self.matching_log(block, position))
    }

    /// Returns the log at a position, if it matches.
    pub(crate) fn matching_log(
        &self,
        block: &SealedBlock,
        position: EventLogPosition,
    ) -> Option<Log> {
        let log = position.log(block);
        self.matches(log).then(|| {
            json_conversion::to_rpc_log(block, position.tx_index, position.log_index, log.clone())
        })
    }

    /// Returns the addresses and topics that the filter names.
    pub(crate) fn allowed_values(&self) -> LogFilterValues {
        let EventLogQuery { addresses, topics: [a, b, c, d], .. } = self.index_query(0, 0);
        [addresses.iter().map(Address::into_word).collect(), a, b, c, d]
    }

    /// Returns whether any of the logs with this bloom may match.
    pub(crate) fn matches_bloom(&self, bloom: alloy_primitives::Bloom) -> bool {
        self.filter.matches_bloom(bloom)
    }

    pub(crate) fn matches(&self, log: &alloy_primitives::Log) -> bool {
        log.topics().len() >= self.topic_count
            && self.filter.matches_address(log.address)
            && self.filter.matches_topics(log.topics())
    }

    /// Converts the logs that the store has found, which ignores empty topic positions.
    fn to_rpc_logs(&self, MatchingBlockLogs { header, logs }: MatchingBlockLogs) -> Vec<Log> {
        let mut converted = Vec::with_capacity(logs.len());
        for IncludedLog { tx_index, tx_hash, log_index, log } in logs {
            if log.topics().len() >= self.topic_count {
                converted.push(json_conversion::to_rpc_log_with_header(
                    &header, tx_index, tx_hash, log_index, log,
                ));
            }
        }
        converted
    }

    /// Returns the query for the log index, sorted so that equal filters give equal queries.
    fn index_query(&self, from_block: u64, to_block: u64) -> EventLogQuery {
        let mut addresses: Vec<Address> = self.filter.address.iter().copied().collect();
        addresses.sort_unstable();
        let topics = self.filter.topics.each_ref().map(|topic| {
            let mut topics: Vec<B256> = topic.iter().copied().collect();
            topics.sort_unstable();
            topics
        });
        EventLogQuery { from_block, to_block, addresses, topics }
    }
}

impl RpcApi {
    /// Returns the logs that match a filter, in chain order.
    pub(crate) fn get_logs(
        &self,
        filter: &LogFilter,
        cancel: &CancelToken,
    ) -> RpcResult<RpcLogList> {
        let logs = self.find_logs(filter, cancel)?;
        if logs.len() >= YIELDING_LOG_COUNT_MIN {
            cancel.yield_now();
        }
        Ok(RpcLogList(logs))
    }

    fn find_logs(&self, filter: &LogFilter, cancel: &CancelToken) -> RpcResult<Vec<Log>> {
        match filter.block_option() {
            FilterBlockOption::AtBlockHash(hash) => {
                let unknown = || RpcError::server("unknown block");
                let number = self.store.block_number_by_hash(&hash)?.ok_or_else(unknown)?;
                let matcher = EventLogMatcher::new(filter.index_query(number, number));
                let found = self.store.matching_logs(number, &matcher)?;
                let found = found.filter(|it| it.header.hash() == hash).ok_or_else(unknown)?;
                Ok(filter.to_rpc_logs(found))
            }
            FilterBlockOption::Range { from_block, to_block } => {
                let range = self.resolve_block_range(
                    from_block.unwrap_or_default(),
                    to_block.unwrap_or_default(),
                )?;
                let mut logs = if self.rules.clamps_log_ranges {
                    self.logs_up_to_head(filter, &range, cancel)?
                } else {
                    check_block_range(&range)?;
                    self.logs_between(filter, range.stored_blocks(), cancel)?
                };

                if let Some(block) = &range.pending {
                    logs.extend(
                        filter.matching_logs(block).map(|log| Log { block_hash: None, ..log }),
                    );
                }
                Ok(logs)
            }
        }
    }

    /// Returns the matching logs of `blocks`, which must exist.
    fn logs_between(
        &self,
        filter: &LogFilter,
        blocks: RangeInclusive<u64>,
        cancel: &CancelToken,
    ) -> RpcResult<Vec<Log>> {
        let (from, to) = blocks.into_inner();
        // The filter of a fork may begin below its first block.
        let from = from.max(self.store.genesis().header.number);
        if from > to {
            return Ok(Vec::new());
        }
        // With an address or a topic, the index makes the cost depend on the results and not on the
        // range.
        if filter.filter.address.is_empty() && !filter.filter.has_topics() {
            check_block_range_len(from, to, RPC_LOGS_BLOCK_RANGE_MAX)?;
        }
        let mut logs = Vec::new();
        let mut data_bytes = 0;
        for found in self.logs_by_block(filter, from, to, cancel)? {
            let (number, block_logs) = found?;
            // Hex encoding doubles the size.
            data_bytes += block_logs.iter().map(|log| 2 * log.inner.data.data.len()).sum::<usize>();
            logs.extend(block_logs);
            // A single block is always returned whole.
            if to == from {
                break;
            }
            let suggested_range = || from..=number.saturating_sub(1).max(from);
            if logs.len() > RPC_LOGS_COUNT_MAX {
                return Err(range_too_wide_error(
                    &format!("results {RPC_LOGS_COUNT_MAX}"),
                    &suggested_range(),
                ));
            }
            if data_bytes > RPC_RESPONSE_BYTES_MAX as usize {
                return Err(range_too_wide_error(
                    &format!("log data {RPC_RESPONSE_BYTES_MAX} bytes"),
                    &suggested_range(),
                ));
            }
        }
        Ok(logs)
    }

    /// Returns the matching logs of a range that may have any length and may end beyond the head.
    fn logs_up_to_head(
        &self,
        filter: &LogFilter,
        range: &ResolvedBlockRange,
        cancel: &CancelToken,
    ) -> RpcResult<Vec<Log>> {
        let (from, to) = range.stored_blocks().into_inner();
        if from > range.newest_number() {
            return Err(RpcError::block_out_of_range(range.head, from));
        }
        let mut logs = Vec::new();
        let bytes_max = self.rules.response_bytes_max as usize;
        if from <= to {
            for found in self.logs_by_block(filter, from, to, cancel)? {
                logs.extend(found?.1);
                if logs.len() > bytes_max / LOG_JSON_BYTES_MIN {
                    return Err(RpcError::response_too_large(bytes_max));
                }
            }
        }
        Ok(logs)
    }

    /// Returns the number and the matching logs of each block from `from` to `to` that the log
    /// index selects.
    fn logs_by_block(
        &self,
        filter: &LogFilter,
        from: u64,
        to: u64,
        cancel: &CancelToken,
    ) -> RpcResult<impl Iterator<Item = RpcResult<(u64, Vec<Log>)>>> {
        let query = filter.index_query(from, to);
        let numbers = self.store.blocks_with_logs(&query)?;
        let matcher = EventLogMatcher::new(query);
        Ok(numbers.map(move |number| {
            if cancel.should_stop() {
                return Err(read_timeout_error());
            }
            let number = number?;
            let found = self.store.matching_logs(number, &matcher)?;
            Ok((number, found.map_or_else(Vec::new, |found| filter.to_rpc_logs(found))))
        }))
    }

    /// Returns the matching logs of as many of `blocks` as fit into one response, and the last
    /// block that was searched. The blocks must exist. The first one is always returned whole.
    pub(crate) fn logs_within_response_limit(
        &self,
        filter: &LogFilter,
        blocks: RangeInclusive<u64>,
        cancel: &CancelToken,
    ) -> RpcResult<(Vec<Log>, u64)> {
        let (from, to) = blocks.into_inner();
        let to = to.min(from.saturating_add(RPC_LOGS_BLOCK_RANGE_MAX - 1));
        let mut logs = Vec::new();
        let mut bytes_left = RPC_RESPONSE_BYTES_MAX as usize;
        for found in self.logs_by_block(filter, from, to, cancel)? {
            let (number, block_logs) = found?;
            let size = block_logs
                .iter()
                .map(|log| LOG_JSON_OVERHEAD_BYTES_MAX + 2 * log.inner.data.data.len())
                .sum();
            let bytes_left_after = bytes_left.checked_sub(size);
            let fits =
                bytes_left_after.is_some() && logs.len() + block_logs.len() <= RPC_LOGS_COUNT_MAX;
            if !fits && !logs.is_empty() {
                return Ok((logs, number - 1));
            }
            bytes_left = bytes_left_after.unwrap_or(0);
            logs.extend(block_logs);
        }
        Ok((logs, to))
    }
}

/// Checks that a range is in order, and that all its blocks exist.
pub(crate) fn check_block_range(range: &ResolvedBlockRange) -> RpcResult<()> {
    if range.from > range.to {
        return Err(reversed_range_error());
    }
    // A truncated response would look complete to a client that knows the head from another node.
    if range.to > range.newest_number() {
        return Err(RpcError::invalid_params("block range extends beyond current head block"));
    }
    Ok(())
}

/// Fails if the inclusive range has more than `block_count_max` blocks. The error names a range
/// that fits.
pub(crate) fn check_block_range_len(from: u64, to: u64, block_count_max: u64) -> RpcResult<()> {
    if to - from < block_count_max {
        return Ok(());
    }
    Err(range_too_wide_error(
        &format!("block range {block_count_max}"),
        &(from..=from + block_count_max - 1),
    ))
}

/// Returns the error for a query that exceeds a limit. It has reth's text, from which indexers
/// parse the suggested range as decimal numbers.
fn range_too_wide_error(limit: &str, suggested_range: &RangeInclusive<u64>) -> RpcError {
    let from = suggested_range.start();
    let to = suggested_range.end();
    RpcError::invalid_params(format!("query exceeds max {limit}, retry with the range {from}-{to}"))
}

fn reversed_range_error() -> RpcError {
    RpcError::invalid_params("invalid block range params")
}
