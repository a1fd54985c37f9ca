//! A `COINBASE` that is not the fee recipient, as in GoQuorum's blocks with a beneficiary.
//!
//! revm has one field for both. GoQuorum has no merge, so the environment's unused `prevrandao`
//! carries the second address to every EVM, including that of a tracer in another process.

use super::{collision, constantinople};
use alloy_evm::{Database, EthEvm};
use alloy_primitives::{Address, B256};
use revm::{
    bytecode::opcode,
    interpreter::{
        Host, Instruction, InstructionContext, InstructionExecResult, InstructionResult,
        InterpreterTypes, interpreter_types::StackTr,
    },
    primitives::hardfork::SpecId,
};

/// The bytes before the address, which distinguish it from a client's override of `prevrandao`.
const TAG: &[u8; 12] = b"\0\0\0\0coinbase";

/// Returns the `prevrandao` that makes `COINBASE` return this address before the merge.
pub(crate) fn encode(address: Address) -> B256 {
    let mut word = address.into_word();
    word[..TAG.len()].copy_from_slice(TAG);
    word
}

/// Replaces the instructions in which blocks differ from revm, so that calls and traces run as
/// blocks do: `COINBASE` returns the account that [`evm_env`](crate::evm_env) has chosen,
/// `EXTCODEHASH` follows EIP-7610, and `SSTORE` has Constantinople's metering in that fork.
/// `inspect` enables the EVM's inspector.
pub fn with_block_instructions<DB: Database, I, P>(
    evm: EthEvm<DB, I, P>,
    inspect: bool,
) -> EthEvm<DB, I, P> {
    let mut evm = evm.into_inner();
    let table = evm.instruction.instruction_table_mut();
    table[usize::from(opcode::EXTCODEHASH)] = Instruction::new(collision::extcodehash);
    if constantinople::has_prices(&evm.ctx.cfg) {
        table[usize::from(opcode::SSTORE)] = Instruction::new(constantinople::sstore);
    }
    if evm.ctx.cfg.spec < SpecId::MERGE
        && evm.ctx.block.prevrandao.is_some_and(|word| word.starts_with(TAG))
    {
        table[usize::from(opcode::COINBASE)] = Instruction::new(coinbase);
    }
    EthEvm::new(evm, inspect)
}

fn coinbase<W: InterpreterTypes, H: Host + ?Sized>(
    context: InstructionContext<'_, H, W>,
) -> InstructionExecResult {
    let address = Address::from_word(context.host.prevrandao().unwrap_or_default().into());
    if context.interpreter.stack.push(address.into_word().into()) {
        Ok(())
    } else {
        Err(InstructionResult::StackOverflow)
    }
}
