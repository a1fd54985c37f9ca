//! An EVM for clients' calls, which can be cancelled without an inspector. With an inspector, revm
//! takes its slow loop, and no instructions can be combined.

mod precompile_cache;
mod stack_loop;

use super::{
    BlockInstructionContext, InterruptibleDatabase, check_tx_timeout,
    keccak_cache::keccak_with_call_cache,
};
use crate::evm::{
    call_prologue_skipping::run_frames,
    create_collision,
    database::DatabaseError,
    opcode_overrides::install_block_execution_opcodes,
    oversized_fee::{OversizedFeeTransfer, is_fee_overflow},
    pre_post_execution::RING_BUFFER_CONTRACTS,
};
use alloy_evm::{EvmEnv, eth::EthEvmContext, precompiles::PrecompilesMap};
use alloy_primitives::{Address, B256, U256};
use precompile_cache::CachingPrecompiles;
use revm::{
    bytecode::opcode,
    context::{ContextSetters, Evm as RevmEvm, FrameStack, JournalTr, TxEnv},
    context_interface::result::{EVMError, HaltReason, ResultAndState},
    database_interface::Database,
    handler::{EthFrame, FrameResult, Handler, instructions::EthInstructions},
    inspector::NoOpInspector,
    interpreter::{
        Instruction, InstructionContext, InstructionExecResult, InstructionTable,
        instruction_table, interpreter::EthInterpreter, interpreter_action::FrameInit,
    },
    state::{AccountInfo, Bytecode},
};
use std::{fmt, marker::PhantomData};

/// An EVM with the results of [`with_block_execution_opcodes`](crate::with_block_execution_opcodes)
/// and the fast paths of blocks. It commits nothing, so it can repeat a call on the same state.
pub struct CallEvm<DB: Database<Error = DatabaseError>, F>(InnerEvm<CancellableDatabase<DB, F>>);

type InnerEvm<DB> = RevmEvm<
    EthEvmContext<DB>,
    NoOpInspector,
    EthInstructions<EthInterpreter, EthEvmContext<DB>>,
    CachingPrecompiles,
    EthFrame,
>;

/// A database, with the function that cancels its calls.
struct CancellableDatabase<DB, F> {
    inner: DB,
    should_stop: F,
    /// The account whose first read cancels the call.
    breakpoint: Option<Address>,
    has_reached_breakpoint: bool,
    has_read_block_context: bool,
}

impl<DB: Database<Error = DatabaseError>, F: Fn() -> bool> CallEvm<DB, F> {
    /// Creates an EVM that calls `should_stop` every few thousand instructions and before each slow
    /// instruction, and fails with a database error if that is `true`.
    pub fn new(inner: DB, EvmEnv { cfg_env, block_env }: EvmEnv, should_stop: F) -> Self {
        let spec = cfg_env.spec;
        let mut instruction = EthInstructions::new_mainnet_with_spec(spec);
        let table = instruction.instruction_table_mut();
        install_stack_loop(table);
        install_cancellation_checks(table);
        install_block_context_tracking::<DB, F>(table);
        install_block_execution_opcodes(table, &cfg_env, &block_env);
        table[usize::from(opcode::EXTCODEHASH)] = Instruction::new(checked_extcodehash);

        let database = CancellableDatabase {
            inner,
            should_stop,
            breakpoint: None,
            has_reached_breakpoint: false,
            has_read_block_context: false,
        };
        Self(RevmEvm {
            ctx: EthEvmContext::new(database, spec).with_block(block_env).with_cfg(cfg_env),
            inspector: NoOpInspector,
            instruction,
            precompiles: CachingPrecompiles::new(spec),
            // revm's builder allocates eight frames, which takes longer than a token transfer.
            frame_stack: FrameStack::new(),
        })
    }

    /// Returns the context and the precompiles, for overrides before the first transaction.
    pub fn context_and_precompiles(
        &mut self,
    ) -> (&mut EthEvmContext<impl Database + use<DB, F>>, &mut PrecompilesMap) {
        (&mut self.0.ctx, &mut self.0.precompiles.inner)
    }

    /// Makes a transaction fail with a database error when it reads this account.
    pub fn set_breakpoint(&mut self, account: Address) {
        self.0.ctx.journaled_state.database.breakpoint = Some(account);
    }

    /// Returns whether a transaction has failed because of [`Self::set_breakpoint`].
    pub fn has_reached_breakpoint(&self) -> bool {
        self.0.ctx.journaled_state.database.has_reached_breakpoint
    }

    /// Returns whether any transaction has read a value that changes from block to block, with an
    /// instruction or from the storage of a system contract.
    pub fn has_read_block_context(&self) -> bool {
        self.0.ctx.journaled_state.database.has_read_block_context
    }

    /// Runs a transaction like [`transact_as_in_block`](crate::transact_as_in_block).
    pub fn transact(&mut self, tx: TxEnv) -> Result<ResultAndState, EVMError<DatabaseError>> {
        let result = self.run_handler(tx);
        if !result.as_ref().is_err_and(is_fee_overflow) {
            return result;
        }
        match OversizedFeeTransfer::from_rejected(&mut self.0.ctx)? {
            Some(transfer) => transfer.execute(|tx| self.run_handler(tx)),
            None => result,
        }
    }

