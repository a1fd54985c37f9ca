//! Proposes the log entries that give a chain the blocks and the accounts of a saved state.

use super::{
    account_batches::{
        batched_account_edits, block_size_bytes, edits_fit_next_block, keep_forked_storage,
        split_into_batches, whole_account_edits,
    },
    chain_commands::{chain_time_seconds, execute_dev_command},
    load_pause::{PauseProgress, lost_lease_error},
    state_dump_index::{ACCOUNTS_ONLY_ADVICE, IndexedStateDump},
};
use alloy_consensus::{EMPTY_ROOT_HASH, Header, Sealed};
use alloy_primitives::{B256, keccak256};
use blockraft_execution::{BlockAttributes, next_block_header};
use blockraft_primitives::{
    AccountEdit, DevelopmentCommand as Command, DevelopmentCommandOutcome as Outcome,
    DevelopmentControlChange, LoadId, LoadedAccountsLocation, LoadedBlock, LoadedBlockRange,
    LoadedBlockRanges, StateDumpBlock, StateReader, encode_stored_receipts,
    encode_stored_transactions,
    limits::{
        ACCOUNT_EDIT_ENTRY_TARGET_BYTES, DEVELOPMENT_MINED_BLOCK_COUNT_MAX,
        UNPERSISTED_BLOCK_COUNT_MAX,
    },
};
use blockraft_rpc::extension::{RpcApi, RpcError, RpcResult};
use blockraft_upstream::UpstreamStateKey;
use futures::{TryStreamExt, stream::FuturesUnordered};
use std::{mem::take, sync::Arc};

/// How often accounts are staged for a block of their own. Any other block discards them.
const STAGING_ATTEMPT_COUNT_MAX: usize = 3;
/// The number of a forked chain's accounts whose arrival counts as progress.
const FETCH_STEP_ACCOUNT_COUNT: usize = 100;
/// The number of missing blocks whose mining counts as progress.
const MINING_STEP_BLOCK_COUNT: u64 = 1_000;

/// The result of loading a saved state. All of its accounts were loaded.
#[derive(Debug)]
pub struct StateLoadReport {
    /// The reason why the chain lacks some of the saved history, if it does.
    pub dropped_history: Option<String>,
    pub(super) state: IndexedStateDump,
}

impl StateLoadReport {
    /// Returns the message for the user about the history that the chain lacks, if any.
    pub fn warning(&self) -> Option<String> {
        let reason = self.dropped_history.as_ref()?;
        Some(format!(
            "all accounts of the saved state were loaded, but history was dropped: {reason}"
        ))
    }
}

/// How the user has requested a load.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StateLoadOrigin {
    /// With `--load-state` or `--state`, on a node without peers.
    Flag,
    /// With `anvil_loadState`.
    Request,
}

/// Appends the blocks of a saved state to the chain, and writes its accounts.
pub(super) struct SavedBlockLoader {
    api: Arc<RpcApi>,
    state: IndexedStateDump,
    origin: StateLoadOrigin,
    /// The id under which this load holds the lease, if it has one.
    lease: Option<LoadId>,
    /// The number of the next block to append.
    next: u64,
    /// Whether too many blocks are missing to reach the saved height, so that none is appended.
    keeps_height: bool,
    /// The blocks that lacked their states in the saved chain. `None` if the file gives no state of
    /// the remaining blocks but the last.
    saved_ranges: Option<LoadedBlockRanges>,
    progress: PauseProgress,
    /// The first reason why the chain lacks some of the saved history.
    dropped_history: Option<String>,
}

/// The blocks of one log entry.
#[derive(Default)]
struct SavedBlockBatch {
    /// The commands that stage the accounts of the first block.
    staging: Vec<Command>,
    blocks: Vec<LoadedBlock>,
    /// Whether the last block has all of the saved accounts.
    has_accounts: bool,
}

