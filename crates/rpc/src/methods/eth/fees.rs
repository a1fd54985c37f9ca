//! Fee methods: the next block's base fees, the gas price oracle and `eth_feeHistory`.

use crate::{
    context::{
        RpcApi,
        workers::{CancelToken, read_timeout_error},
    },
    error::{RpcError, RpcResult},
    methods::{
        method_metadata::{
            BlockParamLocation, BlockRangeQuery, CHAIN_READ, ForkRpcRouting, RpcMethodProperties,
            UpstreamRpcRouting, read_with_block_param,
        },
        param_array_limits::{JsonArrayLimitScope, JsonPathStep, ParamListLimit},
        params,
        registry::{MethodRegistry, RpcMethodThreadPolicy},
    },
};
use alloy_consensus::{Header, Sealed, Transaction as _};
use alloy_eips::{BlockNumberOrTag, eip1559::INITIAL_BASE_FEE};
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::U256;
use alloy_rpc_types_eth::FeeHistory;
use blockraft_api::Quantity;
use blockraft_primitives::{
    SealedBlock,
    limits::{RPC_FEE_HISTORY_BLOCK_COUNT_MAX, RPC_FEE_HISTORY_PERCENTILE_COUNT_MAX},
};
use jsonrpsee::types::Params;
use std::sync::Arc;

/// Number of recent blocks that the gas price oracle samples (geth: 20).
const GAS_ORACLE_BLOCK_COUNT: u64 = 20;
/// How many of each block's lowest tips the gas price oracle samples (geth: 3).
const GAS_ORACLE_TIPS_PER_BLOCK: usize = 3;
/// The percentile of the sampled tips that the gas price oracle suggests (geth: 60 %).
const GAS_ORACLE_PERCENTILE: usize = 60;
/// The suggested tip in wei where blocks take transactions by age. Clients replace a transaction
/// with a tenth more, rounded down, and this is the lowest tip for which that is a rise.
const AGE_ORDER_TIP_WEI: u128 = 10;
/// The lowest suggested tip in wei where other nodes build the blocks (geth: 1,000,000).
const DEFAULT_TIP_WEI: u128 = 1_000_000;
/// Maximum number of blocks in an `eth_feeHistory` request that is cheap enough to run as a short
/// read.
const SHORT_FEE_HISTORY_BLOCK_COUNT_MAX: u64 = 32;
/// The smallest capacity of a block's cached tips. A single tip has the size of a `Bytes` reference
/// count, of which a thread allocates one for each transaction that it serves. The cached tips
/// would lie between those, and keep the allocator from freeing their pages for hours.
const TIP_CAPACITY_MIN: usize = 2;

type FeeHistoryParams = (Quantity, BlockNumberOrTag, Option<Vec<f64>>);

/// The limit on the number of reward percentiles in `eth_feeHistory`.
const REWARD_PERCENTILE_LIMIT: ParamListLimit = ParamListLimit {
    item_name: "percentiles",
    count_max: RPC_FEE_HISTORY_PERCENTILE_COUNT_MAX,
    path: &[JsonPathStep::Index(2)],
    scope: JsonArrayLimitScope::EachList,
    error: |_| {
        RpcError::server(format!(
            "invalid reward percentile: over the query limit {RPC_FEE_HISTORY_PERCENTILE_COUNT_MAX}"
        ))
    },
};

