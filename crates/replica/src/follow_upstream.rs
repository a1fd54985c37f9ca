//! The decisions of a leader that follows another chain: which URL to use, which blocks to fetch,
//! and where the two chains diverge.
//!
//! The caller reports each URL's head with [`UpstreamFollower::on_head`], takes one command from
//! [`UpstreamFollower::next_command`], performs it, and reports the result with
//! [`UpstreamFollower::on_outcome`]. A *source* is one URL of the upstream, identified by its
//! index.
//!
//! **Invariants**: no import replaces the finalized block, or more than
//! [`ENGINE_REORG_BLOCK_COUNT_MAX`] blocks. A source whose head is on the local chain, or at a
//! pruned height, never causes a command. A source's fault never keeps another source from being
//! used.

mod finality;
mod poll_timing;
#[cfg(test)]
mod tests;

pub use finality::{
    FALLBACK_FINALITY_DEPTH, UpstreamFinalityTag, UpstreamFinalityTags, last_final_height,
    next_finality_hashes,
};
pub use poll_timing::{
    ConfiguredBlockIntervals, HeadPollTimer, SyncLagTracker, chain_stall_threshold_ms,
};

use alloy_eips::BlockNumHash;
use alloy_primitives::B256;
use blockraft_primitives::{
    MonotonicMillis,
    limits::{ENGINE_REORG_BLOCK_COUNT_MAX, UPSTREAM_SYNC_BATCH_BLOCKS_MAX},
};

/// The backoff of an upstream URL after its first failed request, in milliseconds. It doubles with
/// each further failure.
const SOURCE_BACKOFF_MS_MIN: u64 = 20;
/// The longest backoff of an upstream URL, in milliseconds. A URL with a fault is retried at this
/// interval.
const SOURCE_BACKOFF_MS_MAX: u64 = 2000;

/// Read access to the local chain of a cluster that follows an upstream.
pub trait FollowerChainView {
    /// Returns the number and hash of the head block.
    fn head(&self) -> BlockNumHash;

    /// Returns the hash of the block at a height, or `None` if the chain does not have it.
    fn hash_at(&self, number: u64) -> Option<B256>;

    /// Returns the height of the last block that must never be replaced, as [`last_final_height`]
    /// defines it.
    fn finalized_height(&self) -> u64;

    /// Returns the height of the oldest block whose state is still stored.
    fn oldest_state_height(&self) -> u64;
}

/// A request that the caller sends to one upstream URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpstreamSyncCommand {
    /// Fetch the hash of a block, and report [`UpstreamSyncOutcome::BlockHash`].
    FetchBlockHash {
        /// The index of the upstream URL to query.
        source: usize,
        /// The block's height.
        number: u64,
    },
    /// Fetch and validate blocks, and make the last valid one the head.
    ImportBlocks(BlockImportRequest),
}

/// A range of upstream blocks to import in one update of the head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockImportRequest {
    /// The index of the upstream URL to fetch from.
    pub upstream_index: usize,
    /// The local block that the first fetched block must build on. Blocks above it are replaced.
    pub parent: BlockNumHash,
    /// The height that the valid blocks must reach. Otherwise the head does not move, which makes a
    /// reorg atomic.
    pub required_height: u64,
    /// The height of the last block to fetch.
    pub last_height: u64,
}

/// The result of a [`UpstreamSyncCommand`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UpstreamSyncOutcome {
    /// The hash of the requested block.
    BlockHash(B256),
    /// The blocks were imported, and the head has moved.
    Imported,
    /// The first block does not build on the request's parent.
    ParentMismatch,
    /// A block is invalid. The head may have moved to its parent.
    InvalidBlock {
        /// The invalid block.
        block: BlockNumHash,
        /// The validation rule that the block violates.
        rule: String,
    },
    /// The request to the upstream failed, or the head could not be moved.
    Failed {
        /// The retry delay that the upstream has requested, or 0.
        retry_after_ms: u64,
    },
}

