//! Imports external blocks into the chain of a data directory.
//!
//! The directory holds the best branch. Valid side blocks are kept in memory with their diffs. When
//! they form a better branch, the chain is reorganised: it unwinds to the fork point using the
//! stored history and applies the branch. The unwound blocks become side blocks.

mod variants;

use super::{
    ImportError, ImportStages,
    branches::{Branch, SideBlock, SideBlocks},
    prepare::{PreparedBlock, VerifiedBlock},
    rules::{ChainRules, Tip},
    settings,
    shares::Workers,
    verify::{check_state, execute, needs_trie, trie_error},
};
use crate::chain::{
    read_only::is_read_only,
    trie::{self, TrieMaintenance, values_at},
};
use alloy_consensus::{Header, Sealed};
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::{B256, U256};
use blockraft_primitives::{
    BlockSource, ClusterGenesis, ClusterOptions, CommittedBlock, SealedBlock, SettingsRecord,
    StateError, limits::IMPORT_REORG_BLOCK_COUNT_MAX,
};
use blockraft_storage::{AppliedStep, StorageError, Store};
use blockraft_trie::StateTrie;
use blockraft_validation::{Ancestor, OMMER_DEPTH_MAX};
use std::sync::Arc;

/// Validates external blocks and applies them to the chain of a data directory.
#[derive(Debug)]
pub struct StoredChain {
    store: Store,
    rules: ChainRules,
    workers: Workers,
    head: Tip,
    /// The head's trie. `None` after a rejected block, which may have left changes in it.
    trie: Option<StateTrie>,
    maintenance: TrieMaintenance,
    trie_memory_bytes: usize,
    side: SideBlocks,
    /// The trie at the tip of the most recently extended side branch. It is dropped when the head
    /// moves, because its stubs refer to the head's state.
    branch: Option<(B256, StateTrie)>,
    /// The time spent on execution and state roots so far.
    stages: ImportStages,
    /// The settings of the chain file, which are stored only once the directory has the block at
    /// which the chain was taken over.
    pending_settings: Option<SettingsRecord>,
}

/// The result of importing one block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ImportResult {
    /// The block was already known.
    Known,
    /// The block is valid and was imported.
    Imported { gas_used: u64, transactions: usize },
}

impl StoredChain {
    /// Opens the chain of a data directory. `genesis` is the one that the caller expects it to
    /// have. Without `trie_memory_bytes` the trie has the default limit.
    ///
    /// # Errors
    /// [`ImportError::OtherRules`] when the directory was made with other rules,
    /// [`ImportError::ClusterChain`] when its blocks come from a cluster.
    pub fn open(
        store: Store,
        genesis: &ClusterGenesis,
        workers: Workers,
        trie_memory_bytes: Option<usize>,
    ) -> Result<Self, ImportError> {
        // Block 0 may be identical although the hardfork schedules differ.
        let rules = |genesis: &ClusterGenesis| {
            let mut config = genesis.genesis.config.clone();
            // Two files may write the same options in different ways.
            config.extra_fields.remove("blockraft");
            // Earlier releases did not read the block times of a proof-of-authority chain.
            let options = genesis.options.clone();
            (config, ClusterOptions { block_time_ms: 0, empty_block_time_ms: 0, ..options })
        };
        if rules(&store.genesis()) != rules(genesis) {
            return Err(ImportError::OtherRules);
        }
        let has_cluster_config = genesis.genesis.config.extra_fields.contains_key("blockraft");
        let is_cluster_chain = has_cluster_config
            || genesis.spec.signers().is_some()
            || !store.settings().record().source.is_unrecorded();
        if is_cluster_chain && store.applied().position.is_some() && !is_read_only(&store) {
            return Err(ImportError::ClusterChain);
        }
        let rules = ChainRules::with_settings(genesis, Some(store.settings()))?;
        let trie_memory_bytes = trie_memory_bytes.unwrap_or_else(trie::default_memory_bytes);
        let (trie, trie_maintenance) = trie::open(&store, trie_memory_bytes).map_err(Box::new)?;
        let number = store.head().number;
        let total_difficulty = total_difficulty(&store, &rules, number)?;
        let head = tip_at(&store, &rules, number, total_difficulty)?;
        let side_blocks = SideBlocks::default();
        Ok(Self {
            store,
            rules,
            workers,
            head,
            trie: Some(trie),
            maintenance: trie_maintenance,
            trie_memory_bytes,
            side: side_blocks,
            branch: None,
            stages: ImportStages::default(),
            pending_settings: None,
        })
    }

