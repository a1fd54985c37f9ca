//! The `debug_trace…` methods, which execute transactions and calls under geth's tracers.

use super::{
    TraceBudget, env_of, erc7562, frames,
    options::{TracedCallOptions, TracerOptions},
    prestate,
    script::{ScriptError, Scripts, TracerScript},
    state_before_block, state_before_transaction, state_inside_block,
    struct_logs::StructLogs,
    timeout::Timeouts,
    watch,
};
use crate::{
    context::{api::Api, workers::CancelToken},
    error::{RpcError, RpcResult},
    methods::{
        declaration::{BlockParam, ForkRoute, MINED_TRANSACTION, block_at, read_of},
        eth::{
            call_many::{BUNDLES, BundleList, Bundles},
            evm::Simulation,
        },
        module::{Module, Run, raw_json},
        request::TransactionArgs,
    },
};
use alloy_eips::BlockId;
use alloy_primitives::B256;
use alloy_rpc_types_eth::StateContext;
use alloy_rpc_types_trace::geth::{
    FlatCallConfig, GethDebugBuiltInTracerType as BuiltIn, GethDebugTracerType,
    GethDebugTracingOptions, GethTrace,
};
use blockraft_primitives::{SealedBlock, Transaction};
use revm::{
    DatabaseCommit,
    context::{TxEnv, result::ResultAndState},
    inspector::NoOpInspector,
};
use revm_inspectors::tracing::{DebugInspector, TracingInspector, TransactionContext};
use serde::Serialize;
use serde_json::value::RawValue;
use std::{collections::BTreeMap, sync::Arc};

pub(super) fn register(module: &mut Module) {
    let call = read_of(BlockParam::At(1), ForkRoute::StateOrPosition(2, "txIndex"));
    module.add_cancellable(
        Run::Trace,
        "debug_traceTransaction",
        MINED_TRANSACTION,
        trace_transaction,
    );
    module.add_cancellable(
        Run::Trace,
        ["debug_traceBlockByNumber", "debug_traceBlockByHash"],
        block_at(0),
        trace_block,
    );
    module.add_cancellable(Run::Trace, "debug_traceCall", call, trace_call);
    module.add_cancellable(Run::Trace, "debug_traceCallMany", BUNDLES, trace_call_many);
}

/// A trace, encoded as the JSON that the client receives.
type Trace = Box<RawValue>;

/// The trace of one of a block's transactions.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NamedTrace {
    tx_hash: B256,
    #[serde(skip_serializing_if = "Option::is_none")]
    result: Option<Trace>,
    /// The failure of a script. As in geth, it does not affect the block's other transactions.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

/// The resources that the traces of one request share.
struct Session {
    budget: TraceBudget,
    scripts: Scripts,
    timeouts: Timeouts,
}

impl Session {
    fn start(
        api: &Api,
        options: &GethDebugTracingOptions,
        cancel: &CancelToken,
    ) -> RpcResult<Self> {
        let timeouts = Timeouts::start(api, options, cancel)?;
        Ok(Self { budget: TraceBudget::default(), scripts: Scripts::new(api), timeouts })
    }
}

fn trace_transaction(
    api: &Api,
    (hash, TracerOptions(options)): (B256, TracerOptions),
    cancel: &CancelToken,
) -> RpcResult<Trace> {
    let located = api.locate(&hash)?;
    let (header, included) = located.ok_or_else(|| RpcError::server("transaction not found"))?;
    let mut session = Session::start(api, &options, cancel)?;
    let mut simulation = state_before_transaction(api, &header, included.index, cancel)?;
    let position = TxPosition::new(
        header.hash(),
        included.index,
        &included.transaction,
        included.first_log_index,
    );
    let tx = env_of(&included.transaction);
    trace(&mut simulation, tx, position, options, &mut session)?.0.map_err(RpcError::server)
}

fn trace_block(
    api: &Api,
    (id, TracerOptions(options)): (BlockId, TracerOptions),
    cancel: &CancelToken,
) -> RpcResult<Vec<NamedTrace>> {
    let block = api.block(id)?.ok_or_else(|| RpcError::server("block not found"))?;
    trace_transactions(api, &block, options, cancel)
}

/// Traces each transaction of a block. Only the block's parent needs to be in the chain.
pub(super) fn trace_transactions(
    api: &Api,
    block: &Arc<SealedBlock>,
    options: GethDebugTracingOptions,
    cancel: &CancelToken,
) -> RpcResult<Vec<NamedTrace>> {
    let mut session = Session::start(api, &options, cancel)?;
    let mut simulation = state_before_block(api, &block.header, cancel)?;
    let mut traces = Vec::with_capacity(block.transactions.len());
    let mut log_count = 0;
    for (index, tx) in block.transactions.iter().enumerate() {
        let position = TxPosition::new(block.hash(), index, tx, log_count);
        let (result, executed) =
            trace(&mut simulation, env_of(tx), position, options.clone(), &mut session)?;
        log_count += executed.result.logs().len();
        simulation.state.commit(executed.state);
        let error = result.as_ref().err().map(ToString::to_string);
        traces.push(NamedTrace { result: result.ok(), error, tx_hash: *tx.tx_hash() });
    }
    Ok(traces)
}

