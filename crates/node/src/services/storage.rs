//! Starts a member's storage: the store, the chain and the write-behind thread.

use super::startup_block_source::resolve_inherited_take_over;
use crate::{config::NodeServicesConfig, development::fork_base::ForkBaseTask, error::NodeError};
use blockraft_cluster::membership::{check_configured_members, renew_raft_id_if_needed};
use blockraft_pipeline::{
    ChainError,
    apply::{PersistBacklogLimit, PersistenceService},
    chain::{self, ChainOptions, ReplicatedChain},
    modes::has_logged_forkchoice,
    pick::BlockBuilder,
    state_root,
};
use blockraft_primitives::{
    FinalityHashes, MemberMode, limits::ENGINE_REORG_BLOCK_COUNT_MAX, node_number_from_raft_id,
};
use blockraft_raft::TaskSpawner;
use blockraft_replica::{BlockProposer, LocalBlockOptions};
use blockraft_storage::{StorageError, Store, StoreOptions};
use std::{path::Path, sync::Arc, time::Duration};
use tokio::{sync::oneshot, time::Instant};

/// How long startup waits for the directory lock. A killed process holds it until the kernel has
/// cleaned it up, which may be after its replacement starts.
const DATADIR_LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between attempts to lock the data directory.
const DATADIR_LOCK_RETRY_DELAY: Duration = Duration::from_millis(50);

const OPEN_TASK_ENDED_ERROR: NodeError = NodeError::task_ended("database opening task");

/// Opens store and chain on a worker thread: rebuilding the trie takes a while.
pub(super) async fn open_storage(
    config: &NodeServicesConfig,
    spawner: &TaskSpawner,
) -> Result<(Arc<BlockBuilder>, Option<ForkBaseTask>), NodeError> {
    let mut options =
        StoreOptions { is_durable: !config.storage.is_temporary, ..StoreOptions::default() };
    options.retained_blocks = config.storage.retained_blocks.unwrap_or(options.retained_blocks);
    let mut store = open_store(&config.datadir, options, DATADIR_LOCK_TIMEOUT, spawner).await?;
    let config = config.clone();
    let opening = spawner.tasks.spawn_blocking(move || {
        if store.retirement().is_retired_generation() {
            return Err(NodeError::RetiredDirectory);
        }
        let got = node_number_from_raft_id(store.identity().node_id);
        if let Some(expected) = config.node_id.filter(|expected| *expected != got) {
            return Err(NodeError::WrongNodeId { got, expected });
        }
        renew_raft_id_if_needed(&mut store, &config.datadir)?;
        check_configured_members(&config.raft.members.iter().cloned().collect(), &store)?;
        store.choose_state_retention(config.storage.state_history_blocks);
        let is_driven = config.chain_kind(&store).mode == MemberMode::ConsensusClient;
        if is_driven && store.state_retention_blocks() < ENGINE_REORG_BLOCK_COUNT_MAX {
            let got = store.state_retention_blocks();
            let expected = ENGINE_REORG_BLOCK_COUNT_MAX;
            return Err(NodeError::HistoryTooShort { got, expected });
        }
        check_block_source(&config, &store)?;
        resolve_inherited_take_over(&config, &store)?;
        if config.block_production.empty_block_time_ms.is_some()
            && config.chain_kind(&store).mode == MemberMode::ConsensusClient
        {
            tracing::warn!(
                "--empty-block-time has no effect: the consensus client decides when blocks are made; remove the flag"
            );
        }
        let block_options = ChainOptions {
            local: LocalBlockOptions {
                block_time_ms: config.block_production.block_time_ms,
                empty_block_time_ms: config.block_production.empty_block_time_ms,
                fee_recipient: config.block_production.fee_recipient,
            },
            threads: config.block_production.threads,
        };
        if config.rpc.test_key_hash.is_some() && config.chain_kind(&store).mode != MemberMode::Development {
            return Err(NodeError::TestKeyWithoutTestMethods);
        }
        let (base, maintenance) =
            match config.development.as_ref().and_then(|development| development.fork_base.clone()) {
                Some(temporary) => (Some(temporary), None),
                None => ForkBaseTask::open(&store, config.fork.clone()).unzip(),
            };
        if base.is_none() && config.fork.upstream.is_some() {
            return Err(NodeError::NotAFork);
        }
        if let Some(base) = &base {
            store.set_fork_base(Arc::new(base.clone()));
        }
        store.record_state_retention()?;
        let chain =
            chain::open_chain(store.clone(), block_options, trie_memory_bytes(&config))?;
        chain.set_fork_backend(base);
        if is_driven {
            chain.restore_submitted_payloads()?;
        }
        Ok((Arc::new(BlockBuilder::new(chain)), maintenance))
    });
    opening.await.map_err(|_| OPEN_TASK_ENDED_ERROR)?
}

