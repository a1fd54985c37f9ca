//! `debug_trace…`: one of geth's tracers watches.

use super::{
    TraceBudget, env_of, prestate, state_before_block, state_before_transaction,
    state_inside_block, struct_logs::StructLogs, watch,
};
use crate::{
    api::Api,
    args::Args,
    errors::{INTERNAL, RpcError, RpcResult},
    eth::{call_many::Bundles, evm::Simulation},
    registry::{Registry, raw_json},
    workers::CancelToken,
};
use alloy_eips::BlockId;
use alloy_primitives::B256;
use alloy_rpc_types_eth::TransactionRequest;
use alloy_rpc_types_trace::geth::{
    CallFrame, GethDebugBuiltInTracerType as BuiltIn, GethDebugTracerType,
    GethDebugTracingCallOptions, GethDebugTracingOptions, GethTrace,
};
use blockraft_primitives::SealedBlock;
use revm::{
    DatabaseCommit,
    context::{TxEnv, result::ResultAndState},
    inspector::NoOpInspector,
};
use revm_inspectors::tracing::{DebugInspector, TracingInspector, TransactionContext};
use serde::Serialize;
use serde_json::{Value, value::RawValue};
use std::sync::Arc;

pub(super) fn register(registry: &mut Registry) {
    registry.call("debug_traceTransaction", 2, trace_transaction);
    registry.call("debug_traceBlockByNumber", 2, trace_block);
    registry.call("debug_traceBlockByHash", 2, trace_block);
    registry.call("debug_traceCall", 3, trace_call);
    registry.call("debug_traceCallMany", 3, trace_call_many);
}

/// A trace as its client gets it.
type Trace = Box<RawValue>;

/// The trace of one of a block's transactions.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NamedTrace {
    tx_hash: B256,
    result: Trace,
}

fn trace_transaction(api: &Api, args: &Args, cancel: &CancelToken) -> RpcResult<Trace> {
    let located = api.locate(&args.required(0)?)?;
    let (block, index) = located.ok_or_else(|| RpcError::server("transaction not found"))?;
    let options = args.optional(1)?.unwrap_or_default();
    let mut simulation = state_before_transaction(api, &block, index, cancel)?;
    let position = TxPosition::new(&block, index, block.first_log_index(index));
    let tx = env_of(&block.transactions[index]);
    Ok(trace(&mut simulation, tx, position, options, &mut TraceBudget::with_scripts(api))?.0)
}

fn trace_block(api: &Api, args: &Args, cancel: &CancelToken) -> RpcResult<Vec<NamedTrace>> {
    let id: BlockId = args.required(0)?;
    let block = api.block(id)?.ok_or_else(|| RpcError::server("block not found"))?;
    trace_transactions(api, &block, args.optional(1)?.unwrap_or_default(), cancel)
}

/// A trace for each transaction of a block, which need not be in the chain: its parent is.
pub(super) fn trace_transactions(
    api: &Api,
    block: &Arc<SealedBlock>,
    options: GethDebugTracingOptions,
    cancel: &CancelToken,
) -> RpcResult<Vec<NamedTrace>> {
    let mut simulation = state_before_block(api, block, cancel)?;
    let (mut traces, mut room) =
        (Vec::with_capacity(block.transactions.len()), TraceBudget::with_scripts(api));
    let mut log_count = 0;
    for (index, tx) in block.transactions.iter().enumerate() {
        let position = TxPosition::new(block, index, log_count);
        let (result, ran) =
            trace(&mut simulation, env_of(tx), position, options.clone(), &mut room)?;
        log_count += ran.result.logs().len();
        simulation.state.commit(ran.state);
        traces.push(NamedTrace { result, tx_hash: *tx.tx_hash() });
    }
    Ok(traces)
}

fn trace_call(api: &Api, args: &Args, cancel: &CancelToken) -> RpcResult<Trace> {
    let request: TransactionRequest = args.required(0)?;
    let options: GethDebugTracingCallOptions = args.optional(2)?.unwrap_or_default();
    let overrides = (options.state_overrides, options.block_overrides);
    let block = args.block(1)?;
    let mut simulation = match options.tx_index {
        Some(index) => state_inside_block(api, block, index as usize, overrides, cancel)?,
        None => Simulation::at(api, block, overrides, cancel)?,
    };
    let tx = simulation.transaction(request)?;
    let options = options.tracing_options;
    Ok(trace(
        &mut simulation,
        tx,
        TxPosition::default(),
        options,
        &mut TraceBudget::with_scripts(api),
    )?
    .0)
}

/// Each call finds what those before it left; one list of traces for each bundle.
fn trace_call_many(api: &Api, args: &Args, cancel: &CancelToken) -> RpcResult<Vec<Vec<Trace>>> {
    let options: GethDebugTracingCallOptions = args.optional(2)?.unwrap_or_default();
    let overrides = (options.state_overrides, options.block_overrides);
    let mut room = TraceBudget::with_scripts(api);
    Bundles::prepare(api, args, overrides, cancel)?.run(|simulation, tx| {
        let options = options.tracing_options.clone();
        let (trace, ran) = trace(simulation, tx, TxPosition::default(), options, &mut room)?;
        simulation.state.commit(ran.state);
        Ok(trace)
    })
}

