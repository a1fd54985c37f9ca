//! Computes the diff that reverts another diff in the trie.

use blockraft_primitives::{
    AccountChange, AccountDiff, SlotChange, StateDiff, StateError, StateReader,
};

/// Returns the values in `state` of every key in `diff`: the diff that undoes it, if it names every
/// slot that it changes.
pub(crate) fn values_at(
    state: &impl StateReader,
    diff: &StateDiff,
) -> Result<StateDiff, StateError> {
    let accounts = diff.accounts.iter().map(|account| account_at(state, account));
    Ok(StateDiff { accounts: accounts.collect::<Result<_, _>>()?, codes: Vec::new() })
}

fn account_at(state: &impl StateReader, account: &AccountDiff) -> Result<AccountDiff, StateError> {
    let address = account.address;
    let Some(now) = state.account(address)? else {
        let change = AccountChange::Deleted;
        return Ok(AccountDiff { address, change, storage_wiped: true, storage: Vec::new() });
    };
    let storage = account.storage.iter().map(|change| {
        Ok(SlotChange { slot: change.slot, value: state.storage(address, change.slot)? })
    });
    Ok(AccountDiff {
        address,
        change: AccountChange::Set(now),
        storage_wiped: false,
        storage: storage.collect::<Result<_, StateError>>()?,
    })
}

/// Whether `diff` removes storage of `state` without naming its slots.
pub(super) fn removes_unnamed_storage(
    state: &impl StateReader,
    diff: &StateDiff,
) -> Result<bool, StateError> {
    for account in &diff.accounts {
        if loses_unnamed_storage(state, account)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether an account loses slots that its change does not name: by a self-destruct before Cancun,
/// or in a simulation.
pub(super) fn loses_unnamed_storage(
    state: &impl StateReader,
    account: &AccountDiff,
) -> Result<bool, StateError> {
    let removes = account.storage_wiped || account.change == AccountChange::Deleted;
    Ok(removes && state.account(account.address)?.is_some_and(|before| before.has_code()))
}
