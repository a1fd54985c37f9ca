//! Maintains a running member's stored blocks: seals, prunes and scrubs them, and fetches damaged
//! or missing ones from other members.
//!
//! A damaged block does not keep a member from leading or serving: reads of it fail, and nothing
//! else depends on it.

use crate::{
    clock::Stopwatch,
    error::NodeError,
    peers::{Kind, Malformed, PeerRequest, Peers, wire},
};
use blockraft_primitives::{
    NodeId,
    limits::{BLOCK_FETCH_BYTES_MAX, SEGMENT_BLOCK_COUNT_MAX, SEGMENT_BYTES},
    node_number,
};
use blockraft_raft::{HandlerError, Spawner};
use blockraft_storage::{BlockRecord, BlockScrub, Sealing, StorageError, Store};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::{ops::Range, time::Duration};
use tokio::{sync::mpsc, time::sleep};

/// The interval at which an idle loop checks for new work.
const IDLE_PAUSE: Duration = Duration::from_millis(250);
/// The delay after work that failed, or for which no member supplied the blocks.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// The delay before each round of the block scrub.
const ROUND_PAUSE: Duration = Duration::from_secs(10);
/// The delay after a step of the scrub, as a multiple of the step's duration. The scrub thus uses a
/// fiftieth of a core at most.
const SCRUB_REST: u32 = 49;
/// The number of failed backfill attempts after which this member serves clients
/// without them.
const BACKFILL_ATTEMPTS: u32 = 4;
const FETCH_TIMEOUT: Duration = Duration::from_secs(20);

/// A postcard-encoded request for a member's stored blocks, as many as fit into a response.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum FetchBlocks {
    /// The first blocks of the range.
    First(Range<u64>),
    /// The last blocks of the range.
    Last(Range<u64>),
}

impl PeerRequest for FetchBlocks {
    const KIND: Kind = Kind::Blocks;
    type Response = Vec<BlockRecord>;

    fn timeout(&self) -> Duration {
        FETCH_TIMEOUT
    }

    fn encode(&self) -> Bytes {
        wire::to_postcard(self)
    }

    fn decode_response(bytes: Bytes) -> Result<Self::Response, Malformed> {
        BlockRecord::decode_all(&bytes).map_err(Malformed::new)
    }
}

/// Responds to [`FetchBlocks`]. It reads the disk, so call it on a worker thread.
pub(crate) fn respond(store: &Store, request: &[u8]) -> Result<Bytes, HandlerError> {
    let records = match wire::from_postcard(request)? {
        FetchBlocks::First(blocks) => store.block_records(blocks, BLOCK_FETCH_BYTES_MAX),
        FetchBlocks::Last(blocks) => last_records(store, blocks),
    };
    Ok(BlockRecord::encode_all(&records.map_err(|error| HandlerError(error.to_string()))?).into())
}

fn last_records(store: &Store, blocks: Range<u64>) -> Result<Vec<BlockRecord>, StorageError> {
    let mut records = Vec::new();
    let mut bytes = 0;
    for number in blocks.rev() {
        let record = match store.block_records(number..number + 1, 0).map(|mut one| one.pop()) {
            Ok(Some(record)) => record,
            Err(error) if records.is_empty() => return Err(error),
            Ok(None) | Err(_) => break,
        };
        bytes += record.size_bytes();
        if bytes > BLOCK_FETCH_BYTES_MAX && !records.is_empty() {
            break;
        }
        records.push(record);
    }
    records.reverse();
    Ok(records)
}

/// The background task that seals, prunes, scrubs, repairs and backfills the stored blocks.
pub(crate) struct BlockKeeper {
    pub(crate) store: Store,
    pub(crate) peers: Peers,
    pub(crate) spawner: Spawner,
}

impl BlockKeeper {
    /// Runs until it is dropped. No error ends it: the blocks stay where they are, and the work is
    /// tried again.
    pub(crate) async fn run(self) {
        tokio::join!(self.maintain(), self.scrub(), self.heal(), self.backfill());
    }

