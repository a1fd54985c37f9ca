//! Imports the upstream's blocks: fetches a batch of blocks, adopts the settings that govern them,
//! validates them, and moves the head.

use super::{
    fetch::{Batch, Range, Shortfall},
    service::FollowService,
    source::{RETRY_AFTER_MAX, Source},
};
use crate::{
    engine::{Engine, FollowedBlock, Obstacle},
    error::NodeError,
    settings::WriteError,
};
use alloy_eips::BlockNumHash;
use alloy_primitives::B256;
use blockraft_api::EngineError;
use blockraft_primitives::{
    SettingsRecord, SourceChange,
    limits::{FOLLOW_BATCH_BLOCK_COUNT_MAX, FOLLOW_BATCH_BYTES, LEADER_WAIT_MS},
};
use blockraft_raft::Spawner;
use blockraft_replica::{
    Branch, FinalityTags, FollowOutcome, ImportOrder, LocalChain, next_finality,
};
use blockraft_upstream::ForkError;
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};
use tokio::{task::block_in_place, time::Instant};
use tokio_util::task::AbortOnDropHandle;

/// The reason why an import of upstream blocks has failed, other than an invalid block.
#[derive(Debug, thiserror::Error)]
pub(super) enum ImportFailure {
    #[error(transparent)]
    Upstream(#[from] ForkError),
    #[error(
        "{0}. If the upstream has dropped old blocks, begin with a directory from `import`, `init --state-dump` or a backup"
    )]
    NoBlock(ForkError),
    #[error("the upstream's settings were not adopted: {0}")]
    Settings(#[source] WriteError),
    #[error("the head was not moved: {0}")]
    Local(String),
    #[error("the upstream's branch forks off too deep: {0}")]
    TooDeep(String),
}

impl ImportFailure {
    /// Returns the outcome to report to the state machine.
    pub(super) fn outcome(&self) -> FollowOutcome {
        let delay = match self {
            Self::Upstream(error) => error.retry_after().unwrap_or_default(),
            _ => Duration::ZERO,
        };
        FollowOutcome::Failed { retry_after_ms: delay.min(RETRY_AFTER_MAX).as_millis() as u64 }
    }
}

/// Imports the upstream's blocks during one term of leadership.
pub(super) struct Importer<'a> {
    service: &'a FollowService,
    engine: &'a Engine,
    spawner: &'a Spawner,
    /// The batch that is being fetched ahead, with its source and its parent.
    ahead: Option<((usize, BlockNumHash), AbortOnDropHandle<Batch>)>,
    /// The size of the largest block of the last batch, in bytes.
    block_bytes: usize,
}

impl<'a> Importer<'a> {
    pub(super) fn new(
        service: &'a FollowService,
        engine: &'a Engine,
        spawner: &'a Spawner,
    ) -> Self {
        Self { service, engine, spawner, ahead: None, block_bytes: FOLLOW_BATCH_BYTES }
    }

    /// Imports the blocks that the state machine has ordered. The head moves only to a valid block.
    pub(super) async fn import(
        &mut self,
        order: ImportOrder,
    ) -> Result<FollowOutcome, ImportFailure> {
        let service = self.service;
        let source = &service.sources.blocks[order.source];
        let Batch {
            mut blocks, spec, shortfall: stop_reason, tags: finality_tags, settings, ..
        } = self.take_batch(source, order).await?;
        if blocks.first().is_some_and(|first| first.block.header.parent_hash != order.parent.hash) {
            return Ok(FollowOutcome::Unlinked);
        }
        if let Some(settings) = settings {
            service.adopt(settings).await.map_err(ImportFailure::Settings)?;
        }
        // Senders that were recovered under other rules are recovered again.
        if !spec.is_some_and(|spec| Arc::ptr_eq(&spec, service.chain.store.settings().spec())) {
            blocks.iter_mut().for_each(|fetched| fetched.transactions = None);
        }
        let validated = block_in_place(|| self.validate(order.parent, &blocks));
        let (branch, invalid) =
            validated.map_err(|error| ImportFailure::Local(error.to_string()))?;
        let tip = branch.payloads.last().map(|tip| (tip.header.number, tip.header.hash()));
        let is_new = |hash: &B256| matches!(service.chain.store.number_of(hash), Ok(None));
        let moves_head =
            tip.is_some_and(|(number, hash)| number >= order.required && is_new(&hash));
        if moves_head {
            let block = BlockNumHash { number: order.parent.number + 1, hash: blocks[0].hash };
            match self.move_head(branch, finality_tags).await {
                Err(failure @ ImportFailure::TooDeep(_)) => {
                    return Ok(FollowOutcome::Invalid { block, rule: failure.to_string() });
                }
                moved => moved?,
            }
        }
        match invalid.or(stop_reason) {
            Some(Shortfall::Invalid(block, rule)) => {
                Ok(FollowOutcome::Invalid { block, rule: with_cause(source, rule).await })
            }
            Some(Shortfall::OtherVariant(number, variant)) => {
                let recorded = service.record(SourceChange::Variant(number, variant)).await;
                recorded.map_err(|error| ImportFailure::Local(error.to_string()))?;
                // The next order imports the block.
                Ok(FollowOutcome::Failed { retry_after_ms: 0 })
            }
            _ if moves_head => Ok(FollowOutcome::Imported),
            Some(Shortfall::Unavailable(error)) => Err(match error {
                ForkError::Missing { .. } => ImportFailure::NoBlock(error),
                _ if error.remote().is_some() && !error.is_rate_limit() => {
                    ImportFailure::NoBlock(error)
                }
                _ => error.into(),
            }),
            None => Err(ImportFailure::Local("the upstream served no new block".to_owned())),
        }
    }