impl SavedBlockLoader {
    pub(super) fn new(
        api: Arc<RpcApi>,
        state: IndexedStateDump,
        origin: StateLoadOrigin,
        lease: Option<LoadId>,
        progress: PauseProgress,
    ) -> Self {
        Self {
            api,
            state,
            origin,
            lease,
            next: 0,
            keeps_height: false,
            saved_ranges: None,
            progress,
            dropped_history: None,
        }
    }

    /// Advances the chain to the saved height and time, and writes the accounts.
    pub(super) async fn run(mut self) -> RpcResult<StateLoadReport> {
        self.fetch_forked_accounts().await?;
        self.progress.begin_step("comparing the saved state with the chain");
        self = run_blocking(move || self.prepare()).await?;
        let height = self.state.index.height();
        let first = self.next;
        self = self.advance_chain().await?;
        if self.state.index.has_unloadable_history {
            self.warn_of_dropped_history(
                "some blocks are of an unknown form, or do not match the saved receipts",
            );
        }

        let added_block = self.write_remaining_accounts().await?;
        if first <= height && !self.keeps_height {
            self.extend_range_to_accounts(first, added_block.unwrap_or(height)).await?;
        }
        Ok(StateLoadReport { dropped_history: self.dropped_history, state: self.state })
    }

    /// Fetches the saved accounts from a fork's upstream, because their edits depend on them.
    async fn fetch_forked_accounts(&self) -> RpcResult<()> {
        const ACTIVITY: &str = "waiting for the forked chain's provider";
        let Some(base) = self.api.fork_backend() else { return Ok(()) };
        let api = self.api.clone();
        let saved: Vec<_> = self.state.index.accounts.keys().copied().collect();
        let remote =
            run_blocking(move || Ok(api.store.accounts_without_local_state(saved.into_iter())))
                .await?;

        let mut fetches = FuturesUnordered::new();
        for addresses in remote.chunks(FETCH_STEP_ACCOUNT_COUNT) {
            let keys: Vec<_> = addresses.iter().copied().map(UpstreamStateKey::Account).collect();
            fetches.push(base.fetch(keys));
        }
        self.progress.begin_step(ACTIVITY);
        while fetches.try_next().await?.is_some() {
            self.progress.begin_step(ACTIVITY);
        }
        Ok(())
    }

    /// Checks that the chain can reach the saved height, and reconciles the saved accounts with it.
    /// Blocking.
    fn prepare(mut self) -> RpcResult<Self> {
        let height = self.state.index.height();
        self.compare_with_chain(height)?;
        self.check_missing_blocks(height)?;
        if !self.api.rules.load_state_preserves_nonces {
            return Ok(self);
        }
        // anvil never lowers a nonce: the transactions of the chain stay.
        let view = self.api.store.state_view(self.api.store.head_number())?;
        for (address, account) in &mut self.state.index.accounts {
            account.nonce = account.nonce.max(view.account(*address)?.unwrap_or_default().nonce);
        }
        Ok(self)
    }

    /// Drops the history of a state that lacks more blocks than can be mined. Refuses any other
    /// state that lacks a block with receipts.
    fn check_missing_blocks(&mut self, height: u64) -> RpcResult<()> {
        if height < self.next {
            return Ok(());
        }
        let index = &self.state.index;
        let saved_count = index.block_ranges.range(self.next..=height).count() as u64;
        let missing_count = height - self.next + 1 - saved_count;
        if missing_count > DEVELOPMENT_MINED_BLOCK_COUNT_MAX {
            self.keeps_height = true;
            self.warn_of_dropped_history(&format!(
                "{missing_count} blocks up to {height} are missing, and at most \
                 {DEVELOPMENT_MINED_BLOCK_COUNT_MAX} can be mined"
            ));
            return Ok(());
        }

        let outcomes = index.outcome_ranges.range((self.next, 0)..=(height, usize::MAX));
        for (&(number, _), _) in outcomes {
            if !index.block_ranges.contains_key(&number) {
                let reason = format!("block {number} is missing, although it has receipts");
                return Err(unloadable_history_error(&reason));
            }
        }
        Ok(())
    }

