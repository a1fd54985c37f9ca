//! The `trace_…` methods: flat call traces in OpenEthereum's format, which indexers and explorers
//! read.

use super::{
    TraceBudget, env_of, senders::SenderScan, state_before_block, state_before_transaction, watch,
};
use crate::{
    context::{
        api::Api,
        search::Located,
        workers::{CancelToken, timeout_error},
    },
    error::{REQUEST_TOO_LARGE, RpcError, RpcResult},
    methods::{
        declaration::{
            BlockParam, ForkRoute, MINED_TRANSACTION, RangeRoute, block_at, read_of, state_at,
        },
        eth::{evm::Simulation, logs::check_range, overrides::StateOverrides},
        module::{Module, Run, raw_json},
        params::{LazyList, decode_transaction},
        request::TransactionArgs,
    },
};
use alloy_consensus::{Header, Sealed};
use alloy_eips::{BlockId, BlockNumHash, BlockNumberOrTag};
use alloy_evm::block::calc::{base_block_reward, block_reward, ommer_reward};
use alloy_primitives::{Address, B256, Bytes, U256, map::HashSet};
use alloy_rpc_types_eth::{BlockOverrides, Index};
use alloy_rpc_types_trace::{
    filter::{TraceFilter, TraceFilterMode},
    parity::{
        LocalizedTransactionTrace, RewardAction, RewardType, TraceResults,
        TraceResultsWithTransactionHash, TraceType, TransactionTrace,
    },
};
use blockraft_primitives::{
    ChainSpec, SealedBlock, Transaction, limits::RPC_TRACE_FILTER_COUNT_MAX,
};
use revm::{DatabaseCommit, context::TxEnv, state::EvmState};
use revm_inspectors::tracing::{TracingInspector, TracingInspectorConfig};
use serde::Deserialize;
use serde_json::value::RawValue;

type Types = HashSet<TraceType>;

pub(super) fn register(module: &mut Module) {
    let range = read_of(BlockParam::Range(0), ForkRoute::Range(RangeRoute::Traces));
    module.add_cancellable(
        Run::Call,
        "trace_transaction",
        MINED_TRANSACTION,
        |api, (hash,): (B256,), cancel| calls_of_transaction(api, &hash, cancel),
    );
    module.add_cancellable(Run::Call, "trace_get", MINED_TRANSACTION, get);
    module.add_cancellable(
        Run::Call,
        "trace_block",
        block_at(0),
        |api, (id,): (BlockId,), cancel| {
            let block = api.block(id)?;
            block.map(|block| calls_of_block(api, &block, cancel)).transpose()
        },
    );
    module.add_cancellable(Run::Call, "trace_filter", range, filter);
    module.add_cancellable(
        Run::Call,
        "trace_replayTransaction",
        MINED_TRANSACTION,
        replay_transaction,
    );
    module.add_cancellable(Run::Call, "trace_replayBlockTransactions", block_at(0), replay_block);
    module.add_cancellable(Run::Call, "trace_call", state_at(2), call);
    module.add_cancellable(Run::Call, "trace_callMany", state_at(1), call_many);
    module.add_cancellable(Run::Call, "trace_rawTransaction", state_at(2), raw_transaction);
}

/// Returns the call traces of a transaction, or `None` if no block includes it.
pub(crate) fn calls_of_transaction(
    api: &Api,
    hash: &B256,
    cancel: &CancelToken,
) -> RpcResult<Option<Vec<LocalizedTransactionTrace>>> {
    let Some(located) = api.locate(hash)? else { return Ok(None) };
    let results = replay_one(api, &located, &calls(), cancel)?;
    let (header, tx) = &located;
    Ok(Some(locate(results.trace, header, tx.index, &tx.transaction).collect()))
}

/// Serves `trace_get`: returns the call trace of a transaction at a trace address.
fn get(
    api: &Api,
    (hash, trace_address): (B256, Vec<Index>),
    cancel: &CancelToken,
) -> RpcResult<Option<LocalizedTransactionTrace>> {
    let trace_address: Vec<usize> = trace_address.into_iter().map(usize::from).collect();
    let calls = calls_of_transaction(api, &hash, cancel)?.unwrap_or_default();
    Ok(calls.into_iter().find(|call| call.trace.trace_address == trace_address))
}

/// The parameter of `trace_filter`. Unlike alloy's filter, it accepts block tags.
#[derive(Deserialize)]
// `expecting` fixes the text that clients see in decoding errors.
#[serde(rename_all = "camelCase", expecting = "struct Filter")]
struct Filter {
    from_block: Option<NumberOrTag>,
    to_block: Option<NumberOrTag>,
    #[serde(flatten)]
    rest: TraceFilter,
}

