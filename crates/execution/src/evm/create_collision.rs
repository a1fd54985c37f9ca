//! EIP-7610: contract creation fails at an address that has storage. From Amsterdam on it succeeds
//! and clears the old storage.
//!
//! revm rejects a creation at an address with a nonce or code, but does not check storage. An
//! account that has only storage is therefore passed to revm with the code hash
//! [`STORAGE_ONLY_CODE_HASH`], which is zero. revm treats zero as "no code" when it checks for an
//! empty account, and as code when it creates a contract. Only EXTCODEHASH could observe the
//! difference, so we replace that instruction. Accounts that revm returns are converted back to
//! having no code.
//!
//! Such accounts are from before EIP-161 (a constructor that stored something and returned no
//! code), or from a genesis file.

use alloy_primitives::{Address, B256, KECCAK256_EMPTY};
use blockraft_primitives::Account;
use revm::{
    interpreter::{
        Host, InstructionContext, InstructionExecResult, InterpreterTypes, instructions::host,
        interpreter_types::StackTr,
    },
    primitives::hardfork::SpecId,
    state::AccountInfo,
};

/// Sentinel code hash for an account that has storage but no nonce or code.
pub(crate) const STORAGE_ONLY_CODE_HASH: B256 = B256::ZERO;

/// Returns whether existing storage prevents contract creation in `hardfork` (EIP-7610).
pub(crate) fn storage_prevents_creation(hardfork: SpecId) -> bool {
    hardfork < SpecId::AMSTERDAM
}

/// Returns whether the account has no nonce and no code, so that only storage could prevent a
/// creation at its address.
pub(crate) fn has_no_nonce_or_code(account: &Account) -> bool {
    account.nonce == 0 && !account.has_code()
}

/// Returns the real code hash of a revm account, mapping the sentinel for storage-only accounts
/// (EIP-7610) back to the empty code hash.
pub(crate) fn real_code_hash(info: &AccountInfo) -> B256 {
    if info.code_hash == STORAGE_ONLY_CODE_HASH { KECCAK256_EMPTY } else { info.code_hash }
}

/// EXTCODEHASH that returns zero only for empty accounts, and the empty code hash for an account
/// that has only storage (EIP-7610).
pub(super) fn extcodehash<W: InterpreterTypes, H: Host + ?Sized>(
    context: InstructionContext<'_, H, W>,
) -> InstructionExecResult {
    let InstructionContext { interpreter, host } = context;
    let address = interpreter.stack.top().map(|top| Address::from_word(B256::from(*top)));
    host::extcodehash(InstructionContext { interpreter: &mut *interpreter, host: &mut *host })?;
    if let Some(address) = address
        && let Some(top) = interpreter.stack.top()
        && top.is_zero()
        && host
            .load_account_info_skip_cold_load(address, false, false)
            .is_ok_and(|account| !account.is_empty())
    {
        *top = KECCAK256_EMPTY.into();
    }
    Ok(())
}