/// The reason why the chain at an upstream URL cannot be followed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UpstreamEndpointFault {
    /// The upstream has served an invalid block.
    InvalidBlock {
        /// The invalid block.
        block: BlockNumHash,
        /// The validation rule that the block violates.
        rule: String,
    },
    /// The upstream has another block at a height that cannot be replaced.
    Diverged {
        /// The upstream's block that conflicts with the local chain.
        block: BlockNumHash,
        /// Whether the local block is finalized. Otherwise it is too far below the head.
        is_final: bool,
    },
    /// The upstream's head is at a height that the local chain has pruned. It may be syncing, or
    /// have another chain.
    Unverifiable {
        /// The upstream's head block.
        block: BlockNumHash,
    },
}

/// The relation of another node's block to the local chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockRelationToLocalChain {
    /// The local chain has this block.
    OnChain,
    /// The local chain has another block at this height, or ends below it.
    OffChain,
    /// The local chain has pruned this height.
    Unknown,
}

impl BlockRelationToLocalChain {
    /// Compares a block with the local chain.
    pub fn of_block(block: BlockNumHash, chain: &impl FollowerChainView) -> Self {
        if block.number > chain.head().number {
            return Self::OffChain;
        }
        match chain.hash_at(block.number) {
            Some(hash) if hash == block.hash => Self::OnChain,
            Some(_) => Self::OffChain,
            None => Self::Unknown,
        }
    }
}

/// The last reported head, the fault and the backoff of one upstream URL.
#[derive(Clone, Debug, Default)]
struct UpstreamSourceState {
    has_reported: bool,
    /// The head block that this upstream URL last reported; `None` while it does not respond.
    head: Option<BlockNumHash>,
    fault: Option<UpstreamEndpointFault>,
    failure_count: u32,
    backoff_until: MonotonicMillis,
}

impl UpstreamSourceState {
    /// Updates the reason why this upstream URL cannot be followed, by comparing its head with the
    /// local chain.
    fn update_fault_from_head(&mut self, chain: &impl FollowerChainView) {
        let Some(head) = self.head else { return };
        self.fault.take_if(|fault| matches!(fault, UpstreamEndpointFault::Unverifiable { .. }));
        match BlockRelationToLocalChain::of_block(head, chain) {
            BlockRelationToLocalChain::OnChain => self.fault = None,
            BlockRelationToLocalChain::OffChain => {}
            BlockRelationToLocalChain::Unknown => {
                self.fault.get_or_insert(UpstreamEndpointFault::Unverifiable { block: head });
            }
        }
    }
}

/// A binary search for the last block that an upstream node shares with the local chain.
#[derive(Clone, Copy, Debug)]
struct CommonAncestorSearch {
    source: usize,
    /// The highest block that the upstream and the local chain are known to share.
    highest_shared: Option<u64>,
    /// The lowest height at which the upstream and the local chain are known to differ.
    lowest_differing: u64,
}

/// The leader's state machine for importing blocks from an upstream chain during one Raft term.
#[derive(Clone, Debug)]
pub struct UpstreamFollower {
    sources: Vec<UpstreamSourceState>,
    /// The index of the upstream URL from which blocks were last imported.
    current_source: Option<usize>,
    ancestor_search: Option<CommonAncestorSearch>,
}

impl UpstreamFollower {
    /// Creates the follower of an upstream with this number of URLs.
    pub fn new(source_count: usize) -> Self {
        Self {
            sources: vec![UpstreamSourceState::default(); source_count],
            current_source: None,
            ancestor_search: None,
        }
    }

    /// Records the head block at an upstream URL, or `None` if the URL does not respond.
    pub fn on_head(&mut self, source: usize, head: Option<BlockNumHash>) {
        let source = &mut self.sources[source];
        source.has_reported = true;
        source.head = head;
    }