    /// Adopts the settings of a chain file, under which all later blocks are validated.
    pub(super) fn adopt_settings(&mut self, record: SettingsRecord) -> Result<(), ImportError> {
        let settings = Arc::new(settings::merge(&self.store, record)?);
        self.pending_settings = Some(settings.record().clone());
        self.rules = ChainRules::with_settings(&self.store.genesis(), Some(settings))?;
        self.store_settings()
    }

    /// Stores the chain file's settings once the chain has reached their take-over. Before that,
    /// the directory stays read-only.
    fn store_settings(&mut self) -> Result<(), ImportError> {
        let Some(record) = &self.pending_settings else { return Ok(()) };
        if let BlockSource::TakenOver(last) = record.source
            && last.number >= self.store.genesis().header.number
            && self.store.header(last.number)?.is_none_or(|header| header.hash() != last.hash)
        {
            return Ok(());
        }
        if matches!(record.source, BlockSource::TakenOver(_)) {
            self.store.set_take_over_inherited()?;
        }
        // The log does not have these settings, so new members must pull the state.
        self.store.set_unlogged()?;
        let settings = self.pending_settings.take().map(Arc::new);
        self.store.apply(AppliedStep { settings, ..AppliedStep::blank(self.store.applied()) });
        Ok(())
    }

    pub(super) fn rules(&self) -> &ChainRules {
        &self.rules
    }

    pub(super) fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the time spent on execution and state roots so far.
    pub(super) fn stages(&self) -> ImportStages {
        self.stages
    }

    /// Returns the header of the best branch's last block.
    pub fn head(&self) -> &Sealed<Header> {
        &self.head.header
    }

    /// Validates, executes and applies a block, and returns its hash. A rejected block changes
    /// nothing. The caller must persist the store.
    pub fn import(&mut self, bytes: &[u8]) -> Result<B256, ImportError> {
        let block = PreparedBlock::read(self.rules.spec(), bytes)?;
        let hash = block.header.hash();
        self.import_prepared(block, None)?;
        Ok(hash)
    }

    /// Imports an already decoded block, like [`Self::import`]. `next` is the file's following
    /// block, which may be executed early.
    pub(super) fn import_prepared(
        &mut self,
        block: PreparedBlock,
        next: Option<&mut PreparedBlock>,
    ) -> Result<ImportResult, ImportError> {
        let hash = block.header.hash();
        let genesis = self.store.genesis();
        if block.header.number <= genesis.header.number {
            // A chain that starts at a later block ignores the blocks before it.
            let expected = genesis.hash();
            return if hash == expected || block.header.number < genesis.header.number {
                Ok(ImportResult::Known)
            } else {
                Err(ImportError::AnotherGenesis { expected })
            };
        }
        if self.store.number_of(&hash)?.is_some() || self.side.contains(&hash) {
            return Ok(ImportResult::Known);
        }
        let gas_used = block.header.gas_used;
        let transactions = block.block.body.transactions.len();
        if block.header.parent_hash == self.head.header.hash() {
            self.extend_under_any_variant(block, next)?;
        } else {
            self.branch_off(block)?;
        }
        self.store_settings()?;
        Ok(ImportResult::Imported { gas_used, transactions })
    }

    /// Imports a child of the head. If `next` is its child, that is executed while this block is
    /// hashed.
    fn extend(
        &mut self,
        block: &mut PreparedBlock,
        next: Option<&mut PreparedBlock>,
    ) -> Result<(), ImportError> {
        let mut trie = self.take_trie()?;
        let rules = &self.rules;
        let workers = self.workers;
        let ancestor = self.head.header.number;
        let base = self.store.view(ancestor)?;
        let verified = block.executed.take().unwrap_or_else(|| {
            execute(rules, &self.head, block, &base, Some(&mut trie), workers)
        })?;
        self.stages.execute += verified.took;
        let tip = self.tip_of(&self.head, &verified, block)?;
        let block = committed(verified, block);
        let mut verify_state = || check_state(rules, &tip.header, &block.diff, &mut trie);
        let execute_child = |child: &mut PreparedBlock| {
            let blocks = vec![Arc::new(SideBlock::new(tip.clone(), block.clone()))];
            let state = Branch { ancestor, blocks }.state(base);
            child.executed = Some(execute(rules, &tip, child, &state, None, workers));
        };
        let child = next.filter(|next| next.header.parent_hash == tip.header.hash());
        let child = child.filter(|child| workers.threads > 1 && !needs_trie(rules.spec(), child));
        self.stages.hash += match child {
            Some(child) => rayon::join(verify_state, || execute_child(child)).0,
            None => verify_state(),
        }?;
        self.head = tip;
        self.apply(block);
        self.put_trie(trie)
    }

