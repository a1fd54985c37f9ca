//! Plans a leader's next block, and turns the executed block into a log entry.
//!
//! The caller creates a [`BlockPlan`], executes its candidates, completes the diff, computes the
//! state root and seals the block. It repeats this with a smaller [`Cut`] while
//! [`BlockLimits::next_cut`] returns one.

mod batch;

use crate::{
    ChainView, LocalOptions, NextBlockContext, Origin, ReplicaError, SerialStage, Tip,
    UnappliedBlock, above_head, block_attributes,
    view::{applied_index, stored_changes},
};
use alloy_consensus::{Header, Sealed, Transaction as _};
use alloy_primitives::{B256, Bytes};
use blockraft_execution::{BlockAttributes, BuildInput, BuiltBlock, next_header};
use blockraft_primitives::{
    AdmissionId, BlockEntry, Controls, DropReason, DroppedTransaction, Receipt, Settings,
    StateDiff, StateError, StateReader, Transaction, encode_diff, keep_empty_accounts,
    limits::{
        BLOCK_ENTRY_BYTES_MAX, BLOCK_LOG_BYTES_MAX, BLOCK_TX_COUNT_MAX,
        RPC_BLOCK_RESPONSE_BYTES_MAX,
    },
    without_sidecar,
};
use blockraft_txpool::{AdmissionRules, PendingNonces, Priority};
use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
    time::Duration,
};

/// A leader's request to build a block.
#[derive(Clone, Debug)]
pub struct BuildOrder {
    /// The hash of the head, or of the last of `unapplied`.
    pub parent: B256,
    /// The block's timestamp, unless test methods control the clock.
    pub timestamp: u64,
    /// The leader's clock, in milliseconds since 1970.
    pub now_ms: u64,
    /// The leader and its term, which the block's extra data records.
    pub origin: Origin,
    /// The block options from the leader's command-line flags.
    pub local: LocalOptions,
    /// The blocks that were proposed and not applied when the request was made, oldest first.
    pub unapplied: Vec<Arc<UnappliedBlock>>,
    /// The sender nonces that the unapplied blocks use.
    pub in_flight: Arc<PendingNonces>,
    /// The execution time after which no further candidate starts. `None` fills the block
    /// regardless of time.
    pub time_max: Option<Duration>,
    /// The log index of the last test method that the leader had seen.
    pub command_index: u64,
    /// The transactions of an instant block, which are not in the pool. See
    /// [`BlockPlan::select_batch`].
    pub batch: Option<Vec<Transaction>>,
}

impl BuildOrder {
    /// Returns whether a test method has changed the chain since this request was made. The build
    /// is then expected to fail.
    pub fn is_superseded(&self, tip: &Tip) -> bool {
        // Restoring a saved state moves the head before its last step records the command's index.
        tip.command_index != self.command_index
            || (self.unapplied.is_empty() && tip.header.hash() != self.parent)
    }
}

/// The limit on the transactions that one build attempt selects from the pool.
#[derive(Clone, Copy, Debug)]
pub enum Cut {
    /// At most this number of transactions.
    First(usize),
    /// No transactions. The block drops the given one, which exceeds the limits even when it is
    /// alone in a block.
    Without(AdmissionId),
}

impl Cut {
    /// The limit of the first build attempt, which allows a full block.
    pub const WHOLE: Self = Self::First(BLOCK_TX_COUNT_MAX);
}

/// A built block that is ready to be proposed.
#[derive(Debug)]
pub struct Proposal {
    /// The block in the form on which the next block is built.
    pub block: Arc<UnappliedBlock>,
    /// The encoded log entry.
    pub entry: Bytes,
    /// The decoded log entry.
    pub content: Box<BlockEntry>,
    /// Whether the block neither removes a transaction from the pool nor brings a waiting one
    /// closer to inclusion.
    pub is_empty: bool,
}