/// A bound of the block range of `trace_filter`: a decimal number, or a hex number or tag.
#[derive(Clone, Copy, Deserialize)]
// `expecting` fixes the text that clients see in decoding errors.
#[serde(untagged, expecting = "data did not match any variant of untagged enum NumberOrTag")]
enum NumberOrTag {
    Number(u64),
    Tag(BlockNumberOrTag),
}

/// Resolves a number or tag to a block number. The default is `head`.
fn number(api: &Api, block: Option<NumberOrTag>, head: u64) -> u64 {
    match block {
        Some(NumberOrTag::Number(number)) => number,
        Some(NumberOrTag::Tag(tag)) => api.number(tag, head),
        None => head,
    }
}

/// Serves `trace_filter`: scans a block range until enough calls match or the request times out.
fn filter(
    api: &Api,
    (filter,): (Filter,),
    cancel: &CancelToken,
) -> RpcResult<Vec<LocalizedTransactionTrace>> {
    let Filter { from_block, to_block, rest: filter } = filter;
    let head = api.store.head_number();
    let from = number(api, from_block, head);
    let to = number(api, to_block, head);
    check_range(from, to, head)?;
    let matcher = filter.matcher();
    let mut skip_count = filter.after.unwrap_or(0) as usize;
    let count = filter.count.map_or(usize::MAX, |count| count as usize);
    if matches!(from_block, Some(NumberOrTag::Tag(BlockNumberOrTag::Pending))) {
        let block = api.pending_block()?;
        let calls = calls_of_block(api, &block, cancel)?.into_iter();
        let matching = calls.filter(|call| matcher.matches(&call.trace));
        return Ok(matching.skip(skip_count).take(count).collect());
    }
    let mut found = Vec::new();
    let needs_sender = !filter.from_address.is_empty()
        && (filter.to_address.is_empty() || filter.mode == TraceFilterMode::Intersection);
    let mut scan = (needs_sender && api.fork().is_none())
        .then(|| SenderScan::new(api, &filter.from_address, cancel));
    let mut blocks = from..to + 1;
    while found.len() < count {
        if let Some(scan) = &mut scan {
            blocks.start = scan.next_block(blocks.clone());
        }
        let Some(number) = blocks.next() else { break };
        if cancel.is_set() {
            return Err(timeout_error());
        }
        let Some(block) = api.store.block(number)? else { continue };
        let calls = match scan.as_mut().and_then(|scan| scan.transactions(&block)) {
            // A transaction that is traced alone runs twice.
            Some(indices) if 2 * indices.len() < block.transactions.len() => {
                calls_at(api, &block, &indices, cancel)?
            }
            _ => calls_of_block(api, &block, cancel)?,
        };
        let mut matching = calls.into_iter().filter(|call| matcher.matches(&call.trace));
        skip_count -= matching.by_ref().take(skip_count).count();
        found.extend(matching.take(count - found.len()));
        if found.len() > RPC_TRACE_FILTER_COUNT_MAX && to > from {
            let text = format!(
                "query exceeds max results {RPC_TRACE_FILTER_COUNT_MAX}, ask for fewer with count"
            );
            return Err(RpcError::invalid_params(text));
        }
    }
    Ok(found)
}

fn replay_transaction(
    api: &Api,
    (transaction_hash, types): (B256, Types),
    cancel: &CancelToken,
) -> RpcResult<Option<TraceResultsWithTransactionHash>> {
    let Some(located) = api.locate(&transaction_hash)? else { return Ok(None) };
    let full_trace = replay_one(api, &located, &types, cancel)?;
    Ok(Some(TraceResultsWithTransactionHash { full_trace, transaction_hash }))
}

fn replay_block(
    api: &Api,
    (id, types): (BlockId, Types),
    cancel: &CancelToken,
) -> RpcResult<Option<Vec<TraceResultsWithTransactionHash>>> {
    let Some(block) = api.block(id)? else { return Ok(None) };
    let results = replay(api, &block, &types, cancel)?;
    let hashes = block.transactions.iter().map(|tx| *tx.tx_hash());
    let named = results.into_iter().zip(hashes).map(|(full_trace, transaction_hash)| {
        TraceResultsWithTransactionHash { full_trace, transaction_hash }
    });
    Ok(Some(named.collect()))
}

/// Serves `trace_call`.
pub(crate) fn call(
    api: &Api,
    (request, types, block, state_overrides, block_overrides): (
        TransactionArgs,
        Types,
        Option<BlockId>,
        Option<StateOverrides>,
        Option<BlockOverrides>,
    ),
    cancel: &CancelToken,
) -> RpcResult<TraceResults> {
    let overrides = (state_overrides, block_overrides);
    let mut simulation = Simulation::at(api, block.unwrap_or_default(), overrides, cancel)?;
    let tx = simulation.transaction(request.resolve()?)?;
    Ok(trace(&mut simulation, &tx, &types, &mut TraceBudget::default())?.0)
}

