//! The atomic steps in which log entries are applied.
//!
//! A step that changes the pool has an `apply` method. The caller holds the pool's write lock from
//! that call until it has stored the result, so a transaction is always in the pool or in the
//! chain. These methods never call [`ChainView::pool`].

use crate::{ChainEvent, ChainView, EntryResult, Rejection, view::with_accounts};
use alloy_consensus::{Header, Sealed};
use alloy_eips::eip4895::Withdrawals;
use alloy_primitives::{Address, B256, map::AddressMap};
use blockraft_primitives::{
    Account, AdmissionId, AdmitBatch, Allowlists, AppliedPosition, AppliedStep, BaseValue,
    BlockEntry, ClusterGenesis, CommittedBlock, Development, DevelopmentOutcome, DevelopmentReply,
    Finality, InstantBlockEntry, LogPosition, NamedPayload, PayloadBuild, PayloadEntry,
    SealedBlock, SettingsRecord, StateDiff, StateError, Transaction,
};
use blockraft_txpool::{AdmissionRules, Pool};
use std::sync::Arc;

/// A part of a log entry's effect that is applied and stored atomically.
#[derive(Debug)]
pub enum Step {
    /// Change the pool, the settings or the development state, and keep the head.
    Update(Box<Update>),
    /// Move the trie to a new block, then append the block.
    Append(Box<Append>),
    /// Compute the state root of a block of a saved state, then append the block.
    Restore(Box<Restore>),
    /// Move the trie back to an ancestor, then unwind the chain to it.
    Unwind(Box<Unwind>),
    /// Replace the whole chain.
    Restart(Box<Restart>),
    /// Store values that were fetched from a forked chain. A key's first value is never
    /// overwritten.
    BaseValues(Vec<BaseValue>),
    /// Store the safe and finalized blocks together with the next step.
    Finality(Finality),
    /// Store a payload that a consensus client may make the head.
    Payload(Box<NamedPayload>),
    /// Store a consensus client's request to build a payload.
    Build(Box<PayloadBuild>),
}

impl From<Update> for Step {
    fn from(update: Update) -> Self {
        Self::Update(Box::new(update))
    }
}

/// The effects of an applied step: the changes to store, the event to publish and the entry's
/// result.
#[derive(Debug)]
pub struct Applied {
    /// The changes to store.
    pub step: AppliedStep,
    /// The notification to send once the changes are stored.
    pub event: Option<ChainEvent>,
    /// The response to the proposer, or `None` if the entry has more steps.
    pub result: Option<EntryResult>,
}

/// The last step of an entry that does not move the head.
#[derive(Debug)]
pub struct Update {
    pub(crate) position: LogPosition,
    pub(crate) pool: PoolUpdate,
    pub(crate) settings: Option<Arc<SettingsRecord>>,
    pub(crate) development: Option<Development>,
    pub(crate) event: Option<ChainEvent>,
    /// The entry's result, unless the pool determines it.
    pub(crate) result: EntryResult,
}

/// A change of the pool that is not part of a block.
#[derive(Debug)]
pub(crate) enum PoolUpdate {
    None,
    /// Admits a batch. `accounts` holds every sender, so that no state is read under the lock.
    Admit {
        batch: AdmitBatch,
        accounts: AddressMap<Account>,
        rules: Box<AdmissionRules>,
    },
    Evict {
        pool_index: u64,
    },
    Expire {
        below: AdmissionId,
    },
    /// Removes the transactions that the allowlists do not allow.
    RemoveUnauthorized(Allowlists),
    /// Updates the senders whose accounts a test method has edited.
    Edit(StateDiff),
    /// Removes the transactions that match both filters.
    Drop {
        hash: Option<B256>,
        sender: Option<Address>,
    },
}

impl Update {
    /// Creates the step of an entry that takes effect, with no changes yet.
    pub(crate) fn accepted(position: LogPosition) -> Self {
        Self::with_result(position, EntryResult::Accepted { index: position.index })
    }

