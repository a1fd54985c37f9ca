//! Full validation of one block: consensus rules, execution and state root.

use super::{
    BlockImportError,
    block_checks::{find_missing_system_contract, to_block_input},
    block_preprocessing::{ExecutedImportBlock, PreparedImportBlock},
    chain_rules::{BlockImportRules, ImportBranchTip},
    in_process_cluster::{self, ImportParallelism},
};
use alloy_consensus::Header;
use alloy_hardforks::EthereumHardforks;
use blockraft_execution::{execute_block_with_intermediate_roots, execution_request_contracts};
use blockraft_pipeline::clock::Stopwatch;
use blockraft_primitives::{ChainSpec, StateDiff, StateReader};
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
    let input = to_block_input(&spec, &block.block, &transactions);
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
        let contracts = execution_request_contracts(rules.spec(), header.timestamp);
        let missing = find_missing_system_contract(contracts, diff, |it| trie.read_account(it));
        if let Some(address) = missing.map_err(trie_error)? {
            return Err(ConsensusError::SystemContractMissing { address }.into());
        }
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
