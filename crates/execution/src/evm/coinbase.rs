//! Supports a `COINBASE` address that is not the fee recipient, as in GoQuorum's blocks with a
//! beneficiary.
//!
//! revm has one field for both. GoQuorum has no merge, so the environment's unused `prevrandao`
//! carries the second address to every EVM, including that of a tracer in another process.

use alloy_primitives::{Address, B256};
use revm::{
    interpreter::{
        Host, InstructionContext, InstructionExecResult, InstructionResult, InterpreterTypes,
        interpreter_types::StackTr,
    },
    primitives::hardfork::SpecId,
};

/// The prefix that marks a `prevrandao` as carrying a coinbase address, and distinguishes it from a
/// client's override of `prevrandao`.
const COINBASE_TAG: &[u8; 12] = b"\0\0\0\0coinbase";

/// Returns the `prevrandao` that makes `COINBASE` return this address before the merge.
pub(crate) fn encode_as_prevrandao(address: Address) -> B256 {
    let mut word = address.into_word();
    word[..COINBASE_TAG.len()].copy_from_slice(COINBASE_TAG);
    word
}

/// Returns whether a block's `prevrandao` carries the address that `COINBASE` returns.
pub(super) fn is_in_prevrandao(hardfork: SpecId, prevrandao: Option<B256>) -> bool {
    hardfork < SpecId::MERGE && prevrandao.is_some_and(|word| word.starts_with(COINBASE_TAG))
}

/// The `COINBASE` instruction that returns the address carried in `prevrandao`.
pub(super) fn coinbase_from_prevrandao<W: InterpreterTypes, H: Host + ?Sized>(
    context: InstructionContext<'_, H, W>,
) -> InstructionExecResult {
    let address = Address::from_word(context.host.prevrandao().unwrap_or_default().into());
    if context.interpreter.stack.push(address.into_word().into()) {
        Ok(())
    } else {
        Err(InstructionResult::StackOverflow)
    }
}