pub(crate) fn register(module: &mut MethodRegistry) {
    let suggestion =
        RpcMethodProperties { follower_route: UpstreamRpcRouting::FeeSuggestion, ..CHAIN_READ };
    let history = RpcMethodProperties {
        param_list_limits: &[REWARD_PERCENTILE_LIMIT],
        ..read_with_block_param(
            BlockParamLocation::Index(1),
            ForkRpcRouting::SplitRange(BlockRangeQuery::FeeHistory),
        )
    };
    let short_if_cached = RpcMethodThreadPolicy::ShortReadIf(|api, _| {
        let head = api.store.head_arc().hash();
        api.finality().is_none()
            || api.suggested_tip_cache.lock().is_some_and(|(hash, _)| hash == head)
    });
    module.add(short_if_cached, "eth_gasPrice", suggestion, |api, ()| {
        let base_fee = u128::from(api.next_base_fee().unwrap_or(0));
        Ok(U256::from(base_fee + api.suggested_tip()?))
    });
    module.add(short_if_cached, "eth_maxPriorityFeePerGas", suggestion, |api, ()| {
        Ok(U256::from(api.suggested_tip()?))
    });
    module.add(RpcMethodThreadPolicy::Inline, "eth_baseFee", CHAIN_READ, |api, ()| {
        Ok(api.next_base_fee().map(U256::from))
    });
    module.add(RpcMethodThreadPolicy::Inline, "eth_blobBaseFee", CHAIN_READ, |api, ()| {
        Ok(U256::from(api.blob_base_fee()))
    });
    module.add_cancellable(
        RpcMethodThreadPolicy::ShortReadIf(is_short_fee_history),
        "eth_feeHistory",
        history,
        fee_history,
    );
}

impl RpcApi {
    /// Returns the suggested priority fee in wei per gas. A cluster orders transactions by age, so
    /// a small tip is enough. Recent tips matter only where a consensus client drives the
    /// chain, because other nodes build blocks there.
    pub fn suggested_tip(&self) -> RpcResult<u128> {
        // Where gas is free, senders may have no ether at all.
        let tip_min = self.next_block_options().min_priority_fee;
        if tip_min == 0 && self.admits_zero_gas_price() {
            return Ok(0);
        }
        let head = self.store.head_arc();
        if self.finality().is_none() {
            return Ok(AGE_ORDER_TIP_WEI.max(tip_min.into()));
        }
        // Cache the result: wallets request it before every transaction, and scanning large blocks
        // is slow.
        let cached = self.suggested_tip_cache.lock().filter(|(hash, _)| *hash == head.hash());
        let tip = match cached {
            Some((_, tip)) => tip,
            None => {
                let tip = self.tip_from_recent_blocks(head.number)?;
                *self.suggested_tip_cache.lock() = Some((head.hash(), tip));
                tip
            }
        };
        Ok(tip.max(DEFAULT_TIP_WEI).max(tip_min.into()))
    }

    /// Returns whether the base fee lets the pool admit a transaction that pays nothing. A base fee
    /// that merely is zero now rises with the first busy block and never returns to zero, so only a
    /// development chain accepts that.
    pub(crate) fn admits_zero_gas_price(&self) -> bool {
        match self.next_base_fee() {
            None => true,
            Some(0) => self.is_gasless() || self.backend.minimum_admission_fee() == Some(0),
            Some(_) => false,
        }
    }

    fn tip_from_recent_blocks(&self, head: u64) -> RpcResult<u128> {
        let mut tips = Vec::new();
        for number in head
            .saturating_sub(GAS_ORACLE_BLOCK_COUNT - 1)
            .max(self.store.first_available_block()?)..=head
        {
            let Some(block) = self.store.block(number)? else { continue };
            let mut block_tips: Vec<u128> = (0..block.transactions.len())
                .filter_map(|index| effective_tip_at(&block, index))
                .collect();
            block_tips.sort_unstable();
            // A block with fewer transactions had room for one with any tip.
            let paid = block_tips.into_iter().filter(|tip| *tip > 0);
            tips.extend(
                paid.chain(std::iter::repeat(DEFAULT_TIP_WEI)).take(GAS_ORACLE_TIPS_PER_BLOCK),
            );
        }
        tips.sort_unstable();
        let rank = tips.len().saturating_sub(1) * GAS_ORACLE_PERCENTILE / 100;
        Ok(tips.get(rank).copied().unwrap_or(DEFAULT_TIP_WEI))
    }

    /// Returns the next block's base fee, or `None` before London.
    pub fn next_base_fee(&self) -> Option<u64> {
        let head = self.store.head();
        let base_fee_override = self.store.development_state().controls.next.base_fee;
        if base_fee_override.is_some() {
            return base_fee_override;
        }

        let spec = self.chain_spec();
        let base_fee = spec.next_base_fee(&head).or_else(|| {
            spec.is_london_active_at_block(head.number + 1).then_some(INITIAL_BASE_FEE)
        })?;
        Some(if self.is_gasless() { 0 } else { base_fee })
    }

