//! The entries that a leader proposes for its clients.

use super::{
    Mistake,
    environment::{EntryKind, Environment},
    machine::Machine,
};
use crate::{
    chain::{Corruption, Failure},
    workload::next_transaction,
};
use blockraft_primitives::{
    AdmitBatch, DevelopmentCommand, LogEntry, SettingsChange, SettingsContent, SettingsEntry,
    node_number,
};
use blockraft_replica::{ChainView, Origin};

impl Machine {
    /// Proposes a random entry, if this member may lead and has applied its log.
    pub(super) fn serve(&mut self, env: &mut Environment) -> Result<(), Failure> {
        if !self.leads(env.now) || self.process.is_held {
            return Ok(());
        }
        let members = self.raft.statuses(env.now);
        let view = self.raft.view(&members);
        if self.process.comparison.contested_by(&view).is_some() {
            self.raft.hand_over(&view.voters().collect());
        } else if self.chain.index() == self.raft.last_index() {
            let entry = self.draw_entry(env)?;
            self.raft.append(entry.encode());
        }
        Ok(())
    }

    fn draw_entry(&mut self, env: &mut Environment) -> Result<LogEntry, Failure> {
        let id = self.id();
        let chain = &mut self.chain;
        let origin = Origin { term: self.raft.term(), proposer: node_number(id) };
        if chain.ledger.settings.genesis.is_none() {
            let content = SettingsContent::Genesis(chain.genesis().agreed_options());
            return Ok(LogEntry::Settings(Box::new(SettingsEntry { after: 0, content })));
        }
        if std::mem::take(&mut env.corrupts_next_block) {
            env.note(id, format!("proposes a wrong root at {}", chain.index() + 1));
            let entry = chain.block_entry(origin, None, Some(Corruption::StateRoot))?;
            env.wrong_block = chain.own_block;
            env.summary.mistake = Some(Mistake::WrongRoot);
            return Ok(entry);
        }
        match env.only_kind {
            Some(EntryKind::Admission) => {
                let transactions = vec![next_transaction(chain, &mut env.rng)?];
                return Ok(LogEntry::Admit(AdmitBatch { transactions }));
            }
            Some(EntryKind::Settings) => {
                let empty_block_time_ms = Some(env.rng.within(1..=60_000));
                let change = SettingsChange { empty_block_time_ms, ..SettingsChange::default() };
                let content = SettingsContent::Change(change);
                let after = chain.ledger.settings.index;
                return Ok(LogEntry::Settings(Box::new(SettingsEntry { after, content })));
            }
            None => {}
        }
        // A chain that a consensus client drives is never given up for another cluster's, and its
        // payloads never have a wrong root.
        let reorganises = self.restored_at.is_none() && !env.is_tainted(&chain.ledger.points);
        Ok(match env.rng.below(if env.can_unwind { 20 } else { 6 }) {
            0 if env.uses_pool => {
                let transactions = vec![next_transaction(chain, &mut env.rng)?];
                LogEntry::Admit(AdmitBatch { transactions })
            }
            1..=3 if chain.pool().status() == (0, 0) => {
                let batch = vec![next_transaction(chain, &mut env.rng)?];
                chain.block_entry(origin, Some(batch), None)?
            }
            6..=8 if reorganises => LogEntry::NewHead(Box::new(chain.reorganisation()?)),
            9 => chain.load_entry(2),
            // A test suite returns to the same block again and again.
            10.. => {
                let depth = chain.head().number.saturating_sub(env.reverts_to);
                chain.command_entry(DevelopmentCommand::Rollback { depth })
            }
            _ => chain.block_entry(origin, None, None)?,
        })
    }
}
