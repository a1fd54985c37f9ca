//! Applies the commands of test RPC methods on a development chain: account edits, time, mining on
//! demand, snapshots and reverts.

use crate::{
    ChainView, Restart, Step, Unwind, Update, settings,
    step::{PoolUpdate, command_result},
    view::head_state,
};
use alloy_consensus::{Header, Sealed};
use blockraft_primitives::{
    AccountEdit, ClusterGenesis, Control, Controls, Development, DevelopmentCommand,
    DevelopmentEntry, DevelopmentOutcome, LogPosition, RestoredBlock, SettingsChange,
    SettingsContent, SettingsEntry, SettingsRecord, StateError, Transaction, changes_of,
    limits::{DEVELOPMENT_MINED_BLOCK_COUNT_MAX, DEVELOPMENT_UNWOUND_BLOCK_COUNT_MAX},
};
use std::sync::Arc;

/// The chain head and the pending mining request of a development chain, read at one log index.
#[derive(Debug)]
pub struct Tip {
    /// The header of the head block.
    pub header: Arc<Sealed<Header>>,
    /// The number of blocks that clients have requested to be mined immediately.
    pub requested_blocks: u64,
    /// The log index of the last command of a test method. It increases even if the head returns to
    /// the same block.
    pub command_index: u64,
}

impl Tip {
    /// Reads the tip of a chain.
    pub fn of(chain: &impl ChainView) -> Self {
        // Without the lock, the old count could be paired with the new head, and one block too many
        // would be mined.
        let _pool = chain.settings().is_for_development().then(|| chain.pool());
        let development = chain.development();
        let requested_blocks = requested_blocks(&development.controls);
        Self { header: chain.head(), requested_blocks, command_index: development.index }
    }
}

fn requested_blocks(controls: &Controls) -> u64 {
    controls.requested.map_or(0, |requested| requested.count)
}

/// Returns the reason to refuse a development command if it would unwind below the retained
/// history.
///
/// The command carries the leader's history window, so all members make the same decision,
/// regardless of what they have pruned.
pub fn unwind_refusal(chain: &impl ChainView, command: &DevelopmentCommand) -> Option<String> {
    let (command, oldest) = without_history(chain, command);
    let head = chain.head().number;
    let start = chain.genesis().header.number;
    let target_number = match command {
        DevelopmentCommand::Revert(id) => chain.development().moment(*id)?.block.0,
        DevelopmentCommand::Rollback { depth } => {
            head.checked_sub(*depth).filter(|target_number| *target_number >= start)?
        }
        DevelopmentCommand::Reset | DevelopmentCommand::ResetChain => start,
        _ => return None,
    };
    (target_number < oldest).then(|| {
        format!("block {target_number} is too far back: the history begins at block {oldest}")
    })
}

/// Unwraps a command, and returns it with the oldest block that it may unwind to.
fn without_history<'a>(
    chain: &impl ChainView,
    mut command: &'a DevelopmentCommand,
) -> (&'a DevelopmentCommand, u64) {
    let head = chain.head().number;
    let deepest = head.saturating_sub(DEVELOPMENT_UNWOUND_BLOCK_COUNT_MAX);
    let mut oldest_target = deepest.max(chain.development().oldest_block);
    while let DevelopmentCommand::WithHistory { blocks, oldest, command: inner } = command {
        oldest_target = oldest_target.max(*oldest).max(head.saturating_sub(*blocks));
        command = inner;
    }
    (command, oldest_target)
}

/// The steps of a `Development` entry.
pub(crate) enum CommandSteps {
    /// The entry is applied in one step.
    Single(Step),
    /// Each block of a saved state becomes a step once its parent is the head.
    Restore(Vec<RestoredBlock>),
}