    /// Returns the next request to send to the upstream, or `None` if nothing is to be done before
    /// a head changes or a backoff ends.
    pub fn next_command(
        &mut self,
        now: MonotonicMillis,
        chain: &impl FollowerChainView,
    ) -> Option<UpstreamSyncCommand> {
        for upstream_index in &mut self.sources {
            upstream_index.update_fault_from_head(chain);
        }
        if self.ancestor_search.is_none() {
            let (upstream_index, head) = self.choose_source(now, chain)?;
            let parent = chain.head();
            if head.number > parent.number {
                let last_height = head.number.min(parent.number + UPSTREAM_SYNC_BATCH_BLOCKS_MAX);
                let request = BlockImportRequest {
                    upstream_index,
                    parent,
                    required_height: parent.number + 1,
                    last_height,
                };
                return Some(UpstreamSyncCommand::ImportBlocks(request));
            }
            self.ancestor_search = Some(CommonAncestorSearch {
                source: upstream_index,
                highest_shared: None,
                lowest_differing: head.number,
            });
        }
        let search = self.ancestor_search?;
        let number = match search.highest_shared {
            None => lowest_unwindable_height(chain).min(search.lowest_differing),
            Some(shared) if shared + 1 < search.lowest_differing => {
                shared.midpoint(search.lowest_differing)
            }
            Some(shared) => {
                self.ancestor_search = None;
                let request = self.reorg_import_request(search.source, shared, chain);
                if request.is_none() {
                    // The source has changed its chain during the search.
                    self.back_off(search.source, now, 0);
                }
                return request.map(UpstreamSyncCommand::ImportBlocks);
            }
        };
        Some(UpstreamSyncCommand::FetchBlockHash { source: search.source, number })
    }

    /// Records the result of the last request to the upstream.
    pub fn on_outcome(
        &mut self,
        now: MonotonicMillis,
        chain: &impl FollowerChainView,
        command: UpstreamSyncCommand,
        outcome: UpstreamSyncOutcome,
    ) {
        let (source, number) = match command {
            UpstreamSyncCommand::FetchBlockHash { source, number } => (source, number),
            UpstreamSyncCommand::ImportBlocks(request) => {
                (request.upstream_index, request.parent.number)
            }
        };
        match outcome {
            UpstreamSyncOutcome::BlockHash(hash) => {
                self.on_block_hash(now, chain, BlockNumHash { number, hash })
            }
            UpstreamSyncOutcome::Imported => {
                self.current_source = Some(source);
                self.sources[source].fault = None;
                self.sources[source].failure_count = 0;
            }
            UpstreamSyncOutcome::ParentMismatch if number == chain.head().number => {
                self.ancestor_search = Some(CommonAncestorSearch {
                    source,
                    highest_shared: None,
                    lowest_differing: number + 1,
                });
            }
            UpstreamSyncOutcome::ParentMismatch => self.back_off(source, now, 0),
            UpstreamSyncOutcome::InvalidBlock { block, rule } => {
                self.record_fault(source, now, UpstreamEndpointFault::InvalidBlock { block, rule });
            }
            UpstreamSyncOutcome::Failed { retry_after_ms } => {
                self.ancestor_search = None;
                self.back_off(source, now, retry_after_ms);
            }
        }
    }

    /// Returns the upstream URL with the highest head, among those that respond and can be
    /// followed.
    pub fn best_endpoint(&self) -> Option<usize> {
        let healthy =
            self.responding_sources().filter(|(index, _)| self.sources[*index].fault.is_none());
        healthy
            .max_by_key(|(index, head)| self.source_preference(*index, *head))
            .map(|(index, _)| index)
    }

    /// Returns an upstream URL and the reason why it cannot be followed, if every responding URL
    /// has such a fault, so that the chain cannot advance.
    pub fn halting_fault(&self) -> Option<(usize, &UpstreamEndpointFault)> {
        let (index, _) =
            self.responding_sources().next().filter(|_| self.best_endpoint().is_none())?;
        Some((index, self.sources[index].fault.as_ref()?))
    }

    /// Returns the reason why an upstream URL cannot be followed, if there is one.
    pub fn endpoint_fault(&self, source: usize) -> Option<&UpstreamEndpointFault> {
        self.sources[source].fault.as_ref()
    }

    /// Returns the number of an upstream URL's requests that have failed since its last import.
    pub fn failure_count(&self, source: usize) -> u32 {
        self.sources[source].failure_count
    }

    fn responding_sources(&self) -> impl Iterator<Item = (usize, BlockNumHash)> {
        self.sources.iter().enumerate().filter_map(|(index, source)| Some((index, source.head?)))
    }

    /// Orders upstream URLs by preference: no fault, then the highest head, then the one in use,
    /// then the first one.
    fn source_preference(&self, index: usize, head: BlockNumHash) -> impl Ord + use<> {
        let is_healthy = self.sources[index].fault.is_none();
        (is_healthy, head.number, self.current_source == Some(index), std::cmp::Reverse(index))
    }

