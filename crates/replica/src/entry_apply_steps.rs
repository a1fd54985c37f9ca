//! The atomic steps in which log entries are applied.
//!
//! A step that changes the pool has an `apply` method. The caller holds the pool's write lock from
//! that call until it has stored the result, so a transaction is always in the pool or in the
//! chain. These methods never call [`ChainView::pool`].

use crate::{
    AppliedEntryResult, ChainEvent, ChainView, LogEntryRejection, chain_view::with_account_reader,
};
use alloy_consensus::{Header, Sealed};
use alloy_eips::eip4895::Withdrawals;
use alloy_primitives::{Address, B256, map::AddressMap};
use blockraft_genesis::ClusterGenesis;
use blockraft_primitives::{
    Account, Allowlists, AppliedLogPosition, BlockLogEntry, CommittedBlock, DevelopmentChainState,
    DevelopmentCommandOutcome, DevelopmentCommandResponse, ExecutedPayloadLogEntry, FinalityHashes,
    ForkBaseValue, InstantBlockLogEntry, PayloadBuildRequest, PoolAdmissionId, RaftLogPosition,
    SealedBlock, StateDiff, StateMachineUpdate, StateReadError, StoredClusterSettings,
    StoredPoolChange, SubmittedPayload, Transaction, TxAdmissionBatch, block_body_memory_bytes,
};
use blockraft_txpool::{TransactionPool, TxAdmissionRules};
use std::sync::Arc;

/// A part of a log entry's effect that is applied and stored atomically.
#[derive(Debug)]
pub enum LogEntryApplyStep {
    /// Change the pool, the settings or the development state, and keep the head.
    Update(Box<NonBlockUpdateStep>),
    /// Apply a new block's changes to the state trie, then append the block.
    AppendBlock(Box<AppendBlockStep>),
    /// Compute the state root of a block from a development chain's state dump, then append the
    /// block.
    RestoreBlock(Box<RestoreSavedBlockStep>),
    /// Revert the state trie to an ancestor block, then unwind the chain to it.
    Unwind(Box<UnwindChainStep>),
    /// Replace the whole development chain by a new one with its own genesis.
    ReplaceChain(Box<ReplaceChainStep>),
    /// Store values that were fetched from a forked chain. A key's first value is never
    /// overwritten.
    StoreBaseValues(Vec<ForkBaseValue>),
    /// Store the safe and finalized blocks together with the next step.
    SetFinality(FinalityHashes),
    /// Store a payload that a consensus client may make the head.
    StorePayload(Box<SubmittedPayload>),
    /// Store a consensus client's request to build a payload.
    StoreBuildRequest(Box<PayloadBuildRequest>),
}

impl From<NonBlockUpdateStep> for LogEntryApplyStep {
    fn from(update: NonBlockUpdateStep) -> Self {
        Self::Update(Box::new(update))
    }
}

/// The effects of an applied step: the changes to store, the event to publish and the entry's
/// result.
#[derive(Debug)]
pub struct LogEntryStepEffects {
    /// The changes to store.
    pub storage_changes: StateMachineUpdate,
    /// The notification to send once the changes are stored.
    pub chain_event: Option<ChainEvent>,
    /// The response to the proposer, or `None` if the entry has more steps.
    pub entry_result: Option<AppliedEntryResult>,
}

/// A log entry's last state machine step if it changes the pool, the settings or the development
/// state, but not the head.
#[derive(Debug)]
pub struct NonBlockUpdateStep {
    pub(crate) position: RaftLogPosition,
    pub(crate) pool_update: TxPoolUpdate,
    pub(crate) settings: Option<Arc<StoredClusterSettings>>,
    pub(crate) development: Option<DevelopmentChainState>,
    pub(crate) event: Option<ChainEvent>,
    /// The result for the log entry's proposer, unless the pool's verdicts replace it.
    pub(crate) result: AppliedEntryResult,
}

