//! Full validation of one block: consensus rules, execution and state root.

use super::{
    BlockImportError,
    block_preprocessing::{ExecutedImportBlock, PreparedImportBlock},
    chain_rules::{BlockImportRules, ImportBranchTip},
    in_process_cluster::{self, ImportParallelism},
};
use crate::clock::Stopwatch;
use alloy_consensus::Header;
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::Address;
use blockraft_execution::{
    BlockExecutionInput, execute_block_with_intermediate_roots, execution_request_contracts,
};
use blockraft_primitives::{AccountChange, ChainSpec, StateDiff, StateReader};
use blockraft_trie::{StateTrie, TrieError};
use blockraft_validation::{ConsensusError, validate_header, validate_ommers};
use std::time::Duration;

/// Validates and executes a block on `tip`, whose state is `state`, except for its state root.
/// `trie` must match that state. It is used only for a block that [`needs_trie`], and then holds
/// some of the block's changes afterwards.
pub(super) fn validate_and_execute(
    rules: &BlockImportRules,
    tip: &ImportBranchTip,
    block: &mut PreparedImportBlock,
    state: &dyn StateReader,
    trie: Option<&mut StateTrie>,
    workers: ImportParallelism,
) -> Result<ExecutedImportBlock, BlockImportError> {
    let spec = rules.spec_after(tip)?;
    let trie = trie.filter(|_| needs_trie(&spec, block));
    let header = &block.header;
    let body = &block.block.body;
    validate_header(&spec, rules.header_rules_at(header.number), &tip.header, header)?;
    std::mem::replace(&mut block.body_validation, Ok(()))?;
    validate_ommers(&spec, header, &body.ommers, &tip.ancestors)?;
    let transactions = std::mem::replace(&mut block.transactions, Ok(Vec::new()))?;
    let withdrawals = body.withdrawals.as_ref().map_or(&[][..], |list| list.as_slice());
    let input = BlockExecutionInput {
        spec: &spec,
        header,
        transactions: &transactions,
        ommers: &body.ommers,
        withdrawals,
    };
    let executing = Stopwatch::start();
    let executed = match trie {
        // Each diff includes the earlier ones, so they can be applied to the trie in sequence.
        Some(trie) => {
            let mut pushed = Ok(());
            let executed = execute_block_with_intermediate_roots(&input, state, &mut |diff| {
                if pushed.is_ok() {
                    pushed = trie.try_update(diff);
                }
                trie.root()
            });
            pushed.map_err(trie_error)?;
            executed?
        }
        None => in_process_cluster::execute_on_executors(
            &input,
            state,
            workers,
            block.access_list.as_ref(),
        )?,
    };
    Ok(ExecutedImportBlock {
        header: header.clone(),
        transactions,
        executed,
        execution_time: executing.elapsed(),
    })
}

/// Returns whether a block's receipts carry the state root after their transaction, as they do
/// before Byzantium.
pub(super) fn needs_trie(spec: &ChainSpec, block: &PreparedImportBlock) -> bool {
    let has_transactions = !block.block.body.transactions.is_empty();
    has_transactions && !spec.is_byzantium_active_at_block(block.header.number)
}

/// Applies a block's diff to its parent's trie and verifies the resulting state. Returns the time
/// taken. After an error the trie may hold some of the changes.
pub(super) fn verify_post_state(
    rules: &BlockImportRules,
    header: &Header,
    diff: &StateDiff,
    trie: &mut StateTrie,
) -> Result<Duration, BlockImportError> {
    let hashing = Stopwatch::start();
    if rules.requires_system_contracts {
        verify_system_contracts(
            execution_request_contracts(rules.spec(), header.timestamp),
            diff,
            trie,
        )?;
    }
    trie.try_update(diff).map_err(trie_error)?;
    let expected = trie.root();
    if header.state_root != expected {
        return Err(BlockImportError::StateRootMismatch { got: header.state_root, expected });
    }
    Ok(hashing.elapsed())
}

pub(super) fn trie_error(error: TrieError) -> BlockImportError {
    BlockImportError::Trie(Box::new(error.into()))
}

/// Checks that the required system contracts have code after the block. `trie` holds the parent's
/// state.
fn verify_system_contracts(
    contracts: &[Address],
    diff: &StateDiff,
    trie: &mut StateTrie,
) -> Result<(), BlockImportError> {
    for &address in contracts {
        let change = diff.accounts.iter().find(|account| account.address == address);
        let account = match change.map(|account| account.change) {
            Some(AccountChange::Set(account)) => Some(account),
            Some(AccountChange::Deleted) => None,
            Some(AccountChange::Unchanged) | None => {
                trie.read_account(address).map_err(trie_error)?
            }
        };
        if !account.is_some_and(|account| account.has_code()) {
            return Err(ConsensusError::SystemContractMissing { address }.into());
        }
    }
    Ok(())
}
