//! Starts a member's storage: the store, the chain and the write-behind thread.

use super::chain_mode;
use crate::{
    ServicesConfig,
    chain::{self, BlockBuilder, BlockOptions, ChainMode, persister::Persistence, trie},
    development::fork::BaseMaintenance,
    error::NodeError,
    membership::bootstrap::{check_members, settle_id},
};
use blockraft_primitives::{limits::ENGINE_REORG_BLOCK_COUNT_MAX, node_number};
use blockraft_raft::Spawner;
use blockraft_replica::{LocalOptions, Origin};
use blockraft_storage::{StorageError, Store, StoreOptions};
use std::{path::Path, sync::Arc, time::Duration};
use tokio::{sync::oneshot, time::Instant};

/// How long startup waits for the directory lock. A killed process holds it until the kernel has
/// cleaned it up, which may be after its replacement starts.
const LOCK_PATIENCE: Duration = Duration::from_secs(5);
/// Delay between attempts to lock the data directory.
const LOCK_RETRY_PAUSE: Duration = Duration::from_millis(50);

const OPENING_ENDED: NodeError = NodeError::TaskEnded("database opening task");

/// Opens store and chain on a worker thread: rebuilding the trie takes a while.
pub(super) async fn open(
    config: &ServicesConfig,
    spawner: &Spawner,
) -> Result<(Store, Arc<BlockBuilder>, Option<BaseMaintenance>), NodeError> {
    let mut options =
        StoreOptions { is_durable: !config.storage.is_temporary, ..StoreOptions::default() };
    options.history_blocks = config.storage.history_blocks.unwrap_or(options.history_blocks);
    options.blocks_kept = config.storage.blocks_kept.unwrap_or(options.blocks_kept);
    let mut store = open_store(&config.datadir, options, LOCK_PATIENCE, spawner).await?;
    let config = config.clone();
    let opening = spawner.tasks.spawn_blocking(move || {
        if store.is_retired() {
            return Err(NodeError::RetiredDirectory);
        }
        let got = node_number(store.identity().node_id);
        if let Some(expected) = config.node_id.filter(|expected| *expected != got) {
            return Err(NodeError::WrongNodeId { got, expected });
        }
        settle_id(&mut store, &config.datadir)?;
        check_members(&config.raft.members.iter().cloned().collect(), &store)?;
        let is_driven = chain_mode(&config, &store) == ChainMode::ConsensusClient;
        if is_driven && options.history_blocks < ENGINE_REORG_BLOCK_COUNT_MAX {
            let got = options.history_blocks;
            let expected = ENGINE_REORG_BLOCK_COUNT_MAX;
            return Err(NodeError::ShortHistory { got, expected });
        }
        check_source(&config, &store)?;
        crate::follow::settle_inherited_take_over(&config, &store)?;
        if config.blocks.root_sharing {
            tracing::warn!(
                "--root-sharing has no effect: the leader always computes the state root; remove the flag"
            );
        }
        if config.storage.trie_checkpoint {
            tracing::warn!(
                "--trie-checkpoint has no effect: the state trie is always kept on disk; remove the flag"
            );
        }
        let block_options = BlockOptions {
            local: LocalOptions {
                block_time_ms: config.blocks.block_time_ms,
                fee_recipient: config.blocks.fee_recipient,
            },
            threads: config.blocks.threads,
        };
        if config.rpc.has_test_key && chain_mode(&config, &store) != ChainMode::Development {
            return Err(NodeError::NoTestMethods);
        }
        let (base, maintenance) =
            match config.development.as_ref().and_then(|development| development.base.clone()) {
                Some(temporary) => (Some(temporary), None),
                None => BaseMaintenance::open(&store, config.fork.clone())?.unzip(),
            };
        if let Some(base) = &base {
            store.set_base(Arc::new(base.clone()));
        }
        let (chain, builder) =
            chain::open(store.clone(), block_options, trie_memory_bytes(&config))?;
        chain.set_fork(base);
        if is_driven {
            chain.restore_named()?;
        }
        Ok((store, builder, maintenance))
    });
    opening.await.map_err(|_| OPENING_ENDED)?
}

