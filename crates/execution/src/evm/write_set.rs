//! Extracts a transaction's writes from revm's post-transaction state.

use super::create_collision;
use crate::rwset::TxWriteSet;
use alloy_primitives::Address;
use blockraft_primitives::{Account, AccountChange, AccountDiff, SlotChange};
use revm::state::{Account as EvmAccount, EvmState};

/// Maximum number of an account's loaded slots for which room is allocated without first counting
/// the changed ones.
const UNCOUNTED_SLOTS_MAX: usize = 4;

impl TxWriteSet {
    /// Adds the writes in revm's state after a transaction or a system call; a touched empty
    /// account is deleted (EIP-161). Moves new bytecode out of `state`.
    pub(crate) fn add_evm_state(&mut self, state: &mut EvmState) {
        let count = state.values().filter(|account| account.is_touched()).count();
        self.accounts.reserve_exact(count);
        for (address, account) in state {
            self.add_evm_account(*address, account);
        }
    }

    fn add_evm_account(&mut self, address: Address, account: &mut EvmAccount) {
        if !account.is_touched() {
            return;
        }
        let is_created = account.is_created();
        if account.is_selfdestructed() || (account.is_empty() && !is_created) {
            let change = AccountChange::Deleted;
            let deleted = AccountDiff { address, change, storage_wiped: true, storage: Vec::new() };
            return self.accounts.push(deleted);
        }
        let is_changed = is_created || account.is_changed();
        let slots = || account.storage.iter().filter(|(_, slot)| slot.is_changed());
        let mut storage = Vec::with_capacity(match account.storage.len() {
            slot_count @ 0..=UNCOUNTED_SLOTS_MAX => slot_count,
            _ => slots().count(),
        });
        storage.extend(
            slots().map(|(slot, value)| SlotChange { slot: *slot, value: value.present_value }),
        );
        if !is_changed && storage.is_empty() {
            return;
        }
        let info = &mut account.info;
        let code_hash = create_collision::real_code_hash(info);
        let present = Account { nonce: info.nonce, balance: info.balance, code_hash };
        if is_changed && let Some(code) = info.code.take_if(|code| !code.is_empty()) {
            self.codes.push((code_hash, code));
        }
        let change =
            if is_changed { AccountChange::Set(present) } else { AccountChange::Unchanged };
        self.accounts.push(AccountDiff { address, change, storage_wiped: is_created, storage });
    }
}
