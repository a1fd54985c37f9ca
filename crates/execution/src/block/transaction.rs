//! Runs a single transaction through a worker and a committer, so that the public state tests cover
//! the multi-member path.

use crate::{
    evm::{
        database::ParentBlock,
        env::evm_env,
        error::ExecutionError,
        executor::{ExecutorMode, TxExecutor},
        input::PARALLEL_FORKS,
        source::StateSource,
    },
    parallel::{
        commit::{Committer, MissingOutcome},
        worker::Worker,
    },
    rwset::wire::{decode_outcomes, encode_outcomes},
    state::{block_state::BlockState, commit_state::CommitState},
};
use alloy_consensus::Header;
use blockraft_primitives::{ChainSpec, Receipt, StateDiff, StateReader, Transaction};
use std::{cell::RefCell, slice};

/// Executes a transaction like [`execute_transaction`](crate::execute_transaction), but as if on
/// another member: a speculative worker runs it, and its outcome is encoded, decoded and committed.
/// Returns `None` if the transaction was rejected or has to run serially.
pub fn execute_transaction_shared(
    spec: &ChainSpec,
    state: &dyn StateReader,
    header: &Header,
    tx: &Transaction,
) -> Result<Option<(Receipt, StateDiff)>, ExecutionError> {
    let env = evm_env(spec, header);
    if !PARALLEL_FORKS.contains(&env.cfg_env.spec) {
        return Ok(None);
    }
    let parent = ParentBlock::of(header);
    let transactions = slice::from_ref(tx);
    let worker_state = RefCell::new(BlockState::new(state, parent, None, 2));
    worker_state.account(env.block_env.beneficiary)?;
    let executor = TxExecutor::new(&worker_state, ExecutorMode::Speculative, env.clone(), None);
    let mut outcomes = Vec::new();
    Worker::new(executor).run(transactions, &[0], &mut outcomes, || false);
    let Some((_, Some(outcome))) = outcomes.pop() else { return Ok(None) };
    let sent = encode_outcomes(&[(0, outcome)]);
    let received = decode_outcomes(&sent).expect("bytes that were just encoded");

    let commit_state = CommitState::new(state, parent, None, env.block_env.beneficiary, 2);
    commit_state.account(env.block_env.beneficiary)?;
    let mut committer = Committer::new(transactions, &env, None, None, received, None);
    committer.commit(&commit_state, MissingOutcome::Wait);
    match committer.progress.receipts.pop() {
        Some(receipt) if !commit_state.needs_serial() => {
            Ok(Some((receipt, commit_state.into_diff()?)))
        }
        _ => Ok(None),
    }
}
