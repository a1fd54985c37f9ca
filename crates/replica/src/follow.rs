//! The decisions of a leader that follows another chain: which URL to use, which blocks to fetch,
//! and where the two chains diverge.
//!
//! The caller reports each URL's head with [`Follower::on_head`], takes one command from
//! [`Follower::next`], performs it, and reports the result with [`Follower::on_outcome`]. A
//! *source* is one URL of the upstream, identified by its index.
//!
//! **Invariants**: no import replaces the finalized block, or more than
//! [`ENGINE_REORG_BLOCK_COUNT_MAX`] blocks. A source whose head is on the local chain, or at a
//! pruned height, never causes a command. A source's fault never keeps another source from being
//! used.

mod finality;
#[cfg(test)]
mod tests;
mod timing;

pub use finality::{FINALITY_DEPTH, FinalityTag, FinalityTags, final_height, next_finality};
pub use timing::{ConfiguredPauses, LagTimer, PollTimer, standstill_ms};

use alloy_eips::BlockNumHash;
use alloy_primitives::B256;
use blockraft_primitives::{
    Tick,
    limits::{ENGINE_REORG_BLOCK_COUNT_MAX, FOLLOW_BATCH_BLOCK_COUNT_MAX},
};

/// The backoff of an upstream URL after its first failed request, in milliseconds. It doubles with
/// each further failure.
const PAUSE_MS_MIN: u64 = 20;
/// The longest backoff of an upstream URL, in milliseconds. A URL with a fault is retried at this
/// interval.
const PAUSE_MS_MAX: u64 = 2000;

/// Read access to the local chain of a cluster that follows an upstream.
pub trait LocalChain {
    /// Returns the number and hash of the head block.
    fn head(&self) -> BlockNumHash;

    /// Returns the hash of the block at a height, or `None` if the chain does not have it.
    fn hash_at(&self, number: u64) -> Option<B256>;

    /// Returns the height of the last block that must never be replaced, as [`final_height`]
    /// defines it.
    fn finalized(&self) -> u64;

    /// Returns the height of the oldest block whose state is still stored.
    fn oldest(&self) -> u64;
}

/// A request that the caller sends to one upstream URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FollowCommand {
    /// Fetch the hash of a block, and report [`FollowOutcome::Hash`].
    Hash {
        /// The index of the upstream URL to query.
        source: usize,
        /// The block's height.
        number: u64,
    },
    /// Fetch and validate blocks, and make the last valid one the head.
    Import(ImportOrder),
}

/// A range of upstream blocks to import in one update of the head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImportOrder {
    /// The index of the upstream URL to fetch from.
    pub source: usize,
    /// The local block that the first fetched block must build on. Blocks above it are replaced.
    pub parent: BlockNumHash,
    /// The height that the valid blocks must reach. Otherwise the head does not move, which makes a
    /// reorg atomic.
    pub required: u64,
    /// The height of the last block to fetch.
    pub last: u64,
}

