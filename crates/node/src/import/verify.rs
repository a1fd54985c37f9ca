//! One block against everything that it must be.

use super::{
    ImportError, ImportStages,
    prepare::PreparedBlock,
    rules::{ChainRules, Tip},
    shares::{self, Workers},
};
use crate::clock::Stopwatch;
use alloy_consensus::{Header, Sealed};
use alloy_eips::eip7928::BlockAccessList;
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::Address;
use blockraft_execution::{BlockInput, ExecutedBlock, execute_block_with_roots, request_contracts};
use blockraft_primitives::{AccountChange, ChainSpec, StateDiff, StateReader, Transaction};
use blockraft_trie::StateTrie;
use blockraft_validation::{ConsensusError, check_header, check_ommers};

/// A block that is valid on its parent.
#[derive(Debug)]
pub(super) struct VerifiedBlock {
    pub(super) header: Sealed<Header>,
    pub(super) transactions: Vec<Transaction>,
    pub(super) executed: ExecutedBlock,
    /// The time that execution and hashing took.
    pub(super) stages: ImportStages,
}

/// Checks and executes a block on `tip`, whose state is `state` and `trie`. A valid block's changes are in
/// the trie afterwards; after an error the trie may hold some of them.
pub(super) fn verify<S: StateReader>(
    rules: &ChainRules,
    tip: &Tip,
    block: &mut PreparedBlock,
    state: S,
    trie: &mut StateTrie,
    workers: Workers,
) -> Result<VerifiedBlock, ImportError> {
    let spec = rules.spec_after(tip)?;
    let header = &block.header;
    let body = &block.block.body;
    check_header(&spec, rules.headers, &tip.header, header)?;
    std::mem::replace(&mut block.body, Ok(()))?;
    check_ommers(&spec, header, &body.ommers, &tip.ancestors)?;
    let transactions = std::mem::replace(&mut block.transactions, Ok(Vec::new()))?;
    let withdrawals = body.withdrawals.as_ref().map_or(&[][..], |list| list.as_slice());
    let input = BlockInput {
        spec: &spec,
        header,
        transactions: &transactions,
        ommers: &body.ommers,
        withdrawals,
    };
    let executing = Stopwatch::start();
    let executed = run(&spec, &input, &state, trie, (workers, block.access_list.as_ref()))?;
    let execute = executing.elapsed();
    let hashing = Stopwatch::start();
    if rules.system_contracts {
        check_contracts(request_contracts(&spec, header.timestamp), &executed.diff, trie)?;
    }
    trie.update(&executed.diff);
    let expected = trie.root();
    if header.state_root != expected {
        return Err(ImportError::StateRoot { got: header.state_root, expected });
    }
    let stages = ImportStages { execute, hash: hashing.elapsed(), ..ImportStages::default() };
    Ok(VerifiedBlock { header: header.clone(), transactions, executed, stages })
}

fn run(
    spec: &ChainSpec,
    input: &BlockInput<'_>,
    state: &dyn StateReader,
    trie: &mut StateTrie,
    (workers, list): (Workers, Option<&BlockAccessList>),
) -> Result<ExecutedBlock, ImportError> {
    // Receipts before Byzantium carry the root after their transaction, so there is an order to keep. Each
    // diff covers those before it, so the trie of the block may go through them.
    if !spec.is_byzantium_active_at_block(input.header.number) && !input.transactions.is_empty() {
        let executed = execute_block_with_roots(input, state, &mut |diff| {
            trie.update(diff);
            trie.root()
        })?;
        return Ok(executed);
    }
    Ok(shares::execute(input, state, workers, list)?)
}

/// The contracts that a block calls must be there when it ends. `trie` is of the parent.
fn check_contracts(
    contracts: &[Address],
    diff: &StateDiff,
    trie: &StateTrie,
) -> Result<(), ConsensusError> {
    for &address in contracts {
        let change = diff.accounts.iter().find(|account| account.address == address);
        let account = match change.map(|account| account.change) {
            Some(AccountChange::Set(account)) => Some(account),
            Some(AccountChange::Deleted) => None,
            Some(AccountChange::Unchanged) | None => trie.account(address),
        };
        if !account.is_some_and(|account| account.has_code()) {
            return Err(ConsensusError::SystemContract { address });
        }
    }
    Ok(())
}
