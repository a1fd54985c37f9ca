//! The `debug_trace…` methods, which execute transactions and calls under geth's tracers.

use super::{
    TraceBudget, call_frames, erc7562,
    js_tracer::{JsTracerRunner, ScriptError, TracerScript},
    options::{TracedCallOptions, TracerOptions},
    prestate, run_with_call_tracer, run_with_tracer, state_before_block, state_before_transaction,
    state_inside_block,
    struct_logs::StructLogger,
    timeout::TraceTimeouts,
    tx_env_of,
};
use crate::{
    context::{RpcApi, workers::CancelToken},
    error::{RpcError, RpcResult},
    methods::{
        eth::{
            call_many::{CALL_BUNDLES_DECLARATION, CallBundleList, CallBundleRunner},
            call_simulation::CallSimulation,
        },
        method_metadata::{
            BlockParamLocation, ForkRpcRouting, MINED_TX_READ, block_read_at_param,
            read_with_block_param,
        },
        registry::{MethodRegistry, RpcMethodThreadPolicy},
        transaction_args::TransactionArgs,
    },
    response::to_raw_json,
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

pub(super) fn register(module: &mut MethodRegistry) {
    let call = read_with_block_param(
        BlockParamLocation::Index(1),
        ForkRpcRouting::StateOrTxIndex(2, "txIndex"),
    );
    module.add_cancellable(
        RpcMethodThreadPolicy::Trace,
        "debug_traceTransaction",
        MINED_TX_READ,
        trace_transaction,
    );
    module.add_cancellable(
        RpcMethodThreadPolicy::Trace,
        ["debug_traceBlockByNumber", "debug_traceBlockByHash"],
        block_read_at_param(0),
        trace_block,
    );
    module.add_cancellable(RpcMethodThreadPolicy::Trace, "debug_traceCall", call, trace_call);
    module.add_cancellable(
        RpcMethodThreadPolicy::Trace,
        "debug_traceCallMany",
        CALL_BUNDLES_DECLARATION,
        trace_call_many,
    );
}

/// A trace, encoded as the JSON that the client receives.
type TraceJson = Box<RawValue>;

/// The trace of one of a block's transactions.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct BlockTransactionTrace {
    tx_hash: B256,
    #[serde(skip_serializing_if = "Option::is_none")]
    result: Option<TraceJson>,
    /// The error of a JavaScript tracer. As in geth, it does not affect the block's other
    /// transactions.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

/// The resources that the transaction traces of one `debug_trace*` request share.
struct TraceSession {
    budget: TraceBudget,
    scripts: JsTracerRunner,
    timeouts: TraceTimeouts,
}

impl TraceSession {
    fn start(
        api: &RpcApi,
        options: &GethDebugTracingOptions,
        cancel: &CancelToken,
    ) -> RpcResult<Self> {
        let timeouts = TraceTimeouts::start(api, options, cancel)?;
        Ok(Self { budget: TraceBudget::default(), scripts: JsTracerRunner::new(api), timeouts })
    }
}

fn trace_transaction(
    api: &RpcApi,
    (hash, TracerOptions(options)): (B256, TracerOptions),
    cancel: &CancelToken,
) -> RpcResult<TraceJson> {
    let located = api.find_transaction(&hash)?;
    let (header, included) = located.ok_or_else(|| RpcError::server("transaction not found"))?;
    let mut session = TraceSession::start(api, &options, cancel)?;
    let mut simulation = state_before_transaction(api, &header, included.index, cancel)?;
    let position = TracedTxPosition::new(
        header.hash(),
        included.index,
        &included.transaction,
        included.first_log_index,
    );
    let tx = tx_env_of(&included.transaction);
    trace_with_requested_tracer(&mut simulation, tx, position, options, &mut session)?
        .0
        .map_err(RpcError::server)
}

fn trace_block(
    api: &RpcApi,
    (id, TracerOptions(options)): (BlockId, TracerOptions),
    cancel: &CancelToken,
) -> RpcResult<Vec<BlockTransactionTrace>> {
    let block = api.block(id)?.ok_or_else(|| RpcError::server("block not found"))?;
    trace_block_transactions(api, &block, options, cancel)
}

/// Traces each transaction of a block. Only the block's parent needs to be in the chain.
pub(super) fn trace_block_transactions(
    api: &RpcApi,
    block: &Arc<SealedBlock>,
    options: GethDebugTracingOptions,
    cancel: &CancelToken,
) -> RpcResult<Vec<BlockTransactionTrace>> {
    let mut session = TraceSession::start(api, &options, cancel)?;
    let mut simulation = state_before_block(api, &block.header, cancel)?;
    let mut traces = Vec::with_capacity(block.transactions.len());
    let mut log_count = 0;
    for (index, tx) in block.transactions.iter().enumerate() {
        let position = TracedTxPosition::new(block.hash(), index, tx, log_count);
        let (result, executed) = trace_with_requested_tracer(
            &mut simulation,
            tx_env_of(tx),
            position,
            options.clone(),
            &mut session,
        )?;
        log_count += executed.result.logs().len();
        simulation.state.commit(executed.state);
        let error = result.as_ref().err().map(ToString::to_string);
        traces.push(BlockTransactionTrace { result: result.ok(), error, tx_hash: *tx.tx_hash() });
    }
    Ok(traces)
}

fn trace_call(
    api: &RpcApi,
    (request, block, options): (TransactionArgs, Option<BlockId>, TracedCallOptions),
    cancel: &CancelToken,
) -> RpcResult<TraceJson> {
    let TracedCallOptions { tracer: options, environment } = options;
    let overrides = (environment.state_overrides, environment.block_overrides);
    let mut session = TraceSession::start(api, &options, cancel)?;
    let block = block.unwrap_or_default();
    let mut simulation = match environment.tx_index {
        Some(index) => state_inside_block(api, block, index as usize, overrides, cancel)?,
        None => CallSimulation::at_block(api, block, overrides, cancel)?,
    };
    let tx = simulation.build_tx_env(request.into_call_request(cancel)?)?;
    trace_with_requested_tracer(
        &mut simulation,
        tx,
        TracedTxPosition::default(),
        options,
        &mut session,
    )?
    .0
    .map_err(RpcError::server)
}

/// Traces calls in sequence, each on the state left by the previous ones. Returns one list of
/// traces for each bundle.
fn trace_call_many(
    api: &RpcApi,
    (bundles, context, options): (CallBundleList, Option<StateContext>, TracedCallOptions),
    cancel: &CancelToken,
) -> RpcResult<Vec<Vec<TraceJson>>> {
    let TracedCallOptions { tracer: options, environment } = options;
    let overrides = (environment.state_overrides, environment.block_overrides);
    let mut session = TraceSession::start(api, &options, cancel)?;
    CallBundleRunner::prepare(api, bundles, context, overrides, cancel)?.run(|simulation, tx| {
        let options = options.clone();
        let (trace, executed) = trace_with_requested_tracer(
            simulation,
            tx,
            TracedTxPosition::default(),
            options,
            &mut session,
        )?;
        simulation.state.commit(executed.state);
        trace.map_err(RpcError::server)
    })
}

/// The position of a traced transaction in its block. The default stands for a call, which is in no
/// block.
#[derive(Clone, Copy, Debug, Default)]
struct TracedTxPosition {
    context: TransactionContext,
    /// Number of logs that precede the transaction in its block.
    first_log_index: u64,
}

impl TracedTxPosition {
    fn new(block_hash: B256, index: usize, tx: &Transaction, first_log: usize) -> Self {
        let context = TransactionContext {
            block_hash: Some(block_hash),
            tx_index: Some(index),
            tx_hash: Some(*tx.tx_hash()),
        };
        Self { context, first_log_index: first_log as u64 }
    }
}

/// Runs a transaction with the requested tracer. Returns the trace or the failure of its script,
/// and the execution result.
fn trace_with_requested_tracer(
    simulation: &mut CallSimulation<'_>,
    tx: TxEnv,
    position: TracedTxPosition,
    options: GethDebugTracingOptions,
    session: &mut TraceSession,
) -> RpcResult<(Result<TraceJson, ScriptError>, ResultAndState)> {
    let TraceSession { budget, scripts, timeouts } = &mut *session;
    let (trace, executed) = match &options.tracer {
        Some(GethDebugTracerType::BuiltInTracer(BuiltIn::MuxTracer)) => {
            trace_with_mux_tracer(simulation, tx, position, options, session)?
        }
        Some(GethDebugTracerType::JsTracer(code)) if !code.is_empty() => {
            // A JavaScript tracer is an object literal, so text without a brace is an unknown
            // tracer name.
            if !code.contains('{') {
                return Err(RpcError::invalid_params(format!("unknown tracer: {code}")));
            }
            let (_, executed) = timeouts.run_with_transaction_timeout(|| {
                run_with_call_tracer(simulation, &tx, NoOpInspector)
            })?;
            let script = TracerScript { code, config: &options.tracer_config.0 };
            let result = scripts.trace(simulation, &tx, position.context, script, timeouts)?;
            return Ok((result, executed));
        }
        _ => timeouts.run_with_transaction_timeout(|| {
            trace_with_native_tracer(simulation, tx, position, options, budget)
        })?,
    };
    Ok((Ok(trace), executed))
}

/// Runs a transaction with a single built-in tracer, rather than a JavaScript one.
fn trace_with_native_tracer(
    simulation: &mut CallSimulation<'_>,
    tx: TxEnv,
    position: TracedTxPosition,
    options: GethDebugTracingOptions,
    budget: &mut TraceBudget,
) -> RpcResult<(TraceJson, ResultAndState)> {
    match &options.tracer {
        Some(GethDebugTracerType::BuiltInTracer(BuiltIn::Erc7562Tracer)) => erc7562::trace_erc7562(
            simulation,
            &tx,
            position.first_log_index,
            options.tracer_config,
            budget,
        ),
        Some(tracer) if !tracer.as_str().is_empty() => {
            let (trace, executed) =
                trace_with_debug_inspector(simulation, &tx, position, options, budget)?;
            Ok((to_raw_json(&trace)?, executed))
        }
        _ => {
            let tracer = StructLogger::new(options.config, budget.struct_log_bytes_left);
            let (tracer, executed) = run_with_tracer(simulation, &tx, tracer, None)?;
            if tracer.exceeds_size_limit() {
                let text = "the trace exceeds the response size limit: request fewer steps with \
                            `limit`, or use a tracer that does not record every step, such as \
                            callTracer";
                return Err(RpcError::server(text));
            }
            let (trace, length) = tracer
                .finish(&executed.result, simulation.env.cfg_env.spec)
                .map_err(RpcError::internal)?;
            budget.struct_log_bytes_left -= length;
            Ok((trace, executed))
        }
    }
}

/// Runs a transaction once under each tracer of a `muxTracer`, so that each gives the trace that it
/// gives alone.
fn trace_with_mux_tracer(
    simulation: &mut CallSimulation<'_>,
    tx: TxEnv,
    position: TracedTxPosition,
    options: GethDebugTracingOptions,
    session: &mut TraceSession,
) -> RpcResult<(TraceJson, ResultAndState)> {
    let tracers = options.tracer_config.into_mux_config().map_err(RpcError::invalid_params)?;
    let mut traces = BTreeMap::new();
    let mut last_run = None;
    for (tracer, config) in tracers.0 {
        let name = tracer.as_str().to_owned();
        let tracer = Some(tracer);
        let tracer_config = config.unwrap_or_default();
        let options = GethDebugTracingOptions { tracer, tracer_config, ..Default::default() };
        let (trace, executed) =
            trace_with_requested_tracer(simulation, tx.clone(), position, options, session)?;
        traces.insert(name, trace.map_err(RpcError::server)?);
        last_run = Some(executed);
    }
    let executed = match last_run {
        Some(executed) => executed,
        None => run_with_call_tracer(simulation, &tx, NoOpInspector)?.1,
    };
    Ok((to_raw_json(&traces)?, executed))
}

/// Runs a transaction under one of revm-inspectors' tracers. Those that record instructions have
/// their own implementations here, and never reach this function.
fn trace_with_debug_inspector(
    simulation: &mut CallSimulation<'_>,
    tx: &TxEnv,
    position: TracedTxPosition,
    options: GethDebugTracingOptions,
    budget: &mut TraceBudget,
) -> RpcResult<(GethTrace, ResultAndState)> {
    let config = options.tracer_config.clone();
    let mut tracer = DebugInspector::new(options).map_err(RpcError::invalid_params)?;
    if let Some(recorder) = tracing_inspector_of(&mut tracer) {
        *recorder = std::mem::take(recorder).with_limits(budget.tracer_limits());
        // revm-inspectors would not hide the same calls as geth.
        recorder.config_mut().exclude_precompile_calls = false;
    }
    let (mut tracer, executed) = run_with_call_tracer(simulation, tx, tracer)?;
    if let Some(recorder) = tracing_inspector_of(&mut tracer) {
        budget.deduct_recorded_bytes(recorder);
    }
    if let DebugInspector::CallTracer(recorder, config) = &mut tracer {
        call_frames::retain_receipt_logs(
            recorder.traces_mut().nodes_mut(),
            config,
            position.first_log_index,
        );
    }
    let mut flat = FlatCallConfig::default();
    if let DebugInspector::FlatCallTracer(recorder) = &mut tracer {
        flat = config.clone().into_flat_call_config().map_err(RpcError::invalid_params)?;
        recorder.set_transaction_gas_used(executed.result.tx_gas_used());
        if flat.include_precompiles != Some(true) {
            let nodes = recorder.traces_mut().nodes_mut();
            call_frames::hide_precompile_calls(nodes, simulation.env.cfg_env.spec);
        }
    }
    let CallSimulation { state, env, .. } = simulation;
    let trace = tracer
        .get_result(Some(position.context), tx, &env.block_env, &executed, state)
        .map_err(RpcError::server)?;
    let nodes =
        tracing_inspector_of(&mut tracer).map_or(&[][..], |recorder| recorder.traces().nodes());
    let trace = match trace {
        GethTrace::PreStateTracer(frame) => {
            prestate::PrestateOptions::new(&config)?.to_geth_trace(frame, &executed.state, state)?
        }
        GethTrace::FlatCallTracer(mut calls) if flat.convert_parity_errors != Some(true) => {
            call_frames::replace_errors_with_geth_texts(&mut calls, nodes);
            GethTrace::FlatCallTracer(calls)
        }
        trace => trace,
    };
    Ok((trace, executed))
}

/// Returns the inspector that copies memory and input, if the tracer has one.
fn tracing_inspector_of(tracer: &mut DebugInspector) -> Option<&mut TracingInspector> {
    match tracer {
        DebugInspector::CallTracer(recorder, _)
        | DebugInspector::PreStateTracer(recorder, _)
        | DebugInspector::FlatCallTracer(recorder) => Some(recorder),
        _ => None,
    }
}
