//! Applies the commands of test methods: account edits, time, blocks on demand, snapshots and reverts.

mod restore;

use super::{Chain, unwind::Destination};
use crate::error::NodeError;
use alloy_consensus::{Header, Sealed};
use blockraft_execution::BlockAttributes;
use blockraft_primitives::{
    AppliedPosition, Control, Controls, Development, DevelopmentCommand, DevelopmentEntry,
    DevelopmentOutcome, DevelopmentReply, PoolChange, SettingsChange, SettingsContent,
    SettingsEntry, StateDiff, Transaction, changes_of,
    limits::{DEVELOPMENT_MINED_BLOCK_COUNT_MAX, DEVELOPMENT_UNWOUND_BLOCK_COUNT_MAX},
};
use blockraft_storage::AppliedStep;
use std::sync::Arc;

/// A consistent view of the chain's head and development state as of one log entry.
#[derive(Debug)]
pub(crate) struct Tip {
    pub(crate) header: Sealed<Header>,
    /// Number of blocks that clients have requested to be mined immediately.
    pub(crate) owed: u64,
    /// Log index of the last development command. It increases even if the head returns to the same block.
    pub(crate) turn: u64,
}

impl Chain {
    /// Returns the head together with the pending mining requests.
    pub(crate) fn tip(&self) -> Tip {
        // An entry changes all three under the pool's lock. The old count on the new head would make one block too many.
        let _pool = self.store.settings().is_for_development().then(|| self.pool.read());
        let development = self.store.development();
        let owed = development.controls.owed.map_or(0, |owed| owed.count);
        Tip { header: self.store.head(), owed, turn: development.index }
    }

    /// Returns the next block's base fee if transactions offering less are rejected immediately, as on a development chain.
    pub(crate) fn least_fee(&self) -> Option<u64> {
        let (settings, head) = (self.store.settings(), self.store.head());
        if !settings.spec().rules().is_development {
            return None;
        }
        let next = self.store.development().controls.next.base_fee;
        let mut attributes =
            BlockAttributes { timestamp: head.timestamp, base_fee: next, ..Default::default() };
        attributes.gasless = settings.at(head.number + 1).gasless;
        blockraft_execution::next_header(settings.spec(), &head, &attributes).base_fee_per_gas
    }

    pub(super) fn apply_development(
        &self,
        applied: AppliedPosition,
        index: u64,
        entry: DevelopmentEntry,
    ) -> Result<DevelopmentReply, NodeError> {
        let outcome = if !self.store.settings().is_for_development() {
            self.refuse(applied, "this chain is not for development")
        } else if let Some(reason) = self.too_far_back(&entry.command, 0) {
            self.refuse(applied, reason)
        } else {
            self.develop(applied, index, entry, 0)?
        };
        Ok(DevelopmentReply { index, outcome })
    }

    /// Returns the refusal of a command that unwinds below `oldest`, or below the history that the command carries.
    ///
    /// It reads replicated values only, so all members decide alike whatever they have pruned.
    pub(crate) fn too_far_back(&self, command: &DevelopmentCommand, oldest: u64) -> Option<String> {
        let (head, start) = (self.store.head_number(), self.store.genesis().header.number);
        let to = match command {
            DevelopmentCommand::WithHistory { blocks, oldest, command } => {
                return self.too_far_back(command, head.saturating_sub(*blocks).max(*oldest));
            }
            DevelopmentCommand::Revert(id) => self.store.development().moment(*id)?.block.0,
            DevelopmentCommand::Rollback { depth } => {
                head.checked_sub(*depth).filter(|to| *to >= start)?
            }
            DevelopmentCommand::Reset | DevelopmentCommand::ResetChain => start,
            _ => return None,
        };
        let oldest = self.oldest_target(oldest);
        (to < oldest)
            .then(|| format!("block {to} is too far back: the history begins at block {oldest}"))
    }

    /// The oldest block that the chain may unwind to, if the leader's history begins at `oldest`.
    fn oldest_target(&self, oldest: u64) -> u64 {
        let deepest = self.store.head_number().saturating_sub(DEVELOPMENT_UNWOUND_BLOCK_COUNT_MAX);
        oldest.max(deepest).max(self.store.development().oldest_block)
    }

