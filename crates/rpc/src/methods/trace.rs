//! Re-executes transactions on their original state with a tracer: geth-style ([`geth`]) or OpenEthereum-style ([`parity`]).

mod blocks;
mod frames;
mod geth;
mod parity;
mod prestate;
mod ranges;
mod script;
mod struct_logs;

pub use script::host_scripts;

pub(crate) use parity::{call as trace_call, calls_of_block, calls_of_transaction, rewards};

use crate::{
    context::{api::Api, workers::CancelToken},
    error::{RpcError, RpcResult},
    methods::{
        eth::evm::{CallState, RunError, Simulation},
        module::Module,
    },
};
use alloy_eips::BlockId;
use alloy_evm::{EvmFactory, ToTxEnv, eth::EthEvmFactory};
use alloy_primitives::U256;
use alloy_rpc_types_eth::{BlockOverrides, state::StateOverride};
use blockraft_execution::{before_transactions, evm_env, overwritten_slots};
use blockraft_primitives::{
    SealedBlock, Transaction,
    limits::{RPC_RESPONSE_BYTES_MAX, RPC_TRACE_BYTES_MAX, RPC_TRACE_STEP_COUNT_MAX},
};
use revm::{
    DatabaseCommit, Inspector,
    context::{
        TxEnv,
        result::{ExecutionResult, ResultAndState},
    },
    interpreter::{InstructionResult, Interpreter},
};
use revm_inspectors::tracing::{TraceLimitBehavior, TraceLimits, TracingInspector};
use script::Scripts;

pub(crate) fn register(module: &mut Module) {
    blocks::register(module);
    geth::register(module);
    parity::register(module);
    ranges::register(module);
}

/// The state that a block's transactions began with, under the block's own rules.
fn state_before_block<'a>(
    api: &Api,
    block: &SealedBlock,
    cancel: &'a CancelToken,
) -> RpcResult<Simulation<'a>> {
    let parent = block.number().checked_sub(1).filter(|_| !api.is_genesis(block.number()));
    let parent = parent.ok_or_else(|| RpcError::server("genesis is not traceable"))?;
    let mut simulation = Simulation::at(api, parent.into(), (None, None), cancel)?;
    if api.fork().is_some() {
        // As when the block was built: the old values of these slots are not fetched.
        let view = api.state(parent.into())?.view;
        for (address, slot) in overwritten_slots(&view, &api.spec(), parent, block.header.timestamp)
        {
            let set = simulation.state.insert_account_storage(address, slot, U256::MAX);
            set.map_err(|error| RpcError::server(error.to_string()))?;
        }
    }
    simulation.env = evm_env(&api.spec(), &block.header);
    let env = simulation.env.clone();
    let mut evm = EthEvmFactory::default().create_evm(&mut simulation.state, env);
    before_transactions(&api.spec(), &mut evm, &block.header)
        .map_err(|error| RpcError::server(error.to_string()))?;
    drop(evm);
    Ok(simulation)
}

/// The state that one of a block's transactions ran on.
fn state_before_transaction<'a>(
    api: &Api,
    block: &SealedBlock,
    index: usize,
    cancel: &'a CancelToken,
) -> RpcResult<Simulation<'a>> {
    let mut simulation = state_before_block(api, block, cancel)?;
    for earlier in &block.transactions[..index] {
        let mut stopper = simulation.stopper();
        let ran = simulation.run_with(env_of(earlier), &mut stopper).map_err(replay_error)?;
        simulation.state.commit(ran.state);
    }
    Ok(simulation)
}