    /// Imports a block whose parent is not the head, and reorganises if its branch is better.
    fn branch_off(&mut self, mut block: PreparedBlock) -> Result<(), ImportError> {
        let parent = block.header.parent_hash;
        let branch = self.side.branch(&self.store, parent)?;
        self.check_depth(branch.ancestor)?;
        let parent_tip = match branch.blocks.last() {
            Some(block) => block.tip.clone(),
            None => self.tip_of_ancestor(branch.ancestor)?,
        };
        let mut trie = match self.branch.take() {
            Some((hash, trie)) if hash == parent => trie,
            _ => self.trie_of(&branch)?,
        };
        let state = branch.state(self.store.view(branch.ancestor)?);
        let verified =
            execute(&self.rules, &parent_tip, &mut block, &state, Some(&mut trie), self.workers)?;
        self.stages.execute += verified.took;
        self.stages.hash +=
            check_state(&self.rules, &verified.header, &verified.executed.diff, &mut trie)?;
        let tip = self.tip_of(&parent_tip, &verified, &block)?;
        let side_block = SideBlock::new(tip, committed(verified, &block));
        if self.rules.prefers(&side_block.tip, &self.head) {
            return self.switch(branch, side_block, trie);
        }
        self.branch = Some((side_block.tip.header.hash(), trie));
        self.side.insert(side_block);
        Ok(())
    }

    /// Reorganises the chain to `branch` followed by `last`. `trie` holds the state after `last`.
    fn switch(
        &mut self,
        branch: Branch,
        last: SideBlock,
        trie: StateTrie,
    ) -> Result<(), ImportError> {
        let from = self.head.header.number;
        let to = branch.ancestor;
        tracing::info!(
            from,
            back_to = to,
            to = last.tip.header.number,
            "reorganising the imported chain onto a better branch"
        );
        self.flush()?;
        let unwound = self.leave(to)?;
        self.store.unwind(to, AppliedStep::blank(self.store.applied()))?;
        unwound.into_iter().for_each(|block| self.side.insert(block));
        for block in &branch.blocks {
            self.side.remove(&block.tip.header.hash());
            self.apply(block.committed.clone());
        }
        self.apply(last.committed);
        self.head = last.tip;
        self.put_trie(trie)
    }

    /// Returns the canonical blocks above `to` as side blocks, before they are unwound.
    fn leave(&self, to: u64) -> Result<Vec<SideBlock>, ImportError> {
        let mut tip = self.tip_of_ancestor(to)?;
        let mut unwound = Vec::new();
        for number in to + 1..=self.head.header.number {
            let block = self.store.block(number)?.ok_or(StateError::UnknownBlock(number))?;
            tip = self.rules.extend(&tip, block.header.clone(), &block.ommers);
            let diff = values_at(&self.store.view(number)?, &self.store.reverse_diff(number)?)?;
            let access_list = self.store.access_list(number)?;
            let committed = CommittedBlock { block, diff: Arc::new(diff), access_list };
            unwound.push(SideBlock::new(tip.clone(), committed));
        }
        Ok(unwound)
    }

    fn check_depth(&self, ancestor: u64) -> Result<(), ImportError> {
        let head = self.head.header.number;
        let reorg_floor = head.saturating_sub(IMPORT_REORG_BLOCK_COUNT_MAX);
        let oldest = self.store.oldest_state().max(reorg_floor);
        if ancestor < oldest {
            return Err(ImportError::TooDeep { ancestor, head, oldest });
        }
        Ok(())
    }

    fn apply(&self, block: CommittedBlock) {
        let applied = self.store.applied();
        self.store.apply(AppliedStep {
            applied,
            block: Some(block),
            pool: Vec::new(),
            settings: None,
            development: None,
        });
    }

    fn flush(&self) -> Result<(), StorageError> {
        while self.store.backlog().blocks > 0 {
            self.store.persist()?;
        }
        Ok(())
    }

    /// Takes the head's trie, reopening it if necessary. The caller puts it back once the block has
    /// proved valid.
    fn take_trie(&mut self) -> Result<StateTrie, ImportError> {
        match self.trie.take() {
            Some(trie) => Ok(trie),
            None => {
                self.flush()?;
                let opened = trie::open(&self.store, self.trie_memory_bytes);
                let (trie, maintenance) = opened.map_err(Box::new)?;
                self.maintenance = maintenance;
                self.branch = None;
                Ok(trie)
            }
        }
    }

    /// Stores the trie of a new head, after evicting nodes beyond its memory limit.
    fn put_trie(&mut self, mut trie: StateTrie) -> Result<(), ImportError> {
        self.branch = None;
        let block = (self.head.header.number, self.head.header.hash());
        self.maintenance.run(&mut trie, &self.store, block).map_err(Box::new)?;
        self.trie = Some(trie);
        Ok(())
    }

