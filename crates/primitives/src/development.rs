//! The state that test methods control on a development chain: account edits, time, mining on
//! demand, and snapshots.
//!
//! All of it is replicated state. A development entry of the Raft log changes it identically on
//! every member, and only if the members have agreed that the chain is for development.
//!
//! **Terms**: an *edit* changes accounts without a block. Reads apply it on top of the block that
//! was the head. It also becomes the first part of the next block's diff, so that state roots stay
//! correct.

mod edits_by_block;
mod load_lease;
mod loaded_blocks;
mod mining_time_controls;
mod restored_state;
mod state_edits;
mod state_load;
mod stored_form;
mod stored_parts;

pub use load_lease::{LoadId, LoadLease};
pub use loaded_blocks::{LoadedAccountsLocation, LoadedBlockRange, LoadedBlockRanges};
pub use mining_time_controls::{
    DevelopmentControlChange, DevelopmentControlError, DevelopmentControls, NextBlockOverrides,
    PendingMiningRequest,
};
pub use state_edits::{DevChainStateEdits, undo_empty_account_clearing};
pub use state_load::LoadedBlock;
pub use stored_form::{DevelopmentStatePart, DevelopmentStateRecord};
pub use stored_parts::{DevelopmentPartSource, StoredAccountEdits};

use crate::{
    Account, AccountChange, AccountDiff, ChainRules, ClusterOptions, SlotChange, StateDiff,
    StateReadError, StateReader, Transaction, limits::DEVELOPMENT_SNAPSHOT_COUNT_MAX,
};
use alloy_consensus::Header;
use alloy_primitives::{Address, B256, Bytes, KECCAK256_EMPTY, U256, keccak256};
use edits_by_block::StateEditsByBlock;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    sync::Arc,
};
use stored_parts::{EditsHandle, PoolHandle};

/// A Raft log entry that carries the command of a development RPC method, such as `evm_mine`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct DevCommandLogEntry {
    /// The leader's clock when it proposed the entry, as Unix time in milliseconds.
    pub now_ms: u64,
    /// The client's command to the development chain.
    pub command: DevelopmentCommand,
}

