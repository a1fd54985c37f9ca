//! The replicated state machine of this node.
//!
//! [`Chain`] applies log entries: state, trie and pool move together, entry by entry, in log order. [`HeadTrie`] keeps the state
//! trie, which may be some blocks ahead on a leader. [`BlockBuilder`] builds and executes blocks.

pub(crate) mod application;
pub(crate) mod donor;
pub(crate) mod gap;
pub(crate) mod own_entries;
pub(crate) mod persister;
pub(crate) mod read_only;
pub(crate) mod trie;

use crate::{
    chain::own_entries::OwnEntries,
    clock::Stopwatch,
    error::NodeError,
    observe::{origin::origin_of, shared_work::SharedWorkTotals, timeline::Timelines},
};
use alloy_consensus::{Sealed, Transaction as _};
use alloy_eips::{eip4895::Withdrawals, eip7702::constants::EIP7702_DELEGATION_DESIGNATOR};
use alloy_primitives::{Address, B256, U256, map::AddressMap};
use blockraft_api::{BadBlocks, HeadChange, TxTimeline};
use blockraft_fork::Base;
use blockraft_primitives::{
    Account, AccountProof, AdmitBatch, AppliedPosition, BlockEntry, CommittedBlock,
    DevelopmentReply, Finality, LogEntry, NodeId, SealedBlock, StateDiff, StateError, StateReader,
    Transaction,
};
use blockraft_protocol::{PartitionId, PayloadStore, Pool, PoolError, PrecheckedBatch};
use blockraft_storage::{AppliedStep, StateView, StorageError, Store, transfer::Staged};
use parking_lot::{Mutex, RwLock};
use std::sync::Arc;
use tokio::sync::{broadcast, watch};

pub(crate) use build::{BlockBuilder, BlockOptions, BuildOrder, ParentAccess, Proposal};
pub(crate) use contracts::missing_contracts;
pub(crate) use mode::ChainMode;
pub(crate) use trie::HeadTrie;
pub(crate) use unapplied::UnappliedBlock;

use divergence::{Divergence, FailedEntry};
use read_ahead::ReadAhead;
use trie::TrieUpdate;

/// Applies log entries to state, trie and pool.
pub(crate) struct Chain {
    pub(crate) store: Store,
    pub(crate) pool: Arc<RwLock<Pool>>,
    /// How this node builds blocks, unless the settings say otherwise.
    options: BlockOptions,
    /// Broadcasts each block that is added to or removed from the canonical chain.
    pub(crate) heads: broadcast::Sender<HeadChange>,
    /// Sends the pool's transactions that became executable with an `Admit` entry.
    pub(crate) pending: broadcast::Sender<Arc<[Transaction]>>,
    /// The safe and final blocks that a consensus client named last.
    pub(crate) finality: watch::Sender<Finality>,
    /// Work done for other members.
    pub(crate) shared_work: SharedWorkTotals,
    /// Payloads and build requests received from a consensus client, as recorded in the log.
    pub(crate) named: Mutex<PayloadStore>,
    /// Payloads that this member found invalid.
    pub(crate) bad_blocks: Arc<BadBlocks>,
    /// Times of the events in the last blocks.
    pub(crate) timelines: Timelines,
    /// Entries that this node proposed as leader and has not applied yet.
    pub(crate) own_entries: OwnEntries,
    pub(crate) trie: HeadTrie,
    pub(crate) divergence: Divergence,
    pub(crate) read_ahead: ReadAhead,
    /// The state of the chain that a fork continues.
    base: RwLock<Option<Base>>,
    /// The base of the fork that the next `Restart` command changes to.
    pub(crate) next_base: Mutex<Option<Base>>,
}