    async fn maintain(&self) {
        loop {
            match self.on_store(|store| store.maintain_blocks(Sealing::Full)).await {
                Ok(true) => {}
                Ok(false) => sleep(IDLE_PAUSE).await,
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "failed to move old blocks into a segment file, will retry; check the disk if this persists"
                    );
                    sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    async fn scrub(&self) {
        loop {
            sleep(ROUND_PAUSE).await;
            if let Err(error) = self.scrub_round().await {
                tracing::warn!(%error, "failed to verify the stored blocks; the next scrub round will retry");
            }
        }
    }

    async fn scrub_round(&self) -> Result<(), NodeError> {
        let mut position = Some(BlockScrub::default());
        while let Some(mut cursor) = position {
            let step = self.on_store(move |store| {
                let stopwatch = Stopwatch::start();
                let mut damage = Vec::new();
                let has_more = store.scrub_blocks(&mut cursor, &mut damage)?;
                damage.iter().for_each(|damage| tracing::error!(
                    %damage,
                    "the scrub found damage in the stored blocks; the node will try to repair it. Check the disk"
                ));
                Ok((has_more.then_some(cursor), stopwatch.elapsed()))
            });
            let elapsed;
            (position, elapsed) = step.await?;
            sleep(elapsed * SCRUB_REST).await;
        }
        metrics::counter!("blockraft_blocks_scrub_rounds_total").increment(1);
        Ok(())
    }

    async fn heal(&self) {
        loop {
            let damaged = self.store.damaged_block_count();
            metrics::gauge!("blockraft_blocks_damaged").set(damaged as f64);
            if damaged == 0 {
                sleep(IDLE_PAUSE).await;
                continue;
            }
            let (mut source, requests) = source_channel();
            let repairing = self.on_store(move |store| store.heal_blocks(&mut source));
            let fetch = |blocks| self.fetch(FetchBlocks::First(blocks));
            match tokio::join!(repairing, serve(requests, fetch)).0 {
                Ok(0) => {}
                Ok(blocks) => {
                    tracing::info!(
                        blocks,
                        "damaged blocks were replaced with copies from another member"
                    );
                    metrics::counter!("blockraft_blocks_healed_total").increment(blocks);
                    continue;
                }
                Err(error) => tracing::warn!(
                    %error,
                    "failed to replace damaged blocks with copies from another member; will retry"
                ),
            }
            let blocks = self.store.damaged_block_count();
            if blocks > 0 {
                tracing::error!(
                    blocks,
                    "stored blocks are damaged and no other member has supplied a copy, so requests for them fail; \
                     stop the node and run `blockraft db repair` with --peer or --from"
                );
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Backfills the blocks below the first stored one, newest first, one segment at a time.
    async fn backfill(&self) {
        let mut failures = 0;
        loop {
            let missing = self.store.missing_blocks().unwrap_or_default();
            metrics::gauge!("blockraft_blocks_missing").set((missing.end - missing.start) as f64);
            if missing.is_empty() || self.is_pulling_state() {
                failures = 0;
                sleep(IDLE_PAUSE).await;
                continue;
            }
            let records = self.fetch_last(missing.clone()).await;
            if self.is_pulling_state() {
                continue;
            }
            let is_fetched = !records.is_empty();
            match self.on_store(move |store| store.write_older_blocks(&records)).await {
                Ok(()) if is_fetched => {
                    failures = 0;
                    continue;
                }
                Ok(()) => {}
                Err(error) => tracing::warn!(
                    %error,
                    "failed to store historical blocks downloaded from another member; will retry"
                ),
            }
            failures += 1;
            if failures >= BACKFILL_ATTEMPTS && self.store.awaits_older_blocks() {
                let first = missing.start;
                let last = missing.end - 1;
                tracing::warn!(
                    first,
                    last,
                    "no member supplied these historical blocks; this node treats them as pruned"
                );
                self.store.stop_awaiting_older_blocks();
            }
            sleep(if failures < BACKFILL_ATTEMPTS { IDLE_PAUSE } else { RETRY_PAUSE }).await;
        }
    }

    /// Returns whether a state transfer is running. Its copy would lack the blocks that are
    /// backfilled meanwhile, so that the database would be retired for them.
    fn is_pulling_state(&self) -> bool {
        let status = self.peers.raft.status();
        let status = status.borrow();
        status.transfers.contains_key(&status.id)
    }

    async fn fetch_last(&self, blocks: Range<u64>) -> Vec<BlockRecord> {
        let mut blocks =
            blocks.start.max(blocks.end.saturating_sub(SEGMENT_BLOCK_COUNT_MAX))..blocks.end;
        let mut records = Vec::new();
        let mut bytes = 0;
        while !blocks.is_empty() && bytes < SEGMENT_BYTES {
            let older = self.fetch(FetchBlocks::Last(blocks.clone())).await;
            let Some(first) = older.first().filter(|first| blocks.contains(&first.number())) else {
                break;
            };
            blocks.end = first.number();
            bytes += older.iter().map(|record| record.size_bytes() as u64).sum::<u64>();
            records.splice(0..0, older);
        }
        records
    }

    /// Requests blocks from the other members in turn, the leader last, and returns the first
    /// non-empty response.
    async fn fetch(&self, request: FetchBlocks) -> Vec<BlockRecord> {
        let status = self.peers.raft.status().borrow().clone();
        let members = status.members.iter().map(|member| member.id);
        let mut peer_ids: Vec<NodeId> = members.filter(|id| *id != status.id).collect();
        peer_ids.sort_by_key(|id| Some(*id) == status.leader);
        for peer in peer_ids {
            match self.peers.ask(peer, &request).await {
                Ok(records) if !records.is_empty() => return records,
                Ok(_) => {}
                Err(error) => tracing::debug!(
                    peer = node_number(peer), %error,
                    "failed to fetch blocks from a peer; check that it is running"
                ),
            }
        }
        Vec::new()
    }

    async fn on_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Store) -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, NodeError> {
        let store = self.store.clone();
        let result = self.spawner.tasks.spawn_blocking(move || work(&store)).await;
        Ok(result.map_err(|_| NodeError::TaskEnded("block maintenance task"))??)
    }
}

type SourceRequest = (Range<u64>, tokio::sync::oneshot::Sender<Vec<BlockRecord>>);

/// Returns a blocking function with which a worker thread fetches blocks, and the receiver of its
/// requests. Once the receiver is dropped, the function returns no blocks, so a node that stops
/// does not wait for a member.
pub(crate) fn source_channel()
-> (impl FnMut(Range<u64>) -> Vec<BlockRecord> + Send + 'static, mpsc::Receiver<SourceRequest>) {
    let (sender, requests) = mpsc::channel(1);
    let source = move |blocks| {
        let (responder, response) = tokio::sync::oneshot::channel();
        let sent = sender.blocking_send((blocks, responder)).ok();
        sent.and_then(|()| response.blocking_recv().ok()).unwrap_or_default()
    };
    (source, requests)
}

/// Serves the requests of a [`source_channel`] with `fetch`, until the worker drops its end.
pub(crate) async fn serve<F: Future<Output = Vec<BlockRecord>> + Send>(
    mut requests: mpsc::Receiver<SourceRequest>,
    fetch: impl Fn(Range<u64>) -> F + Send,
) {
    while let Some((blocks, responder)) = requests.recv().await {
        // The worker waits for it unless it has panicked.
        let _ = responder.send(fetch(blocks).await);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_fetch_wire_format_is_stable() {
        wire::golden(Kind::Blocks, "first", &FetchBlocks::First(1..300).encode());
        wire::golden(Kind::Blocks, "last", &FetchBlocks::Last(1..300).encode());
    }
}
