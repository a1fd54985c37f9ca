//! Runs a transaction through revm's handler, computing only the receipt and the state changes.

use super::{
    database::DatabaseError,
    env::tx_env,
    instructions::{self, BlockDatabase},
    prefetch::learn,
    prologue,
    source::StateSource,
    tx_database::TxDatabase,
};
use crate::rules::gas::GasUsed;
use alloy_evm::{EvmEnv, eth::EthEvmContext, precompiles::PrecompilesMap};
use alloy_primitives::{Log, U256};
use blockraft_primitives::Transaction;
use revm::{
    ExecuteEvm,
    bytecode::opcode,
    context::{ContextSetters, ContextTr, Evm as RevmEvm},
    context_interface::{
        LocalContextTr,
        cfg::GasParams,
        context::take_error,
        result::{EVMError, HaltReason},
    },
    handler::{
        EthFrame, EvmTr, FrameResult, Handler, ItemOrResult, MainnetHandler,
        instructions::EthInstructions,
    },
    inspector::NoOpInspector,
    interpreter::{
        InitialAndFloorGas, Instruction, InstructionContext, InstructionExecResult,
        instructions::control, interpreter::EthInterpreter, interpreter_action::FrameInit,
        interpreter_types::MemoryTr,
    },
    primitives::hardfork::SpecId,
    state::EvmState,
};
use std::marker::PhantomData;

/// Maximum capacity of a state map that is reused for the next transaction. Clearing a map takes
/// time proportional to its capacity.
const STATE_CAPACITY_KEPT: usize = 112;

/// An EVM over the state of a block.
pub(crate) type BlockEvm<DB> = RevmEvm<
    EthEvmContext<DB>,
    NoOpInspector,
    EthInstructions<EthInterpreter, EthEvmContext<DB>>,
    PrecompilesMap,
    EthFrame,
>;

/// Creates an EVM that records what transactions read.
pub(crate) fn new_evm<S: StateSource>(
    database: TxDatabase<'_, S>,
    env: EvmEnv,
) -> BlockEvm<TxDatabase<'_, S>> {
    let mut evm = instructions::new_evm(database, env).into_inner();
    let table = evm.instruction.instruction_table_mut();
    table[usize::from(opcode::RETURN)] = Instruction::new(return_from_call);
    evm
}

/// The RETURN instruction, except that it copies nothing at the end of a transaction's outermost
/// call, whose return data is not used.
fn return_from_call<S: StateSource>(
    InstructionContext { interpreter, host }: InstructionContext<
        '_,
        EthEvmContext<TxDatabase<'_, S>>,
        EthInterpreter,
    >,
) -> InstructionExecResult {
    let input = &interpreter.input;
    let is_outermost_call = input.depth == 0 && input.bytecode_address.is_some();
    if is_outermost_call && let [.., len, offset] = interpreter.stack.data().as_slice() {
        // If memory has to grow first, revm charges for it.
        let is_allocated = offset.saturating_add(*len) <= U256::from(interpreter.memory.size());
        if is_allocated {
            interpreter.stack.set(1, U256::ZERO)?;
        }
    }
    control::ret(InstructionContext { interpreter, host })
}

/// The result of running a transaction in the EVM: its receipt data and uncommitted state.
pub(crate) struct EvmResult {
    pub(crate) success: bool,
    pub(crate) gas_used: GasUsed,
    pub(crate) logs: Vec<Log>,
    /// revm's post-transaction state of the accounts that the transaction loaded.
    pub(crate) state: EvmState,
}

/// How the tip is credited to the fee recipient.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TipPayment {
    /// The EVM credits the tip to the fee recipient's account.
    ByEvm,
    /// The caller credits the tip as a balance delta. Otherwise each transaction would depend on
    /// the balance that the previous one wrote.
    ByCaller,
}