/// Opens the state machine and the block builder over what the store holds: loads the trie, checks it against the head, and
/// loads the pool.
pub(crate) fn open(
    store: Store,
    options: BlockOptions,
    trie_memory_bytes: usize,
) -> Result<(Arc<Chain>, Arc<BlockBuilder>), NodeError> {
    contracts::warn_of_missing(&store)?;
    let workers = Arc::new(build::workers(options.threads)?);
    let trie = HeadTrie::open(store.clone(), workers.clone(), trie_memory_bytes)?;
    let pool = restore_pool(&store)?;
    let chain = Arc::new(Chain {
        pool: Arc::new(RwLock::new(pool)),
        options,
        heads: broadcast::channel(1024).0,
        pending: broadcast::channel(16 * 1024).0,
        shared_work: SharedWorkTotals::default(),
        finality: watch::Sender::new(store.finality()),
        named: Mutex::default(),
        bad_blocks: Arc::default(),
        timelines: Timelines::new(),
        own_entries: OwnEntries::default(),
        trie,
        divergence: Divergence::new(store.clone()),
        read_ahead: ReadAhead::default(),
        base: RwLock::default(),
        next_base: Mutex::default(),
        store,
    });
    let builder = Arc::new(BlockBuilder::new(chain.clone(), workers));
    Ok((chain, builder))
}

/// The result of applying an entry.
#[derive(Debug)]
pub(crate) enum Outcome {
    Admitted(Vec<Result<(), PoolError>>),
    /// Blocks, forkchoices, settings and room in the pool. `false` for an entry that does not fit the chain: a block of a deposed leader that does
    /// not build on the head, or settings after which others were applied first.
    Block {
        accepted: bool,
    },
    /// A command for a development chain.
    Developed(DevelopmentReply),
    /// Base values of a fork, in the entry at this index.
    Logged(u64),
}

impl Chain {
    /// Applies an entry without content: a leader's first, or a membership change.
    pub(crate) fn apply_blank(&self, applied: AppliedPosition) {
        self.store.apply(AppliedStep::blank(applied));
    }

    /// Applies an application entry. An error is fatal: a node that cannot apply a committed entry must stop.
    pub(crate) fn apply(
        &self,
        applied: AppliedPosition,
        bytes: &[u8],
    ) -> Result<Outcome, NodeError> {
        let index = applied.position.map_or(0, |p| p.index);
        let stopwatch = Stopwatch::start();
        let own_entry = self.own_entries.take(bytes);
        let is_own = own_entry.is_some();
        let entry = match own_entry {
            Some(entry) => entry,
            None => match LogEntry::decode(bytes) {
                Ok(entry) => entry,
                Err(error) if block_check::may_be_newer(&error) => return Err(error.into()),
                Err(error) => {
                    tracing::error!(index, "log entry refused: {error}");
                    self.apply_blank(applied);
                    return Ok(Outcome::Block { accepted: false });
                }
            },
        };
        let outcome = match entry {
            LogEntry::Admit(batch) => self.apply_admit(applied, index, &batch, is_own),
            LogEntry::Block(entry) => self.apply_block(applied, index, *entry),
            LogEntry::Payload(entry) => self.apply_payload(applied, index, *entry),
            LogEntry::Forkchoice(entry) => self.apply_forkchoice(applied, index, &entry),
            LogEntry::Settings(entry) => Ok(self.apply_settings(applied, index, &entry)),
            LogEntry::MakeRoom { pool_index } => {
                Ok(self.apply_make_room(applied, index, pool_index))
            }
            LogEntry::Expire { below } => {
                let pool = self.pool.write().expire(index, below);
                self.store.apply(AppliedStep { pool, ..AppliedStep::blank(applied) });
                Ok(Outcome::Block { accepted: true })
            }
            LogEntry::BaseValues(values) => {
                if self.fork().is_none_or(|base| base.owns(&values)) {
                    self.store.add_base_values(&values)?;
                }
                self.apply_blank(applied);
                Ok(Outcome::Logged(index))
            }
            LogEntry::NamedPayload(payload) => Ok(self.apply_named(applied, *payload)),
            LogEntry::NewHead(entry) => self.apply_new_head(applied, index, *entry),
            LogEntry::Development(entry) => {
                self.apply_development(applied, index, *entry).map(Outcome::Developed)
            }
        };
        stopwatch.record_stage("apply");
        self.record_pool();
        outcome
            .inspect_err(|error| self.divergence.check(error, Some(FailedEntry { index, bytes })))
    }

