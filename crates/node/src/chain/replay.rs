//! Replays a block of another chain, independently of this chain, on an in-memory copy of the state
//! that it reads.

use super::BlockBuilder;
use crate::{clock::Stopwatch, observe::dispatch::Dispatch, sharing::distributor::Distributor};
use alloy_consensus::Header;
use alloy_eips::eip4895::Withdrawal;
use alloy_primitives::{B256, keccak256};
use blockraft_api::{ReplayBlock, ReplayRound};
use blockraft_execution::{BlockInput, ExecutionError, ExecutionOptions, execute, execute_share};
use blockraft_primitives::{
    ChainSpec, ClusterGenesis, MemoryState, NodeId, Settings, SettingsRecord, Transaction,
    decode_transactions, limits::REPLAY_BLOCK_BYTES_MAX,
};
use blockraft_scheduler::{BlockFeedback, BlockSource, BlockWork};
use blockraft_validation::receipts_root_and_bloom;
use std::{error::Error, sync::Arc};

/// The sentinel height in the units of a replayed block, which no built block has. Their parent
/// hash is the hash of the upload.
pub(super) const REPLAY_HEIGHT: u64 = 0;

/// Members, each with the indices of transactions that it ran.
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

/// A decoded [`ReplayBlock`].
#[derive(Debug)]
pub(crate) struct StagedBlock {
    hash: B256,
    pub(super) spec: Arc<ChainSpec>,
    pub(super) state: MemoryState,
    header: Arc<Header>,
    transactions: Vec<Transaction>,
    withdrawals: Vec<Withdrawal>,
}

/// The measurements of the last replayed block. The planner gets them only when another block
/// follows, so that repetitions are not planned with knowledge of their own results.
#[derive(Debug)]
pub(super) struct DeferredFeedback {
    hash: B256,
    transactions: Vec<Transaction>,
    feedback: BlockFeedback,
}

impl StagedBlock {
    fn decode(rlp: &[u8]) -> Result<Self, Box<dyn Error + Send + Sync>> {
        let block: ReplayBlock = alloy_rlp::decode_exact(rlp)?;
        let genesis = ClusterGenesis::from_file(&block.genesis[..])?;
        let mut record = SettingsRecord::default();
        if let Some(variant) = &block.variant {
            record.foreign.set_variant(0, serde_json::from_slice(variant)?);
        }
        let mut state = MemoryState::default();
        state.apply(&block.state);
        state.block_hashes.extend((0..block.header.number).rev().zip(block.block_hashes));
        Ok(Self {
            hash: keccak256(rlp),
            spec: Settings::new(&genesis, record)?.spec().clone(),
            state,
            header: Arc::new(block.header),
            transactions: decode_transactions(&mut &block.transactions[..])?,
            withdrawals: block.withdrawals,
        })
    }
}

impl BlockBuilder {
    /// Decodes a block's RLP and stages it, replacing the previous block.
    pub(crate) fn stage(&self, rlp: &[u8]) -> Result<(), ReplayError> {
        let block = StagedBlock::decode(rlp).map_err(ReplayError::Decode)?;
        *self.staged.lock() = Some(Arc::new(block));
        Ok(())
    }

    /// Returns the block that is kept, if its RLP has this hash.
    pub(crate) fn staged(&self, hash: B256) -> Option<Arc<StagedBlock>> {
        self.staged.lock().clone().filter(|block| block.hash == hash)
    }

    /// Executes the staged block like a payload. Returns the result and each member's part;
    /// transactions that no member ran are attributed to `own_id`.
    pub(crate) fn replay(
        &self,
        hash: B256,
        distributor: &Distributor,
        own_id: NodeId,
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
        let run_own =
            |indices: &[usize]| execute_share(&input, state, indices, self.code_options());
        let (outcomes, record) = distributor.run(work, &self.workers, run_own);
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
        let mut is_left = vec![true; transactions.len()];
        parts.iter().flat_map(|(_, indices)| indices).for_each(|index| is_left[*index] = false);
        parts.push((own_id, (0..transactions.len()).filter(|index| is_left[*index]).collect()));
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
