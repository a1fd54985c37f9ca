//! Runs a transaction through revm's handler, computing only the receipt and the state changes.

use super::{
    call_prologue_skipping,
    database::DatabaseError,
    env::tx_env,
    in_block_state::PendingBlockState,
    instructions::{self, InstrumentedDatabase},
    keccak_precomputation::learn_mapping_accesses,
    recording_database::ReadRecordingDatabase,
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
        result::{EVMError, HaltReason, ResultAndState},
    },
    handler::{
        EthFrame, EvmTr, FrameResult, Handler, MainnetHandler, instructions::EthInstructions,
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
const RECYCLED_STATE_CAPACITY_MAX: usize = 112;

/// An EVM over the state of a block.
pub(crate) type BlockEvm<DB> = RevmEvm<
    EthEvmContext<DB>,
    NoOpInspector,
    EthInstructions<EthInterpreter, EthEvmContext<DB>>,
    PrecompilesMap,
    EthFrame,
>;

/// Creates an EVM that records what transactions read.
pub(crate) fn new_recording_evm<S: PendingBlockState>(
    database: ReadRecordingDatabase<'_, S>,
    env: EvmEnv,
) -> BlockEvm<ReadRecordingDatabase<'_, S>> {
    let mut evm = instructions::new_instrumented_evm(database, env).into_inner();
    let table = evm.instruction.instruction_table_mut();
    table[usize::from(opcode::RETURN)] = Instruction::new(return_without_unused_output);
    evm
}

/// The RETURN instruction, except that it copies nothing at the end of a transaction's outermost
/// call, whose return data is not used.
fn return_without_unused_output<S: PendingBlockState>(
    InstructionContext { interpreter, host }: InstructionContext<
        '_,
        EthEvmContext<ReadRecordingDatabase<'_, S>>,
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
pub(crate) struct EvmTxResult {
    pub(crate) success: bool,
    pub(crate) gas_used: GasUsed,
    pub(crate) logs: Vec<Log>,
    /// revm's post-transaction state of the accounts that the transaction loaded.
    pub(crate) state: EvmState,
}

impl EvmTxResult {
    /// Converts the result of revm's own handler.
    pub(crate) fn new(executed: ResultAndState, hardfork: SpecId) -> Self {
        let ResultAndState { result, state } = executed;
        let gas_used = GasUsed::from_result_gas(result.gas(), hardfork);
        Self { success: result.is_success(), gas_used, logs: result.into_logs(), state }
    }
}

/// How a transaction's priority fee is credited to the fee recipient.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TipPaymentMode {
    /// The EVM credits the tip to the fee recipient's account.
    ByEvm,
    /// The caller credits the tip as a balance delta. Otherwise each transaction would depend on
    /// the balance that the previous one wrote.
    AsBalanceDelta,
}

/// Runs a transaction. A rejected transaction changes nothing.
pub(crate) fn transact<DB: InstrumentedDatabase>(
    evm: &mut BlockEvm<DB>,
    tx: &Transaction,
    calldata_prices: &CalldataGasPrices,
    tip_payment: TipPaymentMode,
) -> Result<EvmTxResult, EVMError<DatabaseError>> {
    evm.ctx.set_tx(tx_env(tx));
    let result =
        FastPathEvmHandler { calldata_prices, tip_payment, evm: PhantomData }.run_for_receipt(evm);
    learn_mapping_accesses(tx);
    evm.ctx.local_mut().clear();
    evm.frame_stack().clear();
    let logs = take_logs(evm);
    let state = evm.finalize();
    match result {
        Ok((success, gas_used)) => Ok(EvmTxResult { success, gas_used, logs, state }),
        Err(error) => {
            recycle_state(evm, state);
            Err(error)
        }
    }
}

/// Moves the logs into a list of their own length, so that the journal keeps its allocation for the
/// next transaction.
fn take_logs<DB: InstrumentedDatabase>(evm: &mut BlockEvm<DB>) -> Vec<Log> {
    let journal = &mut evm.ctx.journaled_state.inner;
    // As revm does before it returns the logs.
    journal.eip8246_clear_selfdestructed_accounts();
    let journal_logs = &mut journal.logs;
    let mut logs = Vec::with_capacity(journal_logs.len());
    logs.append(journal_logs);
    logs
}