    /// Finds the blocks that will lack their states, and warns of saved transactions whose heights
    /// are taken. Blocking.
    fn compare_with_chain(&mut self, height: u64) -> RpcResult<()> {
        let head = self.api.store.head();
        let first = head.number + 1;
        let is_whole_chain = self.api.is_genesis(head.number)
            && self.state.index.block_ranges.contains_key(&head.number);
        let continues_head = is_whole_chain
            || self
                .state
                .read_header(first)
                .is_some_and(|header| header.parent_hash == head.hash());
        self.next = first;
        self.saved_ranges =
            self.state.index.ranges_without_states(first, height).filter(|_| continues_head);
        let ranges = self.saved_ranges.clone().unwrap_or_default();
        self.state.index.loaded_edits.retain(|block, _| ranges.ends_at(*block));

        let last_skipped = self.state.index.outcome_ranges.range(..(first, 0)).next_back();
        let Some((&(number, _), _)) = last_skipped else { return Ok(()) };
        let saved = self.state.read_header(number).map(|header| header.transactions_root);
        let is_stored = number >= self.api.store.first_available_block()?;
        if !is_stored
            || saved != self.api.store.header(number)?.map(|header| header.transactions_root)
        {
            self.warn_of_dropped_history(&format!(
                "the chain already has other blocks up to {}{}",
                head.number,
                self.new_chain_advice()
            ));
        }
        Ok(())
    }

    /// Returns the end of a warning: how a new chain would keep the history, if one can.
    fn new_chain_advice(&self) -> String {
        let first_saved = self.state.index.first_child_block;
        let base = first_saved.and_then(|first| first.checked_sub(1));
        let forked = self.api.fork_backend().map(|fork| fork.origin().number);
        match base.zip(forked).filter(|(base, forked)| base < forked) {
            Some((0, _)) => "; to keep it, start a new chain without --fork-url".to_owned(),
            Some((base, _)) => {
                format!("; to keep it, start a new fork with --fork-block-number {base}")
            }
            None if self.origin == StateLoadOrigin::Request
                && self.api.dev_chain.has_load_state_flag =>
            {
                "; a new chain that starts with --load-state FILE has no such conflict".to_owned()
            }
            None => String::new(),
        }
    }

    /// Advances the chain to the state dump's height and time, and never moves either backwards.
    /// Blocks that the state dump omits are empty.
    async fn advance_chain(mut self) -> RpcResult<Self> {
        let api = self.api.clone();
        let height = self.state.index.height();
        let head_time = api.store.head().timestamp;
        let now = chain_time_seconds(&api)?.max(head_time);
        let mut is_clock_moved = false;

        while self.next <= height && !self.keeps_height {
            if !self.can_load(self.next) {
                is_clock_moved |= self.mine_missing_blocks().await?;
                continue;
            }
            self.progress.begin_step("reading saved blocks");
            let (loader, batch) = run_blocking(move || {
                let batch = self.read_batch()?;
                Ok((self, batch))
            })
            .await?;
            self = loader;
            self.append(batch).await?;
        }

        let timestamp = self.state.index.timestamp();
        if timestamp > now || is_clock_moved || api.store.head().timestamp < head_time {
            self.execute(Command::Set(DevelopmentControlChange::Time(timestamp.max(now)))).await?;
        }
        Ok(self)
    }

    /// Returns the mark of a block that is still to be appended.
    fn mark_of(&self, number: u64) -> Option<LoadedAccountsLocation> {
        let (last, accounts) = match &self.saved_ranges {
            Some(ranges) => ranges.containing(number).map(|range| (range.last, range.accounts))?,
            None => (self.state.index.height(), LoadedAccountsLocation::State),
        };
        Some(if number == last { accounts } else { LoadedAccountsLocation::Missing })
    }

    /// Returns whether a block goes into a batch. A missing one is mined, unless it needs a mark.
    fn can_load(&self, number: u64) -> bool {
        self.state.index.block_ranges.contains_key(&number) || self.mark_of(number).is_some()
    }

