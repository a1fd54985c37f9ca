//! Decides where a restored chain ends, while the parts of its backup are read in order.
//!
//! A backup has the state at its base block, and the diffs of the later blocks. So a restore to a
//! later block only stops early, and a restore to an earlier one executes the blocks from the
//! genesis.

use super::{RestoreTarget, format_utc_time};
use crate::{
    EncodedBlockRecord, StorageError,
    store::state_transfer::{StateMachineMetadata, StateTransferPlan},
};
use alloy_consensus::{Header, Sealed};
use alloy_primitives::B256;
use blockraft_genesis::ClusterGenesis;
use blockraft_primitives::{
    AppliedLogPosition, DevelopmentChainState, PoolTransactionRecord, ReplicatedSettings,
    RestoredSettings, SettingsChange, StoredClusterSettings, Transaction,
};
use std::fmt::Display;

/// The chain that a restore of a backup gives.
#[derive(Clone, Debug)]
pub struct RestorePreview {
    /// The time of the backup's last block, in seconds since 1970.
    pub last_block_time: u64,
    /// The lowest block to which the backup can be restored.
    pub earliest_block: u64,
    /// The number of transactions in the backup's pool.
    pub pool_transaction_count: u64,
    /// The last applied log entry and the Raft membership of the cluster that was saved.
    pub applied: AppliedLogPosition,
    /// The settings of the restored chain.
    pub settings: ReplicatedSettings,
    /// The end of the restored chain, if the restore has a target.
    pub cut: Option<ChainCut>,
}

/// The block at which a restore ends a chain, and the parts of the backup that it drops.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChainCut {
    /// The last block of the restored chain.
    pub header: Sealed<Header>,
    /// The number of later blocks.
    pub dropped_block_count: u64,
    /// The number of transactions in the later blocks.
    pub dropped_transaction_count: u64,
    /// The number of transactions in the pool.
    pub dropped_pool_transaction_count: u64,
    /// The changes of settings that the restore undoes.
    pub dropped_settings: Vec<SettingsChange>,
    /// Whether the block precedes the backup's states, so that the restore executes the chain.
    pub needs_execution: bool,
}

/// A callback that receives each dropped transaction, in the order of the chain and the pool.
pub(super) type DroppedTransactionSink<'a> =
    dyn FnMut(&Transaction) -> Result<(), StorageError> + 'a;

/// Finds the block that a target names, and counts what follows it.
pub(super) struct RestorePlanner {
    genesis: ClusterGenesis,
    plan: StateTransferPlan,
    target: Option<RestoreTarget>,
    last_kept: Option<Sealed<Header>>,
    /// Whether a block was dropped. All later ones go too, even if their times are earlier.
    is_past_target: bool,
    dropped_transaction_count: u64,
    base_time: u64,
    last_block_time: u64,
}

/// The lowest block to which a backup can be restored.
struct EarliestBlock {
    number: u64,
    time: Option<u64>,
    /// The reason why no earlier block can be restored.
    reason: &'static str,
}

impl RestorePlanner {
    pub(super) fn new(
        genesis: &ClusterGenesis,
        plan: StateTransferPlan,
        target: Option<RestoreTarget>,
    ) -> Self {
        let header = genesis.header.clone();
        Self {
            genesis: genesis.without_accounts(),
            plan,
            target,
            is_past_target: false,
            dropped_transaction_count: 0,
            base_time: header.timestamp,
            last_block_time: header.timestamp,
            last_kept: target.is_none_or(|target| target.includes(&header)).then_some(header),
        }
    }

    /// Takes the backup's next blocks, and returns how many of them the restored chain has.
    pub(super) fn add_blocks(
        &mut self,
        records: &[EncodedBlockRecord],
        on_dropped: &mut DroppedTransactionSink<'_>,
    ) -> Result<usize, StorageError> {
        let mut kept_count = 0;
        for record in records {
            let header = record.header();
            self.last_block_time = header.timestamp;
            if header.number == self.plan.base.0 {
                self.base_time = header.timestamp;
            }

            self.is_past_target |= self.target.is_some_and(|target| !target.includes(header));
            if !self.is_past_target {
                kept_count += 1;
                continue;
            }
            for transaction in record.decode_transactions()? {
                self.dropped_transaction_count += 1;
                on_dropped(&transaction)?;
            }
        }

        if let Some(last) = records[..kept_count].last() {
            self.last_kept = Some(last.header().clone());
        }
        Ok(kept_count)
    }