/// The inputs of a new block, read from the chain at one log index.
#[derive(Debug)]
pub struct BlockPlan<'a> {
    /// The number of the head. The block executes on its state and the changes of `unapplied`.
    pub head_number: u64,
    /// The blocks between the head and the new block, oldest first.
    pub unapplied: &'a [Arc<UnappliedBlock>],
    /// The index of the last entry that was applied when the candidates were selected.
    pub pool_index: u64,
    settings: Arc<Settings>,
    parent: Sealed<Header>,
    attributes: BlockAttributes,
    overrides: Overrides,
    /// The admission id of each candidate.
    ids: Vec<AdmissionId>,
    candidates: Vec<Transaction>,
    /// Transactions that the block drops without executing them.
    dropped: Vec<(AdmissionId, Transaction, DropReason)>,
    /// Whether a pooled transaction waits only for a lower base fee.
    waits_for_base_fee: bool,
}

impl<'a> BlockPlan<'a> {
    /// Selects the candidates and the attributes of the block.
    pub fn new(
        chain: &impl ChainView,
        request: &'a BuildOrder,
        cut: Cut,
    ) -> Result<Self, ReplicaError> {
        let pool = chain.pool_for(SerialStage::Cut);
        let head = chain.head();
        let settings = chain.settings();
        let pool_index = applied_index(chain);
        let unapplied = above_head(&request.unapplied, &head, request.parent)?;
        let parent = unapplied.last().map_or(&*head, |block| &block.header).clone();
        let overrides = Overrides::new(chain, head.number, unapplied.len());
        let attributes = overrides.attributes(chain, request, &parent);
        let spec = settings.spec();
        let in_flight = &*request.in_flight;
        let base_fee = next_header(spec, &parent, &attributes).base_fee_per_gas.unwrap_or(0).into();
        let (count_max, too_large) = match cut {
            Cut::First(count) => (count, None),
            Cut::Without(id) => (0, pool.by_id(id).map(|tx| (id, tx.clone(), DropReason::Poison))),
        };
        let priority = Priority::of(spec, &overrides.controls);
        let gas_max = attributes.gas_limit.max(parent.gas_limit);
        let selected = pool.candidates_after(in_flight, priority, base_fee, count_max, gas_max);
        let waits_for_base_fee = pool.waits_for_base_fee(in_flight, base_fee);
        let new_hardfork_rules = AdmissionRules::of_new_fork(spec, &parent, attributes.timestamp);
        let outdated =
            new_hardfork_rules.map_or_else(Vec::new, |rules| pool.outdated(in_flight, &rules));
        drop(pool);
        let outdated = outdated.into_iter().map(|(id, tx)| (id, tx, DropReason::Invalid));
        let strip_sidecar =
            |tx: Transaction| if tx.is_eip4844() { without_sidecar(&tx) } else { tx };
        let (ids, candidates) =
            selected.into_iter().map(|(id, tx)| (id, strip_sidecar(tx))).unzip();
        Ok(Self {
            head_number: head.number,
            unapplied,
            pool_index,
            settings,
            parent,
            attributes,
            overrides,
            ids,
            candidates,
            dropped: too_large.into_iter().chain(outdated).collect(),
            waits_for_base_fee,
        })
    }

