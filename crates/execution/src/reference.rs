//! The reference executor: runs blocks serially with revm's own handler and no fast paths. It is
//! the oracle that all other execution paths must match.

use crate::{
    block::{
        serial_execution::{self, ExecutedBlock},
        serial_runner::{SerialBlockRunner, SerialRunnerOptions},
    },
    evm::{
        block_inputs::BlockExecutionInput, env::evm_env, error::ExecutionError,
        execution_timeout::TxTimeoutWatchdog,
    },
};
use alloy_consensus::Header;
use alloy_eips::eip4895::Withdrawal;
use alloy_primitives::B256;
use blockraft_primitives::{ChainSpec, Receipt, StateDiff, StateReader, Transaction};
use blockraft_validation::receipts_root_and_bloom;
use std::ops::ControlFlow;

/// Executes a block serially and checks the header's gas used, receipts root, bloom, blob gas,
/// requests hash and access list hash. The caller checks the state root, which needs a trie.
/// Supports every hardfork from Frontier to Amsterdam. The header is not validated against its
/// parent.
///
/// `state` is that of the parent block; `ommers` and `withdrawals` are empty where the hardfork has
/// none.
pub fn execute_block(
    spec: &ChainSpec,
    state: &dyn StateReader,
    header: &Header,
    transactions: &[Transaction],
    ommers: &[Header],
    withdrawals: &[Withdrawal],
) -> Result<ExecutedBlock, ExecutionError> {
    let input = BlockExecutionInput { spec, header, transactions, ommers, withdrawals };
    serial_execution::execute_serially(
        &input,
        state,
        SerialRunnerOptions::reference(transactions.len()),
    )
}

/// Executes a block from before Byzantium, whose receipts contain the state root after each
/// transaction, and checks it as [`execute_block`] does. `compute_state_root` returns the root of
/// the parent state with a diff applied. Each diff includes the earlier ones, so they may be
/// applied on top of each other.
pub fn execute_block_with_intermediate_roots(
    input: &BlockExecutionInput<'_>,
    state: &dyn StateReader,
    compute_state_root: &mut dyn FnMut(&StateDiff) -> B256,
) -> Result<ExecutedBlock, ExecutionError> {
    let BlockExecutionInput { spec, header, transactions, ommers, withdrawals } = *input;
    let env = evm_env(spec, header);
    let options = SerialRunnerOptions::reference(transactions.len());
    let mut runner = SerialBlockRunner::start_block(spec, env, state, header, options)?;
    for (index, tx) in transactions.iter().enumerate() {
        runner
            .execute_transaction(tx)
            .map_err(|rejection| rejection.into_execution_error(index, tx))?;
        let root = compute_state_root(&runner.touched_values());
        runner.set_receipt_state_root(root);
    }
    let output = runner.finish(ommers, withdrawals)?;
    let receipt_roots = receipts_root_and_bloom(transactions, &output.receipts);
    serial_execution::verify_block_output(spec, header, output, receipt_roots, None)
}

/// Executes a block serially without checking its header, and returns its state diff. `inspect`
/// receives the index and the receipt of each transaction, and may end the execution. `watchdog`
/// can abort a transaction while it runs.
pub fn execute_block_with_inspector<B>(
    input: &BlockExecutionInput<'_>,
    state: &dyn StateReader,
    watchdog: Option<TxTimeoutWatchdog>,
    inspect: &mut dyn FnMut(usize, &Receipt) -> ControlFlow<B>,
) -> Result<ControlFlow<B, StateDiff>, ExecutionError> {
    let BlockExecutionInput { spec, header, transactions, ommers, withdrawals } = *input;
    let env = evm_env(spec, header);
    let options =
        SerialRunnerOptions { watchdog, ..SerialRunnerOptions::reference(transactions.len()) };
    let mut runner = SerialBlockRunner::start_block(spec, env, state, header, options)?;

    for (index, tx) in transactions.iter().enumerate() {
        runner
            .execute_transaction(tx)
            .map_err(|rejection| rejection.into_execution_error(index, tx))?;
        if let ControlFlow::Break(reason) = inspect(index, &runner.receipts()[index]) {
            return Ok(ControlFlow::Break(reason));
        }
    }
    Ok(ControlFlow::Continue(runner.finish(ommers, withdrawals)?.diff))
}

/// Executes a single transaction without a block's pre- and post-execution steps, as the public
/// state tests require.
pub fn execute_transaction(
    spec: &ChainSpec,
    state: &dyn StateReader,
    header: &Header,
    tx: &Transaction,
) -> Result<(Receipt, StateDiff), ExecutionError> {
    let env = evm_env(spec, header);
    let mut runner = SerialBlockRunner::without_system_calls(
        spec,
        env,
        state,
        header,
        SerialRunnerOptions::reference(1),
    );
    runner.execute_transaction(tx).map_err(|rejection| rejection.into_execution_error(0, tx))?;
    let (mut receipts, diff) = runner.into_receipts_and_diff();
    Ok((receipts.pop().expect("a transaction that ran has a receipt"), diff))
}
