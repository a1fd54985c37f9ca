//! Applies the commands of test RPC methods on a development chain: account edits, time, mining on
//! demand, snapshots and reverts.

use crate::{
    ChainView, LogEntryApplyStep, NonBlockUpdateStep, ReplaceChainStep, UnwindChainStep,
    chain_view::head_state,
    entry_apply_steps::{TxPoolUpdate, development_command_result},
    settings_log_entry,
    state_dump_restore::SavedBlockQueue,
};
use alloy_consensus::{Header, Sealed};
use alloy_primitives::{Address, U256};
use blockraft_genesis::ClusterGenesis;
use blockraft_primitives::{
    AccountEdit, ClusterVersion, DevCommandLogEntry, DevelopmentChainState, DevelopmentCommand,
    DevelopmentCommandOutcome, DevelopmentControlChange, DevelopmentControls, LoadId,
    RaftLogPosition, SettingsChange, SettingsEntryContent, SettingsLogEntry, StateReadError,
    StateReader, StoredClusterSettings, Transaction, account_edits_to_diff,
    limits::{
        DEVELOPMENT_MINED_BLOCK_COUNT_MAX, DEVELOPMENT_UNWOUND_BLOCK_BYTES_MAX,
        DEVELOPMENT_UNWOUND_BLOCK_COUNT_MAX,
    },
};
use std::sync::Arc;

fn pending_mining_count(controls: &DevelopmentControls) -> u64 {
    controls.requested.map_or(0, |requested| requested.count)
}

/// Returns the reason to refuse a development command if it would unwind below the retained
/// history, or to a block that was loaded without its state.
///
/// The command carries the leader's history window, so all members make the same decision,
/// regardless of what they have pruned.
pub fn unwind_refusal_reason(
    chain: &impl ChainView,
    command: &DevelopmentCommand,
) -> Option<String> {
    let (command, oldest) = unwrap_history_window(chain, command);
    let head = chain.head().number;
    let start = chain.genesis().header.number;
    let target_number = match command {
        DevelopmentCommand::Revert(id) => chain.development_state().snapshot(*id)?.head_block.0,
        DevelopmentCommand::Rollback { depth } => {
            head.checked_sub(*depth).filter(|target_number| *target_number >= start)?
        }
        DevelopmentCommand::RollbackTo { number } if (start..=head).contains(number) => *number,
        DevelopmentCommand::Reset | DevelopmentCommand::ResetChain => start,
        _ => return None,
    };
    // A snapshot among loaded blocks was taken before their accounts arrived.
    let undoes_load = matches!(command, DevelopmentCommand::Revert(_))
        && chain.settings().cluster_version() >= ClusterVersion::V8;
    if target_number < head
        && !undoes_load
        && let Some(loaded) =
            chain.development_state().loaded_blocks.lacking_state_of(target_number)
    {
        return Some(format!(
            "the state of block {target_number} is not available: blocks {} to {} were loaded \
             from a saved state, which has only the accounts of the last one",
            loaded.first, loaded.last
        ));
    }
    (target_number < oldest).then(|| {
        format!(
            "block {target_number} is too far back: the retained history begins at block {oldest}. \
             For a new chain, start with a new --datadir; with --block-time 0, no empty blocks \
             push older ones out of the history"
        )
    })
}

/// Strips the history window from a development chain's command, and returns the inner command with
/// the oldest block that it may unwind to.
fn unwrap_history_window<'a>(
    chain: &impl ChainView,
    mut command: &'a DevelopmentCommand,
) -> (&'a DevelopmentCommand, u64) {
    let head = chain.head().number;
    let deepest = head.saturating_sub(DEVELOPMENT_UNWOUND_BLOCK_COUNT_MAX);
    let mut oldest_target = deepest.max(chain.development_state().oldest_unwindable_block);
    while let DevelopmentCommand::WithHistory { blocks, oldest, command: inner } = command {
        oldest_target = oldest_target.max(*oldest).max(head.saturating_sub(*blocks));
        command = inner;
    }
    (command, oldest_target)
}

/// The state machine steps that apply a `Development` log entry, which holds a test RPC command.
pub(crate) enum DevCommandApplySteps {
    /// The log entry is applied in one atomic step.
    Single(LogEntryApplyStep),
    /// Each block of a development chain's state dump is appended in a step of its own, once its
    /// parent is the head.
    RestoreSavedBlocks(SavedBlockQueue),
}

