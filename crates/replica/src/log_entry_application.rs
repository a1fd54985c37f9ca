//! Turns a committed log entry into the steps that apply it.

use crate::{
    AppendBlockStep, ChainView, LogEntryApplyStep, LogEntryRejection, NonBlockUpdateStep,
    ReplicaError, block_entry_validation,
    development_commands::{self, DevCommandApplySteps},
    entry_apply_steps::TxPoolUpdate,
    forkchoice_entries, instant_block_log_entry, settings_log_entry,
    state_dump_restore::{self, SavedBlockQueue},
    tx_admission,
};
use blockraft_primitives::{
    FinalityHashes, ForkBaseValue, LogEntry, LogEntryDecodeError, RaftLogPosition,
};
use std::{collections::VecDeque, sync::Arc};

/// The steps of one log entry that remain to be applied.
///
/// The caller takes a step with [`Self::next_step`], stores its result, and repeats until a step
/// returns the entry's result.
#[derive(Debug)]
pub struct PendingLogEntrySteps {
    position: RaftLogPosition,
    steps: VecDeque<LogEntryApplyStep>,
    /// Blocks from a development chain's state dump. Each becomes a step only when its parent is
    /// the head, because its changes depend on that state.
    saved_blocks: SavedBlockQueue,
    finality_hashes: Option<FinalityHashes>,
}

/// The only step of an entry that leaves the head, or appends one block to it.
#[derive(Debug)]
pub enum PlainLogEntryStep {
    /// Change the pool, the settings or the development state, or reject the entry.
    Update(Box<NonBlockUpdateStep>),
    /// Append a block.
    AppendBlock(Box<AppendBlockStep>),
}

impl PendingLogEntrySteps {
    /// Returns the state transition that rejects a committed log entry which failed to decode.
    ///
    /// # Errors
    /// [`ReplicaError::UndecodableEntry`] if a newer release may be able to decode the entry.
    /// Skipping it would make members diverge.
    pub fn for_undecodable_entry(
        position: RaftLogPosition,
        error: LogEntryDecodeError,
    ) -> Result<Self, ReplicaError> {
        match error {
            LogEntryDecodeError::Empty
            | LogEntryDecodeError::Malformed(_)
            | LogEntryDecodeError::Rlp(_) => Ok(Self::from_steps(
                position,
                [NonBlockUpdateStep::rejected(position, LogEntryRejection::Malformed(error))],
            )),
            error => Err(error.into()),
        }
    }

    /// Decides the state machine steps that apply the log entry at `position`. Changes nothing.
    ///
    /// # Errors
    /// This member cannot read what the entry needs, or does not support the block's hardfork.
    ///
    /// # Panics
    /// If the entry is already applied.
    pub fn new(
        chain: &impl ChainView,
        position: RaftLogPosition,
        entry: LogEntry,
    ) -> Result<Self, ReplicaError> {
        let applied = chain.applied_index();
        assert!(applied < Some(position.index), "entries are applied once, in log order");
        let accepted = || NonBlockUpdateStep::accepted(position);
        let update_pool = |pool_update| {
            Self::from_steps(position, [NonBlockUpdateStep { pool_update, ..accepted() }])
        };
        if !is_allowed_by_block_source(chain, &entry) {
            return Ok(Self::from_steps(
                position,
                [NonBlockUpdateStep::rejected(position, LogEntryRejection::WrongBlockSource)],
            ));
        }
        Ok(match entry {
            LogEntry::Admit(batch) => {
                update_pool(tx_admission::prepare_pool_admission(chain, batch)?)
            }
            LogEntry::EvictTransactions { pool_index } => {
                update_pool(TxPoolUpdate::Evict { pool_index })
            }
            LogEntry::ExpireTransactions { below } => update_pool(TxPoolUpdate::Expire { below }),
            LogEntry::Block(entry) => Self::from_steps(
                position,
                [block_entry_validation::block_entry_step(chain, position, entry)?],
            ),
            LogEntry::InstantBlock(entry) => Self::from_steps(
                position,
                [instant_block_log_entry::instant_block_entry_step(chain, position, entry)?],
            ),
            LogEntry::Settings(entry) => Self::from_steps(
                position,
                [settings_log_entry::settings_entry_step(chain, position, *entry)],
            ),
            LogEntry::Leadership { id } => {
                // The record keeps its index, so that blocks and settings in flight stay valid.
                let mut record = chain.settings().stored_form().clone();
                record.leaderships.record_leadership(
                    chain.applied_position().position,
                    position,
                    id,
                );
                record
                    .leaderships
                    .record_state_checksum(position.index, replicated_state_checksum(chain));
                let development =
                    chain.development_state().after_election(position.index, position.term);
                Self::from_steps(
                    position,
                    [NonBlockUpdateStep {
                        settings: Some(Arc::new(record)),
                        development,
                        ..accepted()
                    }],
                )
            }
            LogEntry::BaseValues(values) => Self::for_base_values(position, values),
            LogEntry::SubmittedPayload(payload) => Self::from_steps(
                position,
                [LogEntryApplyStep::StorePayload(payload), accepted().into()],
            ),
            LogEntry::NewHead(entry) => Self::from_steps(
                position,
                forkchoice_entries::new_head_entry_steps(chain, position, *entry)?,
            ),
            LogEntry::Payload(entry) => Self::from_steps(
                position,
                [forkchoice_entries::legacy_payload_entry_step(chain, position, entry)],
            ),
            LogEntry::Forkchoice(entry) => Self::from_steps(
                position,
                forkchoice_entries::legacy_forkchoice_entry_steps(chain, position, &entry)?,
            ),
            LogEntry::Development(entry) => {
                match development_commands::development_entry_steps(chain, position, *entry)? {
                    DevCommandApplySteps::Single(step) => Self::from_steps(position, [step]),
                    DevCommandApplySteps::RestoreSavedBlocks(blocks) => {
                        Self::for_saved_blocks(position, blocks)
                    }
                }
            }
        })
    }

