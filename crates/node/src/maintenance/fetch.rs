//! Repairs shards from another member. The repairing side runs no node; the other one does.

use super::{
    Maintenance, Progress, RepairReport, ScrubReport, Source,
    rebuild::{rebuild, repair_with, roll_forward},
};
use crate::{
    error::NodeError,
    peers::{
        self, Kind, Malformed, PeerRequest,
        pull::{self, PeerSource},
        wire,
    },
};
use blockraft_primitives::{NodeId, node_number};
use blockraft_raft::{Security, Spawner, Transport, TransportConfig};
use blockraft_storage::transfer::{self, Request};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::{path::PathBuf, time::Duration};
use tokio::runtime::Handle;

/// Timeout of the first request, which is long because the peer must write a snapshot.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(600);
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// A member to fetch from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotPeer {
    /// Its number.
    pub id: u64,
    /// Where it listens for other members, host:port.
    pub address: String,
}

/// A request for a snapshot file, in postcard. Only members of earlier releases serve it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Fetch {
    /// A snapshot of the state as it is now; answered with a [`SnapshotInfo`].
    Begin,
    /// Bytes from `offset` of the snapshot with this hash, as many as a chunk may hold.
    Chunk { hash: [u8; 32], offset: u64 },
}

impl PeerRequest for Fetch {
    const KIND: Kind = Kind::Fetch;
    type Response = Bytes;

    fn timeout(&self) -> Duration {
        if *self == Self::Begin { BEGIN_TIMEOUT } else { CHUNK_TIMEOUT }
    }

    fn encode(&self) -> Bytes {
        wire::to_postcard(self)
    }

    fn decode_response(bytes: Bytes) -> Result<Bytes, Malformed> {
        Ok(bytes)
    }
}

/// The snapshot that chunks will be of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SnapshotInfo {
    hash: [u8; 32],
    bytes: u64,
}

/// As [`super::repair`], with the state of a running member. It blocks; `runtime` carries the requests.
///
/// # Errors
/// The peer cannot be reached, is of another cluster, or its history begins after this member's last block.
pub fn repair_from_peer(
    maintenance: &mut Maintenance,
    report: &ScrubReport,
    (peer, security): (&SnapshotPeer, Security),
    runtime: &Handle,
    fetched: &mut (dyn FnMut(transfer::Progress) + Send),
    scrubbed: impl Fn(Progress) + Sync,
) -> Result<RepairReport, NodeError> {
    let _context = runtime.enter();
    let spawner = Spawner::default();
    let _stop = spawner.stop.clone().drop_guard();
    let config = TransportConfig { security, ..TransportConfig::default() };
    let transport = Transport::new(*maintenance.identity(), config, spawner.clone());
    let failed = |problem: String| NodeError::PeerSnapshot { peer: peer.id, problem };
    repair_with(maintenance, report, scrubbed, |maintenance, shards| {
        let id = runtime.block_on(transport.identify(&peer.address));
        let id = id.map_err(|error| failed(error.to_string()))?;
        if node_number(id) != peer.id {
            return Err(failed(format!("node {} answers at {}", node_number(id), peer.address)));
        }
        transport.set_address(id, &peer.address);
        let probe = runtime.block_on(pull::fetch(&transport, id, Request::Summary));
        if probe.is_err_and(|error| error.is_earlier_release()) {
            let file = runtime.block_on(fetch_file(maintenance, id, &transport, fetched))?;
            rebuild(maintenance, shards, Some(&file))?;
        } else {
            let mut source = PeerSource::new(transport.clone(), id, spawner.stop.clone());
            let pulled = maintenance.rebuild_from(shards, &mut source, fetched);
            pulled.map_err(|error| failed(error.to_string()))?;
            roll_forward(maintenance, 0)?;
        }
        Ok(Source::Peer(peer.id))
    })
}

/// Fetches a snapshot file into the data directory. Its content is checked when it is read.
async fn fetch_file(
    maintenance: &Maintenance,
    id: NodeId,
    transport: &Transport,
    progress: &mut (dyn FnMut(transfer::Progress) + Send),
) -> Result<PathBuf, NodeError> {
    let failed = |problem: String| NodeError::PeerSnapshot { peer: node_number(id), problem };
    let ask = async |request: Fetch| {
        peers::ask(transport, id, &request).await.map_err(|e| failed(e.to_string()))
    };
    let answer = ask(Fetch::Begin).await?;
    let SnapshotInfo { hash, bytes } =
        wire::from_postcard(&answer).map_err(|e| failed(e.to_string()))?;
    let mut offset = 0;
    let mut path = maintenance.keep_fetched(0, &[])?;
    while offset < bytes {
        let chunk = ask(Fetch::Chunk { hash, offset }).await?;
        if chunk.is_empty() {
            return Err(failed("it ended too early".to_owned()));
        }
        path = maintenance.keep_fetched(offset, &chunk)?;
        offset += chunk.len() as u64;
        progress(transfer::Progress { done: offset, total: bytes });
    }
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_on_the_wire_are_frozen() {
        wire::golden(Kind::Fetch, "begin_request", &Fetch::Begin.encode());
        let info = SnapshotInfo { hash: [7; 32], bytes: 300 };
        wire::golden(Kind::Fetch, "begin_response", &wire::to_postcard(&info));
        let chunk = Fetch::Chunk { hash: [7; 32], offset: 300 };
        wire::golden(Kind::Fetch, "chunk_request", &chunk.encode());
    }
}