    /// Writes the upstream's safe and finalized blocks to the log, if they have changed.
    pub(super) async fn update_finality(
        &self,
        finality_tags: FinalityTags,
    ) -> Result<(), ImportFailure> {
        let head = self.service.chain.store.head();
        let branch = Branch { ancestor: (head.number, head.hash()), payloads: Vec::new() };
        self.move_head(branch, finality_tags).await
    }

    /// Returns the order's blocks, and starts to fetch the next ones if the source has more.
    async fn take_batch(
        &mut self,
        source: &Arc<Source>,
        ImportOrder { source: index, parent, required: last_required, last }: ImportOrder,
    ) -> Result<Batch, ImportFailure> {
        let fetching = match self.ahead.take().filter(|(key, _)| *key == (index, parent)) {
            Some((_, fetching)) => fetching,
            None => self.fetch(source, parent.number + 1, last_required, last),
        };
        let batch = fetching.await.map_err(|error| ImportFailure::Local(error.to_string()))?;
        let Some(tip) = batch.blocks.last() else {
            // The response may have been too large, so the next request is for one block.
            self.block_bytes = FOLLOW_BATCH_BYTES;
            return Ok(batch);
        };
        self.block_bytes = batch.block_bytes_max;
        let tip = BlockNumHash { number: tip.block.header.number, hash: tip.hash };
        let highest = source.last_head().map_or(0, |head| head.id().number);
        if batch.shortfall.is_none() && highest > tip.number {
            let first = tip.number + 1;
            let last = tip.number + FOLLOW_BATCH_BLOCK_COUNT_MAX;
            self.ahead = Some(((index, tip), self.fetch(source, first, first, last.min(highest))));
        }
        Ok(batch)
    }

    /// Fetches a batch in a separate task, which continues while this one executes blocks.
    fn fetch(
        &self,
        source: &Arc<Source>,
        first: u64,
        last_required: u64,
        last: u64,
    ) -> AbortOnDropHandle<Batch> {
        let source = source.clone();
        let spec = self.service.chain.store.settings().spec().clone();
        let range = Range { first, required: last_required, last, block_bytes: self.block_bytes };
        let fetching = async move { source.fetch(&spec, range).await };
        AbortOnDropHandle::new(self.spawner.tasks.spawn(fetching))
    }

    /// Executes blocks up to the first invalid one, and returns the valid ones as a branch.
    fn validate(
        &self,
        parent: BlockNumHash,
        blocks: &[FollowedBlock],
    ) -> Result<(Branch, Option<Shortfall>), NodeError> {
        let mut branch = Branch { ancestor: (parent.number, parent.hash), payloads: Vec::new() };
        for fetched in blocks.iter().take_while(|_| !self.spawner.stop.is_cancelled()) {
            if let Some(obstacle) = self.engine.extend(&mut branch, fetched)? {
                let block =
                    BlockNumHash { number: fetched.block.header.number, hash: fetched.hash };
                let stop_reason = match obstacle {
                    Obstacle::Invalid(rule) => Shortfall::Invalid(block, rule.to_string()),
                    Obstacle::OtherVariant(variant) => {
                        Shortfall::OtherVariant(block.number, variant)
                    }
                };
                return Ok((branch, Some(stop_reason)));
            }
        }
        Ok((branch, None))
    }

