//! Replays a block of another chain, independently of this chain, on an in-memory copy of the state
//! that it reads.

use super::{
    BlockBuilder,
    staged_block::{DeferredFeedback, StagedBlock},
};
use crate::{clock::Stopwatch, observe::dispatch::Dispatch, sharing::distributor::Distributor};
use alloy_primitives::{B256, keccak256};
use blockraft_api::ReplayRound;
use blockraft_execution::{BlockInput, ExecutionError, ExecutionOptions, execute, execute_share};
use blockraft_primitives::{NodeId, limits::REPLAY_BLOCK_BYTES_MAX};
use blockraft_scheduler::{BlockSource, BlockWork};
use blockraft_validation::receipts_root_and_bloom;
use std::{error::Error, sync::Arc};

/// The sentinel height in the work units of a replayed block, which no built block has. Their
/// parent hash is the hash of the upload.
pub(super) const REPLAY_HEIGHT: u64 = 0;

/// Member ids, each with the indices of the transactions that the member executed.
type Parts = Vec<(NodeId, Vec<usize>)>;

/// Why a block was not replayed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReplayError {
    #[error(
        "the upload has {expected} bytes, not {got}: a cluster replays for one client at a time"
    )]
    Offset { got: usize, expected: usize },
    #[error("the block and its state have more than {REPLAY_BLOCK_BYTES_MAX} bytes")]
    TooLarge,
    #[error("no upload has the hash {0}: a cluster replays for one client at a time")]
    UnknownUpload(B256),
    #[error("the upload is no block: {0}")]
    Decode(#[source] Box<dyn Error + Send + Sync>),
    #[error("another client's block came in between")]
    Replaced,
    #[error(transparent)]
    Execution(#[from] ExecutionError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

impl BlockBuilder {
    /// Decodes a block's RLP and stages it, replacing the previous block.
    pub(crate) fn stage(&self, rlp: &[u8]) -> Result<(), ReplayError> {
        let block = StagedBlock::decode(rlp).map_err(ReplayError::Decode)?;
        *self.staged.lock() = Some(Arc::new(block));
        Ok(())
    }

    /// Returns the block that is staged for replay, if its RLP has this hash.
    pub(crate) fn staged(&self, hash: B256) -> Option<Arc<StagedBlock>> {
        self.staged.lock().clone().filter(|block| block.hash == hash)
    }

    /// Executes the staged block like a payload. Returns the result and each member's part;
    /// transactions that no member ran are attributed to `local_id`.
    pub(crate) fn replay(
        &self,
        hash: B256,
        distributor: &Distributor,
        local_id: NodeId,
    ) -> Result<(ReplayRound, Parts), ReplayError> {
        let block = self.staged(hash).ok_or(ReplayError::Replaced)?;
        let StagedBlock { spec, state, header, transactions, withdrawals, .. } = &*block;
        let input = BlockInput { spec, header, transactions, ommers: &[], withdrawals };
        let work = || BlockWork {
            height: REPLAY_HEIGHT,
            parent: hash,
            version: self.chain.store.settings().version(),
            source: BlockSource::Payload(header.clone()),
            transactions: transactions.clone(),
        };
        if let Some(last) = self.replay_feedback.lock().take_if(|last| last.hash != hash) {
            distributor.learn(&last.transactions, &last.feedback);
        }
        let dispatch = Stopwatch::start();
        let run_local =
            |indices: &[usize]| execute_share(&input, state, indices, self.code_options());
        let (outcomes, record) = distributor.run(work, &self.workers, run_local);
        let (remote_outcomes, samples) = self.workers.install(|| outcomes.decode());
        let dispatch = dispatch.elapsed();
        let outcome_count = remote_outcomes.len();

        let commit = Stopwatch::start();
        let options = ExecutionOptions {
            threads: self.threads(),
            remote_outcomes,
            record_writes: true,
            ..self.code_options()
        };
        let (result, time) = self.on_workers(transactions, || execute(&input, state, options))?;
        let commit = commit.elapsed();
        let executed = result.block;

        let kept = result.kept_indices;
        let included = (0..transactions.len()).collect();
        let record = Dispatch { kept, included, ..record };
        let feedback = samples.into_feedback(&record, &executed.receipts, result.writes, time);
        *self.replay_feedback.lock() =
            Some(DeferredFeedback { hash, transactions: transactions.clone(), feedback });
        let mut parts = record.parts;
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
        let round = ReplayRound {
            gas_used: executed.gas_used,
            receipts_root,
            logs_bloom,
            diff_hash: keccak256(alloy_rlp::encode(&executed.diff)),
            parts: Vec::new(),
            dispatch_seconds: dispatch.as_secs_f64(),
            commit_seconds: commit.as_secs_f64(),
            conflicts: outcome_count - result.remote_outcomes_kept,
            executed_again: result.executed_again,
        };
        Ok((round, parts))
    }
}