    fn apply_admit(
        &self,
        mut applied: AppliedPosition,
        index: u64,
        batch: &AdmitBatch,
        is_own: bool,
    ) -> Result<Outcome, NodeError> {
        self.read_ahead.senders(&batch.transactions);
        self.read_ahead.recipients(&batch.transactions);
        let view = self.store.view(self.store.head().number)?;
        let rules = self.rules();
        let mut failed = None;
        let account_of = |sender| read_account(&view, sender, &mut failed);
        let (admitted, next_admission) = {
            let mut pool = self.pool.write();
            let admitted = pool.admit(index, batch, account_of, &rules);
            (admitted, pool.next_id())
        };
        if let Some(error) = failed {
            return Err(error.into());
        }
        applied.next_admission = next_admission;
        let step = AppliedStep { pool: admitted.changes, ..AppliedStep::blank(applied) };
        self.store.apply(step);
        let pairs = batch.transactions.iter().zip(&admitted.verdicts);
        let entered = pairs.filter(|(_, verdict)| verdict.is_ok()).map(|(tx, _)| tx);
        self.timelines.record_admission(entered, index, is_own);
        if self.pending.receiver_count() > 0 && !admitted.readied.is_empty() {
            // Without a subscriber the message is dropped.
            let _ = self.pending.send(admitted.readied.into());
        }
        let verdicts = admitted.verdicts.into_iter().map(|v| v.map(|_| ())).collect();
        Ok(Outcome::Admitted(verdicts))
    }

    fn apply_make_room(&self, applied: AppliedPosition, index: u64, pool_index: u64) -> Outcome {
        let pool = self.pool.write().make_room(index, pool_index);
        tracing::warn!(
            changes = pool.len(),
            "the pool is crowded: transactions give way to others"
        );
        self.store.apply(AppliedStep { pool, ..AppliedStep::blank(applied) });
        Outcome::Block { accepted: true }
    }

    fn apply_block(
        &self,
        applied: AppliedPosition,
        index: u64,
        entry: BlockEntry,
    ) -> Result<Outcome, NodeError> {
        let development = self.store.development();
        if !development.holds_for(entry.pool_index) {
            tracing::debug!(
                number = entry.header.number,
                "block left out: it was made before a client changed the chain, and is made again"
            );
            self.apply_blank(applied);
            return Ok(Outcome::Block { accepted: false });
        }
        let head = self.store.head();
        if entry.header.parent_hash != head.hash() || entry.header.number != head.number + 1 {
            tracing::warn!(
                number = entry.header.number,
                head = head.number,
                "block left out: it does not build on the head"
            );
            self.apply_blank(applied);
            return Ok(Outcome::Block { accepted: false });
        }
        let settings = self.store.settings();
        if !settings.hold_for(entry.pool_index) {
            tracing::debug!(
                number = entry.header.number,
                "block left out: it was made before the settings changed, and is made again"
            );
            self.apply_blank(applied);
            return Ok(Outcome::Block { accepted: false });
        }
        if let Some(fork) = settings.missing_fork(entry.header.number, entry.header.timestamp) {
            return Err(NodeError::MissingFork { fork: fork.to_owned() });
        }
        if let Err(reason) = self.check_block(&settings, &head, &entry) {
            let builder = origin_of(&entry.header).map(|(_, builder)| builder);
            tracing::error!(number = entry.header.number, builder, "block refused: {reason}");
            self.apply_blank(applied);
            return Ok(Outcome::Block { accepted: false });
        }
        self.read_ahead.diff(&entry.diff);
        let committed = self.timelines.committed(index, &entry.diff);
        let hash = entry.header.hash_slow();
        let (header, diff) = (&entry.header, &entry.diff);
        let trie = match self.trie.apply(TrieUpdate { hash, header, diff }) {
            // The parent's state is right here, so every member with a right state refuses this block. Its builder has applied
            // it, and is healed once the members have compared their chains.
            Err(error @ NodeError::WrongRoot { number, .. }) if number == header.number => {
                let builder = origin_of(header).map(|(_, builder)| builder);
                tracing::error!(number, builder, "block refused: {error}");
                self.apply_blank(applied);
                return Ok(Outcome::Block { accepted: false });
            }
            applied => applied?,
        };
        // Held until the block is visible: at every moment a transaction is in the pool or the chain.
        let mut pool = self.pool.write();
        let included = pool.include(index, &entry)?;
        // A cluster's own blocks have none; the list is there where the fork has one.
        let withdrawals = entry.header.withdrawals_root.map(|_| Withdrawals::default());
        let block = Arc::new(SealedBlock {
            header: Sealed::new_unchecked(entry.header, hash),
            transactions: included.transactions,
            receipts: entry.receipts,
            ommers: Vec::new(),
            withdrawals,
        });
        self.store.apply(AppliedStep {
            applied,
            block: Some(CommittedBlock {
                block: block.clone(),
                diff: entry.diff,
                access_list: entry.access_list,
            }),
            pool: included.changes,
            settings: None,
            development: development.after_block().map(Arc::new),
        });
        drop(pool);
        drop(trie);
        self.timelines.applied(&block, committed);
        record_block(&block);
        // Without a subscriber the message is dropped.
        let _ = self.heads.send(HeadChange::Added(block));
        self.trie.after_block()?;
        Ok(Outcome::Block { accepted: true })
    }

