//! Loads the blocks, height, time and accounts of a saved state, for `anvil_loadState` and for
//! state files.

use super::{
    Outcome,
    state_dump_format::{SavedAccount, SavedForkOrigin},
    state_dump_index::IndexedStateDump,
};
use crate::{
    context::shared_state::RpcApi,
    error::{RpcError, RpcResult},
    methods::params::DeferredParams,
};
use alloy_primitives::{Address, Bytes, KECCAK256_EMPTY, U256, keccak256};
use blockraft_api::{DevConsoleLineKind, DevelopmentError};
use blockraft_primitives::{
    Account, AccountEdit, ClusterVersion, DevelopmentCommand as Command, DevelopmentControlChange,
    LoadedBlockRange, LoadedBlockRanges, StateDumpBlock, StateReadError, StateReader,
    limits::{
        ACCOUNT_EDIT_ENTRY_TARGET_BYTES, DEVELOPMENT_MINED_BLOCK_COUNT_MAX,
        DEVELOPMENT_STATE_DUMP_BYTES_MAX, UNPERSISTED_BLOCK_COUNT_MAX,
    },
};
use flate2::read::GzDecoder;
use std::{
    collections::BTreeMap,
    io::{Cursor, Read},
    iter::once,
    mem::take,
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep};

const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// The approximate size of an account, or of a slot and its value, in a log entry.
const EDIT_RECORD_BYTES: usize = 128;
/// How long a load waits for cluster version 7. A leader checks its members every ten seconds.
const CLUSTER_VERSION_TIMEOUT: Duration = Duration::from_secs(12);
const CLUSTER_VERSION_POLL_INTERVAL: Duration = Duration::from_millis(5);
const NEW_CHAIN_ADVICE: &str =
    "a new chain that starts with --load-state FILE has no such conflict";

/// The result of loading a saved state. All of its accounts were loaded.
#[derive(Debug)]
pub struct StateLoadReport {
    /// Whether the chain now has all of the saved history.
    pub is_complete: bool,
    /// Messages for the user about the history that was lost.
    pub warnings: Vec<String>,
}

/// Serves `anvil_loadState`.
pub(super) async fn load_state(
    api: Arc<RpcApi>,
    params: DeferredParams<(Bytes,)>,
) -> RpcResult<bool> {
    let state = api.workers.run_read(move || index_state_dump(params.parse()?.0)).await?;
    for warning in apply_saved_state(&api, state).await?.warnings {
        tracing::warn!("{warning}");
        if let Some(devnet) = &api.dev_chain.warning_sender {
            // If the queue is full, only the log has the warning.
            let _ = devnet.try_send(DevConsoleLineKind::Warning.line_with_text(warning));
        }
    }
    Ok(true)
}

/// Indexes a state dump, which may be compressed with gzip.
fn index_state_dump(mut dump: Bytes) -> RpcResult<IndexedStateDump> {
    let invalid = |error| RpcError::invalid_argument(0, error);
    if dump.starts_with(&GZIP_MAGIC) {
        let mut json = Vec::new();
        let mut limited = GzDecoder::new(&dump[..]).take(DEVELOPMENT_STATE_DUMP_BYTES_MAX + 1);
        if limited.read_to_end(&mut json).map_err(invalid)? as u64
            > DEVELOPMENT_STATE_DUMP_BYTES_MAX
        {
            let text = format!(
                "the state dump exceeds the limit of {DEVELOPMENT_STATE_DUMP_BYTES_MAX} bytes: use \
                 `blockraft anvil --load-state FILE`, which has no limit"
            );
            return Err(RpcError::invalid_argument(0, text));
        }
        dump = json.into();
    }
    IndexedStateDump::read(Cursor::new(dump)).map_err(invalid)
}