/// A command of a development RPC method, such as `evm_mine`, that changes a development chain's
/// accounts, clock or blocks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum DevelopmentCommand {
    /// Changes accounts without building a block.
    Edit(Vec<AccountEdit>),
    /// Changes how blocks are built, or which accounts are impersonated.
    Set(DevelopmentControlChange),
    /// Mines blocks immediately.
    Mine {
        /// The number of blocks to mine.
        blocks: u64,
        /// Seconds between the timestamps of the mined blocks; `None` uses the chain's clock.
        interval: Option<u64>,
    },
    /// Takes a snapshot of the chain.
    Snapshot,
    /// Reverts the chain to the snapshot with this id.
    Revert(u64),
    /// Unwinds the most recent blocks.
    Rollback {
        /// The number of blocks to unwind.
        depth: u64,
    },
    /// Resets the chain to block 0, and restores the initial mining and impersonation settings and
    /// the clock.
    Reset,
    /// Resets the chain to block 0, but keeps the mining settings and impersonated accounts.
    ResetChain,
    /// Records the current mining and impersonation settings and the clock as those that a reset of
    /// the chain restores.
    MarkStart,
    /// Wraps a command that unwinds blocks with the range of blocks whose state the leader retains,
    /// so that all members reject the same unwinds as too deep. A leader adds it only if its
    /// history is shorter than such a command may request.
    WithHistory {
        /// The number of blocks below the head whose state the leader retains.
        blocks: u64,
        /// The oldest block whose state the leader has.
        oldest: u64,
        /// The wrapped command, which unwinds blocks.
        command: Box<Self>,
    },
    /// Removes the transaction with this hash from the pool.
    DropTransaction(B256),
    /// Removes a sender's transactions from the pool, or all transactions if no sender is given.
    DropTransactions(Option<Address>),
    /// Changes the chain id. Only `blockraft anvil` proposes it.
    SetChainId(u64),
    /// Appends blocks from a saved state without executing them.
    Restore(Vec<StateDumpBlock>),
    /// Replaces a temporary development chain, or a persistent one that was forked from a remote
    /// chain, with the chain of this genesis file.
    Restart(String),
    /// Raises an account's balance, and leaves a higher one unchanged. It is the faucet's payment,
    /// and needs cluster version 6.
    TopUp {
        /// The account to fund.
        address: Address,
        /// The balance that the account has at least afterwards, in wei.
        balance: U256,
    },
    /// Records the blocks that a load is about to add without their states. It needs cluster
    /// version 7, and [`Self::LoadBlocks`] replaces it from version 8 on.
    MarkLoaded(LoadedBlockRange),
    /// Pauses interval mining until [`Self::EndLoad`], the next leader, or a client's own block
    /// time. It needs cluster version 8, and [`Self::AcquireLoadLease`] replaces it from version 9
    /// on.
    BeginLoad,
    /// Stores account changes that do not fit into the entry of their block. Clients do not see
    /// them, and the next block or unwind discards them. It needs cluster version 8.
    StageAccounts {
        /// A hash of the edits, by which [`LoadedBlock::staged`] names them.
        id: B256,
        /// The account changes.
        edits: Vec<AccountEdit>,
    },
    /// Appends and marks blocks from a saved state. It needs cluster version 8.
    LoadBlocks(Vec<LoadedBlock>),
    /// Resumes interval mining, and discards staged accounts, unless a load holds the lease. It
    /// needs cluster version 8.
    EndLoad,
    /// Gives a load the lease and pauses interval mining, unless another load holds the lease. It
    /// needs cluster version 9.
    AcquireLoadLease(LoadId),
    /// Shows that the holder of the lease is alive. It needs cluster version 9.
    RenewLoadLease(LoadId),
    /// Wraps a command of a load, which is applied only if that load holds the lease. It needs
    /// cluster version 9.
    WithLoadLease {
        /// The load that sends the command.
        load: LoadId,
        /// The wrapped command, which unwinds no block.
        command: Box<Self>,
    },
    /// Ends the lease at the request of its holder. It needs cluster version 9.
    ReleaseLoadLease(LoadId),
    /// Ends the lease at the leader's request, unless a later renewal precedes this entry in the
    /// log. It needs cluster version 9.
    ExpireLoadLease {
        /// The log index of the last renewal that the leader has seen.
        renewal_index: u64,
    },
    /// Unwinds the blocks above one block. Unlike a depth, its number does not depend on the head,
    /// so interval mining needs no pause. It needs cluster version 9.
    RollbackTo {
        /// The number of the block that becomes the head.
        number: u64,
    },
    /// Edits accounts as [`Self::Edit`] does, and records that they come from a saved state. A
    /// visible block keeps its root, so a load without blocks can only make edits. It needs cluster
    /// version 9.
    LoadAccounts(Vec<AccountEdit>),
}

/// A block loaded from a development chain's saved state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct StateDumpBlock {
    /// The block header. Its parent hash and state root are replaced to match the chain that it is
    /// appended to.
    pub header: Header,
    /// The transactions, encoded by [`crate::encode_stored_transactions`].
    pub transactions: Bytes,
    /// The receipts, encoded by [`crate::encode_stored_receipts`].
    pub receipts: Bytes,
    /// The block's account changes, if the saved state has them.
    pub edits: Vec<AccountEdit>,
}

impl DevelopmentCommand {
    /// Decodes a command. It is not generic, so other crates do not compile the decoder again.
    pub fn from_json(json: &[u8]) -> serde_json::Result<Self> {
        serde_json::from_slice(json)
    }

