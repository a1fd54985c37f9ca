//! The `trace_…` methods: flat call traces in OpenEthereum's format, which indexers and explorers
//! read.

use super::{
    BlockCallTracer, TraceBudget, from_address_filter::TraceFilterSenderScan, run_with_call_tracer,
    run_with_tracer, state_before_block, state_before_transaction, tx_env_of,
};
use crate::{
    context::{
        RpcApi,
        transaction_search::LocatedTransaction,
        workers::{CancelToken, evm_timeout_error},
    },
    error::{CLIENT_LIMIT_EXCEEDED_CODE, RpcError, RpcResult},
    methods::{
        eth::{
            call_simulation::CallSimulation, logs::check_block_range,
            state_overrides::StateOverrides,
        },
        method_metadata::{
            BlockParamLocation, BlockRangeQuery, ForkRpcRouting, MINED_TX_READ,
            RpcMethodProperties, block_read_at_param, read_with_block_param, state_read_at_param,
        },
        param_array_limits::{JsonArrayLimitScope, JsonPathStep, ParamListLimit},
        params::{LazyParamList, decode_transaction},
        registry::{MethodRegistry, RpcMethodThreadPolicy},
        transaction_args::TransactionArgs,
    },
    response::to_raw_json,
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
    ChainSpec, SealedBlock, Transaction,
    limits::{RPC_TRACE_FILTER_COUNT_MAX, RPC_TRACED_CALL_COUNT_MAX},
};
use revm::{DatabaseCommit, context::TxEnv, state::EvmState};
use revm_inspectors::tracing::{TracingInspector, TracingInspectorConfig};
use serde::Deserialize;
use serde_json::value::RawValue;

type TraceTypeSet = HashSet<TraceType>;

/// The limit on the calls of one `trace_callMany`. It is about as many as run within the timeout.
const TRACED_CALL_LIMIT: ParamListLimit = ParamListLimit {
    item_name: "calls",
    count_max: RPC_TRACED_CALL_COUNT_MAX,
    path: &[JsonPathStep::Index(0)],
    scope: JsonArrayLimitScope::AllLists,
    error: |count| {
        let text = format!("too many calls: {count} > {RPC_TRACED_CALL_COUNT_MAX}");
        RpcError::new(CLIENT_LIMIT_EXCEEDED_CODE, text)
    },
};

pub(super) fn register(module: &mut MethodRegistry) {
    let range = read_with_block_param(
        BlockParamLocation::Range(0),
        ForkRpcRouting::SplitRange(BlockRangeQuery::Traces),
    );
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        "trace_transaction",
        MINED_TX_READ,
        |api, (hash,): (B256,), cancel| transaction_call_traces(api, &hash, cancel),
    );
    module.add_cancellable(RpcMethodThreadPolicy::EvmCall, "trace_get", MINED_TX_READ, trace_get);
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        "trace_block",
        block_read_at_param(0),
        |api, (id,): (BlockId,), cancel| {
            let block = api.block(id)?;
            block.map(|block| block_call_traces(api, &block, cancel)).transpose()
        },
    );
    module.add_cancellable(RpcMethodThreadPolicy::EvmCall, "trace_filter", range, trace_filter);
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        "trace_replayTransaction",
        MINED_TX_READ,
        trace_replay_transaction,
    );
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        "trace_replayBlockTransactions",
        block_read_at_param(0),
        trace_replay_block_transactions,
    );
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        "trace_call",
        state_read_at_param(2),
        trace_call,
    );
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        "trace_callMany",
        RpcMethodProperties { param_list_limits: &[TRACED_CALL_LIMIT], ..state_read_at_param(1) },
        trace_call_many,
    );
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        "trace_rawTransaction",
        state_read_at_param(2),
        trace_raw_transaction,
    );
}

/// Returns the call traces of a transaction, or `None` if no block includes it.
fn transaction_call_traces(
    api: &RpcApi,
    hash: &B256,
    cancel: &CancelToken,
) -> RpcResult<Option<Vec<LocalizedTransactionTrace>>> {
    let Some((header, tx)) = api.find_transaction(hash)? else { return Ok(None) };
    let calls =
        BlockCallTracer::new(api, &header, cancel).transaction(tx.index, &tx.transaction)?;
    Ok(Some(localize_traces(calls.traces.iter(), &header, tx.index, &tx.transaction).collect()))
}

