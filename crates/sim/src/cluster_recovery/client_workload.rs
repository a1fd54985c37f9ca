//! The entries that a leader proposes for its clients.

use super::{
    FaultOutsideRaftModel,
    environment::{NonBlockEntryKind, RecoverySimulationEnvironment},
    simulated_machine::RecoverySimulationMachine,
};
use crate::{
    simulated_chain::{BlockCorruption, FatalNodeError},
    workload::next_transaction,
};
use blockraft_primitives::{
    DevelopmentCommand, LogEntry, SettingsChange, SettingsEntryContent, SettingsLogEntry,
    TxAdmissionBatch, node_number_from_raft_id,
};
use blockraft_replica::{BlockProposer, ChainView};

impl RecoverySimulationMachine {
    /// Proposes a random client log entry, if this member may lead and has applied its log.
    pub(super) fn propose_client_entry(
        &mut self,
        env: &mut RecoverySimulationEnvironment,
    ) -> Result<(), FatalNodeError> {
        if !self.is_established_leader(env.now) || self.process.are_clients_held {
            return Ok(());
        }
        let members = self.raft.member_statuses(env.now);
        let view = self.raft.membership_view(&members);
        if self.process.divergence_detector.diverged_voter_without_majority(&view).is_some() {
            self.raft.transfer_leadership(&view.voters().collect());
        } else if self.chain.applied_index() == self.raft.last_index() {
            let entry = self.random_entry(env)?;
            self.raft.append(entry.encode());
        }
        Ok(())
    }

    fn random_entry(
        &mut self,
        env: &mut RecoverySimulationEnvironment,
    ) -> Result<LogEntry, FatalNodeError> {
        let id = self.id();
        let chain = &mut self.chain;
        let origin =
            BlockProposer { term: self.raft.term(), member_number: node_number_from_raft_id(id) };
        if chain.ledger.settings.genesis.is_none() {
            let content = SettingsEntryContent::Genesis(chain.genesis().replicated_options());
            return Ok(LogEntry::Settings(Box::new(SettingsLogEntry { after: 0, content })));
        }
        if std::mem::take(&mut env.corrupts_next_block) {
            env.add_trace_line(
                id,
                format!("proposes a wrong root at {}", chain.applied_index() + 1),
            );
            let entry = chain.block_entry(origin, None, Some(BlockCorruption::StateRoot))?;
            env.corrupted_block = chain.locally_built_block;
            env.summary.injected_fault = Some(FaultOutsideRaftModel::WrongRoot);
            return Ok(entry);
        }
        match env.forced_entry_kind {
            Some(NonBlockEntryKind::Admission) => {
                let transactions = vec![next_transaction(chain, &mut env.rng)?];
                return Ok(LogEntry::Admit(TxAdmissionBatch { transactions }));
            }
            Some(NonBlockEntryKind::Settings) => {
                let empty_block_time_ms = Some(env.rng.next_in_range(1..=60_000));
                let change = SettingsChange { empty_block_time_ms, ..SettingsChange::default() };
                let content = SettingsEntryContent::Change(change);
                let after = chain.ledger.settings.index;
                return Ok(LogEntry::Settings(Box::new(SettingsLogEntry { after, content })));
            }
            None => {}
        }
        // A chain that a consensus client drives is never given up for another cluster's, and its
        // payloads never have a wrong root.
        let reorganises = self.restored_backup_head.is_none()
            && !env.includes_corrupted_block(&chain.ledger.head_history);
        Ok(match env.rng.next_below(if env.can_unwind { 20 } else { 6 }) {
            0 if env.uses_pool => {
                let transactions = vec![next_transaction(chain, &mut env.rng)?];
                LogEntry::Admit(TxAdmissionBatch { transactions })
            }
            1..=3 if chain.pool().executable_and_queued_counts() == (0, 0) => {
                let batch = vec![next_transaction(chain, &mut env.rng)?];
                chain.block_entry(origin, Some(batch), None)?
            }
            6..=8 if reorganises => LogEntry::NewHead(Box::new(chain.reorg_entry()?)),
            9 => chain.saved_state_entry(2),
            // A test suite returns to the same block again and again.
            10.. => {
                let depth = chain.head().number.saturating_sub(env.revert_target_height);
                chain.development_command_entry(DevelopmentCommand::Rollback { depth })
            }
            _ => chain.block_entry(origin, None, None)?,
        })
    }
}