    /// Mines the next missing blocks. Returns whether that has set the chain's clock.
    async fn mine_missing_blocks(&mut self) -> RpcResult<bool> {
        let timestamp = self.state.timestamp_from(self.next);
        let last = self.state.index.height().min(self.next + MINING_STEP_BLOCK_COUNT - 1);
        while self.next <= last && !self.can_load(self.next) {
            self.next += 1;
        }
        self.mine_up_to(self.next - 1, timestamp).await
    }

    /// Reads the next consecutive blocks, as many as fit into a log entry. Blocking.
    fn read_batch(&mut self) -> RpcResult<SavedBlockBatch> {
        let height = self.state.index.height();
        let mut batch = SavedBlockBatch::default();
        let mut parent = self.api.store.head().into_inner();
        let mut bytes = 0;
        for number in (self.next..=height).take(UNPERSISTED_BLOCK_COUNT_MAX / 2) {
            if !self.can_load(number) {
                break;
            }
            let mut block = match self.read_block(number, parent) {
                Ok(block) => block,
                Err(reason) => {
                    self.skip_remaining_blocks(&reason)?;
                    break;
                }
            };
            self.clear_unless_saved(&block.edits);
            let has_accounts = number == height && self.saved_ranges.is_none();
            if has_accounts {
                block.edits = whole_account_edits(&self.api, &self.state.index.accounts);
            }

            bytes += block_size_bytes(&block);
            let is_full = bytes > ACCOUNT_EDIT_ENTRY_TARGET_BYTES;
            if is_full && !batch.blocks.is_empty() {
                break;
            }
            let mut staged = Vec::new();
            if is_full {
                for edits in split_into_batches(take(&mut block.edits)) {
                    let id = staging_id(&edits);
                    staged.push(id);
                    batch.staging.push(Command::StageAccounts { id, edits });
                }
            }

            parent = block.header.clone();
            batch.blocks.push(LoadedBlock { block, mark: self.mark_of(number), staged });
            batch.has_accounts = has_accounts;
            if is_full || self.state.index.loaded_edits.contains_key(&number) {
                break;
            }
        }
        Ok(batch)
    }

    /// Returns a saved block, or an empty one if the state dump omits it. The error is the reason
    /// why the history ends here. Blocking.
    fn read_block(&mut self, number: u64, parent: Header) -> Result<StateDumpBlock, String> {
        if !self.state.index.block_ranges.contains_key(&number) {
            return Ok(self.empty_block(number, parent));
        }
        let read = self.state.read_block(number);
        let block = read.map_err(|error| format!("block {number} cannot be read: {error}"))?;

        // Time may go back, but no hardfork may become inactive again.
        let spec = self.api.chain_spec();
        let timestamp = block.header.timestamp;
        if timestamp < parent.timestamp && !spec.rules().allows_past_timestamps {
            let hardfork = spec.active_hardfork(&parent);
            if hardfork != spec.active_hardfork(&Header { timestamp, ..parent }) {
                let advice = self.new_chain_advice();
                return Err(format!("a block's timestamp is earlier than its parent's{advice}"));
            }
        }
        Ok(block)
    }

    fn empty_block(&self, number: u64, parent: Header) -> StateDumpBlock {
        let attributes = BlockAttributes {
            timestamp: self.state.timestamp_from(number).max(parent.timestamp),
            fee_recipient: parent.beneficiary,
            gas_limit: parent.gas_limit,
            gasless: self.api.store.settings().options_at(number).gasless,
            ..BlockAttributes::default()
        };
        // The parent's hash is set when the block is appended.
        let parent = Sealed::new_unchecked(parent, B256::ZERO);
        let header = next_block_header(&self.api.chain_spec(), &parent, &attributes);
        StateDumpBlock {
            header: Header { number, ..header },
            transactions: encode_stored_transactions(&[]).into(),
            receipts: encode_stored_receipts(&[]).into(),
            edits: Vec::new(),
        }
    }

