//! Executes a block of another chain on the members, for `blockraft replay`. The block runs on an
//! in-memory copy of the state that it reads, and this chain is not affected. The member that
//! receives the request distributes the block's work as it does for a payload.

mod error;
mod staged_block;

pub(crate) use error::BlockReplayError;

use alloy_primitives::{B256, keccak256};
use blockraft_api::{BlockReplayResult, MemberBlockReplayStats};
use blockraft_execution::{BlockExecutionInput, ExecutionOptions, execute_block_parallel};
use blockraft_pipeline::{
    execute::{BlockExecutor, BlockRun, DeferredSchedulerFeedback, ExecutionDistributor, Sharing},
    peers::{MalformedMessageError, PeerClient, PeerMessageKind, TypedPeerRequest},
};
use blockraft_primitives::{NodeId, limits::REPLAY_BLOCK_BYTES_MAX, node_number_from_raft_id};
use blockraft_raft::TaskSpawner;
use blockraft_scheduler::ExecutionJobBlockSource;
use blockraft_validation::receipts_root_and_bloom;
use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use staged_block::StagedReplayBlock;
use std::{collections::BTreeMap, mem::take, sync::Arc, time::Duration};
use tokio::task::spawn_blocking;

/// The height that marks a work unit as part of a replayed block; no block of a chain has it. Such
/// a work unit's parent hash is the hash of the upload.
pub(crate) const REPLAY_WIRE_HEIGHT: u64 = 0;
/// How long a member may take to receive and decode a block for replay.
const STAGE_BLOCK_TIMEOUT: Duration = Duration::from_secs(20);

/// A request to a member to hold a block ready for replay. It carries the RLP of a
/// [`blockraft_api::BlockReplayInput`].
struct StageReplayBlockRequest(Bytes);

impl TypedPeerRequest for StageReplayBlockRequest {
    const KIND: PeerMessageKind = PeerMessageKind::Replay;
    type Response = ();

    fn timeout(&self) -> Duration {
        STAGE_BLOCK_TIMEOUT
    }

    fn encode(&self) -> Bytes {
        self.0.clone()
    }

    fn decode_response(_: Bytes) -> Result<(), MalformedMessageError> {
        Ok(())
    }
}

/// Receives another chain's blocks from a client, and executes them across the voters.
#[derive(Debug)]
pub struct BlockReplayService {
    pub(crate) executor: BlockExecutor,
    /// A distributor of its own, because the chain keeps producing blocks meanwhile.
    distributor: ExecutionDistributor,
    peers: PeerClient,
    upload_buffer: Mutex<Vec<u8>>,
    staged_block: Mutex<Option<Arc<StagedReplayBlock>>>,
    /// The hash of the last replayed upload, with its measurements. The planner gets them only when
    /// another block follows, so that repetitions are not planned with knowledge of their own
    /// results. It is locked throughout a run.
    last_run: Mutex<Option<(B256, DeferredSchedulerFeedback)>>,
}

impl BlockReplayService {
    /// Creates the service, which shares the threads and the code cache of the chain's `executor`.
    pub fn new(executor: &BlockExecutor, peers: PeerClient, spawner: &TaskSpawner) -> Self {
        let threads = executor.thread_count();
        let distributor =
            ExecutionDistributor::for_benchmark(peers.clone(), spawner.clone(), threads);
        Self {
            executor: executor.for_state_in_memory(distributor.clone()),
            distributor,
            peers,
            upload_buffer: Mutex::default(),
            staged_block: Mutex::default(),
            last_run: Mutex::default(),
        }
    }

    /// Appends a chunk of a block's RLP to the upload for replay. Offset 0 starts a new block.
    pub fn upload_chunk(&self, offset: usize, chunk: &[u8]) -> Result<(), BlockReplayError> {
        let mut upload = self.upload_buffer.lock();
        if offset == 0 {
            upload.clear();
        }
        if offset != upload.len() {
            return Err(BlockReplayError::UnexpectedOffset { got: offset, expected: upload.len() });
        }
        if offset + chunk.len() > REPLAY_BLOCK_BYTES_MAX {
            return Err(BlockReplayError::TooLarge);
        }
        upload.extend_from_slice(chunk);
        Ok(())
    }

    /// Executes the uploaded block once. The first call sends it to every voter.
    pub async fn replay(
        self: Arc<Self>,
        hash: B256,
    ) -> Result<BlockReplayResult, BlockReplayError> {
        let status = self.peers.raft.status().borrow().clone();
        let voters: Vec<_> = status
            .members
            .iter()
            .filter(|member| member.is_voter)
            .map(|member| member.id)
            .collect();
        if self.staged_block(hash).is_none() {
            let request = StageReplayBlockRequest(take(&mut *self.upload_buffer.lock()).into());
            if keccak256(&request.0) != hash {
                return Err(BlockReplayError::UnknownUpload(hash));
            }
            let others = voters.iter().filter(|voter| **voter != status.id);
            // A member that lacks the block refuses its work units, and the others run them.
            let others = join_all(others.map(|voter| self.peers.request(*voter, &request)));
            tokio::join!(self.stage(request.encode()), others).0?;
        }
        spawn_blocking(move || self.run_staged_block(hash, &voters)).await?
    }