/// Refuses two sources of blocks, and warns if a chain whose blocks came from a consensus client is
/// about to be continued with locally built blocks.
fn check_source(config: &ServicesConfig, store: &Store) -> Result<(), NodeError> {
    let mode = chain_mode(config, store);
    let head = store.head();
    let genesis = store.genesis();
    let has_upstream =
        !config.follow.upstreams.is_empty() || !store.settings().record().source.is_unrecorded();
    if has_upstream && (mode == ChainMode::ConsensusClient || genesis.options.fork.is_some()) {
        return Err(NodeError::TwoSources);
    }
    // A development chain may also have such blocks from a saved state.
    let was_driven = head.number > genesis.header.number
        && !Origin::is_marked(&head)
        && store.development().index == 0;
    if was_driven && !has_upstream && mode.builds_blocks() {
        tracing::warn!(
            head = head.number,
            "the last block came from a consensus client, but this node was started without the Engine API and builds \
             its own blocks: to stay on the client's chain, restart the node with --authrpc.*"
        );
    }
    Ok(())
}

/// Returns the memory limit of the state trie.
fn trie_memory_bytes(config: &ServicesConfig) -> usize {
    config.storage.trie_memory_bytes.unwrap_or_else(trie::default_memory_bytes)
}

/// Opens the store, once no other process uses the directory any more.
async fn open_store(
    datadir: &Path,
    options: StoreOptions,
    lock_timeout: Duration,
    spawner: &Spawner,
) -> Result<Store, NodeError> {
    let deadline = Instant::now() + lock_timeout;
    loop {
        let datadir = datadir.to_owned();
        let opening = spawner.tasks.spawn_blocking(move || Store::open_with(&datadir, options));
        match opening.await.map_err(|_| OPENING_ENDED)? {
            Err(StorageError::Locked { .. }) if Instant::now() < deadline => {
                tokio::time::sleep(LOCK_RETRY_PAUSE).await;
            }
            opened => return Ok(opened?),
        }
    }
}

/// The handle of the thread that writes applied blocks to disk.
#[derive(Debug)]
pub(super) struct Persister {
    pub(super) persistence: Arc<Persistence>,
    thread: std::thread::JoinHandle<()>,
    failed: oneshot::Receiver<NodeError>,
}

impl Persister {
    pub(super) fn start(config: &ServicesConfig, store: &Store) -> Result<Self, NodeError> {
        let trie_memory_bytes = trie_memory_bytes(config);
        let persistence = Arc::new(Persistence::default());
        let (failure, failed) = oneshot::channel();
        let store = store.clone();
        let running = persistence.clone();
        let thread = std::thread::Builder::new()
            .name("persister".to_owned())
            .spawn(move || {
                if let Err(error) = running.run(&store, trie_memory_bytes) {
                    tracing::error!(
                        %error,
                        "failed to persist the state, so the node is shutting down; check the disk before restarting it"
                    );
                    // A node that is stopping does not listen any more.
                    let _ = failure.send(error);
                }
            })
            .map_err(NodeError::Thread)?;
        Ok(Self { persistence, thread, failed })
    }

    /// Completes when the thread has ended, with the reason.
    pub(super) async fn failed(&mut self) -> NodeError {
        (&mut self.failed).await.unwrap_or(NodeError::TaskEnded("persister thread"))
    }

    /// Persists the remaining blocks, and waits for the thread to exit.
    pub(super) async fn stop(self) {
        self.persistence.stop();
        // A panic of that thread has been reported already.
        let _ = tokio::task::spawn_blocking(move || self.thread.join()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chain::tests::World;

    #[tokio::test(flavor = "multi_thread")]
    async fn startup_waits_for_the_directory_lock_with_a_timeout() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        let before = World::new(&path, &[("shanghai", 0)], 0);
        let spawner = Spawner::default();
        let open =
            |lock_timeout| open_store(&path, StoreOptions::default(), lock_timeout, &spawner);

        let refused = open(Duration::ZERO).await.unwrap_err().to_string();
        assert!(refused.contains("in use by another process"), "{refused}");
        let release_lock = async {
            tokio::time::sleep(LOCK_RETRY_PAUSE).await;
            drop(before);
        };
        let (opened, ()) = tokio::join!(open(Duration::from_secs(600)), release_lock);
        assert_eq!(opened.unwrap().head().number, 0);
    }
}