/// Runs a transaction. A rejected transaction changes nothing.
pub(crate) fn transact<DB: BlockDatabase>(
    evm: &mut BlockEvm<DB>,
    tx: &Transaction,
    prices: &CallPrices,
    tip_payment: TipPayment,
) -> Result<EvmResult, EVMError<DatabaseError>> {
    evm.ctx.set_tx(tx_env(tx));
    let result = TxHandler { prices, tip: tip_payment, evm: PhantomData }.run_for_receipt(evm);
    learn(tx);
    evm.ctx.local_mut().clear();
    evm.frame_stack().clear();
    let logs = take_logs(evm);
    let state = evm.finalize();
    match result {
        Ok((success, gas_used)) => Ok(EvmResult { success, gas_used, logs, state }),
        Err(error) => {
            recycle_state(evm, state);
            Err(error)
        }
    }
}

/// Moves the logs into a list of their own length, so that the journal keeps its allocation for the
/// next transaction.
fn take_logs<DB: BlockDatabase>(evm: &mut BlockEvm<DB>) -> Vec<Log> {
    let journal = &mut evm.ctx.journaled_state.inner;
    // As revm does before it returns the logs.
    journal.eip8246_clear_selfdestructed_accounts();
    let journal_logs = &mut journal.logs;
    let mut logs = Vec::with_capacity(journal_logs.len());
    logs.append(journal_logs);
    logs
}

/// Returns [`EvmResult::state`] to the EVM, which reuses the allocation.
pub(crate) fn recycle_state<DB: BlockDatabase>(evm: &mut BlockEvm<DB>, mut state: EvmState) {
    if state.capacity() <= STATE_CAPACITY_KEPT {
        state.clear();
        evm.ctx.journaled_state.inner.state = state;
    }
}

/// revm's unmodified mainnet handler.
type Revm<DB> = MainnetHandler<BlockEvm<DB>, EVMError<DatabaseError>, EthFrame>;

/// revm's handler with fast paths that give the same result.
struct TxHandler<'p, DB> {
    prices: &'p CallPrices,
    tip: TipPayment,
    evm: PhantomData<DB>,
}

impl<DB: BlockDatabase> TxHandler<'_, DB> {
    /// Runs the steps of [`Handler::run`] without the last one, which collects return data and the
    /// reason of a failure. Returns whether the transaction succeeded, and the gas that it used.
    fn run_for_receipt(
        &mut self,
        evm: &mut <Self as Handler>::Evm,
    ) -> Result<(bool, GasUsed), <Self as Handler>::Error> {
        let intrinsic = self.validate(evm)?;
        let mut gas = self.tx_gas(evm, &intrinsic);
        let prepared = self.pre_execution(evm, &mut gas)?;
        let refund = prepared.map_or(0, |prepared| prepared.eip7702_refund) as i64;
        let result = match prepared {
            Some(prepared) => self.execution(evm, prepared.checkpoint, &mut gas)?,
            None => None,
        };
        let mut result = match result {
            Some(result) => result,
            None => self.runtime_oog_result(evm, &intrinsic, &mut gas)?,
        };
        let gas = self.post_execution(evm, &mut result, intrinsic, refund)?;
        take_error::<EVMError<_>, _>(evm.ctx.error())?;
        let gas_used = GasUsed::of(&gas, evm.ctx.cfg.spec);
        Ok((result.instruction_result().is_ok(), gas_used))
    }
}

