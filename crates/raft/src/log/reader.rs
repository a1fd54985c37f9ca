//! The log reader used by replication and by the state machine.
//!
//! openraft holds all entries of an apply command in memory, and reads further ones ahead, with no
//! limit in bytes. It therefore gets *placeholders*, which have an id and an empty payload. The
//! state machine reads the real entries in bounded batches when it applies them. openraft purges
//! the log only behind a snapshot, which the state machine builds or installs after those entries.

use super::{
    cache::{RaftLogCache, next_log_index},
    commit_hint::CommitHintWriter,
    storage_trait::RaftLogDevice,
};
use crate::{
    TaskSpawner,
    codec::{corruption_error, decode_entry},
    config::{APPEND_BYTES_MAX, APPLY_BYTES_MAX},
    runtime_abstraction,
    types::{EntryPayload, RaftEntry, TypeConfig, Vote},
};
use blockraft_storage::{RaftLogRecord, StorageError};
use futures::{Stream, stream};
use openraft::{OptionalSend, storage::RaftLogReader};
use parking_lot::Mutex;
use std::{
    fmt::Debug,
    io,
    ops::{Bound, Range, RangeBounds},
    sync::Arc,
};

/// Reads log entries from the cache or from disk; cheap to clone.
#[derive(Clone)]
pub(crate) struct LogReader {
    device: Arc<dyn RaftLogDevice>,
    cache: Arc<Mutex<RaftLogCache>>,
    /// The commit hint, which the state machine saves for the entries that it has read.
    pub(crate) commit_hint: Arc<CommitHintWriter>,
    spawner: TaskSpawner,
}

impl LogReader {
    pub(super) fn new(
        device: Arc<dyn RaftLogDevice>,
        cache: Arc<Mutex<RaftLogCache>>,
        spawner: TaskSpawner,
    ) -> Self {
        let commit_hint = Arc::new(CommitHintWriter::new(Arc::clone(&device), Arc::clone(&cache)));
        Self { device, cache, commit_hint, spawner }
    }

    /// Reads the next batch of committed entries for the state machine, which begins at
    /// `range.start`.
    pub(crate) async fn read_apply_batch(&self, range: Range<u64>) -> io::Result<Vec<RaftEntry>> {
        let start = range.start;
        let entries = self.read_without_gap(range, APPLY_BYTES_MAX).await?;
        if entries.is_empty() {
            return Err(missing_entry_error(start));
        }
        Ok(entries)
    }

    /// Returns a placeholder for each entry of `range` up to the end of the log.
    pub(crate) fn placeholders(
        &self,
        range: Range<u64>,
    ) -> impl Iterator<Item = io::Result<RaftEntry>> + use<> {
        let cache = Arc::clone(&self.cache);
        let end = range.end.min(next_log_index(&cache.lock().last_log_id()));
        (range.start..end).map(move |index| {
            cache.lock().placeholder_at(index).ok_or_else(|| missing_entry_error(index))
        })
    }

    /// Returns the entries of `range` that the log holds, in order, up to about `bytes_max`.
    async fn read(&self, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<RaftEntry>> {
        let read = self.cache.lock().read(range, bytes_max);
        if read.on_disk.is_empty() {
            return Ok(read.cached);
        }
        let end = read.on_disk.end;
        let mut entries = self.read_disk(read.on_disk, bytes_max).await?;
        // Append the cached entries only if the disk read reached them, so that there is no gap.
        if entries.last().is_some_and(|entry| entry.log_id.index + 1 == end) {
            // The first cached entry may fill a frame by itself.
            let joined = entries.iter().chain(&read.cached);
            if joined.map(crate::codec::estimate_entry_bytes).sum::<usize>() <= bytes_max {
                entries.extend(read.cached);
            }
        }
        Ok(entries)
    }

    async fn read_disk(&self, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<RaftEntry>> {
        let device = Arc::clone(&self.device);
        let read = runtime_abstraction::run_blocking(&self.spawner.tasks, move || {
            let records = device.read(range, bytes_max)?;
            let decode = |record: &RaftLogRecord| {
                decode_entry(record.index, &record.bytes).map_err(|error| {
                    corruption_error(&format!("log entry {}", record.index), &error)
                })
            };
            records.iter().map(decode).collect::<Result<Vec<RaftEntry>, StorageError>>()
        });
        read.await?.map_err(io::Error::other)
    }

    /// Reads the entries of `range` up to about `bytes_max`, and fails if the result would start
    /// after `range.start` because the log was compacted.
    async fn read_without_gap(
        &self,
        range: Range<u64>,
        bytes_max: usize,
    ) -> io::Result<Vec<RaftEntry>> {
        let start = range.start;
        let entries = self.read(range, bytes_max).await?;
        match entries.first() {
            // A batch with a hole in it would corrupt the receiver.
            Some(first) if first.log_id.index != start => Err(io::Error::new(
                io::ErrorKind::NotFound,
                format!(
                    "log entry {start} has been compacted: the first available entry is {}",
                    first.log_id.index
                ),
            )),
            _ => Ok(entries),
        }
    }
}

impl RaftLogReader<TypeConfig> for LogReader {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<RaftEntry>, io::Error> {
        let range = to_index_range(&range);
        let mut entries = self.read(range.clone(), usize::MAX).await?;
        // One read normally covers both disk and cache; it is repeated if entries were evicted in
        // between.
        while let Some(last) = entries.last()
            && last.log_id.index + 1 < range.end
        {
            let more = self.read(last.log_id.index + 1..range.end, usize::MAX).await?;
            if more.is_empty() {
                break;
            }
            entries.extend(more);
        }
        Ok(entries)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.cache.lock().vote)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<RaftEntry>, io::Error> {
        self.read_without_gap(start..end, APPEND_BYTES_MAX).await
    }

    /// Returns placeholders. openraft passes them to the state machine, and replicates none.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<RaftEntry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        stream::iter(self.placeholders(to_index_range(&range)))
    }
}

/// Returns whether an entry must be read from the log before it is applied. A real entry with an
/// empty payload is merely read again.
pub(crate) fn is_placeholder(entry: &RaftEntry) -> bool {
    matches!(&entry.payload, EntryPayload::Normal(data) if data.0.is_empty())
}

fn missing_entry_error(index: u64) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("committed entry {index} is not in the log"))
}

fn to_index_range(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last + 1,
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}
