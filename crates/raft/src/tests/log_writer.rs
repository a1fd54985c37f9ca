//! The log writer: group commit, order, and failure.

use super::in_memory::MemoryLog;
use crate::{
    RaftLogDevice, TaskSpawner,
    fatal_error::FatalErrorSlot,
    log::LogStore,
    types::{CommittedLeaderId, EntryData, EntryPayload, LogId, RaftEntry, TypeConfig, Vote},
};
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use openraft::{
    storage::{IOFlushed, RaftLogReader, RaftLogStorage},
    type_config::TypeConfigExt,
};
use std::{
    ops::Range,
    sync::{Arc, atomic::Ordering},
};

fn entries(range: Range<u64>) -> Vec<RaftEntry> {
    range
        .map(|index| RaftEntry {
            log_id: LogId::new(CommittedLeaderId::new(1), index),
            payload: EntryPayload::Normal(EntryData(Bytes::from(vec![index as u8]))),
        })
        .collect()
}

fn open(log: &Arc<MemoryLog>) -> (LogStore, FatalErrorSlot) {
    let failure = FatalErrorSlot::default();
    let device = Arc::clone(log) as Arc<_>;
    let store = LogStore::open(device, TaskSpawner::default(), failure.clone(), false).unwrap();
    (store, failure)
}

/// Appends and returns what resolves when the entries are on disk.
async fn append(
    store: &mut LogStore,
    range: Range<u64>,
) -> BoxFuture<'static, Result<(), std::io::Error>> {
    let (sender, flushed) = TypeConfig::oneshot();
    store.append(entries(range), IOFlushed::signal(sender)).await.unwrap();
    flushed.map(|flushed| flushed.unwrap()).boxed()
}

#[tokio::test(flavor = "multi_thread")]
async fn queued_appends_are_coalesced_and_readable_before_the_write() {
    let log = Arc::new(MemoryLog::default());
    let (mut store, _) = open(&log);
    append(&mut store, 0..1).await.await.unwrap();
    log.block_writes();
    let mut flushed = vec![append(&mut store, 1..2).await];
    for n in 2..10 {
        flushed.push(append(&mut store, n..n + 1).await);
    }
    let mut reader = store.get_log_reader().await;
    assert_eq!(reader.try_get_log_entries(0..20).await.unwrap(), entries(0..10));
    for flushed in &mut flushed {
        assert!(flushed.now_or_never().is_none(), "durable before it was written");
    }
    log.unblock_writes();
    for flushed in flushed {
        flushed.await.unwrap();
    }
    // The writer may have begun with the first before the others came.
    let writes = log.writes.lock().clone();
    assert!(writes.len() <= 3, "{writes:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn votes_and_truncations_stay_ordered_with_appends() {
    let log = Arc::new(MemoryLog::default());
    let (mut store, _) = open(&log);
    append(&mut store, 0..3).await.await.unwrap();
    store.save_vote(&Vote::new_committed(2, 1)).await.unwrap();
    append(&mut store, 3..6).await.await.unwrap();
    let last = LogId::new(CommittedLeaderId::new(1), 3);
    store.truncate_after(Some(last)).await.unwrap();
    append(&mut store, 4..5).await.await.unwrap();
    store.purge(last).await.unwrap();
    append(&mut store, 5..6).await.await.unwrap();
    let expected = [
        "append [0, 1, 2]",
        "vote",
        "append [3, 4, 5]",
        "truncate from 4",
        "append [4]",
        "purge to 3",
        "append [5]",
    ];
    assert_eq!(*log.writes.lock(), expected);
    let mut reader = store.get_log_reader().await;
    assert_eq!(reader.try_get_log_entries(0..20).await.unwrap(), entries(4..6));
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_write_is_reported_and_stops_the_log_writer() {
    let log = Arc::new(MemoryLog::default());
    let (mut store, failure) = open(&log);
    append(&mut store, 0..1).await.await.unwrap();
    log.is_broken.store(true, Ordering::Relaxed);
    append(&mut store, 1..2).await.await.unwrap_err();
    store.save_vote(&Vote::new_committed(2, 1)).await.unwrap_err();
    let reported = failure.first_error().expect("the failure is on record");
    assert_eq!(reported.to_string(), "cannot read or write the raft log");
    assert_eq!(*log.writes.lock(), ["append [0]", "append [1]"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_blocks_writes_until_space_is_freed() {
    let log = Arc::new(MemoryLog::default());
    let (mut store, failure) = open(&log);
    log.disk_full_write_count.store(1, Ordering::Relaxed);
    append(&mut store, 0..2).await.await.unwrap();
    log.disk_full_write_count.store(1, Ordering::Relaxed);
    store.save_vote(&Vote::new_committed(2, 1)).await.unwrap();
    assert!(failure.first_error().is_none());
    let expected = ["no room to append [0, 1]", "append [0, 1]", "no room to vote", "vote"];
    assert_eq!(*log.writes.lock(), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn log_without_fsync_is_written_inline_until_a_write_fails() {
    let log = Arc::new(MemoryLog::volatile());
    let (mut store, _) = open(&log);
    append(&mut store, 0..2).await.now_or_never().expect("no other thread takes part").unwrap();
    log.disk_full_write_count.store(1, Ordering::Relaxed);
    let flushed = [append(&mut store, 2..3).await, append(&mut store, 3..4).await];
    futures::future::try_join_all(flushed).await.unwrap();
    let indices: Vec<u64> = log.read(0..9, usize::MAX).unwrap().iter().map(|r| r.index).collect();
    assert_eq!(indices, [0, 1, 2, 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn synchronous_log_flush_runs_on_the_calling_thread_and_is_not_retried_after_failure() {
    let log = Arc::new(MemoryLog::default());
    let failure = FatalErrorSlot::default();
    let mut store =
        LogStore::open(log.clone(), TaskSpawner::default(), failure.clone(), true).unwrap();
    append(&mut store, 0..2).await.now_or_never().expect("no other thread takes part").unwrap();
    log.disk_full_write_count.store(1, Ordering::Relaxed);
    append(&mut store, 2..3).await.await.unwrap();
    log.is_broken.store(true, Ordering::Relaxed);
    append(&mut store, 3..4).await.now_or_never().expect("as above").unwrap_err();
    assert_eq!(
        failure.first_error().expect("the failure is on record").to_string(),
        "cannot read or write the raft log"
    );
    assert_eq!(
        *log.writes.lock(),
        ["append [0, 1]", "no room to append [2]", "append [2]", "append [3]"]
    );
}
