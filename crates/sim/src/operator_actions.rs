//! Simulates an operator who changes settings and allowlists, and a test suite that takes snapshots
//! and reverts to them.

use crate::{
    node::{NodeEventContext, SimulatedNode},
    workload::allowlist_without_sender,
};
use alloy_primitives::Address;
use blockraft_primitives::{
    AllowlistChange, ClusterVersion, DevelopmentCommand, LogEntry, SettingsChange,
    SettingsEntryContent, SettingsLogEntry,
};
use blockraft_replica::ChainView;

impl SimulatedNode {
    /// Proposes the next change of settings if one is due, without waiting for the outcome.
    pub(crate) fn propose_settings_change(&mut self, ctx: &NodeEventContext<'_>) {
        let Some(term) = self.producer.leading_term().filter(|_| !ctx.has_settled) else { return };
        let after = self.chain.settings().stored_form().index;
        if self.raft.is_leader()
            && self.last_settings_proposal != Some((term, after))
            && let Some(content) = self.next_settings_change()
        {
            self.last_settings_proposal = Some((term, after));
            let entry = SettingsLogEntry { after, content };
            self.raft.append(LogEntry::Settings(Box::new(entry)).encode());
        }
    }

    /// Returns the change of the cluster's settings that is due: first the options of this member's
    /// genesis, the latest cluster version after five blocks, and another fee recipient every ten
    /// blocks.
    fn next_settings_change(&self) -> Option<SettingsEntryContent> {
        let record = &self.chain.ledger.settings;
        let number = self.chain.ledger.head().number;
        if record.genesis.is_none() {
            Some(SettingsEntryContent::Genesis(self.chain.genesis().replicated_options()))
        } else if number >= 5 && record.version < ClusterVersion::LATEST {
            Some(SettingsEntryContent::Version(ClusterVersion::LATEST))
        } else if number / 10 > record.changes.len() as u64 {
            Some(SettingsEntryContent::Change(SettingsChange {
                from_block: Some(number + 3),
                fee_recipient: Some(Address::left_padding_from(&number.to_be_bytes())),
                ..SettingsChange::default()
            }))
        } else {
            None
        }
    }

    /// On a chain with allowlists, occasionally denies one sender or deployer and allows all
    /// others. When the faults have stopped, it allows all, so that the run can settle.
    pub(crate) fn propose_allowlist_change(&mut self, ctx: &mut NodeEventContext<'_>) {
        let settings = self.chain.settings();
        let lists = &settings.stored_form().allowlists;
        if lists.allows_all_accounts()
            || !self.raft.is_leader()
            || self.producer.leading_term().is_none()
        {
            return;
        }
        let all_senders = Some(allowlist_without_sender(0));
        let is_due = if ctx.is_injecting_faults {
            ctx.rng.chance_permille(100)
        } else {
            lists.senders != all_senders || lists.deployers != all_senders
        };
        if !is_due {
            return;
        }
        // No sender has the number 0, so denying it allows all.
        let sender = if ctx.is_injecting_faults { ctx.rng.next_below(4) } else { 0 };
        let deployer = if ctx.is_injecting_faults { ctx.rng.next_below(4) } else { 0 };
        let request = SettingsChange {
            senders: Some(AllowlistChange::Replace(allowlist_without_sender(sender))),
            deployers: Some(AllowlistChange::Replace(allowlist_without_sender(deployer))),
            ..SettingsChange::default()
        };
        let change =
            settings.prepare_change(&request, &self.chain.head()).expect("the lists are short");
        let after = settings.stored_form().index;
        let content = SettingsEntryContent::Change(change);
        self.raft
            .append(LogEntry::Settings(Box::new(SettingsLogEntry { after, content })).encode());
    }

    /// On a development chain, occasionally proposes a snapshot directly after an admission, or a
    /// revert directly after a block. The block may then be applied and unwound before the producer
    /// sees it, and built again with the same hash.
    pub(crate) fn propose_development_command(
        &mut self,
        proposed: &LogEntry,
        ctx: &mut NodeEventContext<'_>,
    ) {
        if !(self.chain.settings().logged_kind().is_development
            && ctx.is_injecting_faults
            && self.raft.is_leader())
        {
            return;
        }
        let snapshot = self.chain.development_state().snapshots().last().map(|(id, _)| id);
        let command = match (proposed, snapshot) {
            (LogEntry::Admit(_) | LogEntry::InstantBlock(_), _) if ctx.rng.chance_permille(300) => {
                DevelopmentCommand::Snapshot
            }
            (LogEntry::Block(_) | LogEntry::InstantBlock(_), Some(id))
                if ctx.rng.chance_permille(500) =>
            {
                DevelopmentCommand::Revert(id)
            }
            (LogEntry::Block(_) | LogEntry::InstantBlock(_), _) if ctx.rng.chance_permille(200) => {
                DevelopmentCommand::Rollback { depth: ctx.rng.next_in_range(1..=2) }
            }
            _ => return,
        };
        let entry = self
            .chain
            .development_state()
            .log_entry_for_command(command, self.clock_reading(ctx.now).unix_ms);
        self.raft.append(LogEntry::Development(Box::new(entry)).encode());
    }
}
