//! Executes an existing block using its block access list (EIP-7928). All transactions run in
//! parallel, each on the values that the list gives for its step.
//!
//! The first step runs on the parent state. If each step makes exactly the changes in the list,
//! then by induction every step has run on the right state, and the list is correct. If not, or if
//! a transaction is invalid, the block runs serially, which finds the broken rule.
//!
//! The state diff follows from the list before any transaction has run, so the state root can be
//! computed at the same time.

mod state;
mod tx_runner;

use super::{
    serial_execution::{self, ExecutedBlock},
    serial_runner::{BlockExecutionOutput, SerialBlockRunner, SerialRunnerOptions},
};
use crate::{
    evm::{
        bal_builder::seal_rlp, block_inputs::BlockExecutionInput, code_cache::CodeCache,
        database::DatabaseError, env::evm_env, error::ExecutionError,
        keccak_precomputation::PREFETCH_GROUP_LEN,
    },
    rules::gas::{BlockGasTracker, GasUsed},
};
use alloy_consensus::{Eip658Value, Transaction as _};
use alloy_eips::eip7928::{
    BlockAccessList, constants::ITEM_COST, total_bal_items, validate_block_access_list,
};
use alloy_evm::EvmEnv;
use blockraft_primitives::{Receipt, StateDiff, StateReader};
use blockraft_validation::{ReceiptsRootPrefix, receipts_root_and_bloom};
use rayon::prelude::*;
use revm::primitives::hardfork::SpecId;
use state::{BalState, BalStateAtStep};
use std::sync::Arc;
use tx_runner::{BalTxResult, BalTxRunner};

/// Maximum number of consecutive transactions that one thread runs.
const TX_CHUNK_LEN_MAX: usize = 4 * PREFETCH_GROUP_LEN;
/// Number of transaction chunks per thread into which a short block is split.
const TX_CHUNKS_PER_THREAD: usize = 16;

/// A block prepared for parallel execution by its block access list (BAL). It holds the parent
/// state's values of all accounts and slots in the BAL.
#[derive(Debug)]
pub struct BalExecutableBlock<'a> {
    input: BlockExecutionInput<'a>,
    bal: &'a BlockAccessList,
    env: EvmEnv,
    state: BalState<'a>,
    diff: Arc<StateDiff>,
}

impl<'a> BalExecutableBlock<'a> {
    /// Reads the parent state's values of all accounts and slots in the block access list, on all
    /// threads of the current rayon pool. Returns `None` if the list cannot be correct, or if the
    /// block may make changes that an access list cannot express.
    ///
    /// # Errors
    /// The parent state cannot be read.
    pub fn load_parent_values(
        input: BlockExecutionInput<'a>,
        bal: &'a BlockAccessList,
        state: &'a dyn StateReader,
        code_cache: Option<CodeCache>,
    ) -> Result<Option<Self>, DatabaseError> {
        let env = evm_env(input.spec, input.header);
        let is_canonical = validate_block_access_list(bal, input.transactions.len()).is_ok();
        let is_within_size_limit =
            total_bal_items(bal) <= env.block_env.gas_limit / ITEM_COST as u64;
        if env.cfg_env.spec < SpecId::AMSTERDAM || !is_canonical || !is_within_size_limit {
            return Ok(None);
        }
        let Some(state) = BalState::load_parent_values(state, bal, code_cache)? else {
            return Ok(None);
        };
        let diff = Arc::new(state.diff(bal));
        Ok(Some(Self { input, bal, env, state, diff }))
    }

    /// Returns the state diff that the block access list implies. It is valid only if the list is
    /// correct.
    pub fn implied_state_diff(&self) -> &Arc<StateDiff> {
        &self.diff
    }

