//! The parts of a block's validation that imports, payloads and followed blocks share.

use alloy_consensus::{Block, TxEnvelope};
use alloy_primitives::Address;
use blockraft_execution::BlockExecutionInput;
use blockraft_primitives::{Account, AccountChange, ChainSpec, StateDiff, Transaction};

/// Returns the executor's input for a block. `transactions` are its own, with their senders.
pub(crate) fn to_block_input<'a>(
    spec: &'a ChainSpec,
    block: &'a Block<TxEnvelope>,
    transactions: &'a [Transaction],
) -> BlockExecutionInput<'a> {
    let withdrawals = block.body.withdrawals.as_ref().map_or(&[][..], |list| list.as_slice());
    BlockExecutionInput {
        spec,
        header: &block.header,
        transactions,
        ommers: &block.body.ommers,
        withdrawals,
    }
}

/// Returns the first of the required system contracts that has no code after a block with `diff`.
pub(crate) fn find_missing_system_contract<E>(
    contracts: &[Address],
    diff: &StateDiff,
    mut parent_account: impl FnMut(Address) -> Result<Option<Account>, E>,
) -> Result<Option<Address>, E> {
    for &address in contracts {
        let change = diff.accounts.iter().find(|account| account.address == address);
        let account = match change.map(|account| account.change) {
            Some(AccountChange::Set(account)) => Some(account),
            Some(AccountChange::Deleted) => None,
            Some(AccountChange::Unchanged) | None => parent_account(address)?,
        };
        if !account.is_some_and(|account| account.has_code()) {
            return Ok(Some(address));
        }
    }
    Ok(None)
}