/// Traces calls in sequence, each on the state left by the previous ones. Only the size of the
/// response limits their number.
fn call_many(
    api: &Api,
    (calls, block): (LazyList<(TransactionArgs, Types)>, Option<BlockId>),
    cancel: &CancelToken,
) -> RpcResult<Vec<Box<RawValue>>> {
    let bytes_max = api.rules.response_bytes_max as usize;
    let mut bytes_min = 0;
    calls.try_for_each(|call| {
        bytes_min += result_bytes_min(&call.1);
        if bytes_min > bytes_max {
            let text = format!("too many calls: their results take more than {bytes_max} bytes");
            return Err(RpcError::new(REQUEST_TOO_LARGE, text));
        }
        Ok(())
    })?;
    let mut simulation = Simulation::at(api, block.unwrap_or_default(), (None, None), cancel)?;
    let mut traces = Vec::new();
    let mut budget = TraceBudget::default();
    let env = simulation.env.clone();
    let mut bytes = 0;
    calls.try_for_each(|call| {
        let (request, types) = call;
        // Restore the environment, because a call without a gas price sets the base fee to zero.
        simulation.env = env.clone();
        let tx = simulation.transaction(request.resolve()?)?;
        let (results, changed) = trace(&mut simulation, &tx, &types, &mut budget)?;
        simulation.state.commit(changed);
        let encoded = raw_json(&results)?;
        bytes += encoded.get().len();
        if bytes > bytes_max {
            return Err(RpcError::response_too_large(bytes_max));
        }
        traces.push(encoded);
        Ok(())
    })?;
    Ok(traces)
}

/// Returns a lower bound on the size of the JSON of one call's results.
fn result_bytes_min(types: &Types) -> usize {
    const EMPTY_BYTES: usize =
        r#"{"output":"0x","stateDiff":null,"trace":[],"vmTrace":null}"#.len();
    /// A frame names its sender, gas, value and input, and a state diff the nonce of the sender.
    const PART_BYTES: usize = 100;
    EMPTY_BYTES + PART_BYTES * types.iter().filter(|kind| **kind != TraceType::VmTrace).count()
}

/// Traces a signed transaction without submitting it.
fn raw_transaction(
    api: &Api,
    (raw, types, block): (Bytes, Types, Option<BlockId>),
    cancel: &CancelToken,
) -> RpcResult<TraceResults> {
    let tx = decode_transaction(&raw)?;
    let mut simulation = Simulation::at(api, block.unwrap_or_default(), (None, None), cancel)?;
    Ok(trace(&mut simulation, &env_of(&tx), &types, &mut TraceBudget::default())?.0)
}

/// Returns the call traces of all transactions of a block, followed by its reward traces.
pub(crate) fn calls_of_block(
    api: &Api,
    block: &SealedBlock,
    cancel: &CancelToken,
) -> RpcResult<Vec<LocalizedTransactionTrace>> {
    let results = replay(api, block, &calls(), cancel)?;
    let calls = results.into_iter().enumerate();
    let calls = calls.flat_map(|(index, results)| {
        locate(results.trace, &block.header, index, &block.transactions[index])
    });
    let num_hash = BlockNumHash { number: block.number(), hash: block.hash() };
    let rewards = reward_actions(&api.spec(), block);
    Ok(calls.chain(rewards.map(|reward| reward.into_localized_trace(num_hash))).collect())
}

/// Returns the call traces of the transactions at `indices` of a block.
fn calls_at(
    api: &Api,
    block: &SealedBlock,
    indices: &[usize],
    cancel: &CancelToken,
) -> RpcResult<Vec<LocalizedTransactionTrace>> {
    let mut found = Vec::new();
    let mut budget = TraceBudget::default();
    for &index in indices {
        let mut simulation = state_before_transaction(api, &block.header, index, cancel)?;
        let (results, _) =
            trace(&mut simulation, &env_of(&block.transactions[index]), &calls(), &mut budget)?;
        found.extend(locate(results.trace, &block.header, index, &block.transactions[index]));
    }
    Ok(found)
}

/// Re-executes a transaction of the chain and returns the requested trace types.
fn replay_one(
    api: &Api,
    located: &Located,
    types: &Types,
    cancel: &CancelToken,
) -> RpcResult<TraceResults> {
    let (header, included) = located;
    let mut simulation = state_before_transaction(api, header, included.index, cancel)?;
    let tx = env_of(&included.transaction);
    Ok(trace(&mut simulation, &tx, types, &mut TraceBudget::default())?.0)
}

