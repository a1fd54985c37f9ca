//! Execution of blocks that come with a block access list. The list yields the state diff in
//! advance, so the state root is computed concurrently with execution.

use super::payload_executor::PayloadExecutor;
use alloy_eips::eip7928::BlockAccessList;
use blockraft_execution::{BalExecutableBlock, BlockExecutionInput, ExecutedBlock, ExecutionError};
use blockraft_pipeline::{ChainError, clock::Stopwatch};
use blockraft_primitives::{StateDiff, StateReader};
use std::{sync::Arc, thread};

impl PayloadExecutor {
    /// Executes a block using its access list, while running `on_diff` on its state diff. Returns
    /// `None` if the list does not match or the block is invalid; [`Self::execute_payload`]
    /// determines which.
    pub(crate) fn execute_with_bal<T>(
        &self,
        input: BlockExecutionInput<'_>,
        access_list: &BlockAccessList,
        state: &impl StateReader,
        on_diff: impl FnOnce(&Arc<StateDiff>) -> Result<T, ChainError>,
    ) -> Result<Option<(ExecutedBlock, T)>, ChainError> {
        let code_cache = Some(self.executor.code_cache.clone());
        let read = self.chain.workers.for_block(input.transactions.len()).install(|| {
            BalExecutableBlock::load_parent_values(input, access_list, state, code_cache)
        });
        let Some(bal_block) = read.map_err(ExecutionError::from)? else { return Ok(None) };
        let execute = || {
            let running = Stopwatch::start();
            let executed = self.chain.workers.install(|| bal_block.execute());
            running.record_stage("execute");
            executed
        };
        // `on_diff` must not run on the workers: a thread that holds the trie's lock may wait for
        // them.
        let (executed, output) = thread::scope(|scope| {
            let thread = thread::Builder::new().name("listed-block".to_owned());
            let executing = thread.spawn_scoped(scope, execute).map_err(ChainError::ThreadSpawn)?;
            let output = on_diff(bal_block.implied_state_diff());
            Ok::<_, ChainError>((executing.join().unwrap_or(None), output))
        })?;
        match executed {
            Some(executed) => Ok(Some((executed, output?))),
            None => Ok(None),
        }
    }
}
