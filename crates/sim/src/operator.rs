//! Simulates an operator who changes settings and allowlists, and a test suite that takes snapshots
//! and reverts to them.

use crate::{
    node::{Context, Node},
    workload::senders_without,
};
use alloy_primitives::Address;
use blockraft_primitives::{
    AllowlistChange, ClusterVersion, DevelopmentCommand, LogEntry, SettingsChange, SettingsContent,
    SettingsEntry,
};
use blockraft_replica::ChainView;

impl Node {
    /// Proposes the next change of settings if one is due, without waiting for the outcome.
    pub(crate) fn change_settings(&mut self, ctx: &Context<'_>) {
        let Some(term) = self.producer.leading_term().filter(|_| !ctx.quiet) else { return };
        let after = self.chain.settings().record().index;
        if self.raft.is_leader()
            && self.settings_proposed != Some((term, after))
            && let Some(content) = self.next_settings()
        {
            self.settings_proposed = Some((term, after));
            let entry = SettingsEntry { after, content };
            self.raft.append(LogEntry::Settings(Box::new(entry)).encode());
        }
    }

    /// Returns the change that is due: first the options of this member's genesis, the latest
    /// cluster version after five blocks, and another fee recipient every ten blocks.
    fn next_settings(&self) -> Option<SettingsContent> {
        let record = &self.chain.ledger.settings;
        let number = self.chain.ledger.head().number;
        if record.genesis.is_none() {
            Some(SettingsContent::Genesis(self.chain.genesis().agreed_options()))
        } else if number >= 5 && record.version < ClusterVersion::LATEST {
            Some(SettingsContent::Version(ClusterVersion::LATEST))
        } else if number / 10 > record.changes.len() as u64 {
            Some(SettingsContent::Change(SettingsChange {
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
    pub(crate) fn change_allowlists(&mut self, ctx: &mut Context<'_>) {
        let settings = self.chain.settings();
        let lists = &settings.record().allowlists;
        if lists.is_open() || !self.raft.is_leader() || self.producer.leading_term().is_none() {
            return;
        }
        let all_senders = Some(senders_without(0));
        let is_due = if ctx.faulty {
            ctx.rng.chance(100)
        } else {
            lists.senders != all_senders || lists.deployers != all_senders
        };
        if !is_due {
            return;
        }
        // No sender has the number 0, so denying it allows all.
        let sender = if ctx.faulty { ctx.rng.below(4) } else { 0 };
        let deployer = if ctx.faulty { ctx.rng.below(4) } else { 0 };
        let request = SettingsChange {
            senders: Some(AllowlistChange::Replace(senders_without(sender))),
            deployers: Some(AllowlistChange::Replace(senders_without(deployer))),
            ..SettingsChange::default()
        };
        let change = settings.prepare(&request, &self.chain.head()).expect("the lists are short");
        let after = settings.record().index;
        let content = SettingsContent::Change(change);
        self.raft.append(LogEntry::Settings(Box::new(SettingsEntry { after, content })).encode());
    }

    /// On a development chain, occasionally proposes a snapshot directly after an admission, or a
    /// revert directly after a block. The block may then be applied and unwound before the producer
    /// sees it, and built again with the same hash.
    pub(crate) fn run_test_method(&mut self, proposed: &LogEntry, ctx: &mut Context<'_>) {
        if !(self.chain.settings().is_for_development() && ctx.faulty && self.raft.is_leader()) {
            return;
        }
        let snapshot = self.chain.development().moments().last().map(|(id, _)| id);
        let command = match (proposed, snapshot) {
            (LogEntry::Admit(_) | LogEntry::InstantBlock(_), _) if ctx.rng.chance(300) => {
                DevelopmentCommand::Snapshot
            }
            (LogEntry::Block(_) | LogEntry::InstantBlock(_), Some(id)) if ctx.rng.chance(500) => {
                DevelopmentCommand::Revert(id)
            }
            (LogEntry::Block(_) | LogEntry::InstantBlock(_), _) if ctx.rng.chance(200) => {
                DevelopmentCommand::Rollback { depth: ctx.rng.within(1..=2) }
            }
            _ => return,
        };
        let entry = self.chain.development().entry(command, self.time(ctx.now).unix_ms);
        self.raft.append(LogEntry::Development(Box::new(entry)).encode());
    }
}