/// Returns [`EvmTxResult::state`] to the EVM, which reuses the allocation.
pub(crate) fn recycle_state<DB: InstrumentedDatabase>(evm: &mut BlockEvm<DB>, mut state: EvmState) {
    if state.capacity() <= RECYCLED_STATE_CAPACITY_MAX {
        state.clear();
        evm.ctx.journaled_state.inner.state = state;
    }
}

/// revm's unmodified mainnet handler.
type StockRevmHandler<DB> = MainnetHandler<BlockEvm<DB>, EVMError<DatabaseError>, EthFrame>;

/// revm's handler with fast paths that give the same result.
struct FastPathEvmHandler<'p, DB> {
    calldata_prices: &'p CalldataGasPrices,
    tip_payment: TipPaymentMode,
    evm: PhantomData<DB>,
}

impl<DB: InstrumentedDatabase> FastPathEvmHandler<'_, DB> {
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
        let gas_used = GasUsed::from_result_gas(&gas, evm.ctx.cfg.spec);
        Ok((result.instruction_result().is_ok(), gas_used))
    }
}

impl<DB: InstrumentedDatabase> Handler for FastPathEvmHandler<'_, DB> {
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
            let gas = self.calldata_prices.initial_gas(&tx.data);
            if gas.initial_total_gas().max(gas.floor_gas()) <= tx.gas_limit {
                return Ok(gas);
            }
        }
        StockRevmHandler::default().validate_initial_tx_gas(evm)
    }

    /// Runs revm's frame loop, except that calls skip their cached prologue (function dispatch and
    /// argument checks).
    fn run_exec_loop(
        &mut self,
        evm: &mut Self::Evm,
        first_frame: FrameInit,
    ) -> Result<FrameResult, Self::Error> {
        call_prologue_skipping::run_frames(evm, first_frame)
    }

    fn reward_beneficiary(
        &self,
        evm: &mut Self::Evm,
        result: &mut FrameResult,
    ) -> Result<(), Self::Error> {
        match self.tip_payment {
            TipPaymentMode::ByEvm => StockRevmHandler::default().reward_beneficiary(evm, result),
            TipPaymentMode::AsBalanceDelta => Ok(()),
        }
    }
}

/// Calldata prices: the intrinsic gas and the EIP-7623 floor.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CalldataGasPrices {
    without_input: InitialAndFloorGas,
    with_zero_byte: InitialAndFloorGas,
    with_nonzero_byte: InitialAndFloorGas,
}

impl CalldataGasPrices {
    pub(crate) fn new(prices: &GasParams) -> Self {
        let initial_gas = |input| prices.initial_tx_gas(input, false, 0, 0, 0, None);
        Self {
            without_input: initial_gas(&[]),
            with_zero_byte: initial_gas(&[0]),
            with_nonzero_byte: initial_gas(&[1]),
        }
    }

    /// Returns the intrinsic gas and the gas floor of a call with this calldata. All non-zero bytes
    /// cost the same.
    fn initial_gas(&self, input: &[u8]) -> InitialAndFloorGas {
        let zeros = count_zero_bytes(input);
        let nonzeros = input.len() as u64 - zeros;
        let sum = |gas: fn(&InitialAndFloorGas) -> u64| {
            let base = gas(&self.without_input);
            base + zeros * (gas(&self.with_zero_byte) - base)
                + nonzeros * (gas(&self.with_nonzero_byte) - base)
        };
        InitialAndFloorGas::new(
            sum(InitialAndFloorGas::initial_regular_gas),
            sum(InitialAndFloorGas::floor_gas),
        )
    }
}

/// Counts the zero bytes. It sums in `u8`, so that the compiler can vectorise the loop.
fn count_zero_bytes(input: &[u8]) -> u64 {
    let count = |bytes: &[u8]| bytes.iter().map(|byte| u8::from(*byte == 0)).sum::<u8>();
    input.chunks(u8::MAX.into()).map(|bytes| u64::from(count(bytes))).sum()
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
                    assert_eq!(
                        CalldataGasPrices::new(&prices).initial_gas(&input),
                        expected,
                        "{len} bytes"
                    );
                }
            }
        }
    }
}