/// Serves `trace_get`: returns the call trace of a transaction at a trace address.
fn trace_get(
    api: &RpcApi,
    (hash, trace_address): (B256, Vec<Index>),
    cancel: &CancelToken,
) -> RpcResult<Option<LocalizedTransactionTrace>> {
    let trace_address: Vec<usize> = trace_address.into_iter().map(usize::from).collect();
    let calls = transaction_call_traces(api, &hash, cancel)?.unwrap_or_default();
    Ok(calls.into_iter().find(|call| call.trace.trace_address == trace_address))
}

/// The parameter of `trace_filter`: a block range, and the addresses whose calls are selected.
/// Unlike alloy's filter, it accepts block tags.
#[derive(Deserialize)]
// `expecting` fixes the text that clients see in decoding errors.
#[serde(rename_all = "camelCase", expecting = "struct Filter")]
struct TraceFilterParam {
    from_block: Option<DecimalNumberOrBlockTag>,
    to_block: Option<DecimalNumberOrBlockTag>,
    #[serde(flatten)]
    rest: TraceFilter,
}

/// A bound of the block range of `trace_filter`: a decimal number, or a hex number or tag.
#[derive(Clone, Copy, Deserialize)]
// `expecting` fixes the text that clients see in decoding errors.
#[serde(untagged, expecting = "data did not match any variant of untagged enum NumberOrTag")]
enum DecimalNumberOrBlockTag {
    Number(u64),
    Tag(BlockNumberOrTag),
}

impl From<DecimalNumberOrBlockTag> for BlockNumberOrTag {
    fn from(block: DecimalNumberOrBlockTag) -> Self {
        match block {
            DecimalNumberOrBlockTag::Number(number) => Self::Number(number),
            DecimalNumberOrBlockTag::Tag(tag) => tag,
        }
    }
}

/// Serves `trace_filter`: scans a block range until enough calls match or the request times out.
fn trace_filter(
    api: &RpcApi,
    (filter,): (TraceFilterParam,),
    cancel: &CancelToken,
) -> RpcResult<Vec<LocalizedTransactionTrace>> {
    let TraceFilterParam { from_block, to_block, rest: filter } = filter;
    let from = match from_block {
        Some(block) => block.into(),
        None if api.rules.traces_from_first_block => BlockNumberOrTag::Earliest,
        None => BlockNumberOrTag::Latest,
    };
    let range = api.resolve_block_range(from, to_block.map(Into::into).unwrap_or_default())?;
    check_block_range(&range)?;

    let matcher = filter.matcher();
    let is_wanted = |call: &TransactionTrace| matcher.matches(call);
    let mut skip_count = filter.after.unwrap_or(0) as usize;
    let count = filter.count.map_or(usize::MAX, |count| count as usize);
    let mut found = Vec::new();
    let needs_sender = !filter.from_address.is_empty()
        && (filter.to_address.is_empty() || filter.mode == TraceFilterMode::Intersection);
    let mut scan = (needs_sender && api.fork_backend().is_none())
        .then(|| TraceFilterSenderScan::new(api, &filter.from_address, cancel));
    let mut blocks = range.from..range.stored_blocks().end() + 1;
    let mut pending = range.pending.clone();
    while found.len() < count {
        if let Some(scan) = &mut scan
            && !blocks.is_empty()
        {
            blocks.start = scan.next_candidate_block(blocks.clone());
        }
        if cancel.should_stop() {
            return Err(evm_timeout_error());
        }

        let calls = if let Some(number) = blocks.next() {
            let Some(block) = api.store.block(number)? else { continue };
            match scan.as_mut().and_then(|scan| scan.candidate_transactions(&block)) {
                // A transaction that is traced alone runs twice.
                Some(indices) if 2 * indices.len() < block.transactions.len() => {
                    call_traces_at_indices(api, &block, &indices, &is_wanted, cancel)?
                }
                _ => matching_call_traces(api, &block, &is_wanted, cancel)?,
            }
        } else if let Some(block) = pending.take() {
            matching_call_traces(api, &block, &is_wanted, cancel)?
        } else {
            break;
        };
        let mut matching = calls.into_iter();
        skip_count -= matching.by_ref().take(skip_count).count();
        found.extend(matching.take(count - found.len()));
        if found.len() > RPC_TRACE_FILTER_COUNT_MAX && range.to > range.from {
            let text = format!(
                "query exceeds max results {RPC_TRACE_FILTER_COUNT_MAX}, ask for fewer with count"
            );
            return Err(RpcError::invalid_params(text));
        }
    }
    Ok(found)
}