    /// Returns the addresses of the accounts that the command edits.
    pub fn edited_addresses(&self) -> Vec<Address> {
        match self {
            Self::Edit(edits) | Self::LoadAccounts(edits) | Self::StageAccounts { edits, .. } => {
                edits.iter().map(|edit| edit.address).collect()
            }
            Self::Restore(blocks) => {
                blocks.iter().flat_map(|block| &block.edits).map(|edit| edit.address).collect()
            }
            Self::LoadBlocks(blocks) => {
                let edits = blocks.iter().flat_map(|loaded| &loaded.block.edits);
                edits.map(|edit| edit.address).collect()
            }
            Self::TopUp { address, .. } => vec![*address],
            Self::WithLoadLease { command, .. } => command.edited_addresses(),
            _ => Vec::new(),
        }
    }

    /// Returns whether the development command removes blocks from the chain's head.
    pub fn unwinds_blocks(&self) -> bool {
        matches!(
            self,
            Self::Revert(_)
                | Self::Rollback { .. }
                | Self::RollbackTo { .. }
                | Self::Reset
                | Self::ResetChain
        )
    }

    /// Returns the development command without its [`Self::WithHistory`] wrapper, if it has one.
    pub fn without_history_window(&self) -> &Self {
        match self {
            Self::WithHistory { command, .. } => command.without_history_window(),
            command => command,
        }
    }

    /// Returns the development command without its [`Self::WithLoadLease`] wrapper, if it has one.
    pub fn without_load_lease(&self) -> &Self {
        match self {
            Self::WithLoadLease { command, .. } => command,
            command => command,
        }
    }
}

/// New values that a development RPC method sets for one account; absent fields are left unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct AccountEdit {
    /// The address of the account to edit.
    pub address: Address,
    /// The new nonce.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nonce: Option<u64>,
    /// The new balance, in wei.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub balance: Option<U256>,
    /// An amount to add to the balance, in wei.
    #[serde(skip_serializing_if = "U256::is_zero")]
    pub earned: U256,
    /// The new code; empty bytes remove it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<Bytes>,
    /// The storage slots to set, with their new values.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub storage: Vec<(U256, U256)>,
    /// Whether the account is preserved even if it becomes empty, because it may have storage on
    /// the remote chain that was forked, or because a saved chain has kept it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keeps_storage: bool,
    /// Whether an account that becomes empty is removed with its storage, because a saved block has
    /// destroyed it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_destroyed: bool,
}

/// The outcome of a command to a development chain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum DevelopmentCommandOutcome {
    /// The development command succeeded and has no other result.
    Done,
    /// A snapshot was taken with this id.
    Snapshot(u64),
    /// The snapshot to revert to does not exist.
    NoSnapshot,
    /// Mining of the requested blocks has been scheduled.
    Mining {
        /// The height of the last requested block.
        until: u64,
    },
    /// The transactions with these hashes were removed from the pool.
    Dropped(Vec<B256>),
    /// The development command was refused, for this reason.
    Refused(String),
    /// No block of [`DevelopmentCommand::LoadBlocks`] was appended, because another client has
    /// changed the chain.
    LoadConflict,
    /// The command changed nothing, because its load does not hold the lease.
    LoadLeaseNotHeld,
}

/// The response that the proposer of a development command receives once the command is applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DevelopmentCommandResponse {
    /// The Raft log index of the command's entry.
    pub index: u64,
    /// The outcome of the development command.
    pub outcome: DevelopmentCommandOutcome,
}

/// A snapshot of a development chain, to which a client can revert.
#[derive(Clone, Debug, PartialEq)]
pub struct DevelopmentSnapshot {
    /// The number and hash of the head block when the snapshot was taken.
    pub head_block: (u64, B256),
    /// The transactions that were in the pool when the snapshot was taken.
    pool: PoolHandle,
    edits: Option<EditsHandle>,
    controls: DevelopmentControls,
    /// The chain's clock when the snapshot was taken, as Unix time in milliseconds.
    time_ms: i64,
}

