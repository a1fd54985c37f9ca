//! Executes a block of another chain on the members, for `blockraft replay`. The member that
//! receives the request distributes the block's work as it does for a payload.

use crate::{
    chain::{BlockBuilder, ReplayError},
    peers::{Kind, Malformed, PeerRequest, Peers},
    sharing::distributor::Distributor,
};
use alloy_primitives::{B256, keccak256};
use blockraft_api::{ReplayPart, ReplayRound};
use blockraft_primitives::{limits::REPLAY_BLOCK_BYTES_MAX, node_number};
use blockraft_raft::{HandlerError, Spawner};
use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use std::{collections::BTreeMap, mem::take, sync::Arc, time::Duration};
use tokio::task::spawn_blocking;

/// How long a member may take to receive and decode a block.
const STAGE_TIMEOUT: Duration = Duration::from_secs(20);

/// A request to a member to hold a block ready for replay. It carries the RLP of a
/// [`blockraft_api::ReplayBlock`].
struct StageBlock(Bytes);

impl PeerRequest for StageBlock {
    const KIND: Kind = Kind::Replay;
    type Response = ();

    fn timeout(&self) -> Duration {
        STAGE_TIMEOUT
    }

    fn encode(&self) -> Bytes {
        self.0.clone()
    }

    fn decode_response(_: Bytes) -> Result<(), Malformed> {
        Ok(())
    }
}

/// Receives another chain's blocks from a client, and executes them across the voters.
pub(crate) struct Replayer {
    builder: Arc<BlockBuilder>,
    peers: Peers,
    upload: Mutex<Vec<u8>>,
    /// A distributor separate from the chain's, which keeps producing blocks meanwhile. It runs one
    /// job at a time.
    distributor: Mutex<Distributor>,
}

impl Replayer {
    pub(crate) fn new(builder: Arc<BlockBuilder>, peers: Peers, spawner: &Spawner) -> Self {
        let distributor =
            Distributor::for_measuring(peers.clone(), spawner.clone(), builder.threads());
        Self { builder, peers, upload: Mutex::default(), distributor: Mutex::new(distributor) }
    }

    /// Appends a chunk of a block's RLP to the upload. Offset 0 starts a new block.
    pub(crate) fn upload(&self, offset: usize, chunk: &[u8]) -> Result<(), ReplayError> {
        let mut upload = self.upload.lock();
        if offset == 0 {
            upload.clear();
        }
        if offset != upload.len() {
            return Err(ReplayError::Offset { got: offset, expected: upload.len() });
        }
        if offset + chunk.len() > REPLAY_BLOCK_BYTES_MAX {
            return Err(ReplayError::TooLarge);
        }
        upload.extend_from_slice(chunk);
        Ok(())
    }

    /// Executes the uploaded block once. The first call sends it to every voter.
    pub(crate) async fn replay(self: Arc<Self>, hash: B256) -> Result<ReplayRound, ReplayError> {
        let status = self.peers.raft.status().borrow().clone();
        let voters: Vec<_> =
            status.members.iter().filter(|member| member.voter).map(|member| member.id).collect();
        if self.builder.staged(hash).is_none() {
            let request = StageBlock(take(&mut *self.upload.lock()).into());
            if keccak256(&request.0) != hash {
                return Err(ReplayError::UnknownUpload(hash));
            }
            let others = voters.iter().filter(|voter| **voter != status.id);
            // A member that lacks the block refuses its work units, and the others run them.
            let others = join_all(others.map(|voter| self.peers.ask(*voter, &request)));
            tokio::join!(stage(self.builder.clone(), request.encode()), others).0?;
        }
        let run = move || {
            let distributor = self.distributor.lock();
            distributor.set_members(voters.clone());
            let (mut round, assignments) = self.builder.replay(hash, &distributor, status.id)?;
            let mut parts: BTreeMap<u64, Vec<usize>> =
                voters.iter().map(|voter| (node_number(*voter), Vec::new())).collect();
            for (member, indices) in assignments {
                parts.entry(node_number(member)).or_default().extend(indices);
            }
            parts.values_mut().for_each(|indices| indices.sort_unstable());
            round.parts = parts
                .into_iter()
                .map(|(member, transactions)| ReplayPart { member, transactions })
                .collect();
            Ok(round)
        };
        spawn_blocking(run).await?
    }
}

/// Stages a block for replay, so that this member can execute the work units that the sender
/// assigns to it.
pub(crate) async fn respond(builder: Arc<BlockBuilder>, rlp: Bytes) -> Result<Bytes, HandlerError> {
    stage(builder, rlp).await.map_err(|error| HandlerError(error.to_string()))?;
    Ok(Bytes::new())
}

async fn stage(builder: Arc<BlockBuilder>, rlp: Bytes) -> Result<(), ReplayError> {
    spawn_blocking(move || builder.stage(&rlp)).await?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::wire;
    use blockraft_api::ReplayBlock;

    #[test]
    fn replay_request_wire_format_is_stable() {
        let block = ReplayBlock {
            genesis: b"{}".into(),
            header: Default::default(),
            transactions: blockraft_primitives::encode_transactions(&[]).into(),
            withdrawals: vec![Default::default()],
            state: Default::default(),
            block_hashes: vec![B256::repeat_byte(1)],
            variant: None,
        };
        wire::golden(
            Kind::Replay,
            "request",
            &StageBlock(alloy_rlp::encode(block).into()).encode(),
        );
    }
}
