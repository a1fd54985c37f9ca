//! Runs a single transaction through a worker and a committer, so that the public state tests cover
//! the multi-member path.

use crate::{
    evm::{
        block_inputs::PARALLEL_EXECUTION_HARDFORKS,
        database::ParentBlock,
        env::evm_env,
        error::ExecutionError,
        in_block_state::PendingBlockState,
        tx_executor::{TxExecutor, TxExecutorMode},
    },
    parallel::{
        committer::{TxOutcomeCommitter, UnexecutedTxPolicy},
        worker::SpeculativeWorker,
    },
    rwset::wire_encoding::{decode_tx_outcomes, encode_tx_outcomes},
    state::{cached_state::CachedBlockState, commit_state::CommittedBlockState},
};
use alloy_consensus::Header;
use blockraft_primitives::{ChainSpec, Receipt, StateDiff, StateReader, Transaction};
use std::{cell::RefCell, slice};

/// Executes a transaction like [`execute_transaction`](crate::execute_transaction), but as if on
/// another member: a speculative worker runs it, and its outcome is encoded, decoded and committed.
/// Returns `None` if the transaction was rejected or has to run serially.
pub fn execute_transaction_speculatively(
    spec: &ChainSpec,
    state: &dyn StateReader,
    header: &Header,
    tx: &Transaction,
) -> Result<Option<(Receipt, StateDiff)>, ExecutionError> {
    let env = evm_env(spec, header);
    if !PARALLEL_EXECUTION_HARDFORKS.contains(&env.cfg_env.spec) {
        return Ok(None);
    }
    let parent = ParentBlock::from_child_header(header);
    let transactions = slice::from_ref(tx);
    let worker_state = RefCell::new(CachedBlockState::new(state, parent, None, 2));
    worker_state.account(env.block_env.beneficiary)?;
    let executor = TxExecutor::new(&worker_state, TxExecutorMode::Speculative, env.clone(), None);
    let mut outcomes = Vec::new();
    SpeculativeWorker::new(executor).run(transactions, &[0], &mut outcomes, || false);
    let Some((_, Some(outcome))) = outcomes.pop() else { return Ok(None) };
    let sent = encode_tx_outcomes(&[(0, outcome)]);
    let received = decode_tx_outcomes(&sent).expect("bytes that were just encoded");

    let commit_state = CommittedBlockState::new(state, parent, None, env.block_env.beneficiary, 2);
    commit_state.account(env.block_env.beneficiary)?;
    let mut committer = TxOutcomeCommitter::new(transactions, &env, None, None, received, None);
    committer.commit(&commit_state, UnexecutedTxPolicy::WaitForWorker);
    match committer.progress.receipts.pop() {
        Some(receipt) if !commit_state.requires_serial_execution() => {
            Ok(Some((receipt, commit_state.into_diff()?)))
        }
        _ => Ok(None),
    }
}