    pub(crate) fn rejection(position: LogPosition, rejection: Rejection) -> Self {
        Self::with_result(position, EntryResult::Rejected(rejection))
    }

    /// Creates the step of a test method's command, with no changes yet.
    pub(crate) fn command(position: LogPosition, outcome: DevelopmentOutcome) -> Self {
        Self::with_result(position, command_result(position, outcome))
    }

    fn with_result(position: LogPosition, result: EntryResult) -> Self {
        let pool = PoolUpdate::None;
        Self { position, pool, settings: None, development: None, event: None, result }
    }

    /// Applies the step to the pool.
    pub fn apply(self, chain: &impl ChainView, pool: &mut Pool) -> Applied {
        let Self { position, settings, development, mut event, mut result, .. } = self;
        let index = position.index;
        let changes = match self.pool {
            PoolUpdate::None => Vec::new(),
            PoolUpdate::Admit { batch, accounts, rules } => {
                let workers = chain.pool_workers(batch.transactions.len());
                let admitted = pool.admit_with(index, &batch, &accounts, &rules, workers);
                let mut verdicts = admitted.verdicts.iter();
                let mut entered = batch.transactions;
                entered.retain(|_| verdicts.next().is_some_and(Result::is_ok));
                event = Some(ChainEvent::Admitted { entered, executable: admitted.readied });
                let verdicts = admitted.verdicts.into_iter().map(|verdict| verdict.map(drop));
                result = result.with_verdicts(verdicts.collect());
                admitted.changes
            }
            PoolUpdate::Evict { pool_index } => {
                let changes = pool.make_room(index, pool_index);
                event = Some(ChainEvent::Evicted(changes.len()));
                changes
            }
            PoolUpdate::Expire { below } => pool.expire(index, below),
            PoolUpdate::RemoveUnauthorized(allowlists) => pool.remove_unauthorized(&allowlists),
            PoolUpdate::Edit(diff) => pool.apply_diff(index, &diff),
            PoolUpdate::Drop { hash, sender } => {
                let (dropped, changes) = pool.drop_transactions(index, |tx| {
                    hash.is_none_or(|hash| *tx.tx_hash() == hash)
                        && sender.is_none_or(|sender| tx.signer() == sender)
                });
                result = command_result(position, DevelopmentOutcome::Dropped(dropped));
                changes
            }
        };
        let step = AppliedStep {
            applied: position_after(chain, pool, Some(position)),
            block: None,
            pool: changes,
            settings,
            development: development.map(Arc::new),
        };
        Applied { step, event, result: Some(result) }
    }
}

/// A step that appends a block to the head.
#[derive(Debug)]
pub struct Append {
    pub(crate) position: LogPosition,
    /// Whether this is the entry's last step.
    pub(crate) is_last: bool,
    pub(crate) hash: B256,
    pub(crate) body: Body,
}

/// The content of an appended block, by its source.
#[derive(Debug)]
pub(crate) enum Body {
    /// A block that the leader built from the pool.
    Own(Box<BlockEntry>),
    /// A block that the leader built from the batch in the same entry.
    Instant(Box<InstantBlockEntry>),
    /// A block of a consensus client, which the leader has validated.
    Payload(PayloadEntry),
    /// A block of a saved state. Subscribers are not notified of it.
    Restored(PayloadEntry),
}

impl Append {
    /// Returns the block's hash.
    pub fn hash(&self) -> B256 {
        self.hash
    }

    /// Returns the block's header.
    pub fn header(&self) -> &Header {
        match &self.body {
            Body::Own(entry) => &entry.header,
            Body::Instant(entry) => &entry.block.header,
            Body::Payload(entry) | Body::Restored(entry) => &entry.header,
        }
    }