/// Decides the steps of a `Development` entry.
pub(crate) fn steps(
    chain: &impl ChainView,
    position: LogPosition,
    entry: DevelopmentEntry,
) -> Result<CommandSteps, StateError> {
    let DevelopmentEntry { now_ms, command } = entry;
    let (_, oldest_target) = without_history(chain, &command);
    let head = chain.head();
    let before = chain.development();
    let context = Context { chain, position, now_ms, oldest_target, head, before };
    let refusal = if chain.settings().is_for_development() {
        unwind_refusal(chain, &command)
    } else {
        Some("this chain is not for development".to_owned())
    };
    match refusal {
        Some(reason) => Ok(CommandSteps::Single(context.refuse(reason))),
        None => context.steps(command),
    }
}

/// The chain, log position and time with which a development command is applied.
struct Context<'a, C> {
    chain: &'a C,
    position: LogPosition,
    /// The leader's clock, in milliseconds since 1970.
    now_ms: u64,
    /// The oldest block that the chain may be unwound to.
    oldest_target: u64,
    head: Arc<Sealed<Header>>,
    before: Arc<Development>,
}

impl<C: ChainView> Context<'_, C> {
    fn steps(&self, command: DevelopmentCommand) -> Result<CommandSteps, StateError> {
        use DevelopmentCommand as Command;
        let Self { chain, position, now_ms, ref head, ref before, .. } = *self;
        let index = position.index;
        let start = chain.genesis().header.number;
        let step = match command {
            Command::WithHistory { command, .. } => return self.steps(*command),
            Command::Restore(blocks) => return Ok(CommandSteps::Restore(blocks)),
            Command::Edit(edits) => self.edit(&edits)?,
            Command::Set(control) => {
                let rules = chain.settings().spec().rules();
                match before.controls.with(&control, head, now_ms, rules) {
                    Ok(controls) => self.done(before.with_controls(index, controls)).into(),
                    Err(error) => self.refuse(error.to_string()),
                }
            }
            Command::Mine { blocks, interval } => self.mine(blocks, interval),
            Command::Snapshot => self.snapshot(),
            Command::Revert(id) => self.revert(id)?,
            Command::Rollback { depth } => self.rollback(depth)?,
            Command::Reset => self.unwind(start, before.after_reset(index, now_ms), Vec::new())?,
            Command::ResetChain => {
                self.unwind(start, before.after_chain_reset(index, now_ms), Vec::new())?
            }
            Command::MarkStart => self.done(before.with_start(index, now_ms)).into(),
            Command::SetChainId(chain_id) => self.set_chain_id(chain_id),
            Command::Restart(genesis) => self.restart(&genesis),
            Command::DropTransaction(hash) => {
                self.update_pool(PoolUpdate::Drop { hash: Some(hash), sender: None })
            }
            Command::DropTransactions(sender) => {
                self.update_pool(PoolUpdate::Drop { hash: None, sender })
            }
        };
        Ok(CommandSteps::Single(step))
    }

    fn update(&self, after: Development, outcome: DevelopmentOutcome) -> Update {
        Update { development: Some(after), ..Update::command(self.position, outcome) }
    }

    fn done(&self, after: Development) -> Update {
        self.update(after, DevelopmentOutcome::Done)
    }

    fn refuse(&self, reason: impl Into<String>) -> Step {
        Update::command(self.position, DevelopmentOutcome::Refused(reason.into())).into()
    }

    /// Changes the pool, and records the entry's index so that blocks which were built earlier are
    /// rejected.
    fn update_pool(&self, pool: PoolUpdate) -> Step {
        let after = self.before.with_controls(self.position.index, self.before.controls.clone());
        Update { pool, ..self.done(after) }.into()
    }

    fn edit(&self, edits: &[AccountEdit]) -> Result<Step, StateError> {
        let diff = changes_of(&head_state(self.chain)?, edits)?;
        let after = self.before.with_edits(self.position.index, self.head.number, &diff);
        Ok(Update { pool: PoolUpdate::Edit(diff), ..self.done(after) }.into())
    }

    fn mine(&self, blocks: u64, interval: Option<u64>) -> Step {
        let controls = self.before.controls.with_requested_blocks(blocks, interval);
        let count = requested_blocks(&controls);
        if count > DEVELOPMENT_MINED_BLOCK_COUNT_MAX {
            return self.refuse(format!(
                "{count} blocks are more than {DEVELOPMENT_MINED_BLOCK_COUNT_MAX}, which can be asked for at once"
            ));
        }
        let after = self.before.with_controls(self.position.index, controls);
        self.update(after, DevelopmentOutcome::Mining { until: self.head.number + count }).into()
    }

    fn snapshot(&self) -> Step {
        let pooled = self.chain.pool().transactions().cloned().collect();
        let block = (self.head.number, self.head.hash());
        let (after, id) = self.before.remember(self.position.index, self.now_ms, block, pooled);
        self.update(after, DevelopmentOutcome::Snapshot(id)).into()
    }

    fn revert(&self, id: u64) -> Result<Step, StateError> {
        let Some(snapshot) = self.before.moment(id) else {
            return Ok(Update::command(self.position, DevelopmentOutcome::NoSnapshot).into());
        };
        let index = self.position.index;
        let rules = self.chain.settings().spec().rules();
        let after = self.before.after_revert(index, self.now_ms, id, snapshot, rules);
        self.unwind(snapshot.block.0, after, snapshot.transactions.clone())
    }

    fn rollback(&self, depth: u64) -> Result<Step, StateError> {
        let count = self.head.number - self.chain.genesis().header.number;
        if depth > count {
            let reason = format!("the chain has {count} blocks, not {depth}, to take back");
            return Ok(self.refuse(reason));
        }
        let target_number = self.head.number - depth;
        let rules = self.chain.settings().spec().rules();
        let mut after = self.before.after_unwind(self.position.index, target_number);
        if let Some(target) = self.chain.header(target_number)?.filter(|_| rules.clock_follows_head)
        {
            let time = Control::Time(target.timestamp);
            let controls = after.controls.with(&time, &target, self.now_ms, rules);
            after.controls = controls.expect("the clock can always be set");
        }
        self.unwind(target_number, after, Vec::new())
    }

    /// Returns the step that unwinds to block `to`, and replaces the development state and the
    /// pool.
    fn unwind(
        &self,
        target_number: u64,
        mut after: Development,
        pooled: Vec<Transaction>,
    ) -> Result<Step, StateError> {
        let Some(target) = self.chain.header(target_number)? else {
            return Ok(self.refuse(format!("the chain has no block {target_number}")));
        };
        after.oldest_block = self.oldest_target;
        let mut unwind = Unwind::new(self.chain, self.position, target)?;
        unwind.restored = Some((after, pooled));
        unwind.result = Some(command_result(self.position, DevelopmentOutcome::Done));
        Ok(Step::Unwind(Box::new(unwind)))
    }

    fn set_chain_id(&self, chain_id: u64) -> Step {
        let change = SettingsChange { chain_id: Some(chain_id), ..SettingsChange::default() };
        let after = self.chain.settings().record().index;
        let entry = SettingsEntry { after, content: SettingsContent::Change(change) };
        let result = command_result(self.position, DevelopmentOutcome::Done);
        Update { result, ..settings::step(self.chain, self.position, entry) }.into()
    }

    fn restart(&self, genesis: &str) -> Step {
        let genesis = match ClusterGenesis::from_stored_json(genesis.as_bytes()) {
            Ok(genesis) => genesis,
            Err(error) => return self.refuse(error.to_string()),
        };
        let index = self.position.index;
        let before = self.chain.settings();
        let mut settings =
            SettingsRecord { version: before.version(), index, ..SettingsRecord::default() };
        settings.set_genesis(genesis.agreed_options());
        // No test method resets the operator's allowlists.
        settings.allowlists = before.record().allowlists.clone();
        settings.leaderships = before.record().leaderships.clone();
        let after = self.before.after_restart(index, self.now_ms, &genesis.header);
        let update = Update { settings: Some(Arc::new(settings)), ..self.done(after) };
        Step::Restart(Box::new(Restart { genesis, update }))
    }
}
