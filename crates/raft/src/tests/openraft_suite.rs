//! openraft's conformance suite for stores, over the log on disk.

use super::{
    harness::open_log,
    in_memory::{MemoryApplication, MemoryApplicationState},
};
use crate::{
    TaskSpawner,
    fatal_error::FatalErrorSlot,
    log::{LogStore, retention_holds::LogRetentionHolds},
    state_machine::{MetadataOnlySnapshotBuilder, StateMachineAdapter},
    types::{
        LogId, Snapshot, SnapshotData, SnapshotMeta, StoredMembership, TypeConfig, to_log_position,
    },
};
use blockraft_primitives::AppliedLogPosition;
use futures::Stream;
use openraft::{
    OptionalSend, StorageError,
    storage::{EntryResponder, RaftStateMachine},
    testing::log::{StoreBuilder, Suite},
};
use std::{io, sync::Arc, time::Duration};
use tempfile::TempDir;

struct SuiteStoreBuilder;

impl StoreBuilder<TypeConfig, LogStore, PullingStateMachine, TempDir> for SuiteStoreBuilder {
    async fn build(
        &self,
    ) -> Result<(TempDir, LogStore, PullingStateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let log = Arc::new(open_log(dir.path()));
        let spawner = TaskSpawner::default();
        let failure = FatalErrorSlot::default();
        let store = LogStore::open(log.clone(), spawner.clone(), failure.clone(), false).unwrap();
        let application = Arc::new(MemoryApplication::with_gaps());
        let holds = Arc::new(LogRetentionHolds::new(Duration::ZERO));
        let machine = StateMachineAdapter::start(
            application.clone(),
            log,
            store.reader.clone(),
            holds,
            &spawner,
            failure,
        );
        Ok((dir, store, PullingStateMachine(machine, application)))
    }
}

/// Wraps the state machine to pull the state before each snapshot installation, a step that
/// openraft's suite does not know.
struct PullingStateMachine(StateMachineAdapter, Arc<MemoryApplication>);

impl RaftStateMachine<TypeConfig> for PullingStateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = MetadataOnlySnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        self.0.applied_state().await
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        self.0.apply(entries).await
    }

    async fn get_snapshot_builder(&mut self) -> MetadataOnlySnapshotBuilder {
        self.0.get_snapshot_builder().await
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, _: SnapshotData) -> io::Result<()> {
        let applied = AppliedLogPosition {
            position: meta.last_log_id.as_ref().map(to_log_position),
            membership: crate::codec::encode_postcard(&meta.last_membership),
            ..AppliedLogPosition::default()
        };
        let pulled = self.1.prepare_install(MemoryApplicationState { applied, items: Vec::new() });
        self.0.install_snapshot(meta, SnapshotData::Pulled(pulled)).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        self.0.get_current_snapshot().await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn on_disk_log_passes_the_openraft_storage_suite() {
    Suite::test_all(SuiteStoreBuilder).await.unwrap();
}