    /// Returns the block's state changes.
    pub fn diff(&self) -> &StateDiff {
        match &self.body {
            Body::Own(entry) => &entry.diff,
            Body::Instant(entry) => &entry.block.diff,
            Body::Payload(entry) | Body::Restored(entry) => &entry.diff,
        }
    }

    /// Applies the block to the pool.
    ///
    /// # Panics
    /// If the head or the pool has changed since the step was decided.
    pub fn apply(self, chain: &impl ChainView, pool: &mut Pool) -> Applied {
        let head = chain.head();
        let header = self.header();
        let parent = (header.number - 1, header.parent_hash);
        assert_eq!(parent, (head.number, head.hash()), "a block is appended only to its parent");
        let index = self.position.index;
        let make_event: Option<fn(Arc<SealedBlock>) -> ChainEvent> = match self.body {
            Body::Own(_) | Body::Payload(_) => Some(ChainEvent::BlockAdded),
            Body::Instant(_) => Some(ChainEvent::InstantBlockAdded),
            Body::Restored(_) => None,
        };
        let (block, changes, development) = match self.body {
            Body::Own(entry) => {
                let workers = chain.pool_workers(entry.transactions.len());
                let included = pool.include_checked(index, &entry, workers);
                let block = own_block(*entry, self.hash, included.transactions);
                (block, included.changes, chain.development().after_block())
            }
            Body::Instant(entry) => {
                let InstantBlockEntry { batch, block } = *entry;
                let changes = pool.include(index, &block).expect("the block names no ids").changes;
                let block = own_block(block, self.hash, batch.transactions);
                (block, changes, chain.development().after_block())
            }
            Body::Payload(entry) | Body::Restored(entry) => {
                let changes = pool.apply_diff(index, &entry.diff);
                (payload_block(entry, self.hash), changes, None)
            }
        };
        let event = make_event.map(|event| event(block.block.clone()));
        let step = AppliedStep {
            applied: position_after(chain, pool, self.is_last.then_some(self.position)),
            block: Some(block),
            pool: changes,
            settings: None,
            development: development.map(Arc::new),
        };
        Applied { step, event, result: self.is_last.then_some(EntryResult::Accepted { index }) }
    }
}

fn own_block(entry: BlockEntry, hash: B256, transactions: Vec<Transaction>) -> CommittedBlock {
    let BlockEntry { header, receipts, diff, access_list, .. } = entry;
    // A cluster's own blocks have no withdrawals, but they have an empty list if the hardfork
    // requires one.
    let withdrawals = header.withdrawals_root.map(|_| Withdrawals::default());
    let header = Sealed::new_unchecked(header, hash);
    let block = SealedBlock { header, transactions, receipts, ommers: Vec::new(), withdrawals };
    CommittedBlock { block: Arc::new(block), diff, access_list }
}

fn payload_block(entry: PayloadEntry, hash: B256) -> CommittedBlock {
    let PayloadEntry { header, transactions, withdrawals, receipts, diff, access_list, ommers } =
        entry;
    let header = Sealed::new_unchecked(header, hash);
    let withdrawals = withdrawals.map(Withdrawals::new);
    let block = SealedBlock { header, transactions, receipts, ommers, withdrawals };
    CommittedBlock { block: Arc::new(block), diff: Arc::new(diff), access_list }
}

/// A step that restores a block from a saved state. The block's state root is not known yet.
#[derive(Debug)]
pub struct Restore {
    pub(crate) position: LogPosition,
    pub(crate) block: PayloadEntry,
}

impl Restore {
    /// Returns the block's changes on top of the head.
    pub fn diff(&self) -> &StateDiff {
        &self.block.diff
    }

    /// Returns the step that appends the block, given the root after [`Self::diff`]. The block
    /// keeps its saved hash if its parent and its changes are those of the saved chain.
    pub fn with_root(self, root: B256) -> Append {
        let Self { position, mut block } = self;
        block.header.state_root = root;
        let hash = block.header.hash_slow();
        Append { position, is_last: false, hash, body: Body::Restored(block) }
    }
}