    /// Applies a command. `oldest` is the oldest block whose state the leader has, by the entry.
    fn develop(
        &self,
        applied: AppliedPosition,
        index: u64,
        DevelopmentEntry { now_ms, command }: DevelopmentEntry,
        oldest: u64,
    ) -> Result<DevelopmentOutcome, NodeError> {
        let (head, before) = (self.store.head(), self.store.development());
        let rules = self.store.settings().spec().rules();
        let start = self.store.genesis().header.number;
        let control = |controls: Controls| {
            self.move_to(applied.clone(), before.with_controls(index, controls), Vec::new());
        };
        let go_back = |to, mut after: Development, transactions: &[Transaction]| {
            after.oldest_block = self.oldest_target(oldest);
            self.go_back(applied.clone(), index, to, after, transactions)
        };
        match command {
            DevelopmentCommand::WithHistory { blocks, oldest, command } => {
                let oldest = oldest.max(head.number.saturating_sub(blocks));
                let entry = DevelopmentEntry { now_ms, command: *command };
                return self.develop(applied, index, entry, oldest);
            }
            DevelopmentCommand::Edit(edits) => {
                let mut pool = self.pool.write();
                let diff = changes_of(&self.store.view(head.number)?.for_edits(), &edits)?;
                let changes = pool.apply_diff(index, &diff);
                self.store.apply(AppliedStep {
                    pool: changes,
                    development: Some(Arc::new(before.with_edits(index, head.number, &diff))),
                    ..AppliedStep::blank(applied)
                });
            }
            DevelopmentCommand::Set(change) => {
                match before.controls.with(&change, &head, now_ms, rules) {
                    Ok(controls) => control(controls),
                    Err(reason) => return Ok(self.refuse(applied, reason)),
                }
            }
            DevelopmentCommand::Mine { blocks, interval } => {
                let controls = before.controls.with_owed_blocks(blocks, interval);
                let owed = controls.owed.map_or(0, |owed| owed.count);
                if owed > DEVELOPMENT_MINED_BLOCK_COUNT_MAX {
                    let reason = format!(
                        "{owed} blocks are more than {DEVELOPMENT_MINED_BLOCK_COUNT_MAX}, which can be asked for at once"
                    );
                    return Ok(self.refuse(applied, reason));
                }
                control(controls);
                return Ok(DevelopmentOutcome::Mining { until: head.number + owed });
            }
            DevelopmentCommand::Snapshot => {
                let pooled = self.pool.read().transactions().cloned().collect();
                let block = (head.number, head.hash());
                let (after, id) = before.remember(index, now_ms, block, pooled);
                self.move_to(applied, after, Vec::new());
                return Ok(DevelopmentOutcome::Snapshot(id));
            }
            DevelopmentCommand::Revert(id) => {
                let Some(moment) = before.moment(id).cloned() else {
                    self.apply_blank(applied);
                    return Ok(DevelopmentOutcome::NoSnapshot);
                };
                let after = before.after_revert(index, now_ms, (id, &moment), rules);
                return go_back(moment.block.0, after, &moment.transactions);
            }
            DevelopmentCommand::Rollback { depth } => {
                let Some(to) = head.number.checked_sub(depth).filter(|to| *to >= start) else {
                    let count = head.number - start;
                    let reason = format!("the chain has {count} blocks, not {depth}, to take back");
                    return Ok(self.refuse(applied, reason));
                };
                let mut after = before.after_unwind(index, to);
                if let Some(target) = self.store.header(to)?.filter(|_| rules.clock_follows_head) {
                    let time = Control::Time(target.timestamp);
                    let controls = after.controls.with(&time, &target, now_ms, rules);
                    after.controls = controls.expect("the clock can always be set");
                }
                return go_back(to, after, &[]);
            }
            DevelopmentCommand::Reset => {
                return go_back(start, before.after_reset(index, now_ms), &[]);
            }
            DevelopmentCommand::ResetChain => {
                return go_back(start, before.after_chain_reset(index, now_ms), &[]);
            }
            DevelopmentCommand::MarkStart => {
                self.move_to(applied, before.with_start(index, now_ms), Vec::new());
            }
            DevelopmentCommand::SetChainId(chain_id) => {
                let change = SettingsChange { chain_id: Some(chain_id), ..Default::default() };
                let after = self.store.settings().record().index;
                let entry = SettingsEntry { after, content: SettingsContent::Change(change) };
                self.apply_settings(applied, index, &entry);
            }
            DevelopmentCommand::Restore(blocks) => {
                let refusal = self.restore_blocks(index, blocks)?;
                control(before.controls.clone());
                return Ok(refusal.map_or(DevelopmentOutcome::Done, DevelopmentOutcome::Refused));
            }
            DevelopmentCommand::Restart(genesis) => {
                if let Some(reason) = self.restart(applied.clone(), (index, now_ms), &genesis)? {
                    return Ok(self.refuse(applied, reason));
                }
            }
            DevelopmentCommand::DropTransaction(hash) => {
                return Ok(self.drop_transactions(applied, index, |tx| *tx.tx_hash() == hash));
            }
            DevelopmentCommand::DropTransactions(sender) => {
                let is_wanted =
                    |tx: &Transaction| sender.is_none_or(|sender| tx.signer() == sender);
                return Ok(self.drop_transactions(applied, index, is_wanted));
            }
        }
        Ok(DevelopmentOutcome::Done)
    }

