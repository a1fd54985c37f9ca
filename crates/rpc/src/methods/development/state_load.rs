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
use blockraft_api::DevelopmentError;
use blockraft_primitives::{
    Account, AccountEdit, DevelopmentCommand as Command, DevelopmentControlChange, StateDumpBlock,
    StateReadError, StateReader,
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
};

const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// The approximate size of an account, or of a slot and its value, in a log entry.
const EDIT_RECORD_BYTES: usize = 128;

/// Serves `anvil_loadState`.
pub(super) async fn load_state(
    api: Arc<RpcApi>,
    params: DeferredParams<(Bytes,)>,
) -> RpcResult<bool> {
    let state = api.workers.run_read(move || index_state_dump(params.parse()?.0)).await?;
    apply_saved_state(&api, state).await.map(|_| true)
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

/// Loads a state dump into the chain. Returns whether the chain now has all of its history.
pub(super) async fn apply_saved_state(
    api: &Arc<RpcApi>,
    mut state: IndexedStateDump,
) -> RpcResult<bool> {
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
    let (height, timestamp) = saved.unwrap_or_default();
    let loader = SavedBlockLoader { api: api.clone(), state, restored_tx_count: 0 };
    let mut loader = run_blocking(move || loader.prepare(height)).await?;
    if saved.is_some() {
        loader = api.with_interval_mining_paused(loader.advance_chain(height, timestamp)).await?;
    }
    let SavedBlockLoader { state, restored_tx_count, .. } = loader;
    let mut index = state.index;
    if index.has_unloadable_history {
        tracing::warn!("skipped unsupported history in the state dump; all accounts were loaded");
    }
    let reader = api.clone();
    let accounts = take(&mut index.accounts);
    for batch in run_blocking(move || batched_account_edits(&reader, accounts)).await? {
        api.edit_accounts(batch).await?;
    }
    Ok(!index.has_unloadable_history
        && restored_tx_count >= index.outcome_ranges.len()
        && api.store.head_number() >= height)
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
}

impl SavedBlockLoader {
    /// Selects the state dump's blocks to append, and reconciles its accounts with the chain.
    /// Blocking.
    fn prepare(mut self, height: u64) -> RpcResult<Self> {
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
            tracing::warn!(
                height,
                "loaded the state dump without restoring its block number, because too many blocks are missing from it"
            );
        } else {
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
                    self.skip_remaining_blocks("a block's timestamp is earlier than its parent's");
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
            }
            is_clock_moved |= mine_up_to(&api, height, timestamp).await?;
        }
        if timestamp > now || is_clock_moved {
            api.set_dev_control(DevelopmentControlChange::Time(timestamp.max(now))).await?;
        }
        Ok(self)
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
            // Accounts and slots that a block writes and the saved accounts lack are cleared in the
            // end.
            for edit in &block.edits {
                let account = self.state.index.accounts.entry(edit.address).or_default();
                for (slot, _) in &edit.storage {
                    account.storage.entry(*slot).or_default();
                }
            }
            count += transaction_count;
            bytes += block_size_bytes(&block);
            blocks.push(block);
        }
        (blocks, count)
    }

    fn skip_remaining_blocks(&mut self, reason: &str) {
        tracing::warn!(
            reason,
            "cannot restore the remaining blocks of the state dump; replacing them with empty blocks"
        );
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
    let mut batches = Vec::new();
    let mut batch = Vec::new();
    let mut bytes = 0;
    for (address, account) in accounts {
        for edit in account_edits(view.as_ref(), address, account)? {
            bytes += edit_size_bytes(&edit);
            batch.push(edit);
            if bytes > ACCOUNT_EDIT_ENTRY_TARGET_BYTES {
                batches.push(take(&mut batch));
                bytes = 0;
            }
        }
    }
    batches.extend(Some(batch).filter(|batch| !batch.is_empty()));
    Ok(batches)
}

/// Returns the edits of one account, without the values that `current_state` already has. Its slots
/// may take several log entries.
fn account_edits(
    current_state: Option<&impl StateReader>,
    address: Address,
    SavedAccount { nonce, balance, code, storage }: SavedAccount<U256>,
) -> Result<Vec<AccountEdit>, StateReadError> {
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
    let is_same = current_account == Some(Account { nonce, balance, code_hash });
    let blank = AccountEdit { address, ..AccountEdit::default() };
    let fields = AccountEdit {
        nonce: Some(nonce),
        balance: Some(balance),
        code: Some(code),
        ..blank.clone()
    };
    let chunks = slots.chunks(ACCOUNT_EDIT_ENTRY_TARGET_BYTES / EDIT_RECORD_BYTES);
    let slots = chunks.map(|slots| AccountEdit { storage: slots.to_vec(), ..blank.clone() });
    Ok((!is_same).then_some(fields).into_iter().chain(slots).collect())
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
