//! Turns a committed log entry into the steps that apply it.

use crate::{
    ChainView, Rejection, ReplicaError, Step, Update, admission, block,
    development::{self, CommandSteps},
    instant, payload, restore, settings,
    step::PoolUpdate,
};
use blockraft_primitives::{BaseValue, EntryError, Finality, LogEntry, LogPosition, RestoredBlock};
use std::{collections::VecDeque, sync::Arc};

/// The steps of one log entry that remain to be applied.
///
/// The caller takes a step with [`Self::next_step`], stores its result, and repeats until a step
/// returns the entry's result.
#[derive(Debug)]
pub struct Transition {
    position: LogPosition,
    steps: VecDeque<Step>,
    /// Blocks of a saved state. Each becomes a step only when its parent is the head, because its
    /// changes depend on that state.
    restored: VecDeque<RestoredBlock>,
    finality: Option<Finality>,
}

impl Transition {
    /// Returns the transition of an entry that failed to decode.
    ///
    /// # Errors
    /// [`ReplicaError::Entry`] if a newer release may be able to decode the entry. Skipping it
    /// would make members diverge.
    pub fn undecodable(position: LogPosition, error: EntryError) -> Result<Self, ReplicaError> {
        match error {
            EntryError::Empty | EntryError::Malformed(_) | EntryError::Rlp(_) => {
                Ok(Self::of(position, [Update::rejection(position, Rejection::Malformed(error))]))
            }
            error => Err(error.into()),
        }
    }

    /// Decides the steps of the entry at `position`. Changes nothing.
    ///
    /// # Errors
    /// This member cannot read what the entry needs, or does not support the block's hardfork.
    ///
    /// # Panics
    /// If the entry is already applied.
    pub fn new(
        chain: &impl ChainView,
        position: LogPosition,
        entry: LogEntry,
    ) -> Result<Self, ReplicaError> {
        let applied = chain.applied_index();
        assert!(applied < Some(position.index), "entries are applied once, in log order");
        let accepted = || Update::accepted(position);
        let update_pool = |pool| Self::of(position, [Update { pool, ..accepted() }]);
        if !fits_source(chain, &entry) {
            return Ok(Self::of(position, [Update::rejection(position, Rejection::OtherSource)]));
        }
        Ok(match entry {
            LogEntry::Admit(batch) => update_pool(admission::prepare(chain, batch)?),
            LogEntry::MakeRoom { pool_index } => update_pool(PoolUpdate::Evict { pool_index }),
            LogEntry::Expire { below } => update_pool(PoolUpdate::Expire { below }),
            LogEntry::Block(entry) => Self::of(position, [block::step(chain, position, entry)?]),
            LogEntry::InstantBlock(entry) => {
                Self::of(position, [instant::step(chain, position, entry)?])
            }
            LogEntry::Settings(entry) => {
                Self::of(position, [settings::step(chain, position, *entry)])
            }
            LogEntry::Leadership { id } => {
                // The record keeps its index, so that blocks and settings in flight stay valid.
                let mut record = chain.settings().record().clone();
                record.leaderships.record(chain.applied().position, position, id);
                record.leaderships.record_state(position.index, state_checksum(chain));
                Self::of(position, [Update { settings: Some(Arc::new(record)), ..accepted() }])
            }
            LogEntry::BaseValues(values) => Self::base_values(position, values),
            LogEntry::NamedPayload(payload) => {
                Self::of(position, [Step::Payload(payload), accepted().into()])
            }
            LogEntry::NewHead(entry) => {
                Self::of(position, payload::new_head(chain, position, *entry)?)
            }
            LogEntry::Payload(entry) => {
                Self::of(position, [payload::single_payload(chain, position, entry)])
            }
            LogEntry::Forkchoice(entry) => {
                Self::of(position, payload::forkchoice(chain, position, &entry)?)
            }
            LogEntry::Development(entry) => match development::steps(chain, position, *entry)? {
                CommandSteps::Single(step) => Self::of(position, [step]),
                CommandSteps::Restore(blocks) => Self::restoring(position, blocks),
            },
        })
    }

    fn of<S: Into<Step>>(position: LogPosition, steps: impl IntoIterator<Item = S>) -> Self {
        let steps: VecDeque<Step> = steps.into_iter().map(Into::into).collect();
        let finality = steps.iter().find_map(|step| match step {
            Step::Finality(finality) => Some(*finality),
            _ => None,
        });
        Self { position, steps, restored: VecDeque::new(), finality }
    }

    /// Creates the transition that appends the blocks of a saved state.
    fn restoring(position: LogPosition, blocks: Vec<RestoredBlock>) -> Self {
        Self { position, steps: VecDeque::new(), restored: blocks.into(), finality: None }
    }

    fn base_values(position: LogPosition, values: Vec<BaseValue>) -> Self {
        Self::of(position, [Step::BaseValues(values), Update::accepted(position).into()])
    }

    /// Returns whether the entry replaces blocks or appends several. Clients must not read the
    /// chain between its steps.
    pub fn is_reorganization(&self) -> bool {
        let appends = self.steps.iter().filter(|step| matches!(step, Step::Append(_))).count();
        appends > 1 || self.removes_blocks()
    }

    /// Returns whether the entry unwinds the chain, or replaces its genesis.
    pub fn removes_blocks(&self) -> bool {
        self.steps.iter().any(|step| matches!(step, Step::Unwind(_) | Step::Restart(_)))
    }

    /// Returns the safe and finalized blocks that the entry sets. Clients are notified of them
    /// after the last step.
    pub fn finality(&self) -> Option<Finality> {
        self.finality
    }

    /// Returns the next step. `chain` must show all earlier steps.
    pub fn next_step(&mut self, chain: &impl ChainView) -> Result<Step, ReplicaError> {
        match self.steps.pop_front() {
            Some(step) => Ok(step),
            None => restore::next_step(chain, self.position, &mut self.restored),
        }
    }
}

/// Returns a checksum of the pool and of the position of the last test method. Members compare it,
/// so it must never change.
///
/// It omits what precedes the oldest recorded leadership, because earlier releases may have applied
/// that.
fn state_checksum(chain: &impl ChainView) -> u64 {
    let since = chain.settings().record().leaderships.first().map_or(u64::MAX, |it| it.first_index);
    let command_index = Some(chain.development().index).filter(|index| *index > since);
    let pool = chain.pool();
    let records = pool.records().filter(|record| record.admitted_at > since);
    records.fold(command_index.unwrap_or_default(), |sum, record| {
        let hash = record.transaction.tx_hash();
        let prefix = u64::from_be_bytes(std::array::from_fn(|at| hash[at]));
        sum.wrapping_add(prefix.wrapping_mul((record.id.0 << 1) | 1))
    })
}

/// Returns whether an entry may change a chain with this source of blocks.
fn fits_source(chain: &impl ChainView, entry: &LogEntry) -> bool {
    match entry {
        LogEntry::Block(_) | LogEntry::Development(_) => !chain.settings().is_following(),
        LogEntry::NewHead(_) => chain.settings().taken_over_at().is_none(),
        _ => true,
    }
}