/// The state inside a block, before its transaction at `index`, for a call that is in no block.
pub(crate) fn state_inside_block<'a>(
    api: &Api,
    id: BlockId,
    index: usize,
    (state, block): (Option<StateOverride>, Option<BlockOverrides>),
    cancel: &'a CancelToken,
) -> RpcResult<Simulation<'a>> {
    let found = api.block(id)?.ok_or_else(|| RpcError::server("block not found"))?;
    let count = found.transactions.len();
    if index > count {
        let text = format!("transaction index {index} out of range: the block has {count}");
        return Err(RpcError::server(text));
    }
    let mut simulation = state_before_transaction(api, &found, index, cancel)?;
    simulation.relax_checks();
    simulation.override_block(block);
    simulation.override_state(state.unwrap_or_default())?;
    Ok(simulation)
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
    I: for<'s> Inspector<<EthEvmFactory as EvmFactory>::Context<&'s mut CallState>>,
{
    let mut simulation = state_before_block(api, block, cancel)?;
    for tx in &block.transactions {
        let (tracer, ran) = watch(&mut simulation, &env_of(tx), tracer(), None)?;
        after_each(tracer, &ran.result);
        simulation.state.commit(ran.state);
    }
    Ok(())
}

/// Runs one of a block's transactions again.
pub(crate) fn run_again(
    api: &Api,
    block: &SealedBlock,
    index: usize,
    cancel: &CancelToken,
) -> Result<ExecutionResult, RunError> {
    let simulation = state_before_transaction(api, block, index, cancel);
    simulation.map_err(RunError::Other)?.run(env_of(&block.transactions[index]))
}

fn env_of(tx: &Transaction) -> TxEnv {
    tx.as_ref().to_tx_env()
}

/// Converts an error from the replay of an included transaction.
fn replay_error(error: RunError) -> RpcError {
    match error {
        RunError::Invalid(invalid) => RpcError::server(invalid.to_string()),
        RunError::Other(error) => error,
    }
}

/// The remaining size of all traces of one response.
struct TraceBudget {
    /// Steps for `vmTrace`, which keeps every step.
    steps: u64,
    /// Bytes of struct logs.
    text: usize,
    /// Bytes of copied memory and input.
    bytes: usize,
    scripts: Scripts,
}

impl Default for TraceBudget {
    fn default() -> Self {
        Self {
            steps: RPC_TRACE_STEP_COUNT_MAX,
            // Reserve the remainder for the enclosing JSON.
            text: RPC_RESPONSE_BYTES_MAX as usize / 16 * 15,
            bytes: RPC_TRACE_BYTES_MAX,
            scripts: Scripts::default(),
        }
    }
}

impl TraceBudget {
    /// Creates a budget that allows tracers in JavaScript.
    fn with_scripts(api: &Api) -> Self {
        Self { scripts: Scripts::new(api.script_host.clone()), ..Self::default() }
    }

    /// Returns the limits for the next tracer, which halts execution when the remaining budget is exhausted.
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

/// Runs a transaction with a tracer, without committing, and returns the tracer and the result. A tracer that records every step
/// deducts them from `steps`.
fn watch<I>(
    simulation: &mut Simulation<'_>,
    tx: &TxEnv,
    tracer: I,
    steps: Option<&mut u64>,
) -> RpcResult<(I, ResultAndState)>
where
    I: for<'s> Inspector<<EthEvmFactory as EvmFactory>::Context<&'s mut CallState>>,
{
    let limit = StepLimit { left: steps.as_deref().copied().unwrap_or(u64::MAX) };
    let mut watching = (tracer, (limit, simulation.stopper()));
    let ran = simulation.run_with(tx.clone(), &mut watching);
    let (tracer, (limit, _)) = watching;
    if limit.left == 0 {
        let text = format!(
            "more than {RPC_TRACE_STEP_COUNT_MAX} steps: choose a tracer that does not keep them all"
        );
        return Err(RpcError::server(text));
    }
    if let Some(steps) = steps {
        *steps = limit.left;
    }
    let ran = ran.map_err(|error| match error {
        RunError::Invalid(invalid) => {
            let text = simulation.invalid_text(&invalid, tx);
            RpcError::server(format!("tracing failed: {text}"))
        }
        RunError::Other(error) => error,
    })?;
    Ok((tracer, ran))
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