/// The result of a [`FollowCommand`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FollowOutcome {
    /// The hash of the requested block.
    Hash(B256),
    /// The blocks were imported, and the head has moved.
    Imported,
    /// The first block does not build on the request's parent.
    Unlinked,
    /// A block is invalid. The head may have moved to its parent.
    Invalid {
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
pub enum SourceFault {
    /// The upstream has served an invalid block.
    Invalid {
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
pub enum BlockRelation {
    /// The local chain has this block.
    OnChain,
    /// The local chain has another block at this height, or ends below it.
    OffChain,
    /// The local chain has pruned this height.
    Unknown,
}

impl BlockRelation {
    /// Compares a block with the local chain.
    pub fn of(block: BlockNumHash, chain: &impl LocalChain) -> Self {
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
struct Source {
    has_reported: bool,
    /// `None` while the source does not respond.
    head: Option<BlockNumHash>,
    fault: Option<SourceFault>,
    failures: u32,
    paused_until: Tick,
}

impl Source {
    /// Updates the fault from the relation of the head to the local chain.
    fn compare_head(&mut self, chain: &impl LocalChain) {
        let Some(head) = self.head else { return };
        self.fault.take_if(|fault| matches!(fault, SourceFault::Unverifiable { .. }));
        match BlockRelation::of(head, chain) {
            BlockRelation::OnChain => self.fault = None,
            BlockRelation::OffChain => {}
            BlockRelation::Unknown => {
                self.fault.get_or_insert(SourceFault::Unverifiable { block: head });
            }
        }
    }
}

/// A binary search for the last block that a source shares with the local chain.
#[derive(Clone, Copy, Debug)]
struct Search {
    source: usize,
    /// The highest block that is known to be shared.
    shared: Option<u64>,
    /// The lowest height that is known not to be shared.
    differs: u64,
}

/// The state machine that follows an upstream during one term.
#[derive(Clone, Debug)]
pub struct Follower {
    sources: Vec<Source>,
    /// The source of the last import.
    current: Option<usize>,
    search: Option<Search>,
}

impl Follower {
    /// Creates the follower of an upstream with this number of URLs.
    pub fn new(source_count: usize) -> Self {
        Self { sources: vec![Source::default(); source_count], current: None, search: None }
    }

    /// Records a source's head, or `None` if the source does not respond.
    pub fn on_head(&mut self, source: usize, head: Option<BlockNumHash>) {
        let source = &mut self.sources[source];
        source.has_reported = true;
        source.head = head;
    }

    /// Returns the next command, or `None` if nothing is to be done before a head changes or a
    /// backoff ends.
    pub fn next(&mut self, now: Tick, chain: &impl LocalChain) -> Option<FollowCommand> {
        for source in &mut self.sources {
            source.compare_head(chain);
        }
        if self.search.is_none() {
            let (source, head) = self.choose(now, chain)?;
            let parent = chain.head();
            if head.number > parent.number {
                let last = head.number.min(parent.number + FOLLOW_BATCH_BLOCK_COUNT_MAX);
                let request = ImportOrder { source, parent, required: parent.number + 1, last };
                return Some(FollowCommand::Import(request));
            }
            self.search = Some(Search { source, shared: None, differs: head.number });
        }
        let search = self.search?;
        let number = match search.shared {
            None => floor(chain).min(search.differs),
            Some(shared) if shared + 1 < search.differs => shared.midpoint(search.differs),
            Some(shared) => {
                self.search = None;
                let request = self.reorganisation(search.source, shared, chain);
                if request.is_none() {
                    // The source has changed its chain during the search.
                    self.pause(search.source, now, 0);
                }
                return request.map(FollowCommand::Import);
            }
        };
        Some(FollowCommand::Hash { source: search.source, number })
    }

    /// Records the result of the last command.
    pub fn on_outcome(
        &mut self,
        now: Tick,
        chain: &impl LocalChain,
        command: FollowCommand,
        outcome: FollowOutcome,
    ) {
        let (source, number) = match command {
            FollowCommand::Hash { source, number } => (source, number),
            FollowCommand::Import(request) => (request.source, request.parent.number),
        };
        match outcome {
            FollowOutcome::Hash(hash) => self.on_hash(now, chain, BlockNumHash { number, hash }),
            FollowOutcome::Imported => {
                self.current = Some(source);
                self.sources[source].fault = None;
                self.sources[source].failures = 0;
            }
            FollowOutcome::Unlinked if number == chain.head().number => {
                self.search = Some(Search { source, shared: None, differs: number + 1 });
            }
            FollowOutcome::Unlinked => self.pause(source, now, 0),
            FollowOutcome::Invalid { block, rule } => {
                self.reject(source, now, SourceFault::Invalid { block, rule });
            }
            FollowOutcome::Failed { retry_after_ms } => {
                self.search = None;
                self.pause(source, now, retry_after_ms);
            }
        }
    }

    /// Returns the responding source without a fault that has the highest head.
    pub fn best_source(&self) -> Option<usize> {
        let healthy = self.responding().filter(|(index, _)| self.sources[*index].fault.is_none());
        healthy.max_by_key(|(index, head)| self.rank(*index, *head)).map(|(index, _)| index)
    }

    /// Returns a source and its fault if every responding source has a fault, so that the chain
    /// cannot advance.
    pub fn halt(&self) -> Option<(usize, &SourceFault)> {
        let (index, _) = self.responding().next().filter(|_| self.best_source().is_none())?;
        Some((index, self.sources[index].fault.as_ref()?))
    }

    /// Returns the reason why an upstream URL cannot be followed, if there is one.
    pub fn fault(&self, source: usize) -> Option<&SourceFault> {
        self.sources[source].fault.as_ref()
    }

    /// Returns the number of a source's requests that have failed since its last import.
    pub fn failures(&self, source: usize) -> u32 {
        self.sources[source].failures
    }

    fn responding(&self) -> impl Iterator<Item = (usize, BlockNumHash)> {
        self.sources.iter().enumerate().filter_map(|(index, source)| Some((index, source.head?)))
    }

    /// Orders sources by preference: no fault, then the highest head, then the one in use, then the
    /// first one.
    fn rank(&self, index: usize, head: BlockNumHash) -> impl Ord + use<> {
        let is_healthy = self.sources[index].fault.is_none();
        (is_healthy, head.number, self.current == Some(index), std::cmp::Reverse(index))
    }

    /// Returns the preferred source among those that have blocks for the local chain.
    fn choose(&self, now: Tick, chain: &impl LocalChain) -> Option<(usize, BlockNumHash)> {
        let offers_blocks = |&(index, head): &(usize, BlockNumHash)| {
            self.sources[index].paused_until <= now
                && (head.number > chain.head().number || self.has_reorganised(index, head, chain))
        };
        self.responding().filter(offers_blocks).max_by_key(|(index, head)| self.rank(*index, *head))
    }

    /// Returns whether a source's head that is not above the local head indicates a reorg. A
    /// lagging source may still show a branch that the chain has left, so only the source in use
    /// counts, and only if no other source supports the local chain up to that height. A head that
    /// contradicts a final block always counts, because its search ends in a fault.
    fn has_reorganised(&self, index: usize, head: BlockNumHash, chain: &impl LocalChain) -> bool {
        let is_support = |other: BlockNumHash| {
            other.number >= head.number && BlockRelation::of(other, chain) == BlockRelation::OnChain
        };
        let has_diverged =
            |source: usize| matches!(self.fault(source), Some(SourceFault::Diverged { .. }));
        let is_decisive =
            self.current.is_none_or(|current| current == index || has_diverged(current))
                && self.sources.iter().all(|source| source.has_reported)
                && !self.responding().any(|(_, other)| is_support(other));
        BlockRelation::of(head, chain) == BlockRelation::OffChain
            && (is_decisive || head.number <= chain.finalized())
    }

    fn on_hash(&mut self, now: Tick, chain: &impl LocalChain, block: BlockNumHash) {
        let Some(search) = &mut self.search else { return };
        if chain.hash_at(block.number) == Some(block.hash) {
            search.shared = Some(block.number);
        } else if search.shared.is_some() {
            search.differs = block.number;
        } else {
            let source = search.source;
            let is_final = block.number <= chain.finalized();
            self.reject(source, now, SourceFault::Diverged { block, is_final });
        }
    }

    /// Returns the import that replaces the blocks above `shared`, or `None` if there is nothing to
    /// replace.
    fn reorganisation(
        &self,
        source: usize,
        shared: u64,
        chain: &impl LocalChain,
    ) -> Option<ImportOrder> {
        let local_height = chain.head().number;
        let upstream_height = self.sources[source].head?.number;
        let parent = BlockNumHash { number: shared, hash: chain.hash_at(shared)? };
        let required = local_height.min(upstream_height);
        let last = upstream_height.min(required.max(shared + FOLLOW_BATCH_BLOCK_COUNT_MAX));
        let request = ImportOrder { source, parent, required, last };
        (floor(chain) <= shared && shared < required).then_some(request)
    }

    fn reject(&mut self, source: usize, now: Tick, fault: SourceFault) {
        self.search = None;
        self.sources[source].fault = Some(fault);
        self.sources[source].paused_until = now.after(PAUSE_MS_MAX);
    }

    fn pause(&mut self, source: usize, now: Tick, requested_ms: u64) {
        let source = &mut self.sources[source];
        let backoff_ms = (PAUSE_MS_MIN << source.failures.min(16)).min(PAUSE_MS_MAX);
        source.failures = source.failures.saturating_add(1);
        source.paused_until = now.after(backoff_ms.max(requested_ms));
    }
}

/// Returns the lowest block that the chain may be unwound to.
fn floor(chain: &impl LocalChain) -> u64 {
    let deepest = chain.head().number.saturating_sub(ENGINE_REORG_BLOCK_COUNT_MAX);
    deepest.max(chain.finalized()).max(chain.oldest())
}
