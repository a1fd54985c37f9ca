//! Plans the blocks of `eth_simulateV1`: their numbers, timestamps and headers before execution.

use super::{BlockCalls, HeaderOverrides};
use crate::{
    error::{
        CLIENT_LIMIT_EXCEEDED_CODE, INVALID_BLOCK_NUMBER_CODE, INVALID_BLOCK_TIMESTAMP_CODE,
        RpcError, RpcResult,
    },
    methods::{eth::state_overrides::StateOverrides, transaction_args::TransactionArgs},
};
use alloy_consensus::{Header, Sealed};
use alloy_eips::eip4895::Withdrawals;
use alloy_primitives::{U256, aliases::U64};
use alloy_rpc_types_eth::BlockOverrides;
use blockraft_execution::{BlockAttributes, next_block_header};
use blockraft_primitives::{ChainSpec, limits::RPC_SIMULATED_BLOCK_COUNT_MAX};

/// Seconds between a simulated block and its parent, unless the request overrides its timestamp.
const DEFAULT_BLOCK_INTERVAL_SECONDS: u64 = 12;

/// A block to simulate, with its resolved timestamp. Its number follows its parent's.
#[derive(Debug, Default)]
pub(super) struct SimulatedBlockPlan {
    timestamp: u64,
    pub(super) overrides: BlockOverrides,
    pub(super) withdrawals: Withdrawals,
    pub(super) state_overrides: Option<StateOverrides>,
    pub(super) calls: Vec<TransactionArgs>,
}

/// Assigns each requested block a number and a timestamp after `base`. Gaps in the numbers are
/// filled with empty blocks.
pub(super) fn plan_simulated_blocks(
    base: &Header,
    blocks: Vec<BlockCalls>,
) -> RpcResult<Vec<SimulatedBlockPlan>> {
    let mut planned: Vec<SimulatedBlockPlan> = Vec::with_capacity(blocks.len());
    let mut last_time = base.timestamp;
    for BlockCalls { block_overrides, state_overrides, calls } in blocks {
        let HeaderOverrides { fields, withdrawals } = block_overrides.unwrap_or_default();
        let last_number = base.number + planned.len() as u64;
        let number = resolve_next_block_number(last_number, fields.number)?;
        if number - base.number > RPC_SIMULATED_BLOCK_COUNT_MAX {
            return Err(RpcError::new(CLIENT_LIMIT_EXCEEDED_CODE, "too many blocks"));
        }
        for _ in last_number + 1..number {
            last_time = last_time.saturating_add(DEFAULT_BLOCK_INTERVAL_SECONDS);
            planned
                .push(SimulatedBlockPlan { timestamp: last_time, ..SimulatedBlockPlan::default() });
        }
        let timestamp =
            fields.time.unwrap_or_else(|| last_time.saturating_add(DEFAULT_BLOCK_INTERVAL_SECONDS));
        if timestamp <= last_time {
            let text = format!("block timestamps must be in order: {timestamp} <= {last_time}");
            return Err(RpcError::new(INVALID_BLOCK_TIMESTAMP_CODE, text));
        }
        last_time = timestamp;
        planned.push(SimulatedBlockPlan {
            timestamp,
            overrides: fields,
            withdrawals: withdrawals.unwrap_or_default(),
            state_overrides,
            calls,
        });
    }
    Ok(planned)
}

fn resolve_next_block_number(last: u64, requested: Option<U256>) -> RpcResult<u64> {
    let number = requested.map_or(last + 1, |number| number.saturating_to());
    if number <= last {
        let text = format!("block numbers must be in order: {number} <= {last}");
        return Err(RpcError::new(INVALID_BLOCK_NUMBER_CODE, text));
    }
    Ok(number)
}

impl SimulatedBlockPlan {
    /// Builds the header fields that are known before execution. The fee recipient and gas limit
    /// default to the parent's. The base fee is derived from the parent only if `derives_base_fee`
    /// is set.
    pub(super) fn build_header(
        &self,
        spec: &ChainSpec,
        parent: &Sealed<Header>,
        derives_base_fee: bool,
    ) -> Header {
        let overrides = &self.overrides;
        let attributes = BlockAttributes {
            timestamp: self.timestamp,
            fee_recipient: overrides.coinbase.unwrap_or(parent.beneficiary),
            gas_limit: parent.gas_limit,
            prev_randao: overrides.random.unwrap_or_default(),
            parent_beacon_block_root: overrides.beacon_root,
            withdrawals: self.withdrawals.to_vec(),
            gasless: !derives_base_fee,
            ..BlockAttributes::default()
        };
        let mut header = next_block_header(spec, parent, &attributes);
        header.gas_limit = overrides.gas_limit.unwrap_or(parent.gas_limit);
        if !header.difficulty.is_zero() {
            header.difficulty = overrides.difficulty.unwrap_or(parent.difficulty);
        }
        if let (Some(base_fee), Some(requested)) =
            (&mut header.base_fee_per_gas, overrides.base_fee)
        {
            *base_fee = requested.saturating_to::<U64>().to();
        }
        header
    }
}
