//! Maintains a running member's stored blocks: seals, prunes and scrubs them, and fetches damaged
//! or missing ones from other members.
//!
//! A damaged block does not keep a member from leading or serving: reads of it fail, and nothing
//! else depends on it.

use blockraft_pipeline::{
    ChainError,
    clock::Stopwatch,
    peers::{MalformedMessageError, PeerClient, PeerMessageKind, TypedPeerRequest, wire_messages},
};
use blockraft_primitives::{
    NodeId,
    limits::{BLOCK_FETCH_BYTES_MAX, BLOCK_SEGMENT_TARGET_BYTES, SEGMENT_BLOCK_COUNT_MAX},
    node_number_from_raft_id,
};
use blockraft_raft::{PeerHandlerError, TaskSpawner};
use blockraft_storage::{
    BlockScrubCursor, EncodedBlockRecord, SegmentSealPolicy, StorageError, Store,
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::{
    convert::Infallible,
    ops::Range,
    sync::mpsc::{Receiver, RecvTimeoutError},
    time::Duration,
};
use tokio::{sync::mpsc, time::sleep};

/// The interval at which an idle block maintenance loop checks for new work.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The delay after block maintenance work that failed, or for which no member supplied the blocks.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// The delay before each round of the block scrub, the background check of stored blocks.
const SCRUB_ROUND_DELAY: Duration = Duration::from_secs(10);
/// The delay after a step of the scrub, as a multiple of the step's duration. The scrub thus uses a
/// fiftieth of a core at most.
const SCRUB_DELAY_FACTOR: u32 = 49;
/// The number of failed backfill attempts after which this member serves clients without the
/// missing old blocks.
const BACKFILL_ATTEMPT_COUNT_MAX: u32 = 4;
const BLOCK_FETCH_TIMEOUT: Duration = Duration::from_secs(20);

/// A postcard-encoded request for a member's stored blocks, as many as fit into a response.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum FetchBlocksRequest {
    /// The first blocks of the range.
    First(Range<u64>),
    /// The last blocks of the range.
    Last(Range<u64>),
}

impl TypedPeerRequest for FetchBlocksRequest {
    const KIND: PeerMessageKind = PeerMessageKind::Blocks;
    type Response = Vec<EncodedBlockRecord>;

    fn timeout(&self) -> Duration {
        BLOCK_FETCH_TIMEOUT
    }

    fn encode(&self) -> Bytes {
        wire_messages::to_postcard(self)
    }

    fn decode_response(bytes: Bytes) -> Result<Self::Response, MalformedMessageError> {
        EncodedBlockRecord::decode_all(&bytes).map_err(MalformedMessageError::new)
    }
}

/// Responds to [`FetchBlocksRequest`]. It reads the disk, so call it on a worker thread.
pub fn respond_to_block_fetch(store: &Store, request: &[u8]) -> Result<Bytes, PeerHandlerError> {
    let records = match wire_messages::from_postcard(request)? {
        FetchBlocksRequest::First(blocks) => store.block_records(blocks, BLOCK_FETCH_BYTES_MAX),
        FetchBlocksRequest::Last(blocks) => last_block_records(store, blocks),
    };
    Ok(EncodedBlockRecord::encode_all(
        &records.map_err(|error| PeerHandlerError(error.to_string()))?,
    )
    .into())
}