impl<DB: BlockDatabase> Handler for TxHandler<'_, DB> {
    type Evm = BlockEvm<DB>;
    type Error = EVMError<DatabaseError>;
    type HaltReason = HaltReason;

    /// Computes the intrinsic gas like revm, but scans the calldata only once, several bytes at a
    /// time. From Amsterdam on the gas also depends on the sender and the value.
    fn validate_initial_tx_gas(
        &self,
        evm: &mut Self::Evm,
    ) -> Result<InitialAndFloorGas, Self::Error> {
        let tx = &evm.ctx.tx;
        let has_no_lists = tx.access_list.is_empty() && tx.authorization_list.is_empty();
        if evm.ctx.cfg.spec < SpecId::AMSTERDAM && tx.kind.is_call() && has_no_lists {
            let gas = self.prices.of(&tx.data);
            if gas.initial_total_gas().max(gas.floor_gas()) <= tx.gas_limit {
                return Ok(gas);
            }
        }
        Revm::default().validate_initial_tx_gas(evm)
    }

    /// Runs revm's frame loop, except that calls start after their cached prologue.
    fn run_exec_loop(
        &mut self,
        evm: &mut Self::Evm,
        first_frame: FrameInit,
    ) -> Result<FrameResult, Self::Error> {
        if let Some(result) = begin(evm, first_frame)? {
            return Ok(result);
        }
        loop {
            let result = match evm.frame_run()? {
                ItemOrResult::Result(result) => result,
                ItemOrResult::Item(call) => match begin(evm, call)? {
                    Some(result) => result,
                    None => continue,
                },
            };
            if let Some(result) = evm.frame_return_result(result)? {
                return Ok(result);
            }
        }
    }

    fn reward_beneficiary(
        &self,
        evm: &mut Self::Evm,
        result: &mut FrameResult,
    ) -> Result<(), Self::Error> {
        match self.tip {
            TipPayment::ByEvm => Revm::default().reward_beneficiary(evm, result),
            TipPayment::ByCaller => Ok(()),
        }
    }
}

/// Calldata prices: the intrinsic gas and the EIP-7623 floor.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallPrices {
    without_input: InitialAndFloorGas,
    with_zero: InitialAndFloorGas,
    with_other: InitialAndFloorGas,
}

impl CallPrices {
    pub(crate) fn new(prices: &GasParams) -> Self {
        let initial_gas = |input| prices.initial_tx_gas(input, false, 0, 0, 0, None);
        Self {
            without_input: initial_gas(&[]),
            with_zero: initial_gas(&[0]),
            with_other: initial_gas(&[1]),
        }
    }

    /// Returns the intrinsic gas and the gas floor of a call with this calldata. All non-zero bytes
    /// cost the same.
    fn of(&self, input: &[u8]) -> InitialAndFloorGas {
        let zeros = count_zeros(input);
        let nonzeros = input.len() as u64 - zeros;
        let sum = |gas: fn(&InitialAndFloorGas) -> u64| {
            let base = gas(&self.without_input);
            base + zeros * (gas(&self.with_zero) - base) + nonzeros * (gas(&self.with_other) - base)
        };
        InitialAndFloorGas::new(
            sum(InitialAndFloorGas::initial_regular_gas),
            sum(InitialAndFloorGas::floor_gas),
        )
    }
}

/// Counts the zero bytes. It sums in `u8`, so that the compiler can vectorise the loop.
fn count_zeros(input: &[u8]) -> u64 {
    let count = |bytes: &[u8]| bytes.iter().map(|byte| u8::from(*byte == 0)).sum::<u8>();
    input.chunks(u8::MAX.into()).map(|bytes| u64::from(count(bytes))).sum()
}

/// Initialises a call frame and skips its cached prologue. Returns the call's result if it has no
/// code to run.
fn begin<DB: BlockDatabase>(
    evm: &mut BlockEvm<DB>,
    call: FrameInit,
) -> Result<Option<FrameResult>, EVMError<DatabaseError>> {
    if let ItemOrResult::Result(result) = evm.frame_init(call)? {
        return Ok(Some(result));
    }
    prologue::skip(&mut evm.frame_stack.get().interpreter, &mut evm.ctx);
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn call_gas_charges_match_revm() {
        let forks = [SpecId::SPURIOUS_DRAGON, SpecId::ISTANBUL, SpecId::PRAGUE, SpecId::OSAKA];
        for prices in forks.map(GasParams::new_spec) {
            for len in [0, 1, 4, 68, 255, 256, 1_000] {
                for every in 1..4 {
                    let input: Vec<u8> = (0..len).map(|at| (at % every) as u8).collect();
                    let expected = prices.initial_tx_gas(&input, false, 0, 0, 0, None);
                    assert_eq!(CallPrices::new(&prices).of(&input), expected, "{len} bytes");
                }
            }
        }
    }
}
