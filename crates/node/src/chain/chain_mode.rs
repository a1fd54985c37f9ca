//! The kind of chain that a node runs, decided once at its start.

use super::read_only_mode::is_read_only_chain;
use blockraft_storage::Store;

/// The source of a chain's blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BlockSourceMode {
    /// The leader builds blocks from the pool.
    Cluster,
    /// The leader builds blocks from the pool, and test methods change accounts, time and block
    /// production.
    Development,
    /// A consensus client supplies blocks through the Engine API.
    ConsensusClient,
    /// Blocks come from another chain until that is taken over. The leader then builds them from
    /// the pool.
    Follower,
    /// The chain was imported and is served for reading.
    ReadOnly,
}

impl BlockSourceMode {
    /// Determines the mode of a stored chain. Either the node's configuration or the genesis can
    /// enable the Engine API or development mode.
    pub(crate) fn detect(
        store: &Store,
        serves_engine_api: bool,
        serves_test_methods: bool,
        has_upstream: bool,
    ) -> Self {
        let genesis = &store.genesis().options;
        if serves_engine_api || genesis.engine {
            Self::ConsensusClient
        } else if store.settings().expects_upstream_blocks(has_upstream) {
            Self::Follower
        } else if is_read_only_chain(store) {
            Self::ReadOnly
        } else if serves_test_methods || genesis.development {
            Self::Development
        } else {
            Self::Cluster
        }
    }

    /// Returns whether the leader builds every block from the pool.
    pub(crate) fn builds_blocks(self) -> bool {
        matches!(self, Self::Cluster | Self::Development)
    }
}