/// Refuses two sources of blocks, and locally built blocks on a chain whose blocks come from a
/// consensus client.
fn check_block_source(config: &NodeServicesConfig, store: &Store) -> Result<(), NodeError> {
    let kind = config.chain_kind(store);
    let head = store.head();
    let genesis = store.genesis();
    let has_upstream =
        !config.follow_chain.upstreams.is_empty() || store.settings().logged_kind().has_followed();
    if has_upstream && (kind.mode == MemberMode::ConsensusClient || genesis.options.fork.is_some())
    {
        return Err(NodeError::ConflictingBlockSources);
    }

    if has_upstream || !kind.builds_all_blocks() || BlockProposer::from_header(&head).is_some() {
        return Ok(());
    }
    // After a crash, only the log may show the client. After a restore, only the database does.
    if store.finality() != FinalityHashes::default() || has_logged_forkchoice(store)? {
        return Err(NodeError::EngineApiOmitted);
    }
    Ok(())
}

/// Returns the memory limit of the state trie.
fn trie_memory_bytes(config: &NodeServicesConfig) -> usize {
    config.storage.trie_memory_bytes.unwrap_or_else(state_root::default_trie_memory_bytes)
}

/// Opens the store, once no other process uses the directory any more.
async fn open_store(
    datadir: &Path,
    options: StoreOptions,
    lock_timeout: Duration,
    spawner: &TaskSpawner,
) -> Result<Store, NodeError> {
    let deadline = Instant::now() + lock_timeout;
    loop {
        let datadir = datadir.to_owned();
        let opening =
            spawner.tasks.spawn_blocking(move || Store::open_with_options(&datadir, options));
        match opening.await.map_err(|_| OPEN_TASK_ENDED_ERROR)? {
            Err(StorageError::DataDirLocked { .. }) if Instant::now() < deadline => {
                tokio::time::sleep(DATADIR_LOCK_RETRY_DELAY).await;
            }
            opened => return Ok(opened?),
        }
    }
}

/// The handle of the thread that writes applied blocks to disk.
#[derive(Debug)]
pub(super) struct BlockPersistenceHandle {
    pub(super) persistence: Arc<PersistenceService>,
    thread: std::thread::JoinHandle<()>,
    failure_receiver: oneshot::Receiver<NodeError>,
}

impl BlockPersistenceHandle {
    pub(super) fn start(
        config: &NodeServicesConfig,
        chain: &ReplicatedChain,
    ) -> Result<Self, NodeError> {
        let mut backlog_limit = PersistBacklogLimit::new(trie_memory_bytes(config));
        if config.storage.is_temporary {
            backlog_limit = backlog_limit.for_temporary_chain();
        }
        let persistence = Arc::new(PersistenceService::new(backlog_limit, chain.full_disk.clone()));
        let (failure, failure_receiver) = oneshot::channel();
        let store = chain.store().clone();
        let running = persistence.clone();
        let thread = std::thread::Builder::new()
            .name("persister".to_owned())
            .spawn(move || {
                if let Err(error) = running.run(&store) {
                    tracing::error!(
                        %error,
                        "failed to persist the state, so the node is shutting down; check the disk before restarting it"
                    );
                    // The receiver is gone if the start has failed.
                    let _ = failure.send(error.into());
                }
            })
            .map_err(ChainError::ThreadSpawn)?;
        Ok(Self { persistence, thread, failure_receiver })
    }

    /// Completes when the thread has ended, with the reason.
    pub(super) async fn wait_for_failure(&mut self) -> NodeError {
        (&mut self.failure_receiver).await.unwrap_or(NodeError::task_ended("persister thread"))
    }

    /// Persists the remaining blocks, and waits for the thread to exit. Returns a failure that
    /// [`Self::wait_for_failure`] has not reported.
    pub(super) async fn stop(self) -> Result<(), NodeError> {
        let Self { persistence, thread, mut failure_receiver } = self;
        persistence.stop();
        let joined = tokio::task::spawn_blocking(move || thread.join()).await;
        if !matches!(joined, Ok(Ok(()))) {
            return Err(NodeError::task_ended("persister thread"));
        }
        failure_receiver.try_recv().map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_test_chain::ChainTestHarness;

    #[tokio::test(flavor = "multi_thread")]
    async fn startup_waits_for_the_directory_lock_with_a_timeout() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        let before = ChainTestHarness::new(&path, &[("shanghai", 0)], 0);
        let spawner = TaskSpawner::default();
        let open =
            |lock_timeout| open_store(&path, StoreOptions::default(), lock_timeout, &spawner);

        let refused = open(Duration::ZERO).await.unwrap_err().to_string();
        assert!(refused.contains("in use by another process"), "{refused}");
        let release_lock = async {
            tokio::time::sleep(DATADIR_LOCK_RETRY_DELAY).await;
            drop(before);
        };
        let (opened, ()) = tokio::join!(open(Duration::from_secs(600)), release_lock);
        assert_eq!(opened.unwrap().head().number, 0);
    }
}