impl DevelopmentSnapshot {
    /// Returns the transactions that were in the pool. It may read them from the database.
    pub fn pool_transactions(&self) -> Result<Vec<Transaction>, StateReadError> {
        self.pool.load()
    }

    /// Returns whether the pool was empty.
    pub fn has_empty_pool(&self) -> bool {
        self.pool.is_empty()
    }
}

/// The mining and impersonation settings and the clock that a reset of a development chain
/// restores.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct InitialDevChainSettings {
    controls: DevelopmentControls,
    /// The chain's clock when the settings for a reset were recorded, as Unix time in milliseconds.
    time_ms: i64,
}

/// The replicated state that development RPC methods control: mining controls, account edits and
/// snapshots. It is empty on a production chain.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DevelopmentChainState {
    /// The Raft log index of the last entry that changed the development chain's controls, edits or
    /// snapshots; 0 if none did. A block that was built before it is rejected.
    pub last_change_log_index: u64,
    /// The settings for mining, time and impersonation that development RPC methods have made.
    pub controls: DevelopmentControls,
    /// The oldest block that the chain can be unwound to, as of the last unwind. Lowering the head
    /// does not restore pruned state.
    pub oldest_unwindable_block: u64,
    /// The Raft log index of the development chain's last reset; 0 if there was none.
    pub reset_log_index: u64,
    /// The blocks that were loaded from a saved state without their states.
    pub loaded_blocks: LoadedBlockRanges,
    /// Whether large edits are stored as parts of their own, which needs cluster version 8.
    pub stores_parts: bool,
    /// The lease of the running load, from cluster version 9 on.
    pub load_lease: Option<LoadLease>,
    /// The highest block that [`DevelopmentCommand::LoadBlocks`] has appended, or the block below
    /// it to which the chain was unwound.
    last_loaded_block: Option<u64>,
    staged_accounts: BTreeMap<B256, Arc<[AccountEdit]>>,
    initial_controls: Option<InitialDevChainSettings>,
    edits: StateEditsByBlock,
    /// The chain's `evm_snapshot` snapshots by id. The map is shared, so that only a snapshot or an
    /// unwind copies it.
    snapshots: Arc<BTreeMap<u64, Arc<DevelopmentSnapshot>>>,
    next_snapshot_id: u64,
}

impl DevelopmentChainState {
    /// Estimates the memory of the account edits that the last command added to `previous`.
    pub(crate) fn edit_bytes_added_since(&self, previous: &Self) -> usize {
        self.edits.bytes_added_since(&previous.edits)
    }

    /// Returns a development chain's state before any development RPC method is called. The clock
    /// of a fork continues from the forked block's time.
    pub fn from_genesis(options: &ClusterOptions, header: &Header) -> Self {
        let forked_at_ms = options.fork.as_ref().and_then(|forked| forked.forked_at_ms);
        forked_at_ms.map_or_else(Self::default, |now_ms| {
            Self::default().after_new_genesis(0, now_ms, header)
        })
    }

    /// Returns whether a block built at log index `pool_index` is still valid, because no
    /// development command has changed the chain since.
    pub fn accepts_block_built_at(&self, pool_index: u64) -> bool {
        pool_index >= self.last_change_log_index
    }

    /// Returns the account edits that development RPC methods have made on top of `block`, if there
    /// are any. Those of a block below the head may be read from the database.
    pub fn account_edits_at_block(
        &self,
        block: u64,
    ) -> Result<Option<Arc<DevChainStateEdits>>, StateReadError> {
        self.edits.load(block)
    }

    /// Returns whether there are account edits on top of `block`, without reading them.
    pub fn has_account_edits_at_block(&self, block: u64) -> bool {
        self.edits.get(block).is_some()
    }

    /// Holds the edits of a block that becomes the head in memory, because most reads need them.
    pub fn load_head_edits(&mut self, head: u64) -> Result<(), StateReadError> {
        if let Some(edits) = self.edits.load(head)? {
            self.edits = self.edits.with_edits(head, edits);
        }
        Ok(())
    }