    async fn move_head(
        &self,
        branch: Branch,
        finality_tags: FinalityTags,
    ) -> Result<(), ImportFailure> {
        let store = &self.service.chain.store;
        let hash_at = |number: u64| match number.checked_sub(branch.ancestor.0 + 1) {
            Some(index) => Some(branch.payloads.get(index as usize)?.header.hash()),
            None => Some(store.header(number).ok()??.hash()),
        };
        let known = *self.service.chain.finality.borrow();
        let locate = |hash| Some(BlockNumHash { number: store.number_of(&hash).ok()??, hash });
        let tip = branch.ancestor.0 + branch.payloads.len() as u64;
        let is_tip_newer = !branch.payloads.is_empty();
        let finalized_number = self.service.chain.finalized();
        if branch.ancestor.0 < finalized_number {
            return Err(ImportFailure::Local(format!(
                "cannot unwind block {finalized_number} because it is final"
            )));
        }
        let finalized =
            hash_at(finalized_number).map(|hash| BlockNumHash { number: finalized_number, hash });
        let finality = next_finality(
            finality_tags,
            tip,
            is_tip_newer,
            [locate(known.safe), finalized],
            hash_at,
        );
        if !self.service.leads() {
            return Err(ImportFailure::Local("this member no longer leads".to_owned()));
        }
        let deadline = Instant::now() + Duration::from_millis(LEADER_WAIT_MS);
        let moved = self.engine.move_head(branch, finality, deadline).await;
        moved.map_err(|error| match error {
            EngineError::TooDeepReorg(reason) => ImportFailure::TooDeep(reason),
            error => ImportFailure::Local(format!("{error:?}")),
        })
    }
}

impl FollowService {
    /// Replaces the settings with those of a BlockRaFT upstream. The rules of development chains
    /// stay those of the local genesis.
    pub(super) async fn adopt(&self, json: Value) -> Result<(), WriteError> {
        let remote: SettingsRecord =
            serde_json::from_value(json).map_err(WriteError::UnknownSettings)?;
        let taken_over_at = remote.first_take_over();
        // There is no `..`, so that a new part of the settings must be classified here.
        let SettingsRecord {
            genesis,
            changes,
            index: _,
            version: _,
            source: _,
            adopted_take_over: _,
            foreign: _,
            allowlists: _,
            leaderships: _,
        } = remote;
        let settings = self.chain.store.settings();
        let record = settings.record();
        let genesis =
            genesis.zip(record.genesis.clone()).map(|(remote, local)| local.adopting(&remote));
        if record.changes == changes
            && record.adopted_take_over == taken_over_at
            && (genesis.is_none() || record.genesis == genesis)
        {
            return Ok(());
        }
        let change = SourceChange::Adopt { genesis: genesis.map(Box::new), changes, taken_over_at };
        self.record(change).await
    }

    /// Writes to the log the `config.transitions` of this member's genesis file that the log lacks
    /// and the chain has not reached.
    pub(super) async fn add_transitions(&self) -> Result<(), WriteError> {
        let settings = self.chain.store.settings();
        let head = self.chain.store.head();
        let mut added = self.sources.transitions.clone();
        added.retain(|it| {
            it.is_after(settings.spec(), &head)
                && !settings.record().foreign.transitions.contains(it)
        });
        if added.is_empty() { Ok(()) } else { self.record(SourceChange::Transitions(added)).await }
    }

    /// Writes a change to the log if every member can apply it.
    async fn record(&self, change: SourceChange) -> Result<(), WriteError> {
        self.settings.check_source_change(&change).await?;
        self.settings.change_source(change).await
    }
}

/// Appends the likely cause to the description of a violated rule, if the upstream is a development
/// chain.
async fn with_cause(source: &Source, rule: String) -> String {
    for method in ["anvil_nodeInfo", "hardhat_metadata"] {
        if source.upstream.request::<Value>(method, json!([])).await.is_ok_and(|it| it.is_object())
        {
            return format!(
                "{rule}. The upstream is a development chain, and changes by test methods cannot be followed. With anvil, \
                 another cause is a contract that has stored zero: anvil keeps such slots in its storage roots"
            );
        }
    }
    rule
}
