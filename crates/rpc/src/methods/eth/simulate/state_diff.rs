//! The state changes of simulated blocks, for the state root.

use crate::methods::eth::call_simulation::CachedCallState;
use alloy_primitives::Address;
use blockraft_primitives::{Account, AccountChange, AccountDiff, SlotChange, StateDiff};
use revm::database::{AccountState, DbAccount};

/// Returns the sorted diff of a simulation's cached state against the underlying state, which may
/// include unchanged entries. Bytecode is omitted, because the state root does not need it. Empty
/// accounts are kept before EIP-161.
pub(crate) fn cached_state_diff(state: &CachedCallState, keeps_empty: bool) -> StateDiff {
    let changed = |(address, account): (&Address, &DbAccount)| {
        cached_account_diff(*address, account, keeps_empty)
    };
    let mut accounts = Vec::with_capacity(state.cache.accounts.len());
    accounts.extend(state.cache.accounts.iter().filter_map(changed));
    accounts.sort_unstable_by_key(|account| account.address);
    StateDiff { accounts, codes: Vec::new() }
}

fn cached_account_diff(
    address: Address,
    account: &DbAccount,
    keeps_empty: bool,
) -> Option<AccountDiff> {
    let is_deleted = match account.account_state {
        // The account was only read.
        AccountState::None => return None,
        AccountState::NotExisting => true,
        AccountState::Touched | AccountState::StorageCleared => {
            account.info.is_empty() && !keeps_empty
        }
    };
    if is_deleted {
        let change = AccountChange::Deleted;
        return Some(AccountDiff { address, change, storage_wiped: true, storage: Vec::new() });
    }
    let info = &account.info;
    let updated = Account { nonce: info.nonce, balance: info.balance, code_hash: info.code_hash };
    let slot = |(slot, value): (&_, &_)| SlotChange { slot: *slot, value: *value };
    let mut storage: Vec<SlotChange> = account.storage.iter().map(slot).collect();
    storage.sort_unstable_by_key(|change| change.slot);
    Some(AccountDiff {
        address,
        change: AccountChange::Set(updated),
        storage_wiped: account.account_state == AccountState::StorageCleared,
        storage,
    })
}