    /// Stores a new development state under the pool lock, so that a block sees the pool and overrides of the same log index.
    fn move_to(&self, applied: AppliedPosition, development: Development, pool: Vec<PoolChange>) {
        let _pool = self.pool.write();
        let development = Some(Arc::new(development));
        self.store.apply(AppliedStep { pool, development, ..AppliedStep::blank(applied) });
    }

    fn refuse(&self, applied: AppliedPosition, reason: impl Into<String>) -> DevelopmentOutcome {
        self.apply_blank(applied);
        DevelopmentOutcome::Refused(reason.into())
    }

    fn go_back(
        &self,
        applied: AppliedPosition,
        index: u64,
        to: u64,
        development: Development,
        transactions: &[Transaction],
    ) -> Result<DevelopmentOutcome, NodeError> {
        let Some(target) = self.store.header(to)? else {
            return Ok(self.refuse(applied, format!("the chain has no block {to}")));
        };
        let destination = Destination { development, transactions: transactions.to_vec() };
        let change = self.store.begin_head_change();
        let gone = self.unwind(applied, index, &target, Some(destination))?;
        drop(change);
        self.publish_removed(gone);
        Ok(DevelopmentOutcome::Done)
    }

    fn drop_transactions(
        &self,
        applied: AppliedPosition,
        index: u64,
        is_wanted: impl Fn(&Transaction) -> bool,
    ) -> DevelopmentOutcome {
        let mut pool = self.pool.write();
        let (dropped, changes) = pool.drop_transactions(index, is_wanted);
        let before = self.store.development();
        let development = before.with_controls(index, before.controls.clone());
        self.store.apply(AppliedStep {
            pool: changes,
            development: Some(Arc::new(development)),
            ..AppliedStep::blank(applied)
        });
        DevelopmentOutcome::Dropped(dropped)
    }
}

/// The overrides that test methods have set for a block.
pub(super) struct DevelopedBlock {
    controls: Controls,
    /// Account edits that are applied before the block's transactions.
    edits: Option<Arc<StateDiff>>,
}

impl DevelopedBlock {
    /// Returns the overrides for the block after `unapplied_count` blocks on top of the head.
    pub(super) fn new(development: &Development, head: u64, unapplied_count: usize) -> Self {
        let after = |controls: Controls, _| controls.after_block();
        let edits = development.edits_on(head).filter(|_| unapplied_count == 0);
        Self {
            controls: (0..unapplied_count).fold(development.controls.clone(), after),
            edits: edits.map(|edits| edits.diff()),
        }
    }

    /// Returns whether the block has no overrides, so that other members can reproduce its execution environment.
    pub(super) fn is_plain(&self) -> bool {
        self.edits.is_none() && self.controls.is_plain()
    }

    pub(super) fn controls(&self) -> &Controls {
        &self.controls
    }

    /// Applies the overrides to the block's attributes.
    pub(super) fn shape(&self, attributes: &mut BlockAttributes) {
        let next = &self.controls.next;
        attributes.base_fee = next.base_fee;
        attributes.exact_gas_limit = self.controls.gas_limit.is_some();
        attributes.prev_randao = next.prev_randao.unwrap_or(attributes.prev_randao);
        if let Some(root) = &mut attributes.parent_beacon_block_root {
            *root = next.beacon_root.unwrap_or(*root);
        }
    }

    /// Returns the block's whole diff: the pending edits, then `diff` of its transactions.
    pub(super) fn changes(&self, diff: StateDiff) -> StateDiff {
        match &self.edits {
            Some(edits) => edits.followed_by(&diff),
            None => diff,
        }
    }
}