    /// Writes the trie's table for the next start. All blocks must be on disk.
    pub(super) fn flush_trie(&mut self) -> Result<(), ImportError> {
        let Some(trie) = &mut self.trie else { return Ok(()) };
        Ok(self.maintenance.finish(trie, &self.store).map_err(Box::new)?)
    }

    fn trie_of(&mut self, branch: &Branch) -> Result<StateTrie, ImportError> {
        let at_head = self.take_trie()?;
        let mut trie = at_head.clone();
        self.trie = Some(at_head);
        if branch.ancestor < self.head.header.number {
            trie.push(&self.store.changes_since(branch.ancestor, usize::MAX)?)
                .map_err(trie_error)?;
        }
        for block in &branch.blocks {
            trie.push(&block.committed.diff).map_err(trie_error)?;
        }
        Ok(trie)
    }

    fn tip_of(
        &self,
        parent: &Tip,
        verified: &VerifiedBlock,
        block: &PreparedBlock,
    ) -> Result<Tip, ImportError> {
        let ommers = &block.block.body.ommers;
        let tip = self.rules.extend(parent, verified.header.clone(), ommers);
        match block.total_difficulty {
            Some(got) if got != tip.total_difficulty => {
                Err(ImportError::TotalDifficulty { got, expected: tip.total_difficulty })
            }
            _ => Ok(tip),
        }
    }

    fn tip_of_ancestor(&self, number: u64) -> Result<Tip, ImportError> {
        let mut total_difficulty = self.head.total_difficulty;
        for number in number + 1..=self.head.header.number {
            let header = self.store.header(number)?.ok_or(StateError::UnknownBlock(number))?;
            total_difficulty -= header.difficulty;
        }
        tip_at(&self.store, &self.rules, number, total_difficulty)
    }
}

fn committed(verified: VerifiedBlock, block: &PreparedBlock) -> CommittedBlock {
    let VerifiedBlock { header, transactions, executed, .. } = verified;
    let access_list = executed.access_list;
    let body = &block.block.body;
    let block = SealedBlock {
        header,
        transactions,
        receipts: executed.receipts,
        ommers: body.ommers.clone(),
        withdrawals: body.withdrawals.clone(),
    };
    CommittedBlock { block: Arc::new(block), diff: Arc::new(executed.diff), access_list }
}

/// Returns the sum of the difficulties up to a block. From the merge on they are zero.
fn total_difficulty(store: &Store, rules: &ChainRules, number: u64) -> Result<U256, ImportError> {
    let merged_from_genesis = rules.spec().is_paris_active_at_block(0);
    let genesis = store.genesis();
    let first = genesis.header.number;
    // If the chain starts at a later block, earlier difficulties are unknown, but that block shows
    // whether the merge has happened.
    let has_merged = first > 0 && genesis.header.difficulty.is_zero();
    let terminal = genesis.spec.terminal_total_difficulty();
    let mut sum = terminal.filter(|_| has_merged).unwrap_or_default();
    for number in first..=number {
        sum += store.header(number)?.ok_or(StateError::UnknownBlock(number))?.difficulty;
        if merged_from_genesis || rules.is_terminal(sum) {
            break;
        }
    }
    Ok(sum)
}

/// Returns the branch tip for the canonical block with this number.
fn tip_at(
    store: &Store,
    rules: &ChainRules,
    number: u64,
    total_difficulty: U256,
) -> Result<Tip, ImportError> {
    let oldest =
        number.saturating_sub(OMMER_DEPTH_MAX as u64 - 1).max(store.genesis().header.number);
    let mut ancestors = Vec::with_capacity(OMMER_DEPTH_MAX);
    for number in (oldest..=number).rev() {
        let block = store.block(number)?.ok_or(StateError::UnknownBlock(number))?;
        ancestors.push(Ancestor::new(block.header.clone(), &block.ommers));
    }
    let merge_block = if rules.is_terminal(total_difficulty) {
        Some(last_proof_of_work(store, number)? + 1)
    } else {
        None
    };
    let header = ancestors[0].header.clone();
    Ok(Tip { header, total_difficulty, merge_block, ancestors })
}

/// Returns the last block up to `number` with a non-zero difficulty. If there is none, returns
/// block 0 or the block before the chain's first.
fn last_proof_of_work(store: &Store, number: u64) -> Result<u64, ImportError> {
    let mut first = store.genesis().header.number.max(1);
    let mut end = number + 1;
    while first < end {
        let middle = first + (end - first) / 2;
        let header = store.header(middle)?.ok_or(StateError::UnknownBlock(middle))?;
        if header.difficulty.is_zero() {
            end = middle;
        } else {
            first = middle + 1;
        }
    }
    Ok(first - 1)
}