/// Decides the state machine steps that apply a `Development` log entry, which holds a test RPC
/// command.
pub(crate) fn development_entry_steps(
    chain: &impl ChainView,
    position: RaftLogPosition,
    entry: DevCommandLogEntry,
) -> Result<DevCommandApplySteps, StateReadError> {
    let DevCommandLogEntry { now_ms, command } = entry;
    let (_, oldest_unwindable_block) = unwrap_history_window(chain, &command);
    let head = chain.head();
    let mut state_before = chain.development_state();
    if !state_before.stores_parts && chain.settings().cluster_version() >= ClusterVersion::V8 {
        Arc::make_mut(&mut state_before).stores_parts = true;
    }

    let context = DevelopmentCommandContext {
        chain,
        position,
        now_ms,
        oldest_unwindable_block,
        head,
        state_before,
    };
    let refusal = if chain.settings().logged_kind().is_development {
        unwind_refusal_reason(chain, &command)
    } else {
        Some(
            "this is not a development chain, so test methods (such as anvil_* and evm_*) are not \
             available"
                .to_owned(),
        )
    };
    match refusal {
        Some(reason) => Ok(DevCommandApplySteps::Single(context.refuse(reason))),
        None => context.steps_for_command(command),
    }
}

/// The chain, log position and time with which a development command is applied.
struct DevelopmentCommandContext<'a, C> {
    chain: &'a C,
    position: RaftLogPosition,
    /// The leader's clock, in milliseconds since 1970.
    now_ms: u64,
    /// The oldest block that the chain may be unwound to.
    oldest_unwindable_block: u64,
    head: Arc<Sealed<Header>>,
    state_before: Arc<DevelopmentChainState>,
}

/// The source of account edits.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EditOrigin {
    TestMethod,
    SavedState,
}