    /// Returns the chain spec, parent, attributes and candidates for executing the block.
    pub fn input(&self) -> BuildInput<'_> {
        let Self { settings, parent, attributes, candidates, .. } = self;
        BuildInput { spec: settings.spec(), parent, attributes, candidates }
    }

    /// Returns the admission id of each candidate.
    pub fn ids(&self) -> &[AdmissionId] {
        &self.ids
    }

    /// Returns whether test methods have overridden anything but the timestamp. Other members
    /// cannot execute such a block.
    pub fn has_overrides(&self) -> bool {
        self.overrides.edits.is_some() || !self.overrides.controls.is_plain()
    }

    /// Removes candidates before execution. With a `reason` the block drops them; otherwise they
    /// stay in the pool.
    pub fn exclude(
        &mut self,
        is_excluded: impl Fn(&Transaction) -> bool,
        reason: Option<DropReason>,
    ) {
        let all = self.ids.drain(..).zip(self.candidates.drain(..));
        let (excluded, kept): (Vec<_>, Vec<_>) = all.partition(|(_, tx)| is_excluded(tx));
        (self.ids, self.candidates) = kept.into_iter().unzip();
        self.dropped.extend(excluded.into_iter().filter_map(|(id, tx)| Some((id, tx, reason?))));
    }

    /// Returns the block's whole diff as the chain stores it: the edits of test methods, then the
    /// `executed` changes on `state`.
    pub fn complete_diff(
        &self,
        chain: &impl ChainView,
        mut executed: StateDiff,
        state: &impl StateReader,
    ) -> Result<StateDiff, StateError> {
        if self.settings.spec().rules().keeps_empty_accounts {
            keep_empty_accounts(&mut executed, state)?;
        }
        let diff = match &self.overrides.edits {
            Some(edits) => edits.followed_by(&executed),
            None => executed,
        };
        stored_changes(chain, diff, state)
    }

    /// Encodes the log entry of an executed block. Its diff must be complete, and `state_root` the
    /// root after it.
    pub fn seal(self, built: BuiltBlock, state_root: B256) -> Proposal {
        let BuiltBlock { mut header, included, transactions, receipts, access_list, .. } = built;
        header.state_root = state_root;
        let failed = built.dropped.iter();
        let failed = failed.map(|&(at, reason)| (self.ids[at], &self.candidates[at], reason));
        let planned = self.dropped.iter().map(|(id, tx, reason)| (*id, tx, *reason));
        let mut seen = BTreeSet::new();
        let (dropped, dropped_transactions): (Vec<_>, Vec<_>) = failed
            .chain(planned)
            .filter(|(id, ..)| seen.insert(*id))
            .map(|(id, tx, reason)| (DroppedTransaction { id, reason }, tx.clone()))
            .unzip();
        let is_empty = included.is_empty() && dropped.is_empty() && !self.helps_waiting(&header);
        let diff = Arc::new(built.diff);
        let block = Arc::new(UnappliedBlock {
            header: Sealed::new(header.clone()),
            transactions,
            dropped: dropped_transactions,
            diff: diff.clone(),
            index: OnceLock::new(),
        });
        let content = Box::new(BlockEntry {
            header,
            transactions: included.iter().map(|at| self.ids[*at]).collect(),
            dropped,
            receipts,
            diff,
            pool_index: self.pool_index,
            subtrie_roots: Bytes::new(),
            access_list,
        });
        Proposal { block, entry: content.encode_entry(), content, is_empty }
    }

    /// Returns whether an empty block brings a waiting transaction closer to inclusion. Fees and
    /// the gas limit change only with blocks, so a chain without empty blocks would keep such a
    /// transaction waiting forever.
    fn helps_waiting(&self, header: &Header) -> bool {
        let spec = self.settings.spec();
        if !spec.rules().mines_for_waiting {
            return false;
        }
        let parent = Sealed::new_unchecked(header.clone(), B256::ZERO);
        let next = next_header(spec, &parent, &self.attributes);
        let base_fee_falls = next.base_fee_per_gas < header.base_fee_per_gas;
        let blob_fee = spec.blob_params(header.timestamp).and_then(|blobs| header.blob_fee(blobs));
        // A high base fee keeps the blob fee from falling (EIP-7918).
        let blob_fee_falls = next.excess_blob_gas < header.excess_blob_gas || base_fee_falls;
        let is_helped = |tx: &Transaction| {
            (blob_fee_falls && tx.max_fee_per_blob_gas().is_some_and(|cap| Some(cap) < blob_fee))
                || (next.gas_limit > header.gas_limit && tx.gas_limit() > header.gas_limit)
        };
        (base_fee_falls && self.waits_for_base_fee) || self.candidates.iter().any(is_helped)
    }
}

/// The overrides that test methods have set for one block.
#[derive(Debug)]
struct Overrides {
    controls: Controls,
    /// Account edits, which precede the block's transactions.
    edits: Option<Arc<StateDiff>>,
}

impl Overrides {
    /// Returns the overrides that remain after `unapplied_count` blocks on top of the head have
    /// consumed theirs.
    fn new(chain: &impl ChainView, head: u64, unapplied_count: usize) -> Self {
        let development = chain.development();
        let after = |controls: Controls, _| controls.after_block();
        let edits = development.edits_on(head).filter(|_| unapplied_count == 0);
        Self {
            controls: (0..unapplied_count).fold(development.controls.clone(), after),
            edits: edits.map(|edits| edits.diff()),
        }
    }