    /// Executes the block on all threads of the current rayon pool and checks its header, as
    /// [`execute_block`](crate::execute_block) does. Returns `None` if the list or the block is
    /// invalid, or if the block makes changes that an access list cannot express.
    pub fn execute(&self) -> Option<ExecutedBlock> {
        let ((pre_execution_changes, access_list), transactions) = rayon::join(
            || {
                rayon::join(
                    || self.run_pre_execution_calls(),
                    || seal_rlp(alloy_rlp::encode(self.bal)),
                )
            },
            || self.run_transactions(),
        );
        let pre_execution_changes = pre_execution_changes?;
        let (receipts, gas_used, change_count) = transactions?;
        let BlockExecutionInput { spec, header, transactions, ommers, withdrawals } = self.input;
        let receipt_roots = receipts_root_and_bloom(transactions, &receipts);
        let view = BalStateAtStep { state: &self.state, step: transactions.len() as u64 + 1 };
        let options = SerialRunnerOptions::reference(0);
        let runner =
            SerialBlockRunner::without_system_calls(spec, self.env.clone(), &view, header, options);
        let (runner, requests) = runner.run_post_execution(&receipts, ommers, withdrawals).ok()?;
        let post_execution_changes = self.state.verify_step_bal(&runner.into_access_list()?)?;
        if !self
            .state
            .is_fully_verified(pre_execution_changes + change_count + post_execution_changes)
        {
            return None;
        }
        let blob_gas = transactions.iter().filter_map(|tx| tx.blob_gas_used());
        let output = BlockExecutionOutput {
            receipts,
            hashed_receipts: ReceiptsRootPrefix::default(),
            requests,
            gas_used: gas_used.header_gas_used(),
            blob_gas_used: blob_gas.sum(),
            diff: StateDiff::clone(&self.diff),
            access_list: None,
        };
        serial_execution::verify_block_output(
            spec,
            header,
            output,
            receipt_roots,
            Some(access_list),
        )
        .ok()
    }

    /// Runs the pre-execution system calls. Returns the number of BAL changes that they made.
    fn run_pre_execution_calls(&self) -> Option<usize> {
        let BlockExecutionInput { spec, header, .. } = self.input;
        let view = BalStateAtStep { state: &self.state, step: 0 };
        let options = SerialRunnerOptions::reference(0);
        let runner =
            SerialBlockRunner::start_block(spec, self.env.clone(), &view, header, options).ok()?;
        self.state.verify_step_bal(&runner.into_access_list()?)
    }

    /// Runs all transactions in parallel. Returns the receipts, the gas used, and the number of BAL
    /// changes that they made.
    fn run_transactions(&self) -> Option<(Vec<Receipt>, GasUsed, usize)> {
        let transactions = self.input.transactions;
        let new_runner = || BalTxRunner::new(&self.state, &self.env, self.input.header);
        // A block with few, heavy transactions gets small chunks, so that the threads finish
        // together.
        let chunk_len = (transactions.len()
            / (TX_CHUNKS_PER_THREAD * rayon::current_num_threads()))
        .clamp(1, TX_CHUNK_LEN_MAX);
        let chunks = transactions.par_chunks(chunk_len).enumerate();
        let results = chunks
            .map_init(new_runner, |runner, (chunk_index, chunk)| {
                runner.run(chunk_index * chunk_len, chunk)
            })
            .collect::<Option<Vec<Vec<BalTxResult>>>>()?;
        let mut gas = BlockGasTracker::new(&self.env);
        let mut receipts = Vec::with_capacity(transactions.len());
        let mut change_count = 0;
        for (tx, result) in transactions.iter().zip(results.into_iter().flatten()) {
            gas.check_transaction_fits(tx.gas_limit()).ok()?;
            gas.used += result.gas_used;
            change_count += result.change_count;
            receipts.push(Receipt {
                status: Eip658Value::Eip658(result.success),
                cumulative_gas_used: gas.used.paid_gas,
                logs: result.logs,
            });
        }
        Some((receipts, gas.used, change_count))
    }
}

/// Executes a block using its access list. Returns `None` if the caller must fall back to
/// [`execute_block`](crate::execute_block): the list or the block is invalid, or the block makes
/// changes that an access list cannot express.
pub fn execute_block_with_bal(
    input: &BlockExecutionInput<'_>,
    state: &dyn StateReader,
    bal: &BlockAccessList,
    code_cache: Option<CodeCache>,
) -> Result<Option<ExecutedBlock>, ExecutionError> {
    let block = BalExecutableBlock::load_parent_values(*input, bal, state, code_cache)?;
    Ok(block.and_then(|block| block.execute()))
}