/// Loads a state dump into the chain.
pub(super) async fn apply_saved_state(
    api: &Arc<RpcApi>,
    mut state: IndexedStateDump,
) -> RpcResult<StateLoadReport> {
    let local_fork = api.fork_backend().map(SavedForkOrigin::from);
    if let Some(saved) = state.index.fork.filter(|saved| Some(*saved) != local_fork) {
        let local_fork =
            local_fork.map_or_else(|| "not a fork".to_owned(), |local_fork| local_fork.to_string());
        return Err(RpcError::server(format!(
            "cannot load the state dump: it was saved from {saved}, but this chain is \
             {local_fork}; load it into a fork of the same chain at the same block"
        )));
    }
    if let Some(base) = api.fork_backend().filter(|_| state.index.fork.is_some()) {
        let malformed = |key| {
            RpcError::invalid_argument(
                0,
                format!("the state dump has a malformed entry for the forked chain's state: {key}"),
            )
        };
        base.restore_saved_values(take(&mut state.index.base_values)).map_err(malformed)?;
    }
    let saved = state.index.head.as_ref().map(|head| {
        (
            state.index.best_block_number.unwrap_or(head.number).to::<u64>(),
            head.timestamp.to::<u64>(),
        )
    });
    if saved.is_some_and(|(height, _)| height > api.store.head_number()) {
        wait_for_loaded_block_support(api).await?;
    }
    let load = Box::pin(load_blocks_and_accounts(api, state, saved));
    if saved.is_some() { api.with_interval_mining_paused(load).await } else { load.await }
}