    /// Returns the path of a transaction in one of the last blocks, as this node saw it.
    pub(crate) fn timeline(
        &self,
        transaction: B256,
        node_id: NodeId,
    ) -> Result<Option<TxTimeline>, StorageError> {
        let Some(place) = self.store.transaction(&transaction)? else { return Ok(None) };
        let Some(block) = self.store.block(place.block)? else { return Ok(None) };
        let Some(tx) = block.transactions.get(place.index) else { return Ok(None) };
        let partition = PartitionId::of(tx.signer());
        let found = self.timelines.find(&block.hash(), place.index, partition, node_id);
        Ok(found.map(|timeline| TxTimeline {
            transaction_hash: transaction,
            shard: Some(self.store.shard_of(partition.0) as u64),
            state_root: Some(block.header.state_root),
            ..timeline
        }))
    }

    fn record_pool(&self) {
        let (pending, queued) = self.pool.read().status();
        metrics::gauge!("blockraft_txpool_pending_transactions").set(pending as f64);
        metrics::gauge!("blockraft_txpool_queued_transactions").set(queued as f64);
    }

    /// Checks a batch against pool and state before it is proposed.
    pub(crate) fn precheck(
        &self,
        transactions: Vec<Transaction>,
    ) -> Result<PrecheckedBatch, StateError> {
        self.read_ahead.senders(&transactions);
        let view = self.store.view(self.store.head().number)?;
        let mut failed = None;
        let account_of = |sender| read_account(&view, sender, &mut failed);
        // If the code cannot be read here, the sender is checked at execution instead.
        let rules = self.rules();
        let is_contract = |account: &Account| {
            !rules.chain.any_sender
                && view.code(account.code_hash).is_ok_and(|code| !is_delegation(&code))
        };
        let prechecked = self.pool.read().precheck(transactions, account_of, is_contract, &rules);
        failed.map_or(Ok(prechecked), Err)
    }

    /// Whether each of these is in the pool or in a block.
    pub(crate) fn are_known(&self, transactions: &[Transaction]) -> Vec<bool> {
        self.read_ahead.senders(transactions);
        let mut known: Vec<bool> = {
            let pool = self.pool.read();
            transactions.iter().map(|tx| pool.by_hash(tx.tx_hash()).is_some()).collect()
        };
        // Open the view after querying the pool, so that it contains any transaction that has since moved from the pool to a block.
        let Ok(view) = self.store.view(self.store.head().number) else { return known };
        let mut nonces = AddressMap::<u64>::default();
        for (tx, known) in transactions.iter().zip(&mut known).filter(|(_, known)| !**known) {
            let nonce =
                nonces.entry(tx.signer()).or_insert_with(|| match view.account(tx.signer()) {
                    Ok(account) => account.map_or(0, |account| account.nonce),
                    Err(_) => u64::MAX,
                });
            // Only a transaction whose nonce is used can be in a block: a sender's nonce never falls.
            *known = tx.nonce() < *nonce && self.is_in_block(tx.tx_hash());
        }
        known
    }

    /// [`Self::are_known`] for one transaction.
    pub(crate) fn has(&self, tx: &Transaction) -> bool {
        let is_pooled = self.pool.read().by_hash(tx.tx_hash()).is_some();
        is_pooled || self.are_known(std::slice::from_ref(tx)) == [true]
    }

    /// Whether the transaction is in the pool or in a block.
    pub(crate) fn is_known(&self, hash: &B256) -> bool {
        self.pool.read().by_hash(hash).is_some() || self.is_in_block(hash)
    }

    fn is_in_block(&self, hash: &B256) -> bool {
        matches!(self.store.transaction(hash), Ok(Some(_)))
    }