    /// Returns the attributes of the requested block, with the overrides applied.
    fn attributes(
        &self,
        chain: &impl ChainView,
        request: &BuildOrder,
        parent: &Sealed<Header>,
    ) -> BlockAttributes {
        let mut timestamp = request.timestamp;
        if chain.settings().is_for_development() || chain.is_fork() {
            let block_time_ms = NextBlockContext::of(chain, &request.local).options.block_time_ms;
            let earliest = parent.timestamp + u64::from(block_time_ms >= 1000);
            timestamp = self.controls.timestamp(request.now_ms, parent, earliest);
        }
        let timestamp = timestamp.max(chain.settings().earliest_timestamp(parent.number + 1));
        let defaults = block_attributes(chain, &request.local, parent, timestamp, request.origin);
        let next = &self.controls.next;
        let beacon_root = |root| next.beacon_root.unwrap_or(root);
        BlockAttributes {
            base_fee: next.base_fee,
            exact_gas_limit: self.controls.gas_limit.is_some(),
            prev_randao: next.prev_randao.unwrap_or(defaults.prev_randao),
            parent_beacon_block_root: defaults.parent_beacon_block_root.map(beacon_root),
            ..defaults
        }
    }
}

/// The size limits of a block, beyond its gas limit.
#[derive(Clone, Copy, Debug)]
pub struct BlockLimits {
    /// The longest log entry that other members accept, in bytes.
    pub entry_bytes_max: usize,
    /// The longest JSON of a block's receipts that clients can fetch, in bytes.
    pub receipts_bytes_max: usize,
}

impl Default for BlockLimits {
    fn default() -> Self {
        Self {
            entry_bytes_max: BLOCK_ENTRY_BYTES_MAX,
            receipts_bytes_max: RPC_BLOCK_RESPONSE_BYTES_MAX,
        }
    }
}

impl BlockLimits {
    /// Returns the smaller transaction selection with which an oversized block is built again, or
    /// `None` if the block may be proposed.
    pub fn next_cut(&self, chain: &impl ChainView, proposal: &Proposal) -> Option<Cut> {
        let BlockEntry { receipts, transactions, .. } = &*proposal.content;
        let logs = receipts.iter().flat_map(|receipt| &receipt.logs);
        let log_bytes = logs.map(|log| log.data.data.len() + 32 * log.data.topics().len());
        let fits = self.fits_entry(chain, proposal.entry.len())
            && log_bytes.sum::<usize>() <= BLOCK_LOG_BYTES_MAX
            // A transaction is never dropped only because its receipt is large.
            && (receipts.len() <= 1 || json_bytes_max(receipts) <= self.receipts_bytes_max);
        match transactions[..] {
            _ if fits => None,
            [] => None,
            [only] => Some(Cut::Without(only)),
            [..] => Some(Cut::First(transactions.len() / 2)),
        }
    }

    /// Returns whether the log entry of the next block is short enough. Edits by test methods
    /// cannot be left out of a block, so large ones still leave room for transactions, which would
    /// otherwise be dropped as too large for any block.
    fn fits_entry(&self, chain: &impl ChainView, bytes: usize) -> bool {
        bytes <= self.entry_bytes_max
            || chain.development().edits_on(chain.head().number).is_some_and(|edits| {
                bytes <= encode_diff(&edits.diff()).len() + self.entry_bytes_max / 8
            })
    }
}

/// Returns an upper bound of the response to `eth_getBlockReceipts`, in bytes.
fn json_bytes_max(receipts: &[Receipt]) -> usize {
    const RECEIPT_BYTES: usize = 1_200;
    const LOG_BYTES: usize = 400;
    const TOPIC_BYTES: usize = 69;
    let logs = receipts.iter().flat_map(|receipt| &receipt.logs);
    let logs =
        logs.map(|log| LOG_BYTES + TOPIC_BYTES * log.topics().len() + 2 * log.data.data.len());
    RECEIPT_BYTES * receipts.len() + logs.sum::<usize>()
}