/// A change of the pool that is not part of a block.
#[derive(Debug)]
pub(crate) enum TxPoolUpdate {
    None,
    /// Admits a transaction batch to the pool. `accounts` holds every sender, so that no state is
    /// read under the lock.
    Admit {
        batch: TxAdmissionBatch,
        accounts: AddressMap<Account>,
        rules: Box<TxAdmissionRules>,
    },
    Evict {
        pool_index: u64,
    },
    Expire {
        below: PoolAdmissionId,
    },
    /// Removes the transactions that the allowlists do not allow.
    RemoveUnauthorized(Allowlists),
    /// Updates the senders whose accounts a test RPC method (such as `anvil_setBalance`) has
    /// edited.
    ApplyAccountEdits(StateDiff),
    /// Removes the pooled transactions that match both of this variant's filters.
    Drop {
        hash: Option<B256>,
        sender: Option<Address>,
    },
}

impl NonBlockUpdateStep {
    /// Creates the state machine step of an accepted log entry, with no changes yet.
    pub(crate) fn accepted(position: RaftLogPosition) -> Self {
        Self::with_result(position, AppliedEntryResult::Accepted { index: position.index })
    }

    pub(crate) fn rejected(position: RaftLogPosition, rejection: LogEntryRejection) -> Self {
        Self::with_result(position, AppliedEntryResult::Rejected(rejection))
    }

    /// Creates the state machine step of a test RPC command, with no changes yet.
    pub(crate) fn for_development_command(
        position: RaftLogPosition,
        outcome: DevelopmentCommandOutcome,
    ) -> Self {
        Self::with_result(position, development_command_result(position, outcome))
    }

    fn with_result(position: RaftLogPosition, result: AppliedEntryResult) -> Self {
        let pool_update = TxPoolUpdate::None;
        Self { position, pool_update, settings: None, development: None, event: None, result }
    }

    /// Applies this state machine step's changes to the transaction pool.
    pub fn apply(self, chain: &impl ChainView, pool: &mut TransactionPool) -> LogEntryStepEffects {
        let Self { position, settings, development, event: mut chain_event, mut result, .. } = self;
        let index = position.index;
        let changes = match self.pool_update {
            TxPoolUpdate::None => Vec::new(),
            TxPoolUpdate::Admit { batch, accounts, rules } => {
                let admitted = pool.admit_with_accounts(index, &batch, &accounts, &rules);
                let mut verdicts = admitted.tx_results.iter();
                let mut entered = batch.transactions;
                entered.retain(|_| verdicts.next().is_some_and(Result::is_ok));
                chain_event = Some(ChainEvent::TransactionsAdmitted {
                    entered,
                    executable: admitted.promoted_transactions,
                });
                let verdicts = admitted.tx_results.into_iter().map(|verdict| verdict.map(drop));
                result = result.with_verdicts(verdicts.collect());
                admitted.changes
            }
            TxPoolUpdate::Evict { pool_index } => {
                let changes = pool.evict_to_low_watermark(index, pool_index);
                // The other changes delete the records of transactions that have left before.
                let evicted = changes.iter().filter(|it| matches!(it, StoredPoolChange::Put(_)));
                chain_event = Some(ChainEvent::TransactionsEvicted(evicted.count()));
                changes
            }
            TxPoolUpdate::Expire { below } => pool.expire_nonce_gapped(index, below),
            TxPoolUpdate::RemoveUnauthorized(allowlists) => pool.remove_unauthorized(&allowlists),
            TxPoolUpdate::ApplyAccountEdits(diff) => pool.apply_state_diff(index, &diff),
            TxPoolUpdate::Drop { hash, sender } => {
                let (dropped, changes) = pool.drop_transactions(index, |tx| {
                    hash.is_none_or(|hash| *tx.tx_hash() == hash)
                        && sender.is_none_or(|sender| tx.signer() == sender)
                });
                result = development_command_result(
                    position,
                    DevelopmentCommandOutcome::Dropped(dropped),
                );
                changes
            }
        };
        let step = StateMachineUpdate {
            applied_position: applied_position_after(chain, pool, Some(position)),
            block: None,
            pool_changes: changes,
            settings,
            dev_chain_state: development.map(Arc::new),
        };
        LogEntryStepEffects { storage_changes: step, chain_event, entry_result: Some(result) }
    }
}