/// A step that makes an ancestor, or the head itself, the new head.
#[derive(Debug)]
pub struct Unwind {
    /// The header of the block that becomes the head.
    pub target: Sealed<Header>,
    position: LogPosition,
    /// The blocks above the target, oldest first.
    removed: Vec<Arc<SealedBlock>>,
    /// The development state and the pool that a test method restores. Without them, the
    /// transactions of the removed blocks return to the pool.
    pub(crate) restored: Option<(Development, Vec<Transaction>)>,
    /// The entry's result, if this is its last step.
    pub(crate) result: Option<EntryResult>,
}

impl Unwind {
    /// Reads the blocks above `target`.
    ///
    /// # Errors
    /// [`StateError::Pruned`] if this member no longer has the target's state or one of the blocks.
    pub(crate) fn new(
        chain: &impl ChainView,
        position: LogPosition,
        target: Sealed<Header>,
    ) -> Result<Self, StateError> {
        chain.state(target.number, None)?;
        let above = target.number + 1..=chain.head().number;
        let removed = above.filter_map(|number| chain.block(number).transpose());
        let removed = removed.collect::<Result<_, _>>()?;
        Ok(Self { target, position, removed, restored: None, result: None })
    }

    /// Rebuilds the pool for the target's state.
    pub fn apply(self, chain: &impl ChainView, pool: &mut Pool) -> Result<Applied, StateError> {
        let Self { target, position, removed, restored, result } = self;
        let (development, pooled) = restored.unzip();
        let edits = development.as_ref().and_then(|state| state.edits_on(target.number));
        let state = chain.state(target.number, edits.map(|edits| edits.index.clone()))?;
        let settings = chain.settings();
        let mut options = settings.at(target.number + 1);
        if let Some(development) = &development {
            options = development.controls.over(options);
        }
        let mut rules = AdmissionRules::at(settings.spec(), &target, &options);
        rules.allowlists = settings.record().allowlists.clone();
        let changes = with_accounts(&state, |account_of| match pooled {
            Some(pooled) => pool.replace(position.index, pooled, account_of, &rules),
            None => {
                // The upstream of a followed chain keeps the pool.
                let returning_blocks = removed.iter().filter(|_| !settings.is_following());
                let returned =
                    returning_blocks.flat_map(|block| block.transactions.iter().cloned());
                pool.unwind(position.index, returned.collect(), account_of, &rules)
            }
        })?;
        let applied = position_after(chain, pool, result.is_some().then_some(position));
        let development = development.map(Arc::new);
        let step = AppliedStep { pool: changes, development, ..AppliedStep::blank(applied) };
        Ok(Applied { step, event: Some(ChainEvent::BlocksRemoved(removed)), result })
    }
}

/// A step that replaces a development chain by a new one, whose pool is empty.
#[derive(Debug)]
pub struct Restart {
    /// The genesis of the new chain.
    pub genesis: ClusterGenesis,
    /// The first step of the new chain.
    pub update: Update,
}

impl Restart {
    /// Returns the step that replaces this one if the member cannot read the forked state of the
    /// new chain.
    pub fn refusal(&self, reason: &str) -> Update {
        Update::command(self.update.position, DevelopmentOutcome::Refused(reason.to_owned()))
    }
}

pub(crate) fn command_result(position: LogPosition, outcome: DevelopmentOutcome) -> EntryResult {
    EntryResult::Development(DevelopmentReply { index: position.index, outcome })
}

/// Returns the position to store with a step. `completed` is the entry's position if the step is
/// its last.
fn position_after(
    chain: &impl ChainView,
    pool: &Pool,
    completed: Option<LogPosition>,
) -> AppliedPosition {
    let before = chain.applied();
    assert!(pool.next_id() >= before.next_admission, "an admission id is never used twice");
    let position = completed.or(before.position);
    AppliedPosition { position, next_admission: pool.next_id(), ..before }
}
