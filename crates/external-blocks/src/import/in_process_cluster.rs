//! Executes a block on several executors in one process, as a cluster does.
//!
//! Each executor sees only the parent state and its own share. Its outcomes go through the wire
//! encoding and are committed like those of another member. The result is the same for any number
//! of executors.

use alloy_consensus::Transaction as _;
use alloy_eips::eip7928::BlockAccessList;
use blockraft_execution::{
    BlockExecutionInput, ExecutedBlock, ExecutionError, ExecutionOptions, SpeculativeTxOutcome,
    decode_tx_outcomes, encode_tx_outcomes, execute_block,
    execute_block_parallel as execute_parallel, execute_block_with_bal, execute_tx_subset,
};
use blockraft_primitives::StateReader;
use blockraft_scheduler::{ACCOUNT_PARTITION_COUNT, AccountPartitionId};
use rayon::prelude::*;

/// The numbers of executors (simulated members) and threads that execute each imported block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImportParallelism {
    /// Number of executors (simulated members) that share a block. A single one runs the whole
    /// block.
    pub executors: usize,
    /// Threads of the current rayon pool that the engine may use.
    pub threads: usize,
}

/// Executes a block and checks its header. One executor with one thread uses [`execute_block`];
/// otherwise the block's access list is used if there is one.
pub(super) fn execute_on_executors(
    input: &BlockExecutionInput<'_>,
    state: &dyn StateReader,
    workers: ImportParallelism,
    access_list: Option<&BlockAccessList>,
) -> Result<ExecutedBlock, ExecutionError> {
    if workers == (ImportParallelism { executors: 1, threads: 1 }) {
        let BlockExecutionInput { spec, header, transactions, ommers, withdrawals } = *input;
        return execute_block(spec, state, header, transactions, ommers, withdrawals);
    }
    if let Some(access_list) = access_list
        && let Some(block) = execute_block_with_bal(input, state, access_list, None)?
    {
        return Ok(block);
    }
    let remote_tx_outcomes = simulate_remote_outcomes(input, state, workers.executors)?;
    let options =
        ExecutionOptions { remote_tx_outcomes, ..ExecutionOptions::with_threads(workers.threads) };
    Ok(execute_parallel(input, state, options)?.block)
}

/// Executes each executor's share of the block as another member would, and returns the outcomes.
/// The placement deliberately ignores conflicts, so that the public suites exercise stale outcomes.
fn simulate_remote_outcomes(
    input: &BlockExecutionInput<'_>,
    state: &dyn StateReader,
    executors: usize,
) -> Result<Vec<(usize, SpeculativeTxOutcome)>, ExecutionError> {
    if executors < 2 {
        return Ok(Vec::new());
    }
    let mut shares = vec![Vec::new(); executors];
    for (index, tx) in input.transactions.iter().enumerate() {
        let callee = tx.to().filter(|_| !tx.input().is_empty());
        let AccountPartitionId(partition) =
            AccountPartitionId::of_address(callee.unwrap_or_else(|| tx.signer()));
        shares[usize::from(partition) * executors / ACCOUNT_PARTITION_COUNT].push(index);
    }
    let outcomes = shares.par_iter().filter(|share| !share.is_empty()).map(|share| {
        let sent = encode_tx_outcomes(&execute_tx_subset(
            input,
            state,
            share,
            ExecutionOptions::default(),
        )?);
        Ok(decode_tx_outcomes(&sent).expect("what was encoded decodes"))
    });
    let outcomes = outcomes.collect::<Result<Vec<_>, ExecutionError>>()?;
    Ok(outcomes.into_iter().flatten().collect())
}
