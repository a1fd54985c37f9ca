//! Superinstructions: instructions that also run the next one if it is the one that compilers
//! usually emit there.
//!
//! The interpreter dispatches each instruction by an indirect jump, which processors predict badly
//! and which costs more than most instructions. `PUSH2 JUMPI` and the target `JUMPDEST`, or several
//! `POP`s, need one dispatch instead of three. Each link is revm's own instruction and charges its
//! own gas, so results, gas and errors are unchanged. No chain is cyclic: otherwise a loop in a
//! contract would recurse without bound.
//!
//! The chosen pairs are frequent in solc's output. Adding more slows down short calls, because
//! there is more code to load.

use super::{BlockInstructionContext, InterruptibleDatabase, check_tx_timeout};
use alloy_evm::eth::EthEvmContext;
use revm::{
    bytecode::opcode,
    interpreter::{
        GasTable, Instruction, InstructionContext, InstructionExecResult, InstructionResult,
        InstructionTable, gas_table,
        instructions::{arithmetic, bitwise, control, memory, stack},
        interpreter::EthInterpreter,
        interpreter_types::Jumps,
    },
};

/// The static gas of each opcode. No hardfork has changed it for the opcodes in superinstructions.
const STATIC_GAS_TABLE: GasTable = gas_table();

/// Defines a superinstruction: it runs one of revm's instructions, and then the next one if that
/// has one of the given opcodes.
macro_rules! chain {
    ($name:ident $(<$n:ident>)?: $first:expr $(, $next:ident => $then:expr)*) => {
        #[inline]
        fn $name<$(const $n: usize,)? DB: InterruptibleDatabase>(
            context: BlockInstructionContext<'_, DB>,
        ) -> InstructionExecResult {
            let InstructionContext { interpreter, host } = context;
            $first(InstructionContext { interpreter: &mut *interpreter, host: &mut *host })?;
            let mut context = InstructionContext { interpreter, host };
            $(if consume_if_next(&mut context, opcode::$next)? {
                return $then(context);
            })*
            Ok(())
        }
    };
}

chain!(jump: jump_with_timeout_check, JUMPDEST => control::jumpdest);
chain!(jumpi: jumpi_with_timeout_check, JUMPDEST => control::jumpdest);
chain!(push2: stack::push::<2, _, _>, JUMPI => jumpi, JUMP => jump);
chain!(iszero: bitwise::iszero, PUSH2 => push2);
chain!(lt: bitwise::lt, PUSH2 => push2, ISZERO => iszero);
chain!(gt: bitwise::gt, PUSH2 => push2, ISZERO => iszero);
chain!(eq: bitwise::eq, PUSH2 => push2, ISZERO => iszero);
chain!(push4: stack::push::<4, _, _>, EQ => eq, GT => gt);
chain!(mstore: memory::mstore, PUSH1 => stack::push::<1, _, _>);
chain!(and: bitwise::bitand, ISZERO => iszero);
chain!(second_pop: stack::pop, POP => stack::pop, JUMP => jump);
chain!(pop: stack::pop, POP => second_pop, JUMP => jump);
chain!(swap<N>: stack::swap::<N, _, _>, POP => pop);
chain!(dup<N>: stack::dup::<N, _, _>, AND => and, LT => lt, ADD => arithmetic::add);
chain!(push1: stack::push::<1, _, _>, ADD => arithmetic::add, DUP2 => dup::<2, _>, DUP3 => dup::<3, _>);

/// Installs the superinstructions, which fuse common opcode sequences, in revm's instruction table.
pub(super) fn install_superinstructions<DB: InterruptibleDatabase>(
    table: &mut InstructionTable<EthInterpreter, EthEvmContext<DB>>,
) {
    let mut put = |code: u8, instruction| table[usize::from(code)] = Instruction::new(instruction);
    put(opcode::JUMP, jump::<DB>);
    put(opcode::JUMPI, jumpi::<DB>);
    put(opcode::PUSH1, push1::<DB>);
    put(opcode::PUSH2, push2::<DB>);
    put(opcode::PUSH4, push4::<DB>);
    put(opcode::MSTORE, mstore::<DB>);
    put(opcode::ISZERO, iszero::<DB>);
    put(opcode::LT, lt::<DB>);
    put(opcode::GT, gt::<DB>);
    put(opcode::EQ, eq::<DB>);
    put(opcode::AND, and::<DB>);
    put(opcode::POP, pop::<DB>);
    put(opcode::SWAP1, swap::<1, DB>);
    put(opcode::SWAP2, swap::<2, DB>);
    put(opcode::SWAP3, swap::<3, DB>);
    put(opcode::SWAP4, swap::<4, DB>);
    put(opcode::DUP1, dup::<1, DB>);
    put(opcode::DUP2, dup::<2, DB>);
    put(opcode::DUP3, dup::<3, DB>);
}

/// If the next instruction is `opcode`, advances past it, charges its static gas and returns
/// `true`.
#[inline(always)]
fn consume_if_next<DB: InterruptibleDatabase>(
    context: &mut BlockInstructionContext<'_, DB>,
    opcode: u8,
) -> Result<bool, InstructionResult> {
    let interpreter = &mut *context.interpreter;
    if interpreter.bytecode.opcode() != opcode {
        return Ok(false);
    }
    interpreter.bytecode.relative_jump(1);
    if interpreter.gas.record_cost_unsafe(u64::from(STATIC_GAS_TABLE[usize::from(opcode)])) {
        return Err(InstructionResult::OutOfGas);
    }
    Ok(true)
}

/// JUMP that first checks the transaction's time limit.
#[inline]
fn jump_with_timeout_check<DB: InterruptibleDatabase>(
    context: BlockInstructionContext<'_, DB>,
) -> InstructionExecResult {
    check_tx_timeout(context.host)?;
    control::jump(context)
}

#[inline]
fn jumpi_with_timeout_check<DB: InterruptibleDatabase>(
    context: BlockInstructionContext<'_, DB>,
) -> InstructionExecResult {
    check_tx_timeout(context.host)?;
    control::jumpi(context)
}
