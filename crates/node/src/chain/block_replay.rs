//! Replays a block of another chain, independently of this chain, on an in-memory copy of the state
//! that it reads.

use super::{
    BlockBuilder,
    uploaded_replay_block::{DeferredReplayMeasurements, StagedReplayBlock},
};
use crate::{
    clock::Stopwatch, observe::execution_attribution::BlockExecutionRecord,
    sharing::execution_distributor::ExecutionDistributor,
};
use alloy_primitives::{B256, keccak256};
use blockraft_api::BlockReplayResult;
use blockraft_execution::{
    BlockExecutionInput, ExecutionError, ExecutionOptions, execute_block_parallel,
    execute_tx_subset,
};
use blockraft_primitives::{NodeId, limits::REPLAY_BLOCK_BYTES_MAX};
use blockraft_scheduler::{BlockToExecute, ExecutionJobBlockSource};
use blockraft_validation::receipts_root_and_bloom;
use std::{error::Error, sync::Arc};

/// The block height that marks a work unit as part of another chain's replayed block; no built
/// block has it. Such a work unit's parent hash is the hash of the uploaded block data.
pub(super) const REPLAY_SENTINEL_HEIGHT: u64 = 0;

/// Member ids, each with the indices of the transactions that the member executed.
type TxIndicesByMember = Vec<(NodeId, Vec<usize>)>;

/// Why another chain's block could not be replayed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BlockReplayError {
    #[error(
        "the block upload is out of sequence (expected offset {expected}, got {got}): a cluster \
         replays for one client at a time, so try again when it is idle"
    )]
    UnexpectedOffset { got: usize, expected: usize },
    #[error(
        "the block and its pre-state exceed the replay limit of {REPLAY_BLOCK_BYTES_MAX} bytes: \
         replay this block without a cluster"
    )]
    TooLarge,
    #[error(
        "no uploaded block has the hash {0}: a cluster replays for one client at a time, so try \
         again when it is idle"
    )]
    UnknownUpload(B256),
    #[error("the uploaded data is not a valid block: {0}")]
    Decode(#[source] Box<dyn Error + Send + Sync>),
    #[error(
        "another client uploaded a block during this replay: try again when the cluster is idle"
    )]
    UploadReplaced,
    #[error(transparent)]
    Execution(#[from] ExecutionError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

impl BlockBuilder {
    /// Decodes a block's RLP and holds it in memory for replay, replacing the previous block.
    pub(crate) fn stage_replay_block(&self, rlp: &[u8]) -> Result<(), BlockReplayError> {
        let block = StagedReplayBlock::decode(rlp).map_err(BlockReplayError::Decode)?;
        *self.staged_replay_block.lock() = Some(Arc::new(block));
        Ok(())
    }

    /// Returns the block that is staged for replay, if its RLP has this hash.
    pub(crate) fn staged_replay_block(&self, hash: B256) -> Option<Arc<StagedReplayBlock>> {
        self.staged_replay_block.lock().clone().filter(|block| block.upload_hash == hash)
    }

    /// Executes the block that is staged for replay like an Engine API payload. Returns the result
    /// and each member's part; transactions that no member ran are attributed to `local_id`.
    pub(crate) fn replay_staged_block(
        &self,
        upload_hash: B256,
        distributor: &ExecutionDistributor,
        local_id: NodeId,
    ) -> Result<(BlockReplayResult, TxIndicesByMember), BlockReplayError> {
        let block =
            self.staged_replay_block(upload_hash).ok_or(BlockReplayError::UploadReplaced)?;
        let StagedReplayBlock { spec, state, header, transactions, withdrawals, .. } = &*block;
        let input = BlockExecutionInput { spec, header, transactions, ommers: &[], withdrawals };
        let work = || BlockToExecute {
            height: REPLAY_SENTINEL_HEIGHT,
            parent_hash: upload_hash,
            source: ExecutionJobBlockSource::Payload(header.clone()),
            transactions: transactions.clone(),
        };
        if let Some(last) =
            self.replay_feedback.lock().take_if(|last| last.upload_hash != upload_hash)
        {
            distributor.update_planner(&last.transactions, &last.feedback);
        }
        let dispatch = Stopwatch::start();
        let run_local = |indices: &[usize]| {
            execute_tx_subset(&input, state, indices, self.base_execution_options())
        };
        let workers = self.workers.for_block(input.transactions.len());
        let (outcomes, record) = distributor.distribute_block(work, workers, &run_local);
        let (remote_tx_outcomes, samples) = self.workers.install(|| outcomes.decode());
        let dispatch = dispatch.elapsed();
        let outcome_count = remote_tx_outcomes.len();

        let commit = Stopwatch::start();
        let options = ExecutionOptions {
            threads: self.thread_count(),
            remote_tx_outcomes,
            record_writes: true,
            ..self.base_execution_options()
        };
        let (result, time) = self.run_timed_on_workers(transactions, || {
            execute_block_parallel(&input, state, options)
        })?;
        let commit = commit.elapsed();
        let executed = result.block;

        let used_outcomes = result.valid_remote_indices;
        let included_candidates = (0..transactions.len()).collect();
        let record = BlockExecutionRecord { used_outcomes, included_candidates, ..record };
        let feedback =
            samples.into_feedback(&record, &executed.receipts, result.written_locations, time);
        *self.replay_feedback.lock() = Some(DeferredReplayMeasurements {
            upload_hash,
            transactions: transactions.clone(),
            feedback,
        });
        let mut parts = record.shares;
        let mut is_unassigned = vec![true; transactions.len()];
        parts
            .iter()
            .flat_map(|(_, indices)| indices)
            .for_each(|index| is_unassigned[*index] = false);
        parts.push((
            local_id,
            (0..transactions.len()).filter(|index| is_unassigned[*index]).collect(),
        ));
        let (receipts_root, logs_bloom) = receipts_root_and_bloom(transactions, &executed.receipts);
        let round = BlockReplayResult {
            gas_used: executed.gas_used,
            receipts_root,
            logs_bloom,
            diff_hash: keccak256(alloy_rlp::encode(&executed.diff)),
            parts: Vec::new(),
            dispatch_seconds: dispatch.as_secs_f64(),
            commit_seconds: commit.as_secs_f64(),
            conflicts: outcome_count - result.valid_remote_outcome_count,
            executed_again: result.reexecuted_tx_count,
        };
        Ok((round, parts))
    }
}