    fn from_steps<S: Into<LogEntryApplyStep>>(
        position: RaftLogPosition,
        steps: impl IntoIterator<Item = S>,
    ) -> Self {
        let steps: VecDeque<LogEntryApplyStep> = steps.into_iter().map(Into::into).collect();
        let finality_hashes = steps.iter().find_map(|step| match step {
            LogEntryApplyStep::SetFinality(finality_hashes) => Some(*finality_hashes),
            _ => None,
        });
        Self { position, steps, saved_blocks: SavedBlockQueue::default(), finality_hashes }
    }

    /// Creates the transition that appends the blocks of a development chain's state dump.
    fn for_saved_blocks(position: RaftLogPosition, saved_blocks: SavedBlockQueue) -> Self {
        Self { position, steps: VecDeque::new(), saved_blocks, finality_hashes: None }
    }

    fn for_base_values(position: RaftLogPosition, values: Vec<ForkBaseValue>) -> Self {
        Self::from_steps(
            position,
            [
                LogEntryApplyStep::StoreBaseValues(values),
                NonBlockUpdateStep::accepted(position).into(),
            ],
        )
    }

    /// Takes the entry's step if it has only a plain one, as all entries of an ordinary chain do.
    pub fn take_plain_step(&mut self) -> Option<PlainLogEntryStep> {
        match self.steps.pop_front()? {
            LogEntryApplyStep::Update(update) => Some(PlainLogEntryStep::Update(update)),
            LogEntryApplyStep::AppendBlock(append) if append.is_last_step => {
                Some(PlainLogEntryStep::AppendBlock(append))
            }
            step => {
                self.steps.push_front(step);
                None
            }
        }
    }

    /// Returns whether the entry replaces blocks or appends several. Clients must not read the
    /// chain between its steps.
    pub fn is_reorg(&self) -> bool {
        let appends = self
            .steps
            .iter()
            .filter(|step| matches!(step, LogEntryApplyStep::AppendBlock(_)))
            .count();
        appends > 1 || self.removes_blocks()
    }

    /// Returns whether the entry unwinds the chain, or replaces its genesis.
    pub fn removes_blocks(&self) -> bool {
        self.lowest_kept_block().is_some()
    }

    /// Returns the block to which the entry unwinds the chain; 0 if it replaces the genesis.
    pub fn lowest_kept_block(&self) -> Option<u64> {
        self.steps.iter().find_map(|step| match step {
            LogEntryApplyStep::Unwind(unwind) => Some(unwind.target_header.number),
            LogEntryApplyStep::ReplaceChain(_) => Some(0),
            _ => None,
        })
    }

    /// Returns the safe and finalized blocks that the entry sets. Clients are notified of them
    /// after the last step.
    pub fn finality_hashes(&self) -> Option<FinalityHashes> {
        self.finality_hashes
    }

    /// Returns the log entry's next state machine step. `chain` must show all earlier steps.
    pub fn next_step(&mut self, chain: &impl ChainView) -> Result<LogEntryApplyStep, ReplicaError> {
        match self.steps.pop_front() {
            Some(step) => Ok(step),
            None => {
                state_dump_restore::next_restore_step(chain, self.position, &mut self.saved_blocks)
            }
        }
    }
}

/// Returns a checksum of the pool and of the position of the last test RPC command. Members compare
/// it, so it must never change.
///
/// It omits what precedes the oldest recorded leadership, because earlier releases may have applied
/// that.
fn replicated_state_checksum(chain: &impl ChainView) -> u64 {
    let since =
        chain.settings().stored_form().leaderships.first().map_or(u64::MAX, |it| it.first_index);
    let command_index =
        Some(chain.development_state().last_change_log_index).filter(|index| *index > since);
    let pool = chain.pool();
    let records = pool.records().filter(|record| record.admitted_at_index > since);
    records.fold(command_index.unwrap_or_default(), |sum, record| {
        let hash = record.transaction.tx_hash();
        let prefix = u64::from_be_bytes(std::array::from_fn(|at| hash[at]));
        sum.wrapping_add(prefix.wrapping_mul((record.admission_id.0 << 1) | 1))
    })
}

/// Returns whether a log entry is allowed, given whether the chain's blocks are built locally or
/// imported from an upstream.
fn is_allowed_by_block_source(chain: &impl ChainView, entry: &LogEntry) -> bool {
    match entry {
        LogEntry::Block(_) | LogEntry::Development(_) => {
            !chain.settings().logged_kind().is_following()
        }
        LogEntry::NewHead(_) => chain.settings().logged_kind().taken_over_at().is_none(),
        _ => true,
    }
}