fn trace_replay_transaction(
    api: &RpcApi,
    (transaction_hash, types): (B256, TraceTypeSet),
    cancel: &CancelToken,
) -> RpcResult<Option<TraceResultsWithTransactionHash>> {
    let Some(located) = api.find_transaction(&transaction_hash)? else { return Ok(None) };
    let full_trace = reexecute_and_trace_transaction(api, &located, &types, cancel)?;
    Ok(Some(TraceResultsWithTransactionHash { full_trace, transaction_hash }))
}

fn trace_replay_block_transactions(
    api: &RpcApi,
    (id, types): (BlockId, TraceTypeSet),
    cancel: &CancelToken,
) -> RpcResult<Option<Vec<TraceResultsWithTransactionHash>>> {
    let Some(block) = api.block(id)? else { return Ok(None) };
    let results = reexecute_and_trace_block(api, &block, &types, cancel)?;
    let hashes = block.transactions.iter().map(|tx| *tx.tx_hash());
    let named = results.into_iter().zip(hashes).map(|(full_trace, transaction_hash)| {
        TraceResultsWithTransactionHash { full_trace, transaction_hash }
    });
    Ok(Some(named.collect()))
}

/// Serves `trace_call`: executes a call and returns the requested trace types.
pub fn trace_call(
    api: &RpcApi,
    (request, types, block, state_overrides, block_overrides): (
        TransactionArgs,
        TraceTypeSet,
        Option<BlockId>,
        Option<StateOverrides>,
        Option<BlockOverrides>,
    ),
    cancel: &CancelToken,
) -> RpcResult<TraceResults> {
    let overrides = (state_overrides, block_overrides);
    let mut simulation =
        CallSimulation::at_block(api, block.unwrap_or_default(), overrides, cancel)?;
    let tx = simulation.build_tx_env(request.into_call_request(cancel)?)?;
    Ok(trace_with_parity_tracer(&mut simulation, &tx, &types, &mut TraceBudget::default())?.0)
}

/// Traces calls in sequence, each on the state left by the previous ones.
fn trace_call_many(
    api: &RpcApi,
    (calls, block): (LazyParamList<(TransactionArgs, TraceTypeSet)>, Option<BlockId>),
    cancel: &CancelToken,
) -> RpcResult<Vec<Box<RawValue>>> {
    let bytes_max = api.rules.response_bytes_max as usize;
    let mut simulation =
        CallSimulation::at_block(api, block.unwrap_or_default(), (None, None), cancel)?;
    let mut traces = Vec::new();
    let mut budget = TraceBudget::default();
    let env = simulation.env.clone();
    let mut bytes = 0;
    calls.try_for_each(|call| {
        let (request, types) = call;
        // Restore the environment, because a call without a gas price sets the base fee to zero.
        simulation.env = env.clone();
        let tx = simulation.build_tx_env(request.into_call_request(cancel)?)?;
        let (results, changed) =
            trace_with_parity_tracer(&mut simulation, &tx, &types, &mut budget)?;
        simulation.state.commit(changed);
        let encoded = to_raw_json(&results)?;
        bytes += encoded.get().len();
        if bytes > bytes_max {
            return Err(RpcError::response_too_large(bytes_max));
        }
        traces.push(encoded);
        Ok(())
    })?;
    Ok(traces)
}

/// Traces a signed transaction without submitting it.
fn trace_raw_transaction(
    api: &RpcApi,
    (raw, types, block): (Bytes, TraceTypeSet, Option<BlockId>),
    cancel: &CancelToken,
) -> RpcResult<TraceResults> {
    let tx = decode_transaction(&raw)?;
    let mut simulation =
        CallSimulation::at_block(api, block.unwrap_or_default(), (None, None), cancel)?;
    Ok(trace_with_parity_tracer(
        &mut simulation,
        &tx_env_of(&tx),
        &types,
        &mut TraceBudget::default(),
    )?
    .0)
}

/// Returns the call traces of all transactions of a block, followed by its reward traces.
pub(crate) fn block_call_traces(
    api: &RpcApi,
    block: &SealedBlock,
    cancel: &CancelToken,
) -> RpcResult<Vec<LocalizedTransactionTrace>> {
    matching_call_traces(api, block, &|_| true, cancel)
}

/// Returns those of [`block_call_traces`] for which `is_wanted` holds.
fn matching_call_traces(
    api: &RpcApi,
    block: &SealedBlock,
    is_wanted: &dyn Fn(&TransactionTrace) -> bool,
    cancel: &CancelToken,
) -> RpcResult<Vec<LocalizedTransactionTrace>> {
    let mut found = Vec::new();
    let traced = BlockCallTracer::new(api, &block.header, cancel).block(block)?;
    for (index, (calls, tx)) in traced.iter().zip(&block.transactions).enumerate() {
        let wanted = calls.traces.iter().filter(|call| is_wanted(call));
        found.extend(localize_traces(wanted, &block.header, index, tx));
    }
    let num_hash = BlockNumHash { number: block.number(), hash: block.hash() };
    let rewards = reward_actions(&api.chain_spec(), block);
    let rewards = rewards.map(|reward| reward.into_localized_trace(num_hash));
    found.extend(rewards.filter(|reward| is_wanted(&reward.trace)));
    Ok(found)
}

