//! Executes a block of another chain on the members, for `blockraft replay`. The member that
//! receives the request distributes the block's work as it does for a payload.

use crate::{
    chain::{BlockBuilder, BlockReplayError},
    peers::{MalformedMessageError, PeerClient, PeerMessageKind, TypedPeerRequest},
    sharing::execution_distributor::ExecutionDistributor,
};
use alloy_primitives::{B256, keccak256};
use blockraft_api::{BlockReplayResult, MemberBlockReplayStats};
use blockraft_primitives::{limits::REPLAY_BLOCK_BYTES_MAX, node_number_from_raft_id};
use blockraft_raft::{PeerHandlerError, TaskSpawner};
use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use std::{collections::BTreeMap, mem::take, sync::Arc, time::Duration};
use tokio::task::spawn_blocking;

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
pub(crate) struct BlockReplayService {
    builder: Arc<BlockBuilder>,
    peers: PeerClient,
    upload_buffer: Mutex<Vec<u8>>,
    /// A distributor of block execution, separate from the chain's, which keeps producing blocks
    /// meanwhile. It runs one job at a time.
    distributor: Mutex<ExecutionDistributor>,
}

impl BlockReplayService {
    pub(crate) fn new(
        builder: Arc<BlockBuilder>,
        peers: PeerClient,
        spawner: &TaskSpawner,
    ) -> Self {
        let distributor = ExecutionDistributor::for_benchmark(
            peers.clone(),
            spawner.clone(),
            builder.thread_count(),
        );
        Self {
            builder,
            peers,
            upload_buffer: Mutex::default(),
            distributor: Mutex::new(distributor),
        }
    }

    /// Appends a chunk of a block's RLP to the upload for replay. Offset 0 starts a new block.
    pub(crate) fn upload_chunk(&self, offset: usize, chunk: &[u8]) -> Result<(), BlockReplayError> {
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
    pub(crate) async fn replay(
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
        if self.builder.staged_replay_block(hash).is_none() {
            let request = StageReplayBlockRequest(take(&mut *self.upload_buffer.lock()).into());
            if keccak256(&request.0) != hash {
                return Err(BlockReplayError::UnknownUpload(hash));
            }
            let others = voters.iter().filter(|voter| **voter != status.id);
            // A member that lacks the block refuses its work units, and the others run them.
            let others = join_all(others.map(|voter| self.peers.request(*voter, &request)));
            tokio::join!(stage_replay_block(self.builder.clone(), request.encode()), others).0?;
        }
        let run = move || {
            let distributor = self.distributor.lock();
            distributor.set_remote_voters(voters.clone());
            let (mut round, assignments) =
                self.builder.replay_staged_block(hash, &distributor, status.id)?;
            let mut parts: BTreeMap<u64, Vec<usize>> =
                voters.iter().map(|voter| (node_number_from_raft_id(*voter), Vec::new())).collect();
            for (member, indices) in assignments {
                parts.entry(node_number_from_raft_id(member)).or_default().extend(indices);
            }
            parts.values_mut().for_each(|indices| indices.sort_unstable());
            round.parts = parts
                .into_iter()
                .map(|(member, transactions)| MemberBlockReplayStats { member, transactions })
                .collect();
            Ok(round)
        };
        spawn_blocking(run).await?
    }
}

/// Stages a block for replay, so that this member can execute the work units that the sender
/// assigns to it.
pub(crate) async fn respond_to_stage_request(
    builder: Arc<BlockBuilder>,
    rlp: Bytes,
) -> Result<Bytes, PeerHandlerError> {
    stage_replay_block(builder, rlp).await.map_err(|error| PeerHandlerError(error.to_string()))?;
    Ok(Bytes::new())
}

async fn stage_replay_block(
    builder: Arc<BlockBuilder>,
    rlp: Bytes,
) -> Result<(), BlockReplayError> {
    spawn_blocking(move || builder.stage_replay_block(&rlp)).await?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::wire_messages;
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
        wire_messages::assert_golden_bytes(
            PeerMessageKind::Replay,
            "request",
            &StageReplayBlockRequest(alloy_rlp::encode(block).into()).encode(),
        );
    }
}
