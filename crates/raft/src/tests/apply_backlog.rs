//! Entries and snapshots that wait to be applied. openraft holds none of their payloads.

use super::{
    harness::open_log,
    in_memory::{MemoryApplication, MemoryLog},
};
use crate::{
    DownloadedStateSnapshot, RaftApplication, TaskSpawner,
    codec::estimate_entry_bytes,
    config::APPLY_BYTES_MAX,
    fatal_error::FatalErrorSlot,
    log::{LogStore, is_placeholder, retention_holds::LogRetentionHolds},
    state_machine::{StateMachineAdapter, to_snapshot_meta},
    types::{
        CommittedLeaderId, EntryData, EntryPayload, LogId, RaftEntry, SnapshotData, TypeConfig,
        to_log_position,
    },
};
use bytes::Bytes;
use futures::{TryStreamExt, stream};
use openraft::{
    storage::{IOFlushed, RaftLogReader, RaftLogStorage, RaftStateMachine},
    type_config::TypeConfigExt,
};
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

#[tokio::test(flavor = "multi_thread")]
async fn payloads_are_read_in_bounded_batches_when_they_are_applied() {
    let sizes = [0, 1, APPLY_BYTES_MAX / 2, APPLY_BYTES_MAX / 2, APPLY_BYTES_MAX + 1, 0];
    let sizes = sizes.into_iter().chain([9; 600]);
    let payloads: Vec<Bytes> =
        sizes.enumerate().map(|(n, len)| vec![n as u8; len].into()).collect();
    let entries = payloads.iter().enumerate().map(|(index, payload)| RaftEntry {
        log_id: LogId::new(CommittedLeaderId::new(1 + index as u64 / 4), index as u64),
        payload: EntryPayload::Normal(EntryData(payload.clone())),
    });
    let entries: Vec<_> = entries.collect();
    let end = entries.len() as u64;

    let dir = tempfile::tempdir().unwrap();
    let log = Arc::new(open_log(dir.path()));
    let spawner = TaskSpawner::default();
    let open = || LogStore::open(log.clone(), spawner.clone(), FatalErrorSlot::default(), false);
    let mut cached = open().unwrap();
    let (sender, flushed) = TypeConfig::oneshot();
    cached.append(entries, IOFlushed::signal(sender)).await.unwrap();
    flushed.await.unwrap().unwrap();

    // A store that has just been opened reads every entry from the disk.
    for mut store in [cached, open().unwrap()] {
        let queued: Vec<_> = store.reader.entries_stream(0..end).await.try_collect().await.unwrap();
        assert!(queued.iter().all(is_placeholder));
        for start in 0..6 {
            let batch = store.reader.read_apply_batch(start..end).await.unwrap();
            let bytes: usize = batch.iter().map(estimate_entry_bytes).sum();
            assert!(batch.len() == 1 || bytes <= APPLY_BYTES_MAX, "{bytes} bytes from {start}");
        }

        let application = Arc::new(MemoryApplication::new());
        let mut machine = StateMachineAdapter::start(
            application.clone(),
            log.clone(),
            store.reader.clone(),
            Arc::new(LogRetentionHolds::new(Duration::ZERO)),
            &spawner,
            FatalErrorSlot::default(),
        );
        machine.reapply(0..3).await.unwrap();
        let rest = queued.into_iter().skip(3).map(|entry| Ok((entry, None)));
        machine.apply(stream::iter(rest)).await.unwrap();
        assert!(application.items() == payloads);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_hint_covers_the_applied_entries_and_never_falls() {
    for (applied, committed) in [(1, 0), (1, 1), (1, 2), (2, 0)] {
        let dir = tempfile::tempdir().unwrap();
        let log = Arc::new(open_log(dir.path()));
        let spawner = TaskSpawner::default();
        let mut store =
            LogStore::open(log.clone(), spawner.clone(), FatalErrorSlot::default(), true).unwrap();
        let ids = [0, 1, 2].map(|index| LogId::new(CommittedLeaderId::new(1), index));
        let entries = ids.map(|log_id| RaftEntry { log_id, payload: EntryPayload::Blank });
        let (sender, flushed) = TypeConfig::oneshot();
        store.append(entries, IOFlushed::signal(sender)).await.unwrap();
        flushed.await.unwrap().unwrap();

        let mut machine = StateMachineAdapter::start(
            Arc::new(MemoryApplication::new()),
            log.clone(),
            store.reader.clone(),
            Arc::new(LogRetentionHolds::new(Duration::ZERO)),
            &spawner,
            FatalErrorSlot::default(),
        );
        machine.reapply(0..applied + 1).await.unwrap();
        assert_eq!(log.read_commit_hint(), Some(applied));

        store.save_committed(Some(ids[committed])).await.unwrap();
        assert_eq!(log.read_commit_hint(), Some(applied.max(ids[committed].index)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_waits_for_disk_space_unless_the_node_stops() {
    for is_stopping in [false, true] {
        let log = Arc::new(MemoryLog::default());
        let spawner = TaskSpawner::default();
        let store =
            LogStore::open(log.clone(), spawner.clone(), FatalErrorSlot::default(), true).unwrap();
        let application = Arc::new(MemoryApplication::new());
        let mut applied_position = application.applied_position();
        let mut machine = StateMachineAdapter::start(
            application,
            log.clone(),
            store.reader.clone(),
            Arc::new(LogRetentionHolds::new(Duration::ZERO)),
            &spawner,
            FatalErrorSlot::default(),
        );

        log.disk_full_write_count.store(1, Ordering::Relaxed);
        if is_stopping {
            spawner.shutdown.cancel();
        }
        applied_position.position =
            Some(to_log_position(&LogId::new(CommittedLeaderId::new(1), 9)));
        let meta = to_snapshot_meta(&applied_position).unwrap();
        let state = DownloadedStateSnapshot { applied_position, install: Box::new(|| Ok(())) };
        let installed = machine.install_snapshot(&meta, SnapshotData::Pulled(state)).await;
        assert_eq!(installed.is_err(), is_stopping, "{installed:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cached_entry_joins_entries_from_the_disk_only_within_the_limit() {
    for (cached_bytes, expected_len) in [(1, 2), (APPLY_BYTES_MAX, 1)] {
        let dir = tempfile::tempdir().unwrap();
        let log = Arc::new(open_log(dir.path()));
        let mut batch = Vec::new();
        // A store caches only the entries that it has appended.
        for (index, bytes) in [(0, 1), (1, cached_bytes)] {
            let mut store = LogStore::open(
                log.clone(),
                TaskSpawner::default(),
                FatalErrorSlot::default(),
                false,
            )
            .unwrap();
            let entry = RaftEntry {
                log_id: LogId::new(CommittedLeaderId::new(1), index),
                payload: EntryPayload::Normal(EntryData(vec![0; bytes].into())),
            };
            let (sender, flushed) = TypeConfig::oneshot();
            store.append(vec![entry], IOFlushed::signal(sender)).await.unwrap();
            flushed.await.unwrap().unwrap();
            batch = store.reader.read_apply_batch(0..2).await.unwrap();
        }
        assert_eq!(batch.len(), expected_len);
    }
}