impl<C: ChainView> DevelopmentCommandContext<'_, C> {
    fn steps_for_command(
        &self,
        command: DevelopmentCommand,
    ) -> Result<DevCommandApplySteps, StateReadError> {
        use DevelopmentCommand as Command;
        let Self { chain, position, now_ms, ref head, ref state_before, .. } = *self;
        let index = position.index;
        let start = chain.genesis().header.number;
        let step = match command {
            Command::WithHistory { command, .. } => return self.steps_for_command(*command),
            Command::Restore(blocks) => {
                let blocks = SavedBlockQueue::for_restore(blocks);
                return Ok(DevCommandApplySteps::RestoreSavedBlocks(blocks));
            }
            Command::LoadBlocks(blocks) => match SavedBlockQueue::for_load(chain, index, blocks) {
                Some(blocks) => return Ok(DevCommandApplySteps::RestoreSavedBlocks(blocks)),
                None => {
                    let outcome = DevelopmentCommandOutcome::LoadConflict;
                    NonBlockUpdateStep::for_development_command(position, outcome).into()
                }
            },
            Command::BeginLoad => {
                self.successful_update(state_before.after_load_begins(index, position.term)).into()
            }
            Command::StageAccounts { id, edits } => {
                self.successful_update(state_before.with_staged_accounts(index, id, edits)).into()
            }
            Command::EndLoad if state_before.load_lease.is_some() => self.lease_not_held(),
            Command::AcquireLoadLease(load) => self.acquire_load_lease(load),
            Command::RenewLoadLease(load)
            | Command::WithLoadLease { load, .. }
            | Command::ReleaseLoadLease(load)
                if !state_before.is_leased_to(load) =>
            {
                self.lease_not_held()
            }
            Command::RenewLoadLease(load) => {
                self.successful_update(state_before.with_load_lease(position, load)).into()
            }
            Command::WithLoadLease { command, .. } => return self.steps_for_command(*command),
            Command::EndLoad | Command::ReleaseLoadLease(_) => self.end_load(),
            Command::ExpireLoadLease { renewal_index } => self.expire_load_lease(renewal_index),
            Command::Edit(edits) => self.edit_accounts(&edits, EditOrigin::TestMethod)?,
            Command::LoadAccounts(edits) => self.edit_accounts(&edits, EditOrigin::SavedState)?,
            Command::TopUp { address, balance } => self.top_up(address, balance)?,
            Command::Set(control) => {
                let rules = chain.settings().spec().rules();
                match state_before.controls.with_change(&control, head, now_ms, rules) {
                    Ok(controls) => {
                        self.successful_update(state_before.with_controls(index, controls)).into()
                    }
                    Err(error) => self.refuse(error.to_string()),
                }
            }
            Command::Mine { blocks, interval } => self.request_mining(blocks, interval),
            Command::Snapshot => self.take_snapshot(),
            Command::Revert(id) => self.revert_to_snapshot(id)?,
            Command::Rollback { depth } => self.rollback(depth)?,
            Command::RollbackTo { number } => match head.number.checked_sub(number) {
                Some(depth) => self.rollback(depth)?,
                None => self.refuse("not allowed to rewind to a future block"),
            },
            Command::Reset => {
                self.unwind_to(start, state_before.after_reset(index, now_ms), Vec::new())?
            }
            Command::ResetChain => self.unwind_to(
                start,
                state_before.after_reset_keeping_controls(index, now_ms),
                Vec::new(),
            )?,
            Command::MarkStart => self
                .successful_update(state_before.with_initial_controls_recorded(index, now_ms))
                .into(),
            Command::MarkLoaded(range) => {
                self.successful_update(state_before.with_loaded_blocks(index, range)).into()
            }
            Command::SetChainId(chain_id) => self.set_chain_id(chain_id),
            Command::Restart(genesis) => self.replace_chain(&genesis),
            Command::DropTransaction(hash) => {
                self.update_pool(TxPoolUpdate::Drop { hash: Some(hash), sender: None })
            }
            Command::DropTransactions(sender) => {
                self.update_pool(TxPoolUpdate::Drop { hash: None, sender })
            }
        };
        Ok(DevCommandApplySteps::Single(step))
    }

    fn update_with_outcome(
        &self,
        after: DevelopmentChainState,
        outcome: DevelopmentCommandOutcome,
    ) -> NonBlockUpdateStep {
        NonBlockUpdateStep {
            development: Some(after),
            ..NonBlockUpdateStep::for_development_command(self.position, outcome)
        }
    }

    fn successful_update(&self, after: DevelopmentChainState) -> NonBlockUpdateStep {
        self.update_with_outcome(after, DevelopmentCommandOutcome::Done)
    }

    fn refuse(&self, reason: impl Into<String>) -> LogEntryApplyStep {
        NonBlockUpdateStep::for_development_command(
            self.position,
            DevelopmentCommandOutcome::Refused(reason.into()),
        )
        .into()
    }

    fn lease_not_held(&self) -> LogEntryApplyStep {
        let outcome = DevelopmentCommandOutcome::LoadLeaseNotHeld;
        NonBlockUpdateStep::for_development_command(self.position, outcome).into()
    }

    fn acquire_load_lease(&self, load: LoadId) -> LogEntryApplyStep {
        if self.state_before.load_lease.is_some_and(|lease| lease.owner != load) {
            return self.lease_not_held();
        }
        let paused = self.state_before.after_load_begins(self.position.index, self.position.term);
        self.successful_update(paused.with_load_lease(self.position, load)).into()
    }

    fn expire_load_lease(&self, renewal_index: u64) -> LogEntryApplyStep {
        match self.state_before.load_lease {
            Some(lease) if lease.renewal_index == renewal_index => self.end_load(),
            _ => self.refuse("the lease of the load was renewed, or has already ended"),
        }
    }

    fn end_load(&self) -> LogEntryApplyStep {
        self.successful_update(self.state_before.after_load_ends(self.position.index)).into()
    }

    /// Changes the pool, and records the entry's index so that blocks which were built earlier are
    /// rejected.
    fn update_pool(&self, pool_update: TxPoolUpdate) -> LogEntryApplyStep {
        let after = self
            .state_before
            .with_controls(self.position.index, self.state_before.controls.clone());
        NonBlockUpdateStep { pool_update, ..self.successful_update(after) }.into()
    }

    fn edit_accounts(
        &self,
        edits: &[AccountEdit],
        origin: EditOrigin,
    ) -> Result<LogEntryApplyStep, StateReadError> {
        let diff = account_edits_to_diff(&head_state(self.chain)?, edits)?;
        let index = self.position.index;
        let is_loaded = origin == EditOrigin::SavedState;
        let after =
            self.state_before.with_account_edits(index, self.head.number, &diff, is_loaded)?;
        Ok(NonBlockUpdateStep {
            pool_update: TxPoolUpdate::ApplyAccountEdits(diff),
            ..self.successful_update(after)
        }
        .into())
    }

    fn top_up(&self, address: Address, balance: U256) -> Result<LogEntryApplyStep, StateReadError> {
        let current = head_state(self.chain)?.account(address)?.unwrap_or_default().balance;
        let balance = Some(balance.max(current));
        let edit = AccountEdit { address, balance, ..AccountEdit::default() };
        self.edit_accounts(&[edit], EditOrigin::TestMethod)
    }

    fn request_mining(&self, blocks: u64, interval: Option<u64>) -> LogEntryApplyStep {
        let controls = self.state_before.controls.with_requested_blocks(blocks, interval);
        let count = pending_mining_count(&controls);
        if count > DEVELOPMENT_MINED_BLOCK_COUNT_MAX {
            return self.refuse(format!(
                "cannot mine {count} blocks: at most {DEVELOPMENT_MINED_BLOCK_COUNT_MAX} can be \
                 requested at once"
            ));
        }
        let after = self.state_before.with_controls(self.position.index, controls);
        self.update_with_outcome(
            after,
            DevelopmentCommandOutcome::Mining { until: self.head.number + count },
        )
        .into()
    }

    fn take_snapshot(&self) -> LogEntryApplyStep {
        let pooled = self.chain.pool().transactions().cloned().collect();
        let block = (self.head.number, self.head.hash());
        let (after, id) =
            self.state_before.take_snapshot(self.position.index, self.now_ms, block, pooled);
        self.update_with_outcome(after, DevelopmentCommandOutcome::Snapshot(id)).into()
    }

    fn revert_to_snapshot(&self, id: u64) -> Result<LogEntryApplyStep, StateReadError> {
        let Some(snapshot) = self.state_before.snapshot(id) else {
            return Ok(NonBlockUpdateStep::for_development_command(
                self.position,
                DevelopmentCommandOutcome::NoSnapshot,
            )
            .into());
        };
        let index = self.position.index;
        let rules = self.chain.settings().spec().rules();
        let after = self.state_before.after_revert(index, self.now_ms, id, snapshot, rules);
        self.unwind_to(snapshot.head_block.0, after, snapshot.pool_transactions()?)
    }

    fn rollback(&self, depth: u64) -> Result<LogEntryApplyStep, StateReadError> {
        let count = self.head.number - self.chain.genesis().header.number;
        if depth > count {
            let reason = format!("cannot roll back {depth} blocks: the chain has only {count}");
            return Ok(self.refuse(reason));
        }
        let target_number = self.head.number - depth;
        let rules = self.chain.settings().spec().rules();
        let mut after = self.state_before.after_unwind(self.position.index, target_number);
        if let Some(target) =
            self.chain.header(target_number)?.filter(|_| rules.clock_follows_head_timestamp)
        {
            let time = DevelopmentControlChange::Time(target.timestamp);
            let controls = after.controls.with_change(&time, &target, self.now_ms, rules);
            after.controls = controls.expect("the clock can always be set");
        }
        self.unwind_to(target_number, after, Vec::new())
    }

    /// Returns the step that unwinds to block `to`, and replaces the development state and the
    /// pool.
    fn unwind_to(
        &self,
        target_number: u64,
        mut after: DevelopmentChainState,
        pooled: Vec<Transaction>,
    ) -> Result<LogEntryApplyStep, StateReadError> {
        let Some(target) = self.chain.header(target_number)? else {
            return Ok(self.refuse(format!("the chain has no block {target_number}")));
        };
        if self.state_before.load_lease.is_some() {
            // The unwind may remove a part of the load, which must then not report success.
            after = after.after_load_ends(self.position.index);
        }
        after.oldest_unwindable_block = self.oldest_unwindable_block;
        after.load_head_edits(target_number)?;
        // Only notifications need the blocks.
        let bytes_max = DEVELOPMENT_UNWOUND_BLOCK_BYTES_MAX;
        let mut unwind = UnwindChainStep::new(self.chain, self.position, target, bytes_max)?;
        unwind.restored_state = Some((after, pooled));
        unwind.result =
            Some(development_command_result(self.position, DevelopmentCommandOutcome::Done));
        Ok(LogEntryApplyStep::Unwind(Box::new(unwind)))
    }

    fn set_chain_id(&self, chain_id: u64) -> LogEntryApplyStep {
        let change = SettingsChange { chain_id: Some(chain_id), ..SettingsChange::default() };
        let after = self.chain.settings().stored_form().index;
        let entry = SettingsLogEntry { after, content: SettingsEntryContent::Change(change) };
        let result = development_command_result(self.position, DevelopmentCommandOutcome::Done);
        NonBlockUpdateStep {
            result,
            ..settings_log_entry::settings_entry_step(self.chain, self.position, entry)
        }
        .into()
    }

    fn replace_chain(&self, genesis: &str) -> LogEntryApplyStep {
        let genesis = match ClusterGenesis::from_stored_json(genesis.as_bytes()) {
            Ok(genesis) => genesis,
            Err(error) => return self.refuse(error.to_string()),
        };
        let index = self.position.index;
        let before = self.chain.settings();
        let mut settings = StoredClusterSettings {
            version: before.cluster_version(),
            instance_id: before.stored_form().instance_id,
            index,
            ..StoredClusterSettings::default()
        };
        settings.set_genesis_options(genesis.replicated_options());
        // No test method resets the operator's allowlists and keys.
        settings.allowlists = before.stored_form().allowlists.clone();
        settings.key_table = before.stored_form().key_table.clone();
        settings.leaderships = before.stored_form().leaderships.clone();
        let after = self.state_before.after_new_genesis(index, self.now_ms, &genesis.header);
        let initial_update = NonBlockUpdateStep {
            settings: Some(Arc::new(settings)),
            ..self.successful_update(after)
        };
        LogEntryApplyStep::ReplaceChain(Box::new(ReplaceChainStep { genesis, initial_update }))
    }
}