    /// Takes the backup's last part, and describes the restored chain.
    ///
    /// # Errors
    /// [`StorageError::RestoreTargetUnreachable`] if the backup does not reach the target.
    pub(super) fn finish(
        &self,
        position: &StateMachineMetadata,
        on_dropped: &mut DroppedTransactionSink<'_>,
    ) -> Result<RestorePreview, StorageError> {
        let settings = self.genesis.settings(position.decode_settings()?);
        let settings = settings.map_err(invalid_position_error)?;
        let development = position.decode_development()?;
        let earliest = self.earliest_block(&settings, &development);

        let mut pool_transaction_count = 0;
        for bytes in &position.pool {
            let record = PoolTransactionRecord::decode(bytes).map_err(invalid_position_error)?;
            if record.replaced_at_index.is_none() {
                pool_transaction_count += 1;
                on_dropped(&record.transaction)?;
            }
        }

        let preview = RestorePreview {
            last_block_time: self.last_block_time,
            earliest_block: earliest.number,
            pool_transaction_count,
            applied: position.applied.clone(),
            settings,
            cut: None,
        };
        if self.target.is_none() {
            return Ok(preview);
        }

        let head = position.head.0;
        let header = self.reachable_target(head, &earliest, &development)?;
        // Only the finality shows a consensus client that flags have attached. It sends the dropped
        // blocks again, and they need their rules.
        let has_consensus_client = position.finality != (B256::ZERO, B256::ZERO)
            && !preview.settings.logged_kind().has_followed();
        let RestoredSettings { settings, dropped_changes } = if has_consensus_client {
            RestoredSettings { settings: preview.settings.clone(), dropped_changes: Vec::new() }
        } else {
            preview.settings.at_restored_block(&header, head).map_err(|error| {
                let number = header.number;
                unreachable_error(format!("the hard forks at block {number} are invalid: {error}"))
            })?
        };
        let cut = ChainCut {
            dropped_block_count: head - header.number,
            dropped_transaction_count: self.dropped_transaction_count,
            dropped_pool_transaction_count: pool_transaction_count,
            dropped_settings: dropped_changes,
            needs_execution: header.number < self.plan.base.0,
            header,
        };
        Ok(RestorePreview { settings, cut: Some(cut), ..preview })
    }

    /// Returns the target's header, or the reason why it cannot be restored.
    fn reachable_target(
        &self,
        head: u64,
        earliest: &EarliestBlock,
        development: &DevelopmentChainState,
    ) -> Result<Sealed<Header>, StorageError> {
        if let Some(RestoreTarget::Block(number)) = self.target
            && number > head
        {
            return Err(unreachable_error(format!(
                "the backup ends at block {head} ({}), so it has no block {number}: choose an \
                 earlier block, or use a later backup",
                format_utc_time(self.last_block_time)
            )));
        }

        if let Some(RestoreTarget::Time(time)) = self.target
            && time > self.last_block_time
        {
            return Err(unreachable_error(format!(
                "the backup ends at block {head} ({}), before {}: use a later backup, or if the \
                 chain had no later block by then, give --to-block {head}",
                format_utc_time(self.last_block_time),
                format_utc_time(time)
            )));
        }

        let Some(header) = self.last_kept.as_ref().filter(|last| last.number >= earliest.number)
        else {
            let EarliestBlock { number, time, reason } = *earliest;
            let time = time.map(|time| format!(" ({})", format_utc_time(time))).unwrap_or_default();
            return Err(unreachable_error(format!(
                "the earliest block that this backup reaches is block {number}{time}, because \
                 {reason}: choose that block or a later one, or use an earlier backup"
            )));
        };

        match development.loaded_blocks.lacking_state_of(header.number) {
            Some(loaded) => Err(unreachable_error(format!(
                "block {} was loaded from a state file without its state: choose block {} or a \
                 later one",
                header.number, loaded.last
            ))),
            None => Ok(header.clone()),
        }
    }

    fn earliest_block(
        &self,
        settings: &ReplicatedSettings,
        development: &DevelopmentChainState,
    ) -> EarliestBlock {
        let genesis = &self.genesis.header;
        let base = self.plan.base.0;
        let obstacle = if base <= genesis.number {
            None
        } else if self.plan.first_block > genesis.number + 1 {
            Some("it has no earlier state, and the chain's first blocks were pruned")
        } else if self.genesis.options.fork.is_some() {
            Some("it has no earlier state, and the blocks of a fork are not executed again")
        } else if !development.can_execute_children_of(genesis.number..base) {
            Some("it has no earlier state, and lacks changes that test methods have made before")
        } else {
            None
        };
        let earliest = match obstacle {
            Some(reason) => EarliestBlock { number: base, time: Some(self.base_time), reason },
            None => EarliestBlock {
                number: genesis.number,
                time: Some(genesis.timestamp),
                reason: "the chain begins there",
            },
        };

        match settings.logged_kind().taken_over_at() {
            Some(number) if number > earliest.number => {
                EarliestBlock { number, time: None, reason: "the chain was taken over there" }
            }
            _ => earliest,
        }
    }
}

impl StateMachineMetadata {
    /// Decodes the cluster's replicated settings.
    pub fn decode_settings(&self) -> Result<StoredClusterSettings, StorageError> {
        StoredClusterSettings::from_json(&self.settings).map_err(invalid_position_error)
    }

    pub(super) fn decode_development(&self) -> Result<DevelopmentChainState, StorageError> {
        DevelopmentChainState::from_bytes(&self.development).map_err(invalid_position_error)
    }
}

pub(super) fn invalid_position_error(error: impl Display) -> StorageError {
    StorageError::corrupt("the backup's Raft log position", error.to_string())
}

pub(super) fn unreachable_error(problem: impl Into<String>) -> StorageError {
    StorageError::RestoreTargetUnreachable { problem: problem.into() }
}