/// A state machine step that appends a block to the chain's head.
#[derive(Debug)]
pub struct AppendBlockStep {
    pub(crate) position: RaftLogPosition,
    /// Whether this step completes the application of its log entry.
    pub(crate) is_last_step: bool,
    pub(crate) hash: B256,
    pub(crate) content: AppendedBlockContent,
}

/// The content of an appended block, by its source.
#[derive(Debug)]
pub(crate) enum AppendedBlockContent {
    /// A block that the leader built from the pool.
    FromPool(Box<BlockLogEntry>),
    /// A block that the leader built from the transaction batch in the same log entry, bypassing
    /// the pool.
    Instant(Box<InstantBlockLogEntry>),
    /// A block of a consensus client, which the leader has validated.
    Payload(ExecutedPayloadLogEntry),
    /// A block from a development chain's state dump, with the development state that records it.
    /// Subscribers are not notified of it.
    Restored(ExecutedPayloadLogEntry, Option<Box<DevelopmentChainState>>),
}

/// Where an appended block was built.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendedBlockSource {
    /// A leader of this cluster built it.
    Leader,
    /// It comes from a consensus client or a followed chain, and a leader has executed it.
    External,
    /// It comes from a state dump, and no member has executed it.
    StateDump,
}

impl AppendBlockStep {
    /// Returns where the block was built.
    pub fn source(&self) -> AppendedBlockSource {
        match self.content {
            AppendedBlockContent::FromPool(_) | AppendedBlockContent::Instant(_) => {
                AppendedBlockSource::Leader
            }
            AppendedBlockContent::Payload(_) => AppendedBlockSource::External,
            AppendedBlockContent::Restored(..) => AppendedBlockSource::StateDump,
        }
    }

    /// Returns the block's hash.
    pub fn hash(&self) -> B256 {
        self.hash
    }

    /// Returns the block's header.
    pub fn header(&self) -> &Header {
        match &self.content {
            AppendedBlockContent::FromPool(entry) => &entry.header,
            AppendedBlockContent::Instant(entry) => &entry.block.header,
            AppendedBlockContent::Payload(entry) | AppendedBlockContent::Restored(entry, _) => {
                &entry.header
            }
        }
    }

    /// Returns the block's state changes.
    pub fn diff(&self) -> &StateDiff {
        match &self.content {
            AppendedBlockContent::FromPool(entry) => &entry.diff,
            AppendedBlockContent::Instant(entry) => &entry.block.diff,
            AppendedBlockContent::Payload(entry) | AppendedBlockContent::Restored(entry, _) => {
                &entry.diff
            }
        }
    }

    /// Updates the transaction pool for the appended block.
    ///
    /// # Panics
    /// If the head or the pool has changed since the step was decided.
    pub fn apply(self, chain: &impl ChainView, pool: &mut TransactionPool) -> LogEntryStepEffects {
        let head = chain.head();
        let header = self.header();
        let parent = (header.number - 1, header.parent_hash);
        assert_eq!(parent, (head.number, head.hash()), "a block is appended only to its parent");
        let index = self.position.index;
        let make_event: Option<fn(Arc<SealedBlock>) -> ChainEvent> = match self.content {
            AppendedBlockContent::FromPool(_) | AppendedBlockContent::Payload(_) => {
                Some(ChainEvent::BlockAdded)
            }
            AppendedBlockContent::Instant(_) => Some(ChainEvent::InstantBlockAdded),
            AppendedBlockContent::Restored(..) => None,
        };
        let (block, changes, development) = match self.content {
            AppendedBlockContent::FromPool(entry) => {
                let included = pool.include_checked_block(index, &entry);
                let block = committed_cluster_block(*entry, self.hash, included.transactions);
                (block, included.pool_changes, chain.development_state().after_block())
            }
            AppendedBlockContent::Instant(entry) => {
                let InstantBlockLogEntry { tx_batch, block } = *entry;
                let changes =
                    pool.include_block(index, &block).expect("the block names no ids").pool_changes;
                let block = committed_cluster_block(block, self.hash, tx_batch.transactions);
                (block, changes, chain.development_state().after_block())
            }
            AppendedBlockContent::Restored(entry, development) => {
                let changes = pool.apply_state_diff(index, &entry.diff);
                (
                    committed_payload_block(entry, self.hash),
                    changes,
                    development.map(|state| *state),
                )
            }
            AppendedBlockContent::Payload(entry) => {
                let changes = pool.apply_state_diff(index, &entry.diff);
                (committed_payload_block(entry, self.hash), changes, None)
            }
        };
        let chain_event = make_event.map(|chain_event| chain_event(block.block.clone()));
        let step = StateMachineUpdate {
            applied_position: applied_position_after(
                chain,
                pool,
                self.is_last_step.then_some(self.position),
            ),
            block: Some(block),
            pool_changes: changes,
            settings: None,
            dev_chain_state: development.map(Arc::new),
        };
        LogEntryStepEffects {
            storage_changes: step,
            chain_event,
            entry_result: self.is_last_step.then_some(AppliedEntryResult::Accepted { index }),
        }
    }
}