    /// Decodes a block and holds it in memory instead of the previous one, so that this member can
    /// execute it or its work units.
    pub async fn stage(self: &Arc<Self>, rlp: Bytes) -> Result<(), BlockReplayError> {
        let service = self.clone();
        spawn_blocking(move || -> Result<(), BlockReplayError> {
            let block = StagedReplayBlock::decode(&rlp).map_err(BlockReplayError::Decode)?;
            *service.staged_block.lock() = Some(Arc::new(block));
            Ok(())
        })
        .await?
    }

    /// Returns the staged block, if its RLP has this hash.
    pub(crate) fn staged_block(&self, hash: B256) -> Option<Arc<StagedReplayBlock>> {
        self.staged_block.lock().clone().filter(|block| block.upload_hash == hash)
    }

    fn run_staged_block(
        &self,
        upload_hash: B256,
        voters: &[NodeId],
    ) -> Result<BlockReplayResult, BlockReplayError> {
        let mut last_run = self.last_run.lock();
        self.distributor.set_remote_voters(voters.to_vec());
        let staged = self.staged_block(upload_hash).ok_or(BlockReplayError::UploadReplaced)?;
        if let Some((_, feedback)) = last_run.take_if(|(hash, _)| *hash != upload_hash) {
            self.distributor.apply_feedback(&feedback);
        }

        let StagedReplayBlock { spec, state, header, transactions, withdrawals, .. } = &*staged;
        let block = BlockExecutionInput { spec, header, transactions, ommers: &[], withdrawals };
        let sharing = Sharing::Shared {
            height: REPLAY_WIRE_HEIGHT,
            parent_hash: upload_hash,
            source: ExecutionJobBlockSource::Payload(header.clone()),
        };
        let run =
            self.executor.run_block(BlockRun::whole(block), sharing, state, |_, planned| {
                // Every repetition has all threads, whatever the planner has learned.
                let options = ExecutionOptions {
                    threads: self.executor.thread_count(),
                    remote_tx_outcomes: planned.remote_tx_outcomes,
                    record_writes: true,
                    ..self.executor.base_options()
                };
                execute_block_parallel(&block, state, options)
            })?;
        *last_run =
            self.distributor.take_deferred_feedback().map(|feedback| (upload_hash, feedback));

        let (receipts_root, logs_bloom) =
            receipts_root_and_bloom(transactions, &run.block.receipts);
        Ok(BlockReplayResult {
            gas_used: run.block.gas_used,
            receipts_root,
            logs_bloom,
            diff_hash: keccak256(alloy_rlp::encode(&run.block.diff)),
            parts: self.parts_by_member(voters, &run.record.shares, transactions.len()),
            dispatch_seconds: run.sharing_time.as_secs_f64(),
            commit_seconds: run.commit_time.as_secs_f64(),
            conflicts: run.conflict_count,
            executed_again: run.reexecuted_tx_count,
        })
    }

    /// Returns the transactions that each voter has executed. Those in no share ran on this member.
    fn parts_by_member(
        &self,
        voters: &[NodeId],
        shares: &[(NodeId, Vec<usize>)],
        tx_count: usize,
    ) -> Vec<MemberBlockReplayStats> {
        let mut executors = vec![self.peers.local_id(); tx_count];
        for (member, indices) in shares {
            for index in indices {
                executors[*index] = *member;
            }
        }

        let members = voters.iter().copied().chain([self.peers.local_id()]);
        let mut parts: BTreeMap<u64, Vec<usize>> =
            members.map(|member| (node_number_from_raft_id(member), Vec::new())).collect();
        for (index, member) in executors.into_iter().enumerate() {
            parts.entry(node_number_from_raft_id(member)).or_default().push(index);
        }
        parts
            .into_iter()
            .map(|(member, transactions)| MemberBlockReplayStats { member, transactions })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_api::BlockReplayInput;

    #[test]
    fn replay_request_wire_format_is_stable() {
        let block = BlockReplayInput {
            genesis: b"{}".into(),
            header: Default::default(),
            transactions: blockraft_primitives::encode_stored_transactions(&[]).into(),
            withdrawals: vec![Default::default()],
            state: Default::default(),
            block_hashes: vec![B256::repeat_byte(1)],
            variant: None,
        };
        blockraft_test_support::assert_golden_bytes(
            PeerMessageKind::Replay,
            "request",
            &StageReplayBlockRequest(alloy_rlp::encode(block).into()).encode(),
        );
    }
}