fn trace_call(
    api: &Api,
    (request, block, options): (TransactionArgs, Option<BlockId>, TracedCallOptions),
    cancel: &CancelToken,
) -> RpcResult<Trace> {
    let TracedCallOptions { tracer: options, environment } = options;
    let overrides = (environment.state_overrides, environment.block_overrides);
    let mut session = Session::start(api, &options, cancel)?;
    let block = block.unwrap_or_default();
    let mut simulation = match environment.tx_index {
        Some(index) => state_inside_block(api, block, index as usize, overrides, cancel)?,
        None => Simulation::at(api, block, overrides, cancel)?,
    };
    let tx = simulation.transaction(request.resolve()?)?;
    trace(&mut simulation, tx, TxPosition::default(), options, &mut session)?
        .0
        .map_err(RpcError::server)
}

/// Traces calls in sequence, each on the state left by the previous ones. Returns one list of
/// traces for each bundle.
fn trace_call_many(
    api: &Api,
    (bundles, context, options): (BundleList, Option<StateContext>, TracedCallOptions),
    cancel: &CancelToken,
) -> RpcResult<Vec<Vec<Trace>>> {
    let TracedCallOptions { tracer: options, environment } = options;
    let overrides = (environment.state_overrides, environment.block_overrides);
    let mut session = Session::start(api, &options, cancel)?;
    Bundles::prepare(api, bundles, context, overrides, cancel)?.run(|simulation, tx| {
        let options = options.clone();
        let (trace, executed) =
            trace(simulation, tx, TxPosition::default(), options, &mut session)?;
        simulation.state.commit(executed.state);
        trace.map_err(RpcError::server)
    })
}

/// The position of a traced transaction in its block. The default stands for a call, which is in no
/// block.
#[derive(Clone, Copy, Debug, Default)]
struct TxPosition {
    context: TransactionContext,
    /// Number of logs that precede the transaction in its block.
    first_log: u64,
}

impl TxPosition {
    fn new(block_hash: B256, index: usize, tx: &Transaction, first_log: usize) -> Self {
        let context = TransactionContext {
            block_hash: Some(block_hash),
            tx_index: Some(index),
            tx_hash: Some(*tx.tx_hash()),
        };
        Self { context, first_log: first_log as u64 }
    }
}

/// Runs a transaction with the requested tracer. Returns the trace or the failure of its script,
/// and the execution result.
fn trace(
    simulation: &mut Simulation<'_>,
    tx: TxEnv,
    position: TxPosition,
    options: GethDebugTracingOptions,
    session: &mut Session,
) -> RpcResult<(Result<Trace, ScriptError>, ResultAndState)> {
    let Session { budget, scripts, timeouts } = &mut *session;
    let (trace, executed) = match &options.tracer {
        Some(GethDebugTracerType::BuiltInTracer(BuiltIn::MuxTracer)) => {
            trace_with_each(simulation, tx, position, options, session)?
        }
        Some(GethDebugTracerType::JsTracer(code)) if !code.is_empty() => {
            // A JavaScript tracer is an object literal, so text without a brace is an unknown
            // tracer name.
            if !code.contains('{') {
                return Err(RpcError::invalid_params(format!("unknown tracer: {code}")));
            }
            let (_, executed) =
                timeouts.limit_transaction(|| watch(simulation, &tx, NoOpInspector, None))?;
            let script = TracerScript { code, config: &options.tracer_config.0 };
            let result = scripts.trace(simulation, &tx, position.context, script, timeouts)?;
            return Ok((result, executed));
        }
        _ => timeouts
            .limit_transaction(|| trace_natively(simulation, tx, position, options, budget))?,
    };
    Ok((Ok(trace), executed))
}

