//! The script host: the child process in which JavaScript tracers run.

use super::{
    JsTracerResult, ScriptError, ScriptHostMessage, ScriptTraceJob, memory_error_text,
    parent_process_connection::JsTracerNodeConnection, tracer::ScriptTracer,
};
use crate::methods::{
    eth::call_simulation::apply_precompile_overrides, trace::geth_hooks::GethHookInspector,
};
use alloy_evm::{Evm, EvmEnv, EvmFactory, eth::EthEvmFactory};
use blockraft_primitives::limits::JS_TRACER_MEMORY_BYTES_MAX;
use revm::database::CacheDB;
use rquickjs::{Coerced, Context, Ctx, Runtime};
use serde_json::value::RawValue;
use std::{
    io::{BufRead, Write},
    os::unix::process::parent_id,
};

/// Maximum stack size of a JavaScript tracer, in bytes. A deeper recursion throws a `RangeError`.
const SCRIPT_STACK_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The start of the exception that QuickJS throws when an allocation fails.
const OUT_OF_MEMORY_PREFIX: &str = "InternalError: out of memory";

/// Runs tracer scripts for the connected node until it disconnects. The caller sets the resource
/// limits of the process.
pub fn run_js_tracer_host(input: Box<dyn BufRead>, output: Box<dyn Write>) {
    let node = JsTracerNodeConnection::new(input, output);
    while let Some(job) = node.receive::<ScriptTraceJob>() {
        let message = match run_job(&node, &job) {
            Ok(result) => ScriptHostMessage::Result(result),
            Err(error) => ScriptHostMessage::Failure(error),
        };
        if node.send(&message).is_err() {
            return;
        }
    }
}

/// Traces one transaction in a new JavaScript runtime, so that no transaction sees the variables of
/// another.
fn run_job(node: &JsTracerNodeConnection, job: &ScriptTraceJob) -> JsTracerResult {
    let runtime = Runtime::new().map_err(ScriptError::failed)?;
    runtime.set_max_stack_size(SCRIPT_STACK_BYTES_MAX);
    runtime.set_memory_limit(JS_TRACER_MEMORY_BYTES_MAX.try_into().unwrap_or(usize::MAX));
    // A node that is killed cannot stop its host.
    let parent = parent_id();
    runtime.set_interrupt_handler(Some(Box::new(move || parent_id() != parent)));
    let context = Context::full(&runtime).map_err(ScriptError::failed)?;
    let json = context.with(|ctx| trace_with_script(&ctx, node, job))?;
    RawValue::from_string(json)
        .map_err(|error| ScriptError::Failed(format!("invalid tracer result: {error}")))
}

/// Executes a transaction under its JavaScript tracer and returns the result as JSON text.
fn trace_with_script(
    ctx: &Ctx<'_>,
    node: &JsTracerNodeConnection,
    job: &ScriptTraceJob,
) -> Result<String, ScriptError> {
    let describe = |error| ScriptError::Failed(describe_error(ctx, &error));
    let mut inspector =
        GethHookInspector::new(ScriptTracer::new(ctx, node.clone(), job).map_err(describe)?);
    let env = EvmEnv { cfg_env: job.rules.clone(), block_env: job.block.clone() };
    let state = CacheDB::new(node.clone());
    let evm = EthEvmFactory::default().create_evm_with_inspector(state, env, &mut inspector);
    let mut evm = blockraft_execution::with_block_execution_opcodes(evm, true);
    // The node has already validated the overrides.
    let _ = apply_precompile_overrides(evm.precompiles_mut(), &job.overridden);
    let executed = blockraft_execution::transact_as_in_block(&mut evm, job.tx.clone())
        .map_err(ScriptError::failed)?;
    drop(evm);
    inspector.tracer.finish(job, executed).map_err(describe)
}

/// Returns the client's message for an error of the JavaScript engine, and clears the pending
/// exception.
fn describe_error(ctx: &Ctx<'_>, error: &rquickjs::Error) -> String {
    if !error.is_exception() {
        return error.to_string();
    }
    match ctx.catch().get::<Coerced<String>>() {
        // QuickJS throws `null` if it cannot even allocate the error. The guard appends the
        // callback's name.
        Ok(Coerced(text)) if text == "null" || text.starts_with("null    in") => {
            format!("{text}; probably {}", memory_error_text())
        }
        Ok(Coerced(text)) if !text.starts_with(OUT_OF_MEMORY_PREFIX) => text,
        _ => memory_error_text(),
    }
}