    /// Returns the entry that evicts transactions from the pool. `is_idle` means that no block is being built or proposed.
    pub(crate) fn room_entry(&self, is_idle: bool) -> LogEntry {
        let applied = self.store.applied().position.map_or(0, |position| position.index);
        LogEntry::MakeRoom { pool_index: if is_idle { applied } else { 0 } }
    }

    /// Proves an account and some of its slots at a block (EIP-1186).
    pub(crate) fn prove(
        &self,
        number: u64,
        address: Address,
        slots: &[U256],
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<AccountProof, NodeError> {
        let edits = self.store.development().edits_on(number).map(|edits| edits.diff());
        let proof = self.trie.prove(number, edits.as_deref(), address, slots, is_cancelled);
        proof.inspect_err(|error| self.divergence.check(error, None))
    }

    /// The state root after `changes` on top of a block's state.
    pub(crate) fn simulated_root(
        &self,
        number: u64,
        changes: &StateDiff,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<B256, NodeError> {
        let edits = self.store.development().edits_on(number).map(|edits| edits.diff());
        let edited = edits.map(|edits| edits.followed_by(changes));
        let root =
            self.trie.simulated_root(number, edited.as_ref().unwrap_or(changes), is_cancelled);
        root.inspect_err(|error| self.divergence.check(error, None))
    }

    /// Installs a state snapshot from another member, replacing the local state, and notifies subscribers of the changes.
    pub(crate) fn install(&self, staged: Staged) -> Result<(), NodeError> {
        let mut trie = self.trie.lock();
        let mut pool = self.pool.write();
        let from = self.store.head().number;
        self.install_with_base(staged)?;
        self.finality.send_replace(self.store.finality());
        self.trie.reopen(&mut trie)?;
        let before = std::mem::replace(&mut *pool, restore_pool(&self.store)?);
        let to = self.store.head().number;
        tracing::info!(block = to, "snapshot installed");
        let executable = pool.content().into_values().flat_map(|sender| sender.executable);
        let arrived: Arc<[Transaction]> =
            executable.filter(|tx| before.by_hash(tx.tx_hash()).is_none()).collect();
        // Without listeners there is nothing to tell.
        if !arrived.is_empty() {
            let _ = self.pending.send(arrived);
        }
        if to > from {
            let _ = self.heads.send(HeadChange::Jumped { from, to });
        }
        Ok(())
    }
}

impl std::fmt::Debug for Chain {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Chain").field("head", &self.store.head().number).finish_non_exhaustive()
    }
}

fn record_block(block: &SealedBlock) {
    metrics::gauge!("blockraft_block_height").set(block.number() as f64);
    metrics::gauge!("blockraft_block_gas_used").set(block.header.gas_used as f64);
    metrics::counter!("blockraft_block_txs_total").increment(block.transactions.len() as u64);
    metrics::counter!("blockraft_block_gas_used_total").increment(block.header.gas_used);
}

/// The pool as it was when the store's `applied` was written.
fn restore_pool(store: &Store) -> Result<Pool, NodeError> {
    let view = store.view(store.head().number)?;
    let mut failed = None;
    let account_of = |sender| read_account(&view, sender, &mut failed);
    let pool = Pool::restore(store.pool_records()?, store.applied().next_admission, account_of);
    failed.map_or(Ok(pool), |error| Err(error.into()))
}

/// Returns whether the code is an EIP-7702 delegation designator. A delegated account may still send transactions.
fn is_delegation(code: &[u8]) -> bool {
    code.len() == 23 && code.starts_with(&EIP7702_DELEGATION_DESIGNATOR)
}

/// Reads an account for the pool's infallible callback, storing the first error in `failed`.
fn read_account(view: &StateView, sender: Address, failed: &mut Option<StateError>) -> Account {
    view.account(sender).map(Option::unwrap_or_default).unwrap_or_else(|error| {
        failed.get_or_insert(error);
        Account::default()
    })
}

mod attributes;
mod block_check;
mod build;
mod contracts;
mod development;
mod divergence;
mod fork;
mod gas_ratio;
mod listed;
mod mode;
mod next_block;
mod payload;
mod read_ahead;
mod replay;
mod settings;
#[cfg(test)]
pub(crate) mod tests;
mod unapplied;
mod units;
mod unwind;
mod witness;