    /// Appends a batch, or prepares to continue without it.
    async fn append(&mut self, batch: SavedBlockBatch) -> RpcResult<()> {
        let SavedBlockBatch { staging, blocks, has_accounts } = batch;
        if blocks.is_empty() {
            return Ok(());
        }
        let first = self.next;
        let roots: Vec<_> =
            blocks.iter().map(|loaded| loaded.block.header.transactions_root).collect();
        for command in staging {
            self.execute(command).await?;
        }

        let command = self.with_lease(Command::LoadBlocks(blocks));
        self.progress.begin_step("appending saved blocks");
        let outcome = self.api.development_backend()?.execute_command(command).await?;
        if outcome == Outcome::LoadLeaseNotHeld {
            return Err(lost_lease_error());
        }

        self.next = self.api.store.head_number() + 1;
        if self.next < first {
            return Err(RpcError::server(
                "the chain was rolled back while the state was being loaded: load it again",
            ));
        }
        match outcome {
            // Empty blocks would be refused for the same reason.
            Outcome::Refused(reason) if self.state.index.block_ranges.is_empty() => {
                return Err(RpcError::server(reason));
            }
            Outcome::Refused(reason) => self.skip_remaining_blocks(&reason)?,
            Outcome::LoadConflict if self.next == first => {}
            Outcome::LoadConflict => self.saved_ranges = None,
            _ => {
                self.next = first + roots.len() as u64;
                if has_accounts {
                    self.state.index.accounts.clear();
                }
                self.restore_loaded_edits().await?;
            }
        }

        for (number, root) in (first..self.next).zip(roots) {
            let stored = self.api.store.header(number)?;
            let is_lost = root != EMPTY_ROOT_HASH
                && stored.is_some_and(|header| header.transactions_root != root);
            if is_lost {
                self.warn_of_dropped_history("other clients have added blocks during the load");
            }
        }
        Ok(())
    }

    /// Writes the accounts that no block has taken, as edits of the head. If no block could be
    /// replicated with those, the accounts get a block of their own, whose number is returned.
    async fn write_remaining_accounts(&mut self) -> RpcResult<Option<u64>> {
        let accounts = take(&mut self.state.index.accounts);
        let api = self.api.clone();
        self.progress.begin_step("comparing the saved accounts with the chain");
        let (batches, needs_block) = run_blocking(move || {
            let batches = batched_account_edits(&api, accounts)?;
            let needs_block = !edits_fit_next_block(&api, &batches)?;
            Ok((batches, needs_block))
        })
        .await?;

        if needs_block {
            return self.append_block_with_accounts(&batches).await.map(Some);
        }
        for batch in batches {
            self.edit_accounts(batch).await?;
        }
        Ok(None)
    }

    /// Appends an empty block whose state has the head's edits and these, and returns its number.
    async fn append_block_with_accounts(&self, batches: &[Vec<AccountEdit>]) -> RpcResult<u64> {
        for _ in 0..STAGING_ATTEMPT_COUNT_MAX {
            let mut staged = Vec::new();
            for batch in batches {
                let mut edits = batch.clone();
                keep_forked_storage(&self.api, &mut edits);
                let id = staging_id(&edits);
                staged.push(id);
                self.execute(Command::StageAccounts { id, edits }).await?;
            }

            let parent = self.api.store.head().into_inner();
            let number = parent.number + 1;
            let block = LoadedBlock { block: self.empty_block(number, parent), mark: None, staged };
            let outcome = self.execute(Command::LoadBlocks(vec![block])).await?;
            if !matches!(outcome, Outcome::LoadConflict) {
                return Ok(number);
            }
        }
        Err(RpcError::server(
            "cannot load the accounts while other clients add blocks: stop them, and load it again",
        ))
    }

