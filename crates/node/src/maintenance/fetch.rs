//! A snapshot from another member, fetched by one whose own state is damaged. The fetching side runs no
//! node; the answering side does, and answers on its data plane.

use super::Maintenance;
use crate::{
    error::NodeError,
    peers::{self, Kind, Malformed, PeerRequest, wire},
};
use blockraft_primitives::{limits::SNAPSHOT_CHUNK_BYTES, node_number};
use blockraft_raft::{HandlerError, Security, Spawner, Transport, TransportConfig};
use blockraft_storage::Store;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::{path::PathBuf, time::Duration};

/// Writing a snapshot takes the peer a while.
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

/// A request for a part of a snapshot, in postcard.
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

/// Answers a fetch. Blocks: for a worker thread.
pub(crate) fn answer(store: &Store, request: &[u8]) -> Result<Bytes, HandlerError> {
    let refused = |error: &dyn std::fmt::Display| HandlerError(error.to_string());
    match wire::from_postcard(request)? {
        Fetch::Begin => {
            store.persist().map_err(|e| refused(&e))?;
            let snapshot = store.write_snapshot().map_err(|e| refused(&e))?;
            let begun = SnapshotInfo { hash: snapshot.hash.0, bytes: snapshot.bytes };
            Ok(wire::to_postcard(&begun))
        }
        Fetch::Chunk { hash, offset } => {
            let bytes = store
                .read_snapshot(&hash.into(), offset, SNAPSHOT_CHUNK_BYTES)
                .map_err(|e| refused(&e))?;
            Ok(bytes.into())
        }
    }
}

/// Fetches a peer's state as a snapshot file within the data directory. What it holds is checked when
/// it is read.
///
/// # Errors
/// The peer cannot be reached, is of another cluster, or refuses.
pub async fn fetch_snapshot(
    maintenance: &Maintenance,
    peer: &SnapshotPeer,
    security: Security,
    progress: impl Fn(u64, u64),
) -> Result<PathBuf, NodeError> {
    let spawner = Spawner::default();
    let config = TransportConfig { security, ..TransportConfig::default() };
    let transport = Transport::new(*maintenance.identity(), config, spawner.clone());
    let result = fetch(maintenance, peer, &transport, progress).await;
    spawner.stop.cancel();
    result
}

async fn fetch(
    maintenance: &Maintenance,
    peer: &SnapshotPeer,
    transport: &Transport,
    progress: impl Fn(u64, u64),
) -> Result<PathBuf, NodeError> {
    let failed = |problem: String| NodeError::PeerSnapshot { peer: peer.id, problem };
    let id = transport.identify(&peer.address).await.map_err(|e| failed(e.to_string()))?;
    if node_number(id) != peer.id {
        return Err(failed(format!("node {} answers at {}", node_number(id), peer.address)));
    }
    transport.set_address(id, &peer.address);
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
        progress(offset, bytes);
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