fn committed_cluster_block(
    entry: BlockLogEntry,
    hash: B256,
    transactions: Vec<Transaction>,
) -> CommittedBlock {
    let BlockLogEntry { header, receipts, diff, access_list, .. } = entry;
    // A cluster's own blocks have no withdrawals, but they have an empty list if the hardfork
    // requires one.
    let withdrawals = header.withdrawals_root.map(|_| Withdrawals::default());
    let header = Sealed::new_unchecked(header, hash);
    let block = SealedBlock { header, transactions, receipts, ommers: Vec::new(), withdrawals };
    CommittedBlock { block: Arc::new(block), diff, access_list }
}

fn committed_payload_block(entry: ExecutedPayloadLogEntry, hash: B256) -> CommittedBlock {
    let ExecutedPayloadLogEntry {
        header,
        transactions,
        withdrawals,
        receipts,
        diff,
        access_list,
        ommers,
    } = entry;
    let header = Sealed::new_unchecked(header, hash);
    let withdrawals = withdrawals.map(Withdrawals::new);
    let block = SealedBlock { header, transactions, receipts, ommers, withdrawals };
    CommittedBlock { block: Arc::new(block), diff: Arc::new(diff), access_list }
}

/// A state machine step that restores a block from a development chain's state dump. The block's
/// state root is not known yet.
#[derive(Debug)]
pub struct RestoreSavedBlockStep {
    pub(crate) position: RaftLogPosition,
    pub(crate) block: ExecutedPayloadLogEntry,
    pub(crate) development: Option<Box<DevelopmentChainState>>,
}

impl RestoreSavedBlockStep {
    /// Returns the block's changes on top of the head.
    pub fn diff(&self) -> &StateDiff {
        &self.block.diff
    }

    /// Returns the step that appends the block, given the root after [`Self::diff`]. The block
    /// keeps its saved hash if its parent and its changes are those of the saved chain.
    pub fn with_state_root(self, root: B256) -> AppendBlockStep {
        let Self { position, mut block, development } = self;
        block.header.state_root = root;
        let hash = block.header.hash_slow();
        AppendBlockStep {
            position,
            is_last_step: false,
            hash,
            content: AppendedBlockContent::Restored(block, development),
        }
    }
}

/// A state machine step that unwinds the chain: it makes an ancestor, or the head itself, the new
/// head.
#[derive(Debug)]
pub struct UnwindChainStep {
    /// The header of the block that becomes the head.
    pub target_header: Sealed<Header>,
    position: RaftLogPosition,
    /// The blocks above the target, or the last of them, oldest first.
    removed_blocks: Vec<Arc<SealedBlock>>,
    /// The development state and the pool that a test RPC method (such as `evm_revert`) restores.
    /// Without them, the transactions of the removed blocks return to the pool.
    pub(crate) restored_state: Option<(DevelopmentChainState, Vec<Transaction>)>,
    /// The result for the log entry's proposer, if this step completes the entry.
    pub(crate) result: Option<AppliedEntryResult>,
}