    /// Returns whether the state at `block` is unknown, because its edits may have been evicted.
    pub fn may_lack_edits_at_block(&self, block: u64) -> bool {
        self.edits.may_have_evicted(block, |block| self.loaded_blocks.has_accounts_in_edits(block))
    }

    /// Returns the development chain's state after a new block, or `None` if it is unchanged.
    pub fn after_block(&self) -> Option<Self> {
        let controls = self.controls.after_block();
        if controls == self.controls && self.staged_accounts.is_empty() {
            return None;
        }
        Some(Self { controls, staged_accounts: BTreeMap::new(), ..self.clone() })
    }

    /// Returns the development chain's state after the entry at `log_index` has edited accounts on
    /// top of block `head`. `holds_loaded_accounts` says that they come from a saved state.
    pub fn with_account_edits(
        &self,
        last_change_log_index: u64,
        head: u64,
        diff: &StateDiff,
        holds_loaded_accounts: bool,
    ) -> Result<Self, StateReadError> {
        let mut edits = self.edits.with_diff(head, diff, holds_loaded_accounts)?;
        edits.evict_oldest(|block| self.loaded_blocks.has_accounts_in_edits(block));
        Ok(Self { last_change_log_index, edits, ..self.clone() })
    }

    /// Returns the development chain's state with another range of blocks without states.
    pub fn with_loaded_blocks(&self, last_change_log_index: u64, range: LoadedBlockRange) -> Self {
        let mut development = Self { last_change_log_index, ..self.clone() };
        development.loaded_blocks.insert(range);
        development
    }

    /// Returns the development chain's state after the entry at `log_index` has changed its mining,
    /// time or impersonation settings.
    pub fn with_controls(&self, last_change_log_index: u64, controls: DevelopmentControls) -> Self {
        Self { last_change_log_index, controls, ..self.clone() }
    }

    /// Takes a snapshot of the development chain at `head_block`, and returns the new state and the
    /// snapshot's id.
    pub fn take_snapshot(
        &self,
        last_change_log_index: u64,
        now_ms: u64,
        head_block: (u64, B256),
        pool_transactions: Vec<Transaction>,
    ) -> (Self, u64) {
        let snapshot = DevelopmentSnapshot {
            head_block,
            pool: PoolHandle::in_memory(Arc::new(pool_transactions)),
            edits: self.edits.get(head_block.0).cloned(),
            // A revert keeps the impersonated accounts, so no snapshot needs a copy of them.
            controls: DevelopmentControls {
                impersonated: BTreeSet::new(),
                ..self.controls.clone()
            },
            time_ms: self.controls.chain_time_ms(now_ms),
        };
        let id = self.next_snapshot_id;
        let mut snapshots = BTreeMap::clone(&self.snapshots);
        snapshots.insert(id, Arc::new(snapshot));
        while snapshots.len() > DEVELOPMENT_SNAPSHOT_COUNT_MAX {
            snapshots.pop_first();
        }
        (
            Self {
                last_change_log_index,
                snapshots: Arc::new(snapshots),
                next_snapshot_id: id + 1,
                ..self.clone()
            },
            id,
        )
    }

    /// Returns the development chain's snapshot with this id.
    pub fn snapshot(&self, id: u64) -> Option<&Arc<DevelopmentSnapshot>> {
        self.snapshots.get(&id)
    }

    /// Returns all of the development chain's snapshots, ordered by id.
    pub fn snapshots(&self) -> impl Iterator<Item = (u64, &DevelopmentSnapshot)> {
        self.snapshots.iter().map(|(id, snapshot)| (*id, &**snapshot))
    }

