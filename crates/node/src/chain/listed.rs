//! Execution of blocks that come with a block access list. The list yields the state diff in
//! advance, so the state root is computed concurrently with execution.

use super::BlockBuilder;
use crate::{clock::Stopwatch, error::NodeError};
use alloy_eips::eip7928::BlockAccessList;
use blockraft_execution::{BlockInput, ExecutedBlock, ExecutionError, ListedBlock};
use blockraft_primitives::{StateDiff, StateReader};
use std::{sync::Arc, thread};

impl BlockBuilder {
    /// Executes a block using its access list, while running `beside` on its state diff. Returns
    /// `None` if the list does not match or the block is invalid; [`BlockBuilder::execute_payload`]
    /// determines which.
    pub(crate) fn execute_listed<T>(
        &self,
        input: BlockInput<'_>,
        list: &BlockAccessList,
        state: &impl StateReader,
        beside: impl FnOnce(&Arc<StateDiff>) -> Result<T, NodeError>,
    ) -> Result<Option<(ExecutedBlock, T)>, NodeError> {
        let codes = Some(self.codes.clone());
        let read = self.workers.install(|| ListedBlock::read(input, list, state, codes));
        let Some(listed) = read.map_err(ExecutionError::from)? else { return Ok(None) };
        let execute = || {
            let running = Stopwatch::start();
            let executed = self.workers.install(|| listed.execute());
            running.record_stage("execute");
            executed
        };
        // Not on the workers themselves: a thread that holds the trie's lock may wait for them.
        let (executed, done) = thread::scope(|scope| {
            let thread = thread::Builder::new().name("listed-block".to_owned());
            let executing = thread.spawn_scoped(scope, execute).map_err(NodeError::Thread)?;
            let done = beside(listed.diff());
            Ok::<_, NodeError>((executing.join().unwrap_or(None), done))
        })?;
        match executed {
            Some(executed) => Ok(Some((executed, done?))),
            None => Ok(None),
        }
    }
}