impl UnwindChainStep {
    /// Creates the step that unwinds the chain to `target`, and reads the last blocks above that
    /// block, up to `bytes_max` of memory.
    ///
    /// # Errors
    /// [`StateReadError::Pruned`] if this member no longer has the target's state or one of the
    /// blocks.
    pub(crate) fn new(
        chain: &impl ChainView,
        position: RaftLogPosition,
        target_header: Sealed<Header>,
        bytes_max: usize,
    ) -> Result<Self, StateReadError> {
        chain.state_at(target_header.number, None)?;
        let mut removed_blocks = Vec::new();
        let mut bytes = 0;
        for number in (target_header.number + 1..=chain.head().number).rev() {
            let Some(block) = chain.block(number)? else { continue };
            bytes += block_body_memory_bytes(&block.transactions, &block.receipts);
            if bytes > bytes_max {
                break;
            }
            removed_blocks.push(block);
        }
        removed_blocks.reverse();
        Ok(Self { target_header, position, removed_blocks, restored_state: None, result: None })
    }

    /// Rebuilds the transaction pool for the state of the block that the chain is unwound to.
    pub fn apply(
        self,
        chain: &impl ChainView,
        pool: &mut TransactionPool,
    ) -> Result<LogEntryStepEffects, StateReadError> {
        let Self { target_header, position, removed_blocks, restored_state, result: entry_result } =
            self;
        let (dev_chain_state, pooled) = restored_state.unzip();
        let edits = match &dev_chain_state {
            Some(state) => state.account_edits_at_block(target_header.number)?,
            None => None,
        };
        let state =
            chain.state_at(target_header.number, edits.map(|edits| edits.diff_index.clone()))?;
        let settings = chain.settings();
        let mut options = settings.options_at(target_header.number + 1);
        if let Some(dev_chain_state) = &dev_chain_state {
            options = dev_chain_state.controls.override_block_options(options);
        }
        let mut rules = TxAdmissionRules::after_head(settings.spec(), &target_header, &options);
        rules.allowlists = settings.stored_form().allowlists.clone();
        let changes = with_account_reader(&state, |account_of| match pooled {
            Some(pooled) => pool.replace_content(position.index, pooled, account_of, &rules),
            None => {
                // The upstream of a followed chain keeps the pool.
                let returning_blocks =
                    removed_blocks.iter().filter(|_| !settings.logged_kind().is_following());
                let returned =
                    returning_blocks.flat_map(|block| block.transactions.iter().cloned());
                pool.unwind(position.index, returned.collect(), account_of, &rules)
            }
        })?;
        let applied =
            applied_position_after(chain, pool, entry_result.is_some().then_some(position));
        let dev_chain_state = dev_chain_state.map(Arc::new);
        let step = StateMachineUpdate {
            pool_changes: changes,
            dev_chain_state,
            ..StateMachineUpdate::applied_position_only(applied)
        };
        Ok(LogEntryStepEffects {
            storage_changes: step,
            chain_event: Some(ChainEvent::BlocksRemoved(removed_blocks)),
            entry_result,
        })
    }
}

/// A step that replaces a development chain by a new one, whose pool is empty.
#[derive(Debug)]
pub struct ReplaceChainStep {
    /// The genesis of the new chain.
    pub genesis: ClusterGenesis,
    /// The first state machine step that is applied to the new chain.
    pub initial_update: NonBlockUpdateStep,
}

impl ReplaceChainStep {
    /// Returns the step that replaces this one if the member cannot read the forked state of the
    /// new chain.
    pub fn step_if_fork_unreadable(&self, reason: &str) -> NonBlockUpdateStep {
        NonBlockUpdateStep::for_development_command(
            self.initial_update.position,
            DevelopmentCommandOutcome::Refused(reason.to_owned()),
        )
    }
}

pub(crate) fn development_command_result(
    position: RaftLogPosition,
    outcome: DevelopmentCommandOutcome,
) -> AppliedEntryResult {
    AppliedEntryResult::Development(DevelopmentCommandResponse { index: position.index, outcome })
}

/// Returns the applied log position to store with a state machine step. `completed` is the entry's
/// position if the step is its last.
fn applied_position_after(
    chain: &impl ChainView,
    pool: &TransactionPool,
    completed: Option<RaftLogPosition>,
) -> AppliedLogPosition {
    let before = chain.applied_position();
    assert!(
        pool.next_admission_id() >= before.next_admission,
        "an admission id is never used twice"
    );
    let position = completed.or(before.position);
    AppliedLogPosition { position, next_admission: pool.next_admission_id(), ..before }
}