    /// Returns the development chain's state after a revert to a snapshot, which is deleted with
    /// all later ones. Session settings are kept: the mining mode and the impersonated accounts.
    pub fn after_revert(
        &self,
        log_index: u64,
        now_ms: u64,
        id: u64,
        snapshot: &DevelopmentSnapshot,
        rules: ChainRules,
    ) -> Self {
        let mut development = self.after_unwind(log_index, snapshot.head_block.0);
        let earlier = self.edits.iter().filter(|(number, _)| *number < snapshot.head_block.0);
        let snapshot_edits = snapshot.edits.clone().map(|edits| (snapshot.head_block.0, edits));
        development.edits = earlier.chain(snapshot_edits).collect();
        development.snapshots = Arc::new(
            self.snapshots.range(..id).map(|(id, snapshot)| (*id, snapshot.clone())).collect(),
        );
        development.controls =
            self.controls.after_revert(&snapshot.controls, snapshot.time_ms, now_ms);
        if rules.snapshot_restores_gas_limit {
            development.controls.gas_limit = snapshot.controls.gas_limit;
        }
        development
    }

    /// Returns the development chain's state after the entry at `log_index` has recorded the
    /// current controls and clock for later resets.
    pub fn with_initial_controls_recorded(&self, last_change_log_index: u64, now_ms: u64) -> Self {
        let controls = DevelopmentControls {
            next: NextBlockOverrides::default(),
            requested: None,
            // A reset must not bring back a pause without its lease.
            load_term: self.controls.load_term.filter(|_| self.load_lease.is_none()),
            pauses_instant_blocks: false,
            ..self.controls.clone()
        };
        let initial =
            InitialDevChainSettings { controls, time_ms: self.controls.chain_time_ms(now_ms) };
        Self { last_change_log_index, initial_controls: Some(initial), ..self.clone() }
    }

    /// Returns the Raft log entry for a development command, dated by a leader whose clock reads
    /// `now_ms`.
    ///
    /// A command that restores a recorded time is never dated before the record. A leader whose
    /// clock is behind would otherwise store the difference as the chain's offset, and the next
    /// leader's blocks would run ahead by that much.
    pub fn log_entry_for_command(
        &self,
        command: DevelopmentCommand,
        now_ms: u64,
    ) -> DevCommandLogEntry {
        let recorded = match command.without_history_window() {
            DevelopmentCommand::Revert(id) => {
                self.snapshot(*id).map(|it| (&it.controls, it.time_ms))
            }
            DevelopmentCommand::Reset | DevelopmentCommand::ResetChain => {
                self.initial_controls.as_ref().map(|initial| (&initial.controls, initial.time_ms))
            }
            _ => None,
        };
        let recorded_ms = recorded.map_or(0, |(controls, time_ms)| {
            u64::try_from(time_ms.saturating_sub(controls.time_offset_ms)).unwrap_or(0)
        });
        DevCommandLogEntry { now_ms: now_ms.max(recorded_ms), command }
    }

    /// Returns the development chain's state after a reset. If no initial controls were recorded,
    /// it has the default controls and the leader's clock.
    pub fn after_reset(&self, last_change_log_index: u64, now_ms: u64) -> Self {
        let controls =
            self.initial_controls.as_ref().map_or_else(DevelopmentControls::default, |initial| {
                initial.controls.after_revert(&initial.controls, initial.time_ms, now_ms)
            });
        Self {
            last_change_log_index,
            reset_log_index: last_change_log_index,
            controls,
            initial_controls: self.initial_controls.clone(),
            ..Self::default()
        }
    }

    /// Returns the development chain's state after a reset that keeps the current controls, except
    /// the clock and the overrides for the next blocks.
    pub fn after_reset_keeping_controls(&self, log_index: u64, now_ms: u64) -> Self {
        let reset = self.after_reset(log_index, now_ms);
        let DevelopmentControls { time_offset_ms, next, requested, .. } = reset.controls;
        reset.with_controls(
            log_index,
            DevelopmentControls { time_offset_ms, next, requested, ..self.controls.clone() },
        )
    }