    /// Returns the next block's blob base fee in wei, or 0 before Cancun.
    pub(crate) fn blob_base_fee(&self) -> u128 {
        let head = self.store.head();
        let params = self.chain_spec().blob_params(head.timestamp);
        params.and_then(|params| head.next_block_blob_fee(params)).unwrap_or(0)
    }
}

fn effective_tip_at(block: &SealedBlock, index: usize) -> Option<u128> {
    block.transactions[index].effective_tip_per_gas(block.header.base_fee_per_gas.unwrap_or(0))
}

/// Returns whether an `eth_feeHistory` request covers few blocks and needs none of their bodies.
fn is_short_fee_history(api: &RpcApi, params: &Params<'_>) -> bool {
    let parsed: RpcResult<FeeHistoryParams> = params::parse_strict(params);
    let Ok((Quantity(count), newest, percentiles)) = parsed else { return true };
    if newest.is_pending() {
        return false;
    }
    let newest = api.resolve_block_tag(newest, api.store.head_number());
    let has_tips = |number| {
        let header = api.store.header(number).ok().flatten();
        header.is_some_and(|it| it.gas_used == 0 || api.caches.block_tips.get(&it.hash()).is_some())
    };
    count <= SHORT_FEE_HISTORY_BLOCK_COUNT_MAX
        && (percentiles.is_none_or(|it| it.is_empty())
            || (0..=newest).rev().take(count as usize).all(has_tips))
}

fn fee_history(
    api: &RpcApi,
    (Quantity(block_count), newest, percentiles): FeeHistoryParams,
    cancel: &CancelToken,
) -> RpcResult<FeeHistory> {
    let percentiles = percentiles.unwrap_or_default();
    check_percentiles(&percentiles)?;
    if block_count == 0 {
        return Ok(FeeHistory::default());
    }
    let range = api.resolve_block_range(newest, newest)?;
    let newest = range.to;
    if newest > range.newest_number() {
        let text = format!("request beyond head block: requested {newest}, head {}", range.head);
        return Err(RpcError::server(text));
    }
    let count = block_count.min(RPC_FEE_HISTORY_BLOCK_COUNT_MAX).min(newest + 1);
    let oldest = (newest + 1 - count).max(api.store.first_available_block()?.min(newest));

    let mut history = FeeHistory { oldest_block: oldest, ..Default::default() };
    let mut rewards = Vec::new();
    let spec = api.chain_spec();
    for number in oldest..=newest {
        if cancel.should_stop() {
            return Err(read_timeout_error());
        }
        let pending = range.pending.as_deref().filter(|_| number == newest);
        let header = match pending {
            Some(block) => block.header.clone(),
            None => api.store.header(number)?.ok_or_else(RpcError::header_not_found)?,
        };
        history.base_fee_per_gas.push(header.base_fee_per_gas.unwrap_or(0).into());
        history.gas_used_ratio.push(gas_usage_ratio(header.gas_used, header.gas_limit));
        let params = spec.blob_params(header.timestamp);
        let blob_fee = params.and_then(|params| header.blob_fee(params)).unwrap_or(0);
        history.base_fee_per_blob_gas.push(blob_fee);
        let blob_gas_max = params.map_or(0, |params| params.max_blob_gas_per_block());
        history
            .blob_gas_used_ratio
            .push(gas_usage_ratio(header.blob_gas_used.unwrap_or(0), blob_gas_max));
        if !percentiles.is_empty() {
            rewards.push(match pending {
                Some(block) => tips_at_percentiles(&sorted_block_tips(block), &percentiles),
                None => stored_block_rewards(api, &header, &percentiles)?,
            });
        }
        if number == newest {
            let base_fee = match pending {
                Some(_) => spec.next_base_fee(&header).filter(|_| !api.is_gasless()),
                None => base_fee_after(api, &header)?,
            };
            let blob_fee = params.and_then(|params| header.next_block_blob_fee(params));
            history.base_fee_per_gas.push(base_fee.unwrap_or(0).into());
            history.base_fee_per_blob_gas.push(blob_fee.unwrap_or(0));
        }
    }
    history.reward = (!percentiles.is_empty()).then_some(rewards);
    Ok(history)
}