    /// Writes the edits that the saved chain had on top of the last appended block, if any.
    async fn restore_loaded_edits(&mut self) -> RpcResult<()> {
        let edits = self.state.index.loaded_edits.remove(&(self.next - 1)).unwrap_or_default();
        self.clear_unless_saved(&edits);
        for batch in split_into_batches(edits) {
            self.edit_accounts(batch).await?;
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

    /// Extends the load's range over the blocks that other clients have added before all accounts
    /// were written. Their states lack some, so a rollback to them would erase those accounts.
    async fn extend_range_to_accounts(&self, first: u64, height: u64) -> RpcResult<()> {
        let development = self.api.store.development_state();
        let ranges = &development.loaded_blocks;
        let is_in_state = ranges.ends_at(height) && ranges.has_complete_root(height);
        let last = (height..=self.api.store.head_number())
            .rfind(|block| !is_in_state && development.has_account_edits_at_block(*block))
            .unwrap_or(height);

        let interrupted =
            ranges.as_slice().iter().copied().find(|range| {
                range.last >= first && range.accounts == LoadedAccountsLocation::Missing
            });
        if let Some(interrupted) = interrupted
            && self.saved_ranges.is_none()
        {
            let range = LoadedBlockRange::with_edits(interrupted.first, last);
            self.execute(Command::MarkLoaded(range)).await?;
        }
        Ok(())
    }

    /// Mines empty blocks with one timestamp up to a height. Returns whether it mined any, in which
    /// case it has also set the chain's clock.
    async fn mine_up_to(&self, height: u64, timestamp: u64) -> RpcResult<bool> {
        let head = self.api.store.head();
        if height > head.number {
            let timestamp = timestamp.max(head.timestamp);
            self.execute(Command::Set(DevelopmentControlChange::Time(timestamp))).await?;
            self.execute(Command::Set(DevelopmentControlChange::NextTimestamp(timestamp))).await?;
            let mine = Command::Mine { blocks: height - head.number, interval: Some(0) };
            self.api.mine_with_base_values(self.execute(mine)).await?;
        }
        Ok(height > head.number)
    }

    async fn edit_accounts(&self, mut edits: Vec<AccountEdit>) -> RpcResult<()> {
        keep_forked_storage(&self.api, &mut edits);
        self.execute(Command::LoadAccounts(edits)).await.map(drop)
    }

    /// Executes a command of this load, and fails if the load has lost its lease.
    async fn execute(&self, command: Command) -> RpcResult<Outcome> {
        self.progress.begin_step("writing the saved state to the chain");
        match execute_dev_command(&self.api, self.with_lease(command)).await? {
            Outcome::LoadLeaseNotHeld => Err(lost_lease_error()),
            outcome => Ok(outcome),
        }
    }

    fn with_lease(&self, command: Command) -> Command {
        match self.lease {
            Some(load) => Command::WithLoadLease { load, command: Box::new(command) },
            None => command,
        }
    }

    fn warn_of_dropped_history(&mut self, reason: &str) {
        self.dropped_history.get_or_insert_with(|| reason.to_owned());
    }

    /// Drops the blocks that have not been appended, so that empty blocks replace them. Fails if
    /// that would lose receipts or states.
    fn skip_remaining_blocks(&mut self, reason: &str) -> RpcResult<()> {
        if !self.state.index.may_replace_blocks() {
            return Err(unloadable_history_error(reason));
        }
        self.warn_of_dropped_history(reason);
        self.state.index.block_ranges.clear();
        Ok(())
    }
}

fn unloadable_history_error(reason: &str) -> RpcError {
    RpcError::server(format!("cannot load the saved blocks: {reason}; {ACCOUNTS_ONLY_ADVICE}"))
}

/// Returns the id by which a block refers to staged accounts.
fn staging_id(edits: &[AccountEdit]) -> B256 {
    keccak256(serde_json::to_vec(edits).expect("edits always serialise"))
}

/// Runs work on a blocking thread without the timeout of a read, because its duration grows with
/// the size of the state.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> RpcResult<T> + Send + 'static,
) -> RpcResult<T> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(RpcError::internal)?
}