/// The position of a transaction.
#[derive(Debug, Default)]
struct TxPosition {
    context: TransactionContext,
    /// Logs of the block before it.
    first_log: u64,
}

impl TxPosition {
    fn new(block: &SealedBlock, index: usize, first_log: usize) -> Self {
        let context = TransactionContext {
            block_hash: Some(block.hash()),
            tx_index: Some(index),
            tx_hash: Some(*block.transactions[index].tx_hash()),
        };
        Self { context, first_log: first_log as u64 }
    }
}

/// Runs a transaction under the tracer that is asked for; also returns what became of it.
fn trace(
    simulation: &mut Simulation<'_>,
    tx: TxEnv,
    position: TxPosition,
    options: GethDebugTracingOptions,
    room: &mut TraceBudget,
) -> RpcResult<(Trace, ResultAndState)> {
    let options = check_options(options)?;
    match &options.tracer {
        Some(GethDebugTracerType::JsTracer(code)) if !code.is_empty() => {
            let (_, ran) = watch(simulation, &tx, NoOpInspector, None)?;
            let script = (&**code, &options.tracer_config.0);
            let result = room.scripts.trace(simulation, &tx, position.context, script)?;
            Ok((raw_json(&result)?, ran))
        }
        Some(tracer) if !tracer.as_str().is_empty() => {
            let (trace, ran) = trace_built_in(simulation, &tx, position, options, room)?;
            Ok((raw_json(&trace)?, ran))
        }
        _ => {
            let tracer = StructLogs::new(options.config, room.text);
            let (tracer, ran) = watch(simulation, &tx, tracer, None)?;
            if tracer.is_overfull() {
                let text = "the trace is longer than an answer: ask for fewer steps with `limit`, or choose a tracer that does not keep them all";
                return Err(RpcError::server(text));
            }
            let (trace, length) = tracer
                .finish(&ran.result, simulation.env.cfg_env.spec)
                .map_err(|error| RpcError::new(INTERNAL, error.to_string()))?;
            room.text -= length;
            Ok((trace, ran))
        }
    }
}

/// The same with one of the library's tracers.
fn trace_built_in(
    simulation: &mut Simulation<'_>,
    tx: &TxEnv,
    position: TxPosition,
    options: GethDebugTracingOptions,
    room: &mut TraceBudget,
) -> RpcResult<(GethTrace, ResultAndState)> {
    let config = options.tracer_config.clone();
    let mut tracer = DebugInspector::new(options)
        .map_err(|error| RpcError::invalid_params(error.to_string()))?;
    if let Some(recorder) = recorder(&mut tracer) {
        *recorder = std::mem::take(recorder).with_limits(room.limits());
    }
    let (mut tracer, ran) = watch(simulation, tx, tracer, None)?;
    if let Some(recorder) = recorder(&mut tracer) {
        room.note(recorder);
    }
    if let DebugInspector::FlatCallTracer(recorder) = &mut tracer {
        recorder.set_transaction_gas_used(ran.result.tx_gas_used());
    }
    let Simulation { state, env, .. } = simulation;
    let trace = tracer
        .get_result(Some(position.context), tx, &env.block_env, &ran, state)
        .map_err(|error| RpcError::server(error.to_string()))?;
    let trace = match trace {
        GethTrace::PreStateTracer(frame) => {
            prestate::Options::new(&config)?.complete(frame, &ran.state, state)?
        }
        GethTrace::CallTracer(mut frame) => {
            count_logs_from(&mut frame, position.first_log);
            GethTrace::CallTracer(frame)
        }
        trace => trace,
    };
    Ok((trace, ran))
}

/// Names a tracer that does not exist, and gives those of a `muxTracer` the settings that the library asks for.
fn check_options(mut options: GethDebugTracingOptions) -> RpcResult<GethDebugTracingOptions> {
    match &options.tracer {
        // JavaScript is an object, a name is none.
        Some(GethDebugTracerType::JsTracer(code)) if !code.is_empty() && !code.contains('{') => {
            return Err(RpcError::invalid_params(format!("unknown tracer: {code}")));
        }
        Some(GethDebugTracerType::BuiltInTracer(BuiltIn::MuxTracer)) => {
            if let Value::Object(tracers) = &mut options.tracer_config.0 {
                for (name, settings) in tracers {
                    let takes_none = ["4byteTracer", "noopTracer"].contains(&name.as_str());
                    let is_empty = settings.as_object().is_none_or(|settings| settings.is_empty());
                    if is_empty {
                        *settings = if takes_none { Value::Null } else { serde_json::json!({}) };
                    }
                }
            }
        }
        _ => {}
    }
    Ok(options)
}

/// What copies memory and input, in tracers that do.
fn recorder(tracer: &mut DebugInspector) -> Option<&mut TracingInspector> {
    match tracer {
        DebugInspector::CallTracer(recorder, _)
        | DebugInspector::PreStateTracer(recorder, _)
        | DebugInspector::FlatCallTracer(recorder)
        | DebugInspector::Erc7562Tracer(recorder, _) => Some(recorder),
        _ => None,
    }
}

/// Counts logs from the block's first, not from the transaction's.
fn count_logs_from(frame: &mut CallFrame, first_log: u64) {
    for log in &mut frame.logs {
        if let Some(index) = &mut log.index {
            *index += first_log;
        }
    }
    for call in &mut frame.calls {
        count_logs_from(call, first_log);
    }
}