/// Returns the wanted call traces of the transactions at `indices` of a block.
fn call_traces_at_indices(
    api: &RpcApi,
    block: &SealedBlock,
    indices: &[usize],
    is_wanted: &dyn Fn(&TransactionTrace) -> bool,
    cancel: &CancelToken,
) -> RpcResult<Vec<LocalizedTransactionTrace>> {
    let mut found = Vec::new();
    let mut tracer = BlockCallTracer::new(api, &block.header, cancel);
    for &index in indices {
        let tx = &block.transactions[index];
        let calls = tracer.transaction(index, tx)?;
        let wanted = calls.traces.iter().filter(|call| is_wanted(call));
        found.extend(localize_traces(wanted, &block.header, index, tx));
    }
    Ok(found)
}

/// Re-executes a transaction of the chain and returns the requested trace types.
fn reexecute_and_trace_transaction(
    api: &RpcApi,
    located: &LocatedTransaction,
    types: &TraceTypeSet,
    cancel: &CancelToken,
) -> RpcResult<TraceResults> {
    let (header, included) = located;
    let mut simulation = state_before_transaction(api, header, included.index, cancel)?;
    let tx = tx_env_of(&included.transaction);
    Ok(trace_with_parity_tracer(&mut simulation, &tx, types, &mut TraceBudget::default())?.0)
}

/// Re-executes a block and returns the requested trace types for each transaction.
fn reexecute_and_trace_block(
    api: &RpcApi,
    block: &SealedBlock,
    types: &TraceTypeSet,
    cancel: &CancelToken,
) -> RpcResult<Vec<TraceResults>> {
    let mut traces = Vec::with_capacity(block.transactions.len());
    if block.transactions.is_empty() {
        return Ok(traces);
    }
    let mut simulation = state_before_block(api, &block.header, cancel)?;
    let mut budget = TraceBudget::default();
    for tx in &block.transactions {
        let (results, changed) =
            trace_with_parity_tracer(&mut simulation, &tx_env_of(tx), types, &mut budget)?;
        simulation.state.commit(changed);
        traces.push(results);
    }
    Ok(traces)
}

/// Runs a transaction and returns the requested trace types along with its state changes.
fn trace_with_parity_tracer(
    simulation: &mut CallSimulation<'_>,
    tx: &TxEnv,
    types: &TraceTypeSet,
    budget: &mut TraceBudget,
) -> RpcResult<(TraceResults, EvmState)> {
    let config = TracingInspectorConfig::from_parity_config(types);
    let tracer = TracingInspector::new(config).with_limits(budget.tracer_limits());
    let (tracer, executed) = if config.record_steps {
        run_with_tracer(simulation, tx, tracer, Some(&mut budget.steps_left))?
    } else {
        run_with_call_tracer(simulation, tx, tracer)?
    };
    budget.deduct_recorded_bytes(&tracer);
    let results = tracer
        .into_parity_builder()
        .into_trace_results_with_state(&executed, types, &simulation.state)
        .map_err(RpcError::server)?;
    Ok((results, executed.state))
}

fn localize_traces<'a>(
    calls: impl Iterator<Item = &'a TransactionTrace>,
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
    calls.cloned().map(move |trace| LocalizedTransactionTrace { trace, ..template })
}

/// Returns the rewards of a block: that of its fee recipient first, then those of its ommers.
fn reward_actions<'a>(
    spec: &ChainSpec,
    block: &'a SealedBlock,
) -> impl Iterator<Item = RewardAction> + use<'a> {
    let number = block.number();
    let base = match spec.fixed_block_reward(&block.header) {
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
pub(crate) fn block_reward_amounts<'a>(
    spec: &ChainSpec,
    block: &'a SealedBlock,
) -> impl Iterator<Item = (RewardType, U256)> + use<'a> {
    reward_actions(spec, block).map(|reward| (reward.reward_type, reward.value))
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_consensus::Sealable;
    use blockraft_primitives::fixture_network_config;

    #[test]
    fn parity_traces_include_proof_of_work_rewards() {
        let spec = ChainSpec::new(&fixture_network_config("Frontier", 1).unwrap()).unwrap();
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