/// Runs a transaction with a single tracer that is not a script.
fn trace_natively(
    simulation: &mut Simulation<'_>,
    tx: TxEnv,
    position: TxPosition,
    options: GethDebugTracingOptions,
    budget: &mut TraceBudget,
) -> RpcResult<(Trace, ResultAndState)> {
    match &options.tracer {
        Some(GethDebugTracerType::BuiltInTracer(BuiltIn::Erc7562Tracer)) => {
            erc7562::trace(simulation, &tx, position.first_log, options.tracer_config, budget)
        }
        Some(tracer) if !tracer.as_str().is_empty() => {
            let (trace, executed) = trace_built_in(simulation, &tx, position, options, budget)?;
            Ok((raw_json(&trace)?, executed))
        }
        _ => {
            let tracer = StructLogs::new(options.config, budget.text);
            let (tracer, executed) = watch(simulation, &tx, tracer, None)?;
            if tracer.is_overfull() {
                let text = "the trace is longer than an answer: ask for fewer steps with `limit`, or choose a tracer that does not keep them all";
                return Err(RpcError::server(text));
            }
            let (trace, length) = tracer
                .finish(&executed.result, simulation.env.cfg_env.spec)
                .map_err(RpcError::internal)?;
            budget.text -= length;
            Ok((trace, executed))
        }
    }
}

/// Runs a transaction once under each tracer of a `muxTracer`, so that each gives the trace that it
/// gives alone.
fn trace_with_each(
    simulation: &mut Simulation<'_>,
    tx: TxEnv,
    position: TxPosition,
    options: GethDebugTracingOptions,
    session: &mut Session,
) -> RpcResult<(Trace, ResultAndState)> {
    let tracers = options.tracer_config.into_mux_config().map_err(RpcError::invalid_params)?;
    let mut traces = BTreeMap::new();
    let mut last_run = None;
    for (tracer, config) in tracers.0 {
        let name = tracer.as_str().to_owned();
        let tracer = Some(tracer);
        let tracer_config = config.unwrap_or_default();
        let options = GethDebugTracingOptions { tracer, tracer_config, ..Default::default() };
        let (trace, executed) = trace(simulation, tx.clone(), position, options, session)?;
        traces.insert(name, trace.map_err(RpcError::server)?);
        last_run = Some(executed);
    }
    let executed = match last_run {
        Some(executed) => executed,
        None => watch(simulation, &tx, NoOpInspector, None)?.1,
    };
    Ok((raw_json(&traces)?, executed))
}

/// Runs a transaction under one of revm-inspectors' tracers.
fn trace_built_in(
    simulation: &mut Simulation<'_>,
    tx: &TxEnv,
    position: TxPosition,
    options: GethDebugTracingOptions,
    budget: &mut TraceBudget,
) -> RpcResult<(GethTrace, ResultAndState)> {
    let config = options.tracer_config.clone();
    let mut tracer = DebugInspector::new(options).map_err(RpcError::invalid_params)?;
    if let Some(recorder) = recorder(&mut tracer) {
        *recorder = std::mem::take(recorder).with_limits(budget.limits());
        // revm-inspectors would not hide the same calls as geth.
        recorder.config_mut().exclude_precompile_calls = false;
    }
    let (mut tracer, executed) = watch(simulation, tx, tracer, None)?;
    if let Some(recorder) = recorder(&mut tracer) {
        budget.note(recorder);
    }
    if let DebugInspector::CallTracer(recorder, config) = &mut tracer {
        frames::keep_receipt_logs(recorder.traces_mut().nodes_mut(), config, position.first_log);
    }
    let mut flat = FlatCallConfig::default();
    if let DebugInspector::FlatCallTracer(recorder) = &mut tracer {
        flat = config.clone().into_flat_call_config().map_err(RpcError::invalid_params)?;
        recorder.set_transaction_gas_used(executed.result.tx_gas_used());
        if flat.include_precompiles != Some(true) {
            let nodes = recorder.traces_mut().nodes_mut();
            frames::hide_precompiles(nodes, simulation.env.cfg_env.spec);
        }
    }
    let Simulation { state, env, .. } = simulation;
    let trace = tracer
        .get_result(Some(position.context), tx, &env.block_env, &executed, state)
        .map_err(RpcError::server)?;
    let nodes = recorder(&mut tracer).map_or(&[][..], |recorder| recorder.traces().nodes());
    let trace = match trace {
        GethTrace::PreStateTracer(frame) => {
            prestate::Options::new(&config)?.complete(frame, &executed.state, state)?
        }
        GethTrace::FlatCallTracer(mut calls) if flat.convert_parity_errors != Some(true) => {
            frames::use_geth_errors(&mut calls, nodes);
            GethTrace::FlatCallTracer(calls)
        }
        trace => trace,
    };
    Ok((trace, executed))
}

/// Returns the inspector that copies memory and input, if the tracer has one.
fn recorder(tracer: &mut DebugInspector) -> Option<&mut TracingInspector> {
    match tracer {
        DebugInspector::CallTracer(recorder, _)
        | DebugInspector::PreStateTracer(recorder, _)
        | DebugInspector::FlatCallTracer(recorder) => Some(recorder),
        _ => None,
    }
}