    /// Returns the development state for a replacement chain that begins with `genesis`. It has the
    /// initial controls and the genesis block's time.
    pub fn after_new_genesis(&self, log_index: u64, now_ms: u64, genesis: &Header) -> Self {
        let mut controls = self.after_reset(log_index, now_ms).controls;
        let behind_ms = (genesis.timestamp as i64)
            .saturating_mul(1000)
            .saturating_sub(controls.chain_time_ms(now_ms));
        controls.time_offset_ms = controls.time_offset_ms.saturating_add(behind_ms);
        controls.next = NextBlockOverrides::default();
        Self { reset_log_index: log_index, controls, ..Self::default() }
            .with_initial_controls_recorded(log_index, now_ms)
    }

    /// Returns the development chain's state after the blocks above `head` were unwound.
    pub fn after_unwind(&self, last_change_log_index: u64, head: u64) -> Self {
        let edits = self.edits.iter().filter(|(number, _)| *number <= head).collect();
        let is_at_or_below_head = |snapshot: &DevelopmentSnapshot| snapshot.head_block.0 <= head;
        let snapshots = self.snapshots.iter().filter(|(_, snapshot)| is_at_or_below_head(snapshot));
        let snapshots = Arc::new(snapshots.map(|(id, snapshot)| (*id, snapshot.clone())).collect());
        let loaded_blocks = self.loaded_blocks.up_to(head);
        Self {
            last_change_log_index,
            edits,
            snapshots,
            loaded_blocks,
            last_loaded_block: self.last_loaded_block.map(|block| block.min(head)),
            staged_accounts: BTreeMap::new(),
            ..self.clone()
        }
    }
}

/// Converts the account edits of development RPC methods into a state diff on `state`. An account
/// that becomes empty is treated as nonexistent.
pub fn account_edits_to_diff(
    state: &impl StateReader,
    edits: &[AccountEdit],
) -> Result<StateDiff, StateReadError> {
    let mut accounts = BTreeMap::<Address, (Account, BTreeMap<U256, U256>)>::new();
    let mut codes = BTreeMap::<B256, Bytes>::new();
    for edit in edits {
        let (account, storage) = match accounts.entry(edit.address) {
            Entry::Occupied(occupied) => occupied.into_mut(),
            Entry::Vacant(vacant) => {
                let account = state.account(edit.address)?.unwrap_or_default();
                vacant.insert((account, BTreeMap::new()))
            }
        };
        account.nonce = edit.nonce.unwrap_or(account.nonce);
        account.balance = edit.balance.unwrap_or(account.balance).saturating_add(edit.earned);
        if let Some(code) = &edit.code {
            account.code_hash = if code.is_empty() { KECCAK256_EMPTY } else { keccak256(code) };
            if !code.is_empty() {
                codes.insert(account.code_hash, code.clone());
            }
        }
        storage.extend(edit.storage.iter().copied());
    }
    let preserved: BTreeSet<_> =
        edits.iter().filter(|edit| edit.keeps_storage).map(|edit| edit.address).collect();
    let destroyed: BTreeSet<_> =
        edits.iter().filter(|edit| edit.is_destroyed).map(|edit| edit.address).collect();
    let change = |(address, (account, storage)): (Address, (Account, BTreeMap<U256, U256>))| {
        let keeps_storage =
            preserved.contains(&address) || storage.values().any(|value| !value.is_zero());
        let is_deleted = account.is_empty()
            && (destroyed.contains(&address) || !(keeps_storage || state.has_storage(address)?));
        let storage = storage.into_iter().map(|(slot, value)| SlotChange { slot, value });
        Ok(AccountDiff {
            address,
            change: if is_deleted { AccountChange::Deleted } else { AccountChange::Set(account) },
            storage_wiped: is_deleted,
            storage: if is_deleted { Vec::new() } else { storage.collect() },
        })
    };
    let accounts = accounts.into_iter().map(change).collect::<Result<_, StateReadError>>()?;
    Ok(StateDiff { accounts, codes: codes.into_values().collect() })
}

#[cfg(test)]
mod tests;
