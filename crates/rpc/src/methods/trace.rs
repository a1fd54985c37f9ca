//! Re-executes transactions on their original state with a tracer: geth-style ([`geth`]) or
//! OpenEthereum-style ([`parity`]).

mod blocks;
mod creations;
mod erc7562;
mod events;
mod frames;
mod geth;
mod hooks;
mod instruction;
mod live_state;
mod options;
mod parity;
mod prestate;
mod ranges;
mod script;
mod senders;
mod struct_logs;
mod timeout;

pub use script::{SCRIPT_SECONDS_VARIABLE, host_scripts};

pub(crate) use creations::calls_and_creations;
pub(crate) use parity::{call as trace_call, calls_of_block, calls_of_transaction, rewards};

use crate::{
    context::{api::Api, workers::CancelToken},
    error::{RpcError, RpcResult},
    methods::{
        eth::{
            evm::{CallState, DynInspector, Simulation},
            replay::{env_of, state_before_block, state_before_transaction, state_inside_block},
        },
        module::Module,
    },
};
use alloy_evm::eth::EthEvmContext;
use blockraft_primitives::{
    SealedBlock,
    limits::{RPC_RESPONSE_BYTES_MAX, RPC_TRACE_BYTES_MAX, RPC_TRACE_STEP_COUNT_MAX},
};
use events::EventCompleter;
use revm::{
    DatabaseCommit, Inspector,
    context::{
        TxEnv,
        result::{ExecutionResult, ResultAndState},
    },
    interpreter::{InstructionResult, Interpreter},
};
use revm_inspectors::tracing::{TraceLimitBehavior, TraceLimits, TracingInspector};

pub(crate) fn register(module: &mut Module) {
    blocks::register(module);
    geth::register(module);
    parity::register(module);
    ranges::register(module);
}

/// Re-executes a block's transactions, each with its own tracer, and passes on their results.
pub(crate) fn watch_block<I>(
    api: &Api,
    block: &SealedBlock,
    cancel: &CancelToken,
    tracer: impl Fn() -> I,
    mut after_each: impl FnMut(I, &ExecutionResult),
) -> RpcResult<()>
where
    I: for<'s> Inspector<EthEvmContext<&'s mut CallState>>,
{
    let mut simulation = state_before_block(api, &block.header, cancel)?;
    for tx in &block.transactions {
        let (tracer, executed) = watch(&mut simulation, &env_of(tx), tracer(), None)?;
        after_each(tracer, &executed.result);
        simulation.state.commit(executed.state);
    }
    Ok(())
}

/// The steps and bytes that the traces of one response may still record.
struct TraceBudget {
    /// Remaining steps for `vmTrace`, which records every step.
    steps: u64,
    /// Remaining bytes of struct log JSON.
    text: usize,
    /// Remaining bytes of memory and input that tracers may copy.
    bytes: usize,
}

impl Default for TraceBudget {
    fn default() -> Self {
        Self {
            steps: RPC_TRACE_STEP_COUNT_MAX,
            // Reserve the remainder for the enclosing JSON.
            text: RPC_RESPONSE_BYTES_MAX as usize / 16 * 15,
            bytes: RPC_TRACE_BYTES_MAX,
        }
    }
}

impl TraceBudget {
    /// Returns the limits for the next tracer, which halts execution when the remaining budget is
    /// exhausted.
    fn limits(&self) -> TraceLimits {
        TraceLimits::default()
            .set_max_recorded_bytes(Some(self.bytes))
            .set_behavior(TraceLimitBehavior::Halt)
    }

    /// Deducts the bytes that a tracer has recorded from the budget.
    fn note(&mut self, tracer: &TracingInspector) {
        self.bytes = self.bytes.saturating_sub(tracer.recorded_bytes());
    }
}

/// Runs a transaction with a tracer, without committing, and returns the tracer and the result. A
/// tracer that records every step deducts them from `steps`.
fn watch<I>(
    simulation: &mut Simulation<'_>,
    tx: &TxEnv,
    tracer: I,
    steps: Option<&mut u64>,
) -> RpcResult<(I, ResultAndState)>
where
    I: for<'s> Inspector<EthEvmContext<&'s mut CallState>>,
{
    let limit = StepLimit { left: steps.as_deref().copied().unwrap_or(u64::MAX) };
    let mut inspectors = (EventCompleter::new(tracer), (limit, simulation.stopper()));
    let executed = simulation.run_with::<DynInspector<'_>>(tx.clone(), &mut inspectors);
    let (tracer, (limit, _)) = inspectors;
    if limit.left == 0 {
        let text = format!(
            "more than {RPC_TRACE_STEP_COUNT_MAX} steps: choose a tracer that does not keep them all"
        );
        return Err(RpcError::server(text));
    }
    if let Some(steps) = steps {
        *steps = limit.left;
    }
    let executed = executed?.map_err(|invalid| {
        RpcError::server(format!("tracing failed: {}", simulation.invalid_text(&invalid, tx)))
            .with_kind(&invalid)
    })?;
    Ok((tracer.finish(simulation, tx)?, executed))
}

/// An inspector that halts execution once more steps would be recorded than fit into a response.
struct StepLimit {
    left: u64,
}

impl<CTX> Inspector<CTX> for StepLimit {
    fn step(&mut self, interpreter: &mut Interpreter, _: &mut CTX) {
        self.left = self.left.saturating_sub(1);
        if self.left == 0 {
            // All parent frames halt in the same way.
            interpreter.halt(InstructionResult::OutOfGas);
        }
    }
}