fn check_percentiles(percentiles: &[f64]) -> RpcResult<()> {
    for (index, percentile) in percentiles.iter().enumerate() {
        if !(0.0..=100.0).contains(percentile) {
            let text = format!("invalid reward percentile: {percentile}");
            return Err(RpcError::server(text));
        }
        if index > 0 && *percentile <= percentiles[index - 1] {
            let before = percentiles[index - 1];
            let text = format!(
                "invalid reward percentile: #{}:{before} >= #{index}:{percentile}",
                index - 1
            );
            return Err(RpcError::server(text));
        }
    }
    Ok(())
}

/// Returns the base fee of the block after a stored one.
fn base_fee_after(api: &RpcApi, header: &Header) -> RpcResult<Option<u64>> {
    // Read before the child, which may be applied in between.
    let pending = api.next_base_fee();
    Ok(api.store.header(header.number + 1)?.map_or(pending, |child| child.base_fee_per_gas))
}

/// Returns the tips of a stored block at each percentile, from the caches if possible.
fn stored_block_rewards(
    api: &RpcApi,
    header: &Sealed<Header>,
    percentiles: &[f64],
) -> RpcResult<Vec<u128>> {
    if header.gas_used == 0 {
        return Ok(vec![0; percentiles.len()]);
    }
    if let Some(tips) = api.caches.block_tips.get(&header.hash()) {
        return Ok(tips_at_percentiles(&tips, percentiles));
    }
    let key = (header.hash(), percentiles.iter().copied().map(f64::to_bits).collect());
    let rewards = api.caches.fee_rewards.get_or_load(key, || {
        let tips =
            api.caches.block_tips.get_or_load(header.hash(), || load_block_tips(api, header))?;
        Ok((tips_at_percentiles(&tips, percentiles), percentiles.len() * size_of::<(u64, u128)>()))
    });
    rewards.map(Arc::unwrap_or_clone)
}

/// Returns the tip at each percentile of a block's gas, given its [`sorted_block_tips`].
fn tips_at_percentiles(tips: &[(u128, u64)], percentiles: &[f64]) -> Vec<u128> {
    // From Amsterdam on, the header's `gasUsed` is not the sum of the receipts.
    let paid_gas = tips.last().map_or(0, |(_, gas)| *gas);
    let reward = |percentile: &f64| {
        let threshold = (paid_gas as f64 * percentile / 100.0) as u64;
        let reached = tips.get(tips.partition_point(|(_, gas)| *gas < threshold));
        reached.or_else(|| tips.last()).map_or(0, |(tip, _)| *tip)
    };
    percentiles.iter().map(reward).collect()
}

/// Returns a block's entry for the tip cache and its size in bytes.
fn load_block_tips(api: &RpcApi, header: &Sealed<Header>) -> RpcResult<(Vec<(u128, u64)>, usize)> {
    let block = api.store.block(header.number)?.filter(|block| block.hash() == header.hash());
    let block = block.ok_or_else(RpcError::header_not_found)?;
    let mut tips = sorted_block_tips(&block);
    tips.shrink_to(TIP_CAPACITY_MIN);
    let bytes = tips.capacity() * size_of::<(u128, u64)>();
    Ok((tips, bytes))
}

/// Returns a block's distinct tips in ascending order, each with the cumulative gas used.
fn sorted_block_tips(block: &SealedBlock) -> Vec<(u128, u64)> {
    let mut by_tip: Vec<(u128, u64)> = (0..block.transactions.len())
        .map(|index| {
            (effective_tip_at(block, index).unwrap_or(0), block.transaction_gas_used(index))
        })
        .collect();
    by_tip.sort_unstable();
    let mut tips = Vec::new();
    let mut gas = 0;
    for equal_tips in by_tip.chunk_by(|a, b| a.0 == b.0) {
        gas += equal_tips.iter().map(|(_, gas)| gas).sum::<u64>();
        tips.push((equal_tips[0].0, gas));
    }
    tips
}

fn gas_usage_ratio(used: u64, limit: u64) -> f64 {
    if limit == 0 { 0.0 } else { used as f64 / limit as f64 }
}