/// Re-executes a block and returns the requested trace types for each transaction.
fn replay(
    api: &Api,
    block: &SealedBlock,
    types: &Types,
    cancel: &CancelToken,
) -> RpcResult<Vec<TraceResults>> {
    let mut traces = Vec::with_capacity(block.transactions.len());
    if block.transactions.is_empty() {
        return Ok(traces);
    }
    let mut simulation = state_before_block(api, &block.header, cancel)?;
    let mut budget = TraceBudget::default();
    for tx in &block.transactions {
        let (results, changed) = trace(&mut simulation, &env_of(tx), types, &mut budget)?;
        simulation.state.commit(changed);
        traces.push(results);
    }
    Ok(traces)
}

/// Returns the trace types that select only the call trace.
fn calls() -> Types {
    Types::from_iter([TraceType::Trace])
}

/// Runs a transaction and returns the requested trace types along with its state changes.
fn trace(
    simulation: &mut Simulation<'_>,
    tx: &TxEnv,
    types: &Types,
    budget: &mut TraceBudget,
) -> RpcResult<(TraceResults, EvmState)> {
    let config = TracingInspectorConfig::from_parity_config(types);
    let tracer = TracingInspector::new(config).with_limits(budget.limits());
    let steps = config.record_steps.then_some(&mut budget.steps);
    let (tracer, executed) = watch(simulation, tx, tracer, steps)?;
    budget.note(&tracer);
    let results = tracer
        .into_parity_builder()
        .into_trace_results_with_state(&executed, types, &simulation.state)
        .map_err(RpcError::server)?;
    Ok((results, executed.state))
}

fn locate(
    calls: Vec<TransactionTrace>,
    header: &Sealed<Header>,
    index: usize,
    tx: &Transaction,
) -> impl Iterator<Item = LocalizedTransactionTrace> {
    let template = LocalizedTransactionTrace {
        trace: TransactionTrace::default(),
        transaction_position: Some(index as u64),
        transaction_hash: Some(*tx.tx_hash()),
        block_number: Some(header.number),
        block_hash: Some(header.hash()),
    };
    calls.into_iter().map(move |trace| LocalizedTransactionTrace { trace, ..template.clone() })
}

/// Returns the rewards of a block: that of its fee recipient first, then those of its ommers.
fn reward_actions<'a>(
    spec: &ChainSpec,
    block: &'a SealedBlock,
) -> impl Iterator<Item = RewardAction> + use<'a> {
    let number = block.number();
    let base = match spec.fixed_reward(&block.header) {
        _ if number == 0 => None,
        Some(fixed) => Some(fixed).filter(|fixed| *fixed > 0),
        None => base_block_reward(spec, number),
    };
    let recipient = base.map(|_| spec.fee_recipient(&block.header));
    let reward = move |author: Address, reward_type, wei: u128| RewardAction {
        author,
        reward_type,
        value: U256::from(wei),
    };
    base.zip(recipient).into_iter().flat_map(move |(base, recipient)| {
        let recipient_reward = block_reward(base, block.ommers.len());
        let recipient_reward = reward(recipient, RewardType::Block, recipient_reward);
        let ommers = block.ommers.iter().map(move |ommer| {
            let earned = ommer_reward(base, number, ommer.number);
            reward(ommer.beneficiary, RewardType::Uncle, earned)
        });
        std::iter::once(recipient_reward).chain(ommers)
    })
}

/// Returns the kind and amount of each reward of a block.
pub(crate) fn rewards<'a>(
    spec: &ChainSpec,
    block: &'a SealedBlock,
) -> impl Iterator<Item = (RewardType, U256)> + use<'a> {
    reward_actions(spec, block).map(|reward| (reward.reward_type, reward.value))
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_consensus::Sealable;
    use blockraft_primitives::network;

    #[test]
    fn parity_traces_include_proof_of_work_rewards() {
        let spec = ChainSpec::new(&network("Frontier", 1).unwrap()).unwrap();
        let header = |number, beneficiary| Header { number, beneficiary, ..Header::default() };
        let miner = Address::repeat_byte(1);
        let other = Address::repeat_byte(2);
        let block = SealedBlock {
            header: header(126, miner).seal_slow(),
            transactions: Vec::new(),
            receipts: Vec::new(),
            ommers: vec![header(125, other)],
            withdrawals: None,
        };
        let rewards: Vec<RewardAction> = reward_actions(&spec, &block).collect();
        let reward = |author, reward_type, wei: u64| RewardAction {
            author,
            reward_type,
            value: U256::from(wei),
        };
        // The miner gets 5 ether plus 1/32 of that for the ommer, whose own miner gets 7/8 of 5
        // ether.
        let expected = [
            reward(miner, RewardType::Block, 5_156_250_000_000_000_000),
            reward(other, RewardType::Uncle, 4_375_000_000_000_000_000),
        ];
        assert_eq!(rewards, expected);
    }
}