    fn run_handler(&mut self, tx: TxEnv) -> Result<ResultAndState, EVMError<DatabaseError>> {
        self.0.ctx.set_tx(tx);
        let result = CallHandler(PhantomData).run(&mut self.0);
        let state = self.0.ctx.journaled_state.finalize();
        Ok(ResultAndState::new(result?, state))
    }
}

impl<DB: Database<Error = DatabaseError>, F> fmt::Debug for CallEvm<DB, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CallEvm").finish_non_exhaustive()
    }
}

/// revm's handler, except that calls skip their cached prologue.
struct CallHandler<DB>(PhantomData<DB>);

impl<DB: Database<Error = DatabaseError> + fmt::Debug> Handler for CallHandler<DB> {
    type Evm = InnerEvm<DB>;
    type Error = EVMError<DatabaseError>;
    type HaltReason = HaltReason;

    fn run_exec_loop(
        &mut self,
        evm: &mut Self::Evm,
        first_frame: FrameInit,
    ) -> Result<FrameResult, Self::Error> {
        run_frames(evm, first_frame)
    }
}

/// Enters the [`stack_loop`] after frequent instructions. Every endless loop passes one of the
/// jumps, and so its check.
fn install_stack_loop<DB: InterruptibleDatabase>(
    table: &mut InstructionTable<EthInterpreter, EthEvmContext<DB>>,
) {
    macro_rules! enter_after {
        ($($name:ident)*) => {
            $(table[usize::from(opcode::$name)] = Instruction::new(then_loop::<{ opcode::$name }, _>);)*
        };
    }
    enter_after!(JUMP JUMPI PUSH1 PUSH2 DUP1 DUP2 DUP3 SWAP1 POP);
}

fn then_loop<const OPCODE: u8, DB: InterruptibleDatabase>(
    InstructionContext { interpreter, host }: BlockInstructionContext<'_, DB>,
) -> InstructionExecResult {
    checked::<OPCODE, DB>(InstructionContext { interpreter: &mut *interpreter, host })?;
    stack_loop::run_sequence(interpreter);
    Ok(())
}

/// Adds a check to slow instructions. Code without a jump can still take long, if it reads the disk
/// or works on large memory.
fn install_cancellation_checks<DB: InterruptibleDatabase>(
    table: &mut InstructionTable<EthInterpreter, EthEvmContext<DB>>,
) {
    macro_rules! check_before {
        ($($name:ident)*) => {
            $(table[usize::from(opcode::$name)] = Instruction::new(checked::<{ opcode::$name }, _>);)*
        };
    }
    check_before!(CALL CALLCODE DELEGATECALL STATICCALL CREATE CREATE2);
    check_before!(SLOAD SSTORE BALANCE EXTCODESIZE EXTCODECOPY);
    check_before!(EXP MCOPY CODECOPY CALLDATACOPY RETURNDATACOPY);
    table[usize::from(opcode::KECCAK256)] = Instruction::new(checked_keccak);
}

/// Installs the instructions that [`CallEvm::has_read_block_context`] reports. They also check for
/// cancellation, because `BLOCKHASH` may read the disk.
fn install_block_context_tracking<DB: Database<Error = DatabaseError>, F: Fn() -> bool>(
    table: &mut InstructionTable<EthInterpreter, EthEvmContext<CancellableDatabase<DB, F>>>,
) {
    macro_rules! track {
        ($($name:ident)*) => {
            $(table[usize::from(opcode::$name)] = Instruction::new(tracked::<{ opcode::$name }, DB, F>);)*
        };
    }
    track!(TIMESTAMP NUMBER SLOTNUM BLOCKHASH DIFFICULTY GASLIMIT BASEFEE BLOBBASEFEE GASPRICE);
}

fn tracked<const OPCODE: u8, DB: Database<Error = DatabaseError>, F: Fn() -> bool>(
    context: BlockInstructionContext<'_, CancellableDatabase<DB, F>>,
) -> InstructionExecResult {
    context.host.journaled_state.database.has_read_block_context = true;
    checked::<OPCODE, _>(context)
}

fn checked_keccak<DB: InterruptibleDatabase>(
    context: BlockInstructionContext<'_, DB>,
) -> InstructionExecResult {
    check_tx_timeout(context.host)?;
    keccak_with_call_cache(context)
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

impl<DB: Database<Error = DatabaseError>, F> Database for CancellableDatabase<DB, F> {
    type Error = DB::Error;

    fn basic(&mut self, address: Address) -> Result<Option<AccountInfo>, DB::Error> {
        if self.breakpoint == Some(address) {
            self.has_reached_breakpoint = true;
            return Err(DatabaseError::TX_TIMEOUT);
        }
        self.inner.basic(address)
    }

    fn code_by_hash(&mut self, hash: B256) -> Result<Bytecode, DB::Error> {
        self.inner.code_by_hash(hash)
    }

    fn storage(&mut self, address: Address, slot: U256) -> Result<U256, DB::Error> {
        self.has_read_block_context |= RING_BUFFER_CONTRACTS.contains(&address);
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