    /// Returns the preferred upstream URL among those that have blocks for the local chain.
    fn choose_source(
        &self,
        now: MonotonicMillis,
        chain: &impl FollowerChainView,
    ) -> Option<(usize, BlockNumHash)> {
        let offers_blocks = |&(index, head): &(usize, BlockNumHash)| {
            self.sources[index].backoff_until <= now
                && (head.number > chain.head().number
                    || self.has_source_reorged(index, head, chain))
        };
        self.responding_sources()
            .filter(offers_blocks)
            .max_by_key(|(index, head)| self.source_preference(*index, *head))
    }

    /// Returns whether an upstream URL's head that is not above the local head indicates a reorg. A
    /// lagging source may still show a branch that the chain has left, so only the source in use
    /// counts, and only if no other source supports the local chain up to that height. A head that
    /// contradicts a final block always counts, because its search ends in a fault.
    fn has_source_reorged(
        &self,
        index: usize,
        head: BlockNumHash,
        chain: &impl FollowerChainView,
    ) -> bool {
        let is_support = |other: BlockNumHash| {
            other.number >= head.number
                && BlockRelationToLocalChain::of_block(other, chain)
                    == BlockRelationToLocalChain::OnChain
        };
        let has_diverged = |source: usize| {
            matches!(self.endpoint_fault(source), Some(UpstreamEndpointFault::Diverged { .. }))
        };
        let is_decisive =
            self.current_source.is_none_or(|current| current == index || has_diverged(current))
                && self.sources.iter().all(|source| source.has_reported)
                && !self.responding_sources().any(|(_, other)| is_support(other));
        BlockRelationToLocalChain::of_block(head, chain) == BlockRelationToLocalChain::OffChain
            && (is_decisive || head.number <= chain.finalized_height())
    }

    fn on_block_hash(
        &mut self,
        now: MonotonicMillis,
        chain: &impl FollowerChainView,
        block: BlockNumHash,
    ) {
        let Some(search) = &mut self.ancestor_search else { return };
        if chain.hash_at(block.number) == Some(block.hash) {
            search.highest_shared = Some(block.number);
        } else if search.highest_shared.is_some() {
            search.lowest_differing = block.number;
        } else {
            let source = search.source;
            let is_final = block.number <= chain.finalized_height();
            self.record_fault(source, now, UpstreamEndpointFault::Diverged { block, is_final });
        }
    }

    /// Returns the import that replaces the blocks above `shared`, or `None` if there is nothing to
    /// replace.
    fn reorg_import_request(
        &self,
        upstream_index: usize,
        shared: u64,
        chain: &impl FollowerChainView,
    ) -> Option<BlockImportRequest> {
        let local_height = chain.head().number;
        let upstream_height = self.sources[upstream_index].head?.number;
        let parent = BlockNumHash { number: shared, hash: chain.hash_at(shared)? };
        let required_height = local_height.min(upstream_height);
        let last_height =
            upstream_height.min(required_height.max(shared + UPSTREAM_SYNC_BATCH_BLOCKS_MAX));
        let request = BlockImportRequest { upstream_index, parent, required_height, last_height };
        (lowest_unwindable_height(chain) <= shared && shared < required_height).then_some(request)
    }

    fn record_fault(&mut self, source: usize, now: MonotonicMillis, fault: UpstreamEndpointFault) {
        self.ancestor_search = None;
        self.sources[source].fault = Some(fault);
        self.sources[source].backoff_until = now.plus_millis(SOURCE_BACKOFF_MS_MAX);
    }

    fn back_off(&mut self, source: usize, now: MonotonicMillis, requested_ms: u64) {
        let source = &mut self.sources[source];
        let backoff_ms =
            (SOURCE_BACKOFF_MS_MIN << source.failure_count.min(16)).min(SOURCE_BACKOFF_MS_MAX);
        source.failure_count = source.failure_count.saturating_add(1);
        source.backoff_until = now.plus_millis(backoff_ms.max(requested_ms));
    }
}

/// Returns the lowest block that the chain may be unwound to.
fn lowest_unwindable_height(chain: &impl FollowerChainView) -> u64 {
    let deepest = chain.head().number.saturating_sub(ENGINE_REORG_BLOCK_COUNT_MAX);
    deepest.max(chain.finalized_height()).max(chain.oldest_state_height())
}