fn last_block_records(
    store: &Store,
    blocks: Range<u64>,
) -> Result<Vec<EncodedBlockRecord>, StorageError> {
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

/// The background task that maintains the stored blocks: it seals them into segment files, and
/// prunes, checks, repairs and backfills them.
#[derive(Debug)]
pub struct BlockMaintenanceTask {
    /// This member's store.
    pub store: Store,
    /// Sends requests to other members.
    pub peers: PeerClient,
    /// Spawns tasks that end with the node.
    pub spawner: TaskSpawner,
}

impl BlockMaintenanceTask {
    /// Runs block maintenance until the future is dropped. No error ends it: the blocks stay where
    /// they are, and the work is tried again.
    pub async fn run(self) {
        tokio::join!(
            self.run_maintenance(),
            self.run_scrub(),
            self.run_repair(),
            self.run_backfill()
        );
    }

    async fn run_maintenance(&self) {
        loop {
            // The thread stops when this future drops the sender.
            let (_running, stopped) = std::sync::mpsc::channel();
            let steps = self.with_store_blocking(move |store| maintain_until(store, &stopped));
            if let Err(error) = steps.await {
                tracing::warn!(
                    %error,
                    "failed to move old blocks into a segment file, will retry; check the disk if this persists"
                );
                sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn run_scrub(&self) {
        loop {
            sleep(SCRUB_ROUND_DELAY).await;
            if let Err(error) = self.scrub_round().await {
                tracing::warn!(%error, "failed to verify the stored blocks; the next scrub round will retry");
            }
        }
    }

    async fn scrub_round(&self) -> Result<(), ChainError> {
        let mut position = Some(BlockScrubCursor::default());
        while let Some(mut cursor) = position {
            let step = self.with_store_blocking(move |store| {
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
            sleep(elapsed * SCRUB_DELAY_FACTOR).await;
        }
        metrics::counter!("blockraft_blocks_scrub_rounds_total").increment(1);
        Ok(())
    }

    async fn run_repair(&self) {
        loop {
            let damaged = self.store.damaged_block_count();
            metrics::gauge!("blockraft_blocks_damaged").set(damaged as f64);
            if damaged == 0 {
                sleep(IDLE_POLL_INTERVAL).await;
                continue;
            }
            let (mut source, requests) = block_fetch_channel();
            let repairing = self.with_store_blocking(move |store| store.repair_blocks(&mut source));
            let fetch = |blocks| self.fetch_from_peers(FetchBlocksRequest::First(blocks));
            match tokio::join!(repairing, serve_block_requests(requests, fetch)).0 {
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
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Backfills the blocks below the first stored one, newest first, one segment at a time.
    async fn run_backfill(&self) {
        let mut failures = 0;
        loop {
            let missing = self.store.missing_blocks().unwrap_or_default();
            metrics::gauge!("blockraft_blocks_missing").set((missing.end - missing.start) as f64);
            if missing.is_empty() || self.is_pulling_state() {
                failures = 0;
                sleep(IDLE_POLL_INTERVAL).await;
                continue;
            }
            let records = self.fetch_last_segment(missing.clone()).await;
            if self.is_pulling_state() {
                continue;
            }
            let is_fetched = !records.is_empty();
            match self.with_store_blocking(move |store| store.backfill_blocks(&records)).await {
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
            if failures >= BACKFILL_ATTEMPT_COUNT_MAX && self.store.is_backfill_pending() {
                let first = missing.start;
                let last = missing.end - 1;
                tracing::warn!(
                    first,
                    last,
                    "no member supplied these historical blocks; this node treats them as pruned"
                );
                self.store.abandon_backfill();
            }
            sleep(if failures < BACKFILL_ATTEMPT_COUNT_MAX {
                IDLE_POLL_INTERVAL
            } else {
                RETRY_DELAY
            })
            .await;
        }
    }

    /// Returns whether a state transfer is running. Its copy would lack the blocks that are
    /// backfilled meanwhile, so that the database would be retired for them.
    fn is_pulling_state(&self) -> bool {
        let status = self.peers.raft.status();
        let status = status.borrow();
        status.state_transfers.contains_key(&status.id)
    }

    async fn fetch_last_segment(&self, blocks: Range<u64>) -> Vec<EncodedBlockRecord> {
        let mut blocks =
            blocks.start.max(blocks.end.saturating_sub(SEGMENT_BLOCK_COUNT_MAX))..blocks.end;
        let mut records = Vec::new();
        let mut bytes = 0;
        while !blocks.is_empty() && bytes < BLOCK_SEGMENT_TARGET_BYTES {
            let older = self.fetch_from_peers(FetchBlocksRequest::Last(blocks.clone())).await;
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
    async fn fetch_from_peers(&self, request: FetchBlocksRequest) -> Vec<EncodedBlockRecord> {
        let status = self.peers.raft.status().borrow().clone();
        let members = status.members.iter().map(|member| member.id);
        let mut peer_ids: Vec<NodeId> = members.filter(|id| *id != status.id).collect();
        peer_ids.sort_by_key(|id| Some(*id) == status.leader);
        for peer in peer_ids {
            match self.peers.request(peer, &request).await {
                Ok(records) if !records.is_empty() => return records,
                Ok(_) => {}
                Err(error) => tracing::debug!(
                    peer = node_number_from_raft_id(peer), %error,
                    "failed to fetch blocks from a peer; check that it is running"
                ),
            }
        }
        Vec::new()
    }

    async fn with_store_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Store) -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, ChainError> {
        let store = self.store.clone();
        let result = self.spawner.tasks.spawn_blocking(move || work(&store)).await;
        Ok(result.map_err(|_| ChainError::TaskEnded("block maintenance task"))??)
    }
}

/// Seals, merges and prunes blocks until a step fails or the sender of `stopped` is dropped.
///
/// All steps share one thread, because the C allocator retains zstd's buffers for every thread that
/// has sealed a segment.
fn maintain_until(store: &Store, stopped: &Receiver<Infallible>) -> Result<(), StorageError> {
    let mut delay = Duration::ZERO;
    while stopped.recv_timeout(delay) == Err(RecvTimeoutError::Timeout) {
        let has_worked = store.maintain_blocks(SegmentSealPolicy::FullSegments)?;
        delay = if has_worked { Duration::ZERO } else { IDLE_POLL_INTERVAL };
    }
    Ok(())
}

type BlockRangeRequest = (Range<u64>, tokio::sync::oneshot::Sender<Vec<EncodedBlockRecord>>);

/// Returns a blocking function with which a worker thread fetches blocks, and the receiver of its
/// requests. Once the receiver is dropped, the function returns no blocks, so a node that stops
/// does not wait for a member.
pub fn block_fetch_channel() -> (
    impl FnMut(Range<u64>) -> Vec<EncodedBlockRecord> + Send + 'static,
    mpsc::Receiver<BlockRangeRequest>,
) {
    let (sender, requests) = mpsc::channel(1);
    let source = move |blocks| {
        let (responder, response) = tokio::sync::oneshot::channel();
        let sent = sender.blocking_send((blocks, responder)).ok();
        sent.and_then(|()| response.blocking_recv().ok()).unwrap_or_default()
    };
    (source, requests)
}

/// Serves the requests of a [`block_fetch_channel`] with `fetch`, until the worker drops its end.
pub async fn serve_block_requests<F: Future<Output = Vec<EncodedBlockRecord>> + Send>(
    mut requests: mpsc::Receiver<BlockRangeRequest>,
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
        blockraft_test_support::assert_golden_bytes(
            PeerMessageKind::Blocks,
            "first",
            &FetchBlocksRequest::First(1..300).encode(),
        );
        blockraft_test_support::assert_golden_bytes(
            PeerMessageKind::Blocks,
            "last",
            &FetchBlocksRequest::Last(1..300).encode(),
        );
    }
}
