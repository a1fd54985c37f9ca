//! Plants bugs by changing the inputs and the actions of a member's block producer.

use super::block_production::TxBatchOrigin;
use crate::{
    planted_bugs::ChainSimulationMutant,
    simulated_chain::{SimulatedChain, mutated_view::MutatedChainView},
};
use blockraft_primitives::{LogEntry, MemberChainKind, NodeId, node_number_from_raft_id};
use blockraft_replica::{
    AppliedEntryResult, BlockProducer, BlockProducerAction, BlockProducerInput, ClockReading,
    LocalBlockOptions, LogEntryRejection, ProposalFailure, ProposedEntryId,
};

/// A member's [`BlockProducer`], whose inputs and actions a deliberately planted bug (a mutant) may
/// change. Without a mutant they pass unchanged.
#[derive(Debug)]
pub(crate) struct ProducerWithPlantedBug {
    inner: BlockProducer<TxBatchOrigin>,
    /// Whether the member was last reported as able to lead, which
    /// [`ChainSimulationMutant::NoBarrier`] repeats.
    is_fit: bool,
    /// The proposal that [`ChainSimulationMutant::ChildBeforeParent`] holds back until the next
    /// block or tick.
    delayed_block: Option<BlockProducerAction<TxBatchOrigin>>,
}

impl ProducerWithPlantedBug {
    pub(crate) fn new(chain: &SimulatedChain, now: ClockReading, id: NodeId) -> Self {
        let inner = BlockProducer::new(
            chain,
            now,
            node_number_from_raft_id(id),
            LocalBlockOptions::default(),
            MemberChainKind::default(),
        );
        Self { inner, is_fit: true, delayed_block: None }
    }

    /// Returns the Raft term in which the wrapped block producer leads, if it does.
    pub(crate) fn leading_term(&self) -> Option<u64> {
        self.inner.leading_term()
    }

    /// Passes an input to the wrapped block producer, with the planted bug applied to the input and
    /// the resulting actions.
    pub(crate) fn step(
        &mut self,
        chain: &SimulatedChain,
        now: ClockReading,
        mut input: BlockProducerInput<TxBatchOrigin>,
    ) -> Vec<BlockProducerAction<TxBatchOrigin>> {
        let Some(mutant) = chain.config.mutant else { return self.inner.step(chain, now, input) };
        self.mutate_input(mutant, &mut input);
        let mut actions = Vec::from_iter(
            self.delayed_block.take_if(|_| matches!(input, BlockProducerInput::Tick)),
        );
        let mut premature_inputs = Vec::new();
        for action in self.inner.step(&MutatedChainView::for_producer(chain), now, input) {
            match (mutant, &action) {
                (ChainSimulationMutant::NoBarrier, &BlockProducerAction::AwaitBarrier { term }) => {
                    premature_inputs
                        .push(BlockProducerInput::CaughtUp { term, is_fit: self.is_fit });
                }
                (
                    ChainSimulationMutant::AckBeforeCommit,
                    BlockProducerAction::ProposeEntry {
                        id: Some(id),
                        entry: LogEntry::Admit(batch),
                        ..
                    },
                ) => {
                    let verdicts = vec![Ok(()); batch.transactions.len()];
                    premature_inputs.push(BlockProducerInput::ProposalOutcome(
                        *id,
                        Ok(AppliedEntryResult::Admitted(verdicts)),
                    ));
                    actions.push(action);
                }
                (
                    ChainSimulationMutant::ChildBeforeParent,
                    BlockProducerAction::ProposeEntry { entry: LogEntry::Block(_), .. },
                ) => match self.delayed_block.take() {
                    Some(parent) => actions.extend([action, parent]),
                    None => self.delayed_block = Some(action),
                },
                _ => actions.push(action),
            }
        }
        for input in premature_inputs {
            actions.extend(self.step(chain, now, input));
        }
        actions
    }

    fn mutate_input(
        &mut self,
        mutant: ChainSimulationMutant,
        input: &mut BlockProducerInput<TxBatchOrigin>,
    ) {
        match input {
            BlockProducerInput::FitnessChecked { is_fit }
            | BlockProducerInput::CaughtUp { is_fit, .. } => {
                *is_fit |= mutant == ChainSimulationMutant::FitnessIgnored;
                self.is_fit = *is_fit;
            }
            BlockProducerInput::ProposalOutcome(
                ProposedEntryId::Block(_) | ProposedEntryId::InstantBlock { .. },
                outcome @ Err(ProposalFailure::OutcomeUnknown),
            ) if mutant == ChainSimulationMutant::SecondBlock => {
                *outcome = Ok(AppliedEntryResult::Rejected(LogEntryRejection::ParentNotHead));
            }
            _ => {}
        }
    }
}
