//! An EVM for clients' calls, which can be cancelled without an inspector. With an inspector, revm
//! takes its slow loop, and superinstructions cannot be used.

use super::{
    BlockInstructionContext, InterruptibleDatabase, check_tx_timeout,
    superinstructions::install_superinstructions,
};
use crate::evm::{
    create_collision, database::DatabaseError, opcode_overrides::with_block_execution_opcodes,
};
use alloy_evm::{
    EthEvm, EvmEnv,
    eth::{EthEvmBuilder, EthEvmContext},
    precompiles::PrecompilesMap,
};
use alloy_primitives::{Address, B256, U256};
use revm::{
    bytecode::opcode,
    database_interface::Database,
    inspector::NoOpInspector,
    interpreter::{
        Instruction, InstructionExecResult, instruction_table, interpreter::EthInterpreter,
    },
    state::{AccountInfo, Bytecode},
};
use std::fmt;

/// The database of [`new_call_evm`], with the function that cancels its calls.
pub struct CancellableDatabase<DB, F> {
    inner: DB,
    should_stop: F,
}

/// Creates an EVM with the results of [`with_block_execution_opcodes`]. It calls `should_stop` at
/// each jump and before each slow instruction, and fails with a database error if that is `true`.
pub fn new_call_evm<DB: Database<Error = DatabaseError>, F: Fn() -> bool>(
    database: DB,
    env: EvmEnv,
    should_stop: F,
) -> EthEvm<CancellableDatabase<DB, F>, NoOpInspector, PrecompilesMap> {
    let database = CancellableDatabase { inner: database, should_stop };
    let mut evm = EthEvmBuilder::new(database, env).build().into_inner();
    let table = evm.instruction.instruction_table_mut();
    install_superinstructions(table);

    // Code without a jump can still take long, if it reads the disk or works on large memory.
    macro_rules! check_before {
        ($($name:ident)*) => {
            $(table[usize::from(opcode::$name)] = Instruction::new(checked::<{ opcode::$name }, _>);)*
        };
    }
    check_before!(CALL CALLCODE DELEGATECALL STATICCALL CREATE CREATE2);
    check_before!(SLOAD SSTORE BALANCE EXTCODESIZE EXTCODECOPY BLOCKHASH);
    check_before!(KECCAK256 EXP MCOPY CODECOPY CALLDATACOPY RETURNDATACOPY);
    let mut evm = with_block_execution_opcodes(EthEvm::new(evm, false), false).into_inner();
    evm.instruction.instruction_table_mut()[usize::from(opcode::EXTCODEHASH)] =
        Instruction::new(checked_extcodehash);
    EthEvm::new(evm, false)
}

/// Runs revm's instruction for an opcode, unless the call is cancelled.
fn checked<const OPCODE: u8, DB: InterruptibleDatabase>(
    context: BlockInstructionContext<'_, DB>,
) -> InstructionExecResult {
    check_tx_timeout(context.host)?;
    let instruction =
        const { instruction_table::<EthInterpreter, EthEvmContext<DB>>()[OPCODE as usize] };
    instruction.execute(context)
}

fn checked_extcodehash<DB: InterruptibleDatabase>(
    context: BlockInstructionContext<'_, DB>,
) -> InstructionExecResult {
    check_tx_timeout(context.host)?;
    create_collision::extcodehash(context)
}

impl<DB: Database<Error = DatabaseError>, F: Fn() -> bool> InterruptibleDatabase
    for CancellableDatabase<DB, F>
{
    #[inline(always)]
    fn is_interrupted(&self) -> bool {
        (self.should_stop)()
    }
}

impl<DB: Database, F> Database for CancellableDatabase<DB, F> {
    type Error = DB::Error;

    fn basic(&mut self, address: Address) -> Result<Option<AccountInfo>, DB::Error> {
        self.inner.basic(address)
    }

    fn code_by_hash(&mut self, hash: B256) -> Result<Bytecode, DB::Error> {
        self.inner.code_by_hash(hash)
    }

    fn storage(&mut self, address: Address, slot: U256) -> Result<U256, DB::Error> {
        self.inner.storage(address, slot)
    }

    fn block_hash(&mut self, number: u64) -> Result<B256, DB::Error> {
        self.inner.block_hash(number)
    }
}

impl<DB, F> fmt::Debug for CancellableDatabase<DB, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CancellableDatabase").finish_non_exhaustive()
    }
}