/// Waits until the cluster can record loaded blocks. Without that record, a rollback to one of them
/// would erase the loaded accounts.
async fn wait_for_loaded_block_support(api: &RpcApi) -> RpcResult<()> {
    let deadline = Instant::now() + CLUSTER_VERSION_TIMEOUT;
    while api.store.settings().cluster_version() < ClusterVersion::V7 {
        if Instant::now() >= deadline {
            return Err(RpcError::server(
                "cannot load the state dump: its blocks require release 0.6.0 or later on all \
                 members; upgrade or start the others, and load it again",
            ));
        }
        sleep(CLUSTER_VERSION_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Advances the chain to the `saved` height and time, if any, and then writes the accounts.
async fn load_blocks_and_accounts(
    api: &Arc<RpcApi>,
    state: IndexedStateDump,
    saved: Option<(u64, u64)>,
) -> RpcResult<StateLoadReport> {
    let (height, timestamp) = saved.unwrap_or_default();
    let adds_blocks = height > api.store.head_number();
    let loader = SavedBlockLoader {
        api: api.clone(),
        state,
        restored_tx_count: 0,
        without_states: LoadedBlockRanges::default(),
        warnings: Vec::new(),
    };
    let mut loader = run_blocking(move || loader.prepare(height)).await?;
    if saved.is_some() {
        loader = loader.advance_chain(height, timestamp).await?;
    }
    if loader.state.index.has_unloadable_history && loader.warnings.is_empty() {
        loader
            .warn_of_dropped_history("it has historical states or records that are not supported");
    }

    let SavedBlockLoader { state, restored_tx_count, warnings, .. } = loader;
    let mut index = state.index;
    let reader = api.clone();
    let accounts = take(&mut index.accounts);
    for batch in run_blocking(move || batched_account_edits(&reader, accounts)).await? {
        api.edit_accounts(batch).await?;
    }
    if adds_blocks {
        extend_range_to_accounts(api, height).await?;
    }

    let is_complete = !index.has_unloadable_history
        && restored_tx_count >= index.outcome_ranges.len()
        && api.store.head_number() >= height;
    Ok(StateLoadReport { is_complete, warnings })
}

/// Extends the loaded range that ends at `height` over the blocks that other clients have added
/// before all accounts were written, because their states lack some.
async fn extend_range_to_accounts(api: &RpcApi, height: u64) -> RpcResult<()> {
    let development = api.store.development_state();
    let last_edited = (height..=api.store.head_number())
        .rfind(|block| development.account_edits_at_block(*block).is_some());
    match last_edited {
        Some(last) if last > height && development.loaded_blocks.ends_at(height) => {
            mark_loaded(api, LoadedBlockRange { first: height, last }).await
        }
        _ => Ok(()),
    }
}

/// Records blocks as lacking their states. An earlier release could not apply that entry.
async fn mark_loaded(api: &RpcApi, range: LoadedBlockRange) -> RpcResult<()> {
    wait_for_loaded_block_support(api).await?;
    api.execute_dev_command(Command::MarkLoaded(range)).await.map(drop)
}

/// Runs work on a blocking thread without a timeout, because its duration grows with the size of
/// the state.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> RpcResult<T> + Send + 'static,
) -> RpcResult<T> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(RpcError::internal)?
}

/// Appends the blocks of a state dump to the chain. The state's index lists the remaining blocks.
struct SavedBlockLoader {
    api: Arc<RpcApi>,
    state: IndexedStateDump,
    /// The number of the state dump's transactions that the chain now contains.
    restored_tx_count: usize,
    /// The blocks to append whose states are unknown.
    without_states: LoadedBlockRanges,
    warnings: Vec<String>,
}

impl SavedBlockLoader {
    /// Selects the state dump's blocks to append, and reconciles its accounts with the chain.
    /// Blocking.
    fn prepare(mut self, height: u64) -> RpcResult<Self> {
        self.compare_with_chain(height)?;
        let store = &self.api.store;
        let index = &mut self.state.index;
        let head = store.head_number();
        index.block_ranges.retain(|number, _| (head + 1..=height).contains(number));
        if !self.api.rules.load_state_preserves_nonces {
            return Ok(self);
        }
        // anvil never lowers a nonce: the transactions of the chain stay.
        let view = store.state_view(head)?;
        for (address, account) in &mut index.accounts {
            account.nonce = account.nonce.max(view.account(*address)?.unwrap_or_default().nonce);
        }
        // A fork at a transaction has already built its first block.
        let head_tx_count = store.block(head)?.map_or(0, |block| block.transactions.len());
        self.restored_tx_count =
            index.outcome_ranges.range((head, 0)..(head, head_tx_count)).count();
        Ok(self)
    }

    /// Finds the blocks that will lack their states, and warns of saved transactions whose heights
    /// are taken. Blocking.
    fn compare_with_chain(&mut self, height: u64) -> RpcResult<()> {
        let head = self.api.store.head();
        let first = head.number + 1;
        let is_whole_chain = self.api.is_genesis(head.number)
            && self.state.index.block_ranges.contains_key(&head.number);
        let continues_head = is_whole_chain
            || self.state.read_header(first).is_some_and(|it| it.parent_hash == head.hash());
        let added = LoadedBlockRange { first, last: height };
        self.without_states = self.state.index.ranges_without_states(added, continues_head);
        self.state.index.loaded_edits.retain(|block, _| self.without_states.ends_at(*block));

        let last_skipped = self.state.index.outcome_ranges.range(..(first, 0)).next_back();
        let Some((&(number, _), _)) = last_skipped else { return Ok(()) };
        let saved = self.state.read_header(number).map(|header| header.transactions_root);
        let is_stored = number >= self.api.store.first_available_block()?;
        if !is_stored || saved != self.api.store.header(number)?.map(|it| it.transactions_root) {
            self.warn_of_dropped_history(&format!(
                "the chain already has other blocks up to {}; {NEW_CHAIN_ADVICE}",
                head.number
            ));
        }
        Ok(())
    }

    /// Advances the chain to the state dump's height and time, and never moves either backwards.
    /// Blocks that are missing or cannot be restored are replaced by empty ones.
    async fn advance_chain(mut self, height: u64, timestamp: u64) -> RpcResult<Self> {
        let api = self.api.clone();
        let before = api.store.head_number();
        let now = api.chain_time_seconds()?.max(api.store.head().timestamp);
        let mut is_clock_moved = false;
        if height.saturating_sub(before + self.state.index.block_ranges.len() as u64)
            > DEVELOPMENT_MINED_BLOCK_COUNT_MAX
        {
            self.warn_of_dropped_history(&format!(
                "too many blocks are missing to restore its block number {height}"
            ));
        } else {
            // The record comes first, so that no concurrent read sees a false state.
            for range in take(&mut self.without_states).as_slice() {
                mark_loaded(&api, *range).await?;
            }
            while !self.state.index.block_ranges.is_empty() {
                let (loader, (blocks, count)) = run_blocking(move || {
                    let batch = self.read_block_batch();
                    Ok((self, batch))
                })
                .await?;
                self = loader;
                let Some(first) = blocks.first() else { break };
                let times = blocks.iter().map(|block| block.header.timestamp);
                if !api.chain_spec().rules().allows_past_timestamps
                    && !once(api.store.head().timestamp).chain(times).is_sorted()
                {
                    self.skip_remaining_blocks(&format!(
                        "a block's timestamp is earlier than its parent's; {NEW_CHAIN_ADVICE}"
                    ));
                    break;
                }
                is_clock_moved |=
                    mine_up_to(&api, first.header.number - 1, first.header.timestamp).await?;
                match api.development_backend()?.execute_command(Command::Restore(blocks)).await {
                    Ok(Outcome::Refused(reason)) => self.skip_remaining_blocks(&reason),
                    Ok(_) => self.restored_tx_count += count,
                    Err(DevelopmentError::ForkPreparationFailed(error)) => {
                        self.skip_remaining_blocks(&error.to_string())
                    }
                    Err(error) => return Err(error.into()),
                }
                self.restore_loaded_edits().await?;
            }

            let first = api.store.head_number() + 1;
            if first <= height && self.state.index.has_unloadable_history {
                mark_loaded(&api, LoadedBlockRange { first, last: height }).await?;
            }
            is_clock_moved |= mine_up_to(&api, height, timestamp).await?;
        }
        if timestamp > now || is_clock_moved {
            api.set_dev_control(DevelopmentControlChange::Time(timestamp.max(now))).await?;
        }
        Ok(self)
    }

    /// Writes the accounts that the saved chain had loaded on top of the current head, if any.
    async fn restore_loaded_edits(&mut self) -> RpcResult<()> {
        let head = self.api.store.head_number();
        let edits = self.state.index.loaded_edits.remove(&head).unwrap_or_default();
        self.clear_unless_saved(&edits);
        for batch in split_into_batches(edits) {
            self.api.edit_accounts(batch).await?;
        }
        Ok(())
    }

    /// Makes the load end by clearing the edited accounts and slots that the saved accounts lack.
    fn clear_unless_saved(&mut self, edits: &[AccountEdit]) {
        for edit in edits {
            let account = self.state.index.accounts.entry(edit.address).or_default();
            for (slot, _) in &edit.storage {
                account.storage.entry(*slot).or_default();
            }
        }
    }

    /// Reads the next consecutive blocks of the state dump, as many as fit into a log entry, and
    /// counts their transactions. Blocking.
    fn read_block_batch(&mut self) -> (Vec<StateDumpBlock>, usize) {
        let mut blocks = Vec::<StateDumpBlock>::new();
        let mut count = 0;
        let mut bytes = 0;
        while let Some(&number) = self.state.index.block_ranges.keys().next()
            && blocks.last().is_none_or(|last| last.header.number + 1 == number)
            && bytes <= ACCOUNT_EDIT_ENTRY_TARGET_BYTES
            && blocks.len() < UNPERSISTED_BLOCK_COUNT_MAX / 2
        {
            let (block, transaction_count) = match self.state.read_block(number) {
                Ok(read) => read,
                Err(error) => {
                    self.skip_remaining_blocks(&format!("block {number} cannot be read: {error}"));
                    break;
                }
            };
            self.state.index.block_ranges.pop_first();
            self.clear_unless_saved(&block.edits);
            count += transaction_count;
            bytes += block_size_bytes(&block);
            blocks.push(block);
            if self.state.index.loaded_edits.contains_key(&number) {
                break;
            }
        }
        (blocks, count)
    }

    fn warn_of_dropped_history(&mut self, reason: &str) {
        self.warnings.push(format!(
            "all accounts of the saved state were loaded, but history was dropped: {reason}"
        ));
    }

    /// Drops the blocks that have not been appended. Empty blocks replace them.
    fn skip_remaining_blocks(&mut self, reason: &str) {
        self.warn_of_dropped_history(reason);
        self.state.index.block_ranges.clear();
        self.state.index.has_unloadable_history = true;
    }
}

/// Returns the edits that produce the state dump's accounts, in batches that each fit a log entry.
/// Blocking.
fn batched_account_edits(
    api: &RpcApi,
    accounts: BTreeMap<Address, SavedAccount<U256>>,
) -> RpcResult<Vec<Vec<AccountEdit>>> {
    // Values that the restored blocks have written need no edit. On a fork, a comparison would
    // query the upstream.
    let view = api
        .fork_backend()
        .is_none()
        .then(|| api.store.state_view(api.store.head_number()))
        .transpose()?;
    let mut edits = Vec::new();
    for (address, account) in accounts {
        edits.push(account_edit(view.as_ref(), address, account)?);
    }
    Ok(split_into_batches(edits))
}

/// Splits edits into batches that each fit a log entry. One account's slots may take several.
fn split_into_batches(edits: Vec<AccountEdit>) -> Vec<Vec<AccountEdit>> {
    let mut batches = Vec::new();
    let mut batch = Vec::new();
    let mut bytes = 0;
    for mut fields in edits {
        let blank = AccountEdit { address: fields.address, ..AccountEdit::default() };
        let slots = take(&mut fields.storage);
        let chunks = slots.chunks(ACCOUNT_EDIT_ENTRY_TARGET_BYTES / EDIT_RECORD_BYTES);
        let slots = chunks.map(|slots| AccountEdit { storage: slots.to_vec(), ..blank.clone() });
        for edit in once(fields).filter(|fields| *fields != blank).chain(slots) {
            bytes += edit_size_bytes(&edit);
            batch.push(edit);
            if bytes > ACCOUNT_EDIT_ENTRY_TARGET_BYTES {
                batches.push(take(&mut batch));
                bytes = 0;
            }
        }
    }
    batches.extend(Some(batch).filter(|batch| !batch.is_empty()));
    batches
}

/// Returns the edit of one account, without the values that `current_state` already has.
fn account_edit(
    current_state: Option<&impl StateReader>,
    address: Address,
    SavedAccount { nonce, balance, code, storage }: SavedAccount<U256>,
) -> Result<AccountEdit, StateReadError> {
    let mut slots = Vec::new();
    for (slot, value) in storage {
        if current_state.map(|state| state.storage(address, slot)).transpose()? != Some(value) {
            slots.push((slot, value));
        }
    }
    let code_hash = if code.is_empty() { KECCAK256_EMPTY } else { keccak256(&code) };
    let current_account = current_state
        .map(|state| state.account(address))
        .transpose()?
        .map(Option::unwrap_or_default);
    let edit = AccountEdit { address, storage: slots, ..AccountEdit::default() };
    if current_account == Some(Account { nonce, balance, code_hash }) {
        return Ok(edit);
    }
    Ok(AccountEdit { nonce: Some(nonce), balance: Some(balance), code: Some(code), ..edit })
}

/// Mines empty blocks with one timestamp up to a height. Returns whether it mined any, in which
/// case it has also set the chain's clock.
async fn mine_up_to(api: &RpcApi, height: u64, timestamp: u64) -> RpcResult<bool> {
    let head = api.store.head();
    if height > head.number {
        let timestamp = timestamp.max(head.timestamp);
        api.set_dev_control(DevelopmentControlChange::Time(timestamp)).await?;
        api.set_dev_control(DevelopmentControlChange::NextTimestamp(timestamp)).await?;
        api.mine_blocks(height - head.number, Some(0)).await?;
    }
    Ok(height > head.number)
}

fn edit_size_bytes(edit: &AccountEdit) -> usize {
    edit.code.as_ref().map_or(0, |code| code.len()) + EDIT_RECORD_BYTES * (1 + edit.storage.len())
}

fn block_size_bytes(block: &StateDumpBlock) -> usize {
    let edits = block.edits.iter().map(edit_size_bytes).sum::<usize>();
    block.transactions.len() + block.receipts.len() + edits
}
