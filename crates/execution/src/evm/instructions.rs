//! Replacements for revm's instructions. They check the transaction's time limit, record balance
//! reads, or speed up common compiler output.

pub(crate) mod call_evm;
pub(crate) mod keccak_cache;
mod superinstructions;

use super::{
    balance_reads::BalanceReadTracker, database::DatabaseError,
    execution_timeout::TxExecutionTimer, opcode_overrides::new_base_evm,
};
use alloy_evm::{EthEvm, EvmEnv, eth::EthEvmContext, precompiles::PrecompilesMap};
use alloy_primitives::{Address, U256};
use revm::{
    bytecode::opcode,
    context::Journal,
    context_interface::context::ContextError,
    database_interface::Database,
    inspector::NoOpInspector,
    interpreter::{
        Instruction, InstructionContext, InstructionExecResult, InstructionResult,
        instructions::{contract, host},
        interpreter::EthInterpreter,
        interpreter_types::InputsTr,
    },
};
use std::fmt;

/// The database interface that this crate's custom EVM instructions require: a transaction timer
/// and a tracker of balance reads.
pub(crate) trait InstrumentedDatabase: Database<Error = DatabaseError> + fmt::Debug {
    /// Returns the timer of the current transaction.
    fn timer(&self) -> &TxExecutionTimer;
    /// Returns the tracker of balance reads, or `None` if they are not recorded.
    fn balance_reads(&mut self) -> Option<&mut BalanceReadTracker>;
}

/// A database that tells instructions when to abort the transaction.
trait InterruptibleDatabase: Database<Error = DatabaseError> {
    fn is_interrupted(&self) -> bool;
}

impl<DB: InstrumentedDatabase> InterruptibleDatabase for DB {
    #[inline(always)]
    fn is_interrupted(&self) -> bool {
        self.timer().has_expired()
    }
}

type BlockInstructionContext<'a, DB> = InstructionContext<'a, EthEvmContext<DB>, EthInterpreter>;

/// Creates an EVM with this crate's custom instructions (timeouts, balance tracking, hash caching).
pub(crate) fn new_instrumented_evm<DB: InstrumentedDatabase>(
    db: DB,
    env: EvmEnv,
) -> EthEvm<DB, NoOpInspector, PrecompilesMap> {
    let mut evm = new_base_evm(db, env).into_inner();
    let database = &mut evm.ctx.journaled_state.database;
    let has_timeout = database.timer().has_timeout();
    let records_balances = database.balance_reads().is_some();
    let table = evm.instruction.instruction_table_mut();
    superinstructions::install_superinstructions(table);
    let mut put = |code: u8, instruction| table[usize::from(code)] = instruction;
    put(opcode::KECCAK256, Instruction::new(keccak_cache::keccak_with_cache::<DB>));
    if has_timeout {
        put(opcode::DELEGATECALL, Instruction::new(call::<{ opcode::DELEGATECALL }, DB>));
        put(opcode::STATICCALL, Instruction::new(call::<{ opcode::STATICCALL }, DB>));
    }
    if has_timeout || records_balances {
        put(opcode::CALL, Instruction::new(call::<{ opcode::CALL }, DB>));
        put(opcode::CALLCODE, Instruction::new(call::<{ opcode::CALLCODE }, DB>));
    }
    if records_balances {
        put(opcode::BALANCE, Instruction::new(balance::<DB>));
        put(opcode::SELFBALANCE, Instruction::new(self_balance::<DB>));
        put(opcode::CREATE, Instruction::new(create::<false, DB>));
        put(opcode::CREATE2, Instruction::new(create::<true, DB>));
        put(opcode::SELFDESTRUCT, Instruction::new(self_destruct::<DB>));
    }
    EthEvm::new(evm, false)
}

fn call<const KIND: u8, DB: InstrumentedDatabase>(
    context: BlockInstructionContext<'_, DB>,
) -> InstructionExecResult {
    check_tx_timeout(context.host)?;
    if matches!(KIND, opcode::CALL | opcode::CALLCODE)
        && let Ok(wei) = context.interpreter.stack.peek(2)
        && !wei.is_zero()
    {
        record_call_value(context.host, context.interpreter.input.target_address(), wei);
    }
    contract::call::<KIND, _, _>(context)
}

/// Records that the running contract sends ether.
fn record_call_value<DB: InstrumentedDatabase>(
    host: &mut EthEvmContext<DB>,
    from: Address,
    wei: U256,
) {
    let Journal { database, inner } = &mut host.journaled_state;
    if let Some(balances) = database.balance_reads() {
        match inner.state.get(&from) {
            Some(account) => balances.record_payment(from, wei, account.info.balance),
            None => balances.record_read(from),
        }
    }
}

fn record_balance_read<DB: InstrumentedDatabase>(
    context: &mut BlockInstructionContext<'_, DB>,
    address: Address,
) {
    if let Some(balances) = context.host.journaled_state.database.balance_reads() {
        balances.record_read(address);
    }
}

fn balance<DB: InstrumentedDatabase>(
    mut context: BlockInstructionContext<'_, DB>,
) -> InstructionExecResult {
    if let Ok(top) = context.interpreter.stack.peek(0) {
        record_balance_read(&mut context, Address::from_word(top.into()));
    }
    host::balance(context)
}

fn self_balance<DB: InstrumentedDatabase>(
    mut context: BlockInstructionContext<'_, DB>,
) -> InstructionExecResult {
    let address = context.interpreter.input.target_address();
    record_balance_read(&mut context, address);
    host::selfbalance(context)
}

/// The CREATE and CREATE2 instructions, which record a read of the creator's balance and nonce.
fn create<const SALTED: bool, DB: InstrumentedDatabase>(
    context: BlockInstructionContext<'_, DB>,
) -> InstructionExecResult {
    let address = context.interpreter.input.target_address();
    if let Some(balances) = context.host.journaled_state.database.balance_reads() {
        balances.record_creation(address);
    }
    contract::create::<SALTED, _, _>(context)
}

fn self_destruct<DB: InstrumentedDatabase>(
    mut context: BlockInstructionContext<'_, DB>,
) -> InstructionExecResult {
    let address = context.interpreter.input.target_address();
    record_balance_read(&mut context, address);
    host::selfdestruct(context)
}

#[inline(always)]
fn check_tx_timeout<DB: InterruptibleDatabase>(
    host: &mut EthEvmContext<DB>,
) -> InstructionExecResult {
    if host.journaled_state.database.is_interrupted() {
        return Err(halt_on_timeout(host));
    }
    Ok(())
}

/// Aborts a transaction that has exceeded its time limit, from any call depth.
#[cold]
fn halt_on_timeout<DB: InterruptibleDatabase>(host: &mut EthEvmContext<DB>) -> InstructionResult {
    host.error = Err(ContextError::Db(DatabaseError::TX_TIMEOUT));
    InstructionResult::FatalExternalError
}

#[cfg(test)]
mod tests;
