//! Plants bugs by changing the inputs and the actions of a member's block producer.

use super::{Mutant, MutatedView};
use crate::{chain::Chain, producer::Submitter};
use blockraft_primitives::{LogEntry, NodeId, node_number};
use blockraft_replica::{
    Action, ClockReading, EntryResult, Input, LocalOptions, Producer, ProposalFailure, ProposalId,
    Rejection,
};

/// A member's [`Producer`], whose inputs and actions the chain's mutant may change. Without a
/// mutant they pass unchanged.
#[derive(Debug)]
pub(crate) struct MutatedProducer {
    inner: Producer<Submitter>,
    /// The fitness that was reported last, which [`Mutant::NoBarrier`] repeats.
    is_fit: bool,
    /// The proposal that [`Mutant::ChildBeforeParent`] holds back until the next block or tick.
    delayed_block: Option<Action<Submitter>>,
}

impl MutatedProducer {
    pub(crate) fn new(chain: &Chain, now: ClockReading, id: NodeId) -> Self {
        let inner = Producer::new(chain, now, node_number(id), LocalOptions::default(), true);
        Self { inner, is_fit: true, delayed_block: None }
    }

    /// See [`Producer::leading_term`].
    pub(crate) fn leading_term(&self) -> Option<u64> {
        self.inner.leading_term()
    }

    /// See [`Producer::step`].
    pub(crate) fn step(
        &mut self,
        chain: &Chain,
        now: ClockReading,
        mut input: Input<Submitter>,
    ) -> Vec<Action<Submitter>> {
        let Some(mutant) = chain.config.mutant else { return self.inner.step(chain, now, input) };
        self.mutate_input(mutant, &mut input);
        let mut actions =
            Vec::from_iter(self.delayed_block.take_if(|_| matches!(input, Input::Tick)));
        let mut premature_inputs = Vec::new();
        for action in self.inner.step(&MutatedView::for_producer(chain), now, input) {
            match (mutant, &action) {
                (Mutant::NoBarrier, &Action::Barrier { term }) => {
                    premature_inputs.push(Input::CaughtUp { term, is_fit: self.is_fit });
                }
                (
                    Mutant::AckBeforeCommit,
                    Action::Propose { id: Some(id), entry: LogEntry::Admit(batch), .. },
                ) => {
                    let verdicts = vec![Ok(()); batch.transactions.len()];
                    premature_inputs.push(Input::Outcome(*id, Ok(EntryResult::Admitted(verdicts))));
                    actions.push(action);
                }
                (Mutant::ChildBeforeParent, Action::Propose { entry: LogEntry::Block(_), .. }) => {
                    match self.delayed_block.take() {
                        Some(parent) => actions.extend([action, parent]),
                        None => self.delayed_block = Some(action),
                    }
                }
                _ => actions.push(action),
            }
        }
        for input in premature_inputs {
            actions.extend(self.step(chain, now, input));
        }
        actions
    }

    fn mutate_input(&mut self, mutant: Mutant, input: &mut Input<Submitter>) {
        match input {
            Input::Fitness { is_fit } | Input::CaughtUp { is_fit, .. } => {
                *is_fit |= mutant == Mutant::FitnessIgnored;
                self.is_fit = *is_fit;
            }
            Input::Outcome(
                ProposalId::Block(_) | ProposalId::InstantBlock { .. },
                outcome @ Err(ProposalFailure::Unknown),
            ) if mutant == Mutant::SecondBlock => {
                *outcome = Ok(EntryResult::Rejected(Rejection::NotOnHead));
            }
            _ => {}
        }
    }
}
