//! Re-executes transactions on their original state with a tracer: geth-style ([`geth`]) or
//! OpenEthereum-style ([`parity`]).

mod blocks;
mod call_frames;
mod call_hooks;
mod erc7562;
mod from_address_filter;
mod geth;
mod geth_hooks;
mod js_tracer;
mod mid_transaction_state;
mod mined_calls;
mod opcode_cost_errors;
mod options;
mod parity;
mod prestate;
mod storage_account_ranges;
mod struct_logs;
mod synthetic_inspector_events;
mod timeout;

pub use js_tracer::{JS_TRACER_CPU_SECONDS_ENV_VAR, run_js_tracer_host};
pub use parity::trace_call;

pub(crate) use mined_calls::{BlockCallTracer, transaction_calls};
pub(crate) use parity::{block_call_traces, block_reward_amounts};

use crate::{
    context::{RpcApi, workers::CancelToken},
    error::{RpcError, RpcResult},
    methods::{
        eth::{
            call_simulation::{CachedCallState, CallSimulation},
            reexecution::{
                state_before_block, state_before_transaction, state_inside_block, tx_env_of,
            },
        },
        registry::MethodRegistry,
    },
};
use alloy_evm::eth::EthEvmContext;
use blockraft_primitives::{
    SealedBlock,
    limits::{RPC_RESPONSE_BYTES_MAX, RPC_TRACE_BYTES_MAX, RPC_TRACE_STEP_COUNT_MAX},
};
use call_hooks::CallHooksInspector;
use revm::{
    DatabaseCommit, Inspector,
    context::{
        TxEnv,
        result::{ExecutionResult, InvalidTransaction, ResultAndState},
    },
    interpreter::{InstructionResult, Interpreter},
};
use revm_inspectors::tracing::{TraceLimitBehavior, TraceLimits, TracingInspector};
use synthetic_inspector_events::GethEventParityInspector;

pub(crate) fn register(module: &mut MethodRegistry) {
    blocks::register(module);
    geth::register(module);
    parity::register(module);
    storage_account_ranges::register(module);
}

/// Re-executes a block's transactions, each with its own tracer, and passes on their results.
pub fn inspect_block<I>(
    api: &RpcApi,
    block: &SealedBlock,
    cancel: &CancelToken,
    tracer: impl Fn() -> I,
    mut after_each: impl FnMut(I, &ExecutionResult),
) -> RpcResult<()>
where
    I: for<'s> Inspector<EthEvmContext<&'s mut CachedCallState>>,
{
    let mut simulation = state_before_block(api, &block.header, cancel)?;
    for tx in &block.transactions {
        let (tracer, executed) = run_with_tracer(&mut simulation, &tx_env_of(tx), tracer(), None)?;
        after_each(tracer, &executed.result);
        simulation.state.commit(executed.state);
    }
    Ok(())
}

/// The EVM steps and bytes that the traces of one response may still record.
struct TraceBudget {
    /// Remaining steps for `vmTrace`, which records every step.
    steps_left: u64,
    /// Remaining bytes of struct log JSON.
    struct_log_bytes_left: usize,
    /// Remaining bytes of memory and input that tracers may copy.
    recorded_bytes_left: usize,
}

impl Default for TraceBudget {
    fn default() -> Self {
        Self {
            steps_left: RPC_TRACE_STEP_COUNT_MAX,
            // Reserve the remainder for the enclosing JSON.
            struct_log_bytes_left: RPC_RESPONSE_BYTES_MAX as usize / 16 * 15,
            recorded_bytes_left: RPC_TRACE_BYTES_MAX,
        }
    }
}

impl TraceBudget {
    /// Returns the limits for the next tracer, which halts execution when the remaining budget is
    /// exhausted.
    fn tracer_limits(&self) -> TraceLimits {
        TraceLimits::default()
            .set_max_recorded_bytes(Some(self.recorded_bytes_left))
            .set_behavior(TraceLimitBehavior::Halt)
    }

    /// Deducts the bytes that a tracer has recorded from the budget.
    fn deduct_recorded_bytes(&mut self, tracer: &TracingInspector) {
        self.recorded_bytes_left = self.recorded_bytes_left.saturating_sub(tracer.recorded_bytes());
    }
}

/// Runs a transaction with a tracer, without committing, and returns the tracer and the result. A
/// tracer that records every step deducts them from `steps`.
fn run_with_tracer<I>(
    simulation: &mut CallSimulation<'_>,
    tx: &TxEnv,
    tracer: I,
    steps: Option<&mut u64>,
) -> RpcResult<(I, ResultAndState)>
where
    I: for<'s> Inspector<EthEvmContext<&'s mut CachedCallState>>,
{
    let limit = StepLimitInspector { steps_left: steps.as_deref().copied().unwrap_or(u64::MAX) };
    let mut inspectors =
        (GethEventParityInspector::new(tracer), (limit, simulation.cancel_inspector()));
    let executed = simulation.run_with_dyn_inspector(tx.clone(), &mut inspectors);
    let (tracer, (limit, _)) = inspectors;
    if limit.steps_left == 0 {
        let text = format!(
            "the trace has more than {RPC_TRACE_STEP_COUNT_MAX} steps: use a tracer that does not \
             record every step, such as callTracer"
        );
        return Err(RpcError::server(text));
    }
    if let Some(steps) = steps {
        *steps = limit.steps_left;
    }
    finish_trace(simulation, tx, tracer, executed?)
}

/// Runs a transaction like [`run_with_tracer`], for a tracer that records nothing of instructions.
fn run_with_call_tracer<I>(
    simulation: &mut CallSimulation<'_>,
    tx: &TxEnv,
    tracer: I,
) -> RpcResult<(I, ResultAndState)>
where
    I: for<'s> Inspector<EthEvmContext<&'s mut CachedCallState>>,
{
    let mut tracer = GethEventParityInspector::new(tracer);
    let mut hooks = CallHooksInspector::new(&mut tracer, simulation.cancel_inspector());
    let executed = simulation.run_with_inspector(tx.clone(), &mut hooks)?;
    finish_trace(simulation, tx, tracer, executed)
}

/// Returns the tracer and the result of a run, or the error for an invalid transaction.
fn finish_trace<I>(
    simulation: &mut CallSimulation<'_>,
    tx: &TxEnv,
    tracer: GethEventParityInspector<I>,
    executed: Result<ResultAndState, InvalidTransaction>,
) -> RpcResult<(I, ResultAndState)>
where
    I: for<'s> Inspector<EthEvmContext<&'s mut CachedCallState>>,
{
    let executed = executed.map_err(|invalid| {
        RpcError::server(format!("tracing failed: {}", simulation.invalid_tx_text(&invalid, tx)))
            .with_kind(&invalid)
    })?;
    Ok((tracer.finish(simulation, tx)?, executed))
}

/// An inspector that halts execution once more steps would be recorded than fit into a response.
struct StepLimitInspector {
    steps_left: u64,
}

impl<CTX> Inspector<CTX> for StepLimitInspector {
    fn step(&mut self, interpreter: &mut Interpreter, _: &mut CTX) {
        self.steps_left = self.steps_left.saturating_sub(1);
        if self.steps_left == 0 {
            // All parent frames halt in the same way.
            interpreter.halt(InstructionResult::OutOfGas);
        }
    }
}
