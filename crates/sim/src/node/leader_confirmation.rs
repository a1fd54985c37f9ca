//! Delays admission verdicts that refuse a transaction until a quorum has confirmed the leader's
//! term, as Raft's read barrier does in the node.

use super::{
    NodeEventContext, SimulatedNode, SimulatedNodeEvent, SimulatedPeerPacket,
    block_production::TxBatchOrigin,
};
use crate::{invariants::SimulationObservation, planted_bugs::ChainSimulationMutant};
use blockraft_primitives::NodeId;
use blockraft_replica::PrecheckAndPoolVerdicts;
use blockraft_txpool::{PoolError, TxBatchRefusal};
use std::collections::{BTreeMap, BTreeSet};

/// How long a leader holds back its responses to submitted transactions until a quorum confirms its
/// term.
const LEADER_CONFIRMATION_TIMEOUT_MS: u64 = 200;

/// The responses to submitted transactions that wait for a confirmation of the leader's term, by an
/// id that is never reused.
#[derive(Debug, Default)]
pub(crate) struct PendingLeaderConfirmations {
    pub(crate) waiting: BTreeMap<u64, UnconfirmedTxAdmissions>,
    next_id: u64,
}

#[derive(Debug)]
pub(crate) struct UnconfirmedTxAdmissions {
    submitter: TxBatchOrigin,
    verdicts: Vec<Result<(), PoolError>>,
    term: u64,
    decided_at: u64,
    confirmed_by: BTreeSet<NodeId>,
}

impl SimulatedNode {
    /// Sends the admission results of transactions to their submitter. If they depend on this
    /// member still leading, a quorum confirms its term first.
    pub(crate) fn send_verdicts(
        &mut self,
        submitter: TxBatchOrigin,
        pending: PrecheckAndPoolVerdicts,
        ctx: &mut NodeEventContext<'_>,
    ) {
        let needs_confirmation = pending.needs_leader_confirmation()
            && self.chain.config.mutant != Some(ChainSimulationMutant::RefusalUnconfirmed);
        let verdicts = pending.merge(&self.chain);
        let term = self.raft.term();
        let held = UnconfirmedTxAdmissions {
            submitter,
            verdicts,
            term,
            decided_at: ctx.now,
            confirmed_by: BTreeSet::new(),
        };
        if !needs_confirmation {
            return self.release_verdicts(held, ctx);
        }
        let id = self.confirmations.next_id;
        self.confirmations.next_id += 1;
        self.confirmations.waiting.insert(id, held);
        for to in self.raft.members().all_ids() {
            ctx.send(to, SimulatedPeerPacket::TermRequest { id });
        }
        ctx.schedule_after(
            LEADER_CONFIRMATION_TIMEOUT_MS,
            SimulatedNodeEvent::ConfirmationTimeout { id },
        );
        self.on_term_response(self.id, id, term, ctx);
    }

    /// Handles the term that a member reports in response to the leadership confirmation request
    /// `id`.
    pub(crate) fn on_term_response(
        &mut self,
        from: NodeId,
        id: u64,
        term: u64,
        ctx: &mut NodeEventContext<'_>,
    ) {
        let waiting = &mut self.confirmations.waiting;
        let Some(held) = waiting.get_mut(&id).filter(|held| held.term == term) else { return };
        held.confirmed_by.insert(from);
        if self.raft.is_leader()
            && self.raft.members().is_quorum(|id| held.confirmed_by.contains(&id))
            && let Some(held) = waiting.remove(&id)
        {
            self.release_verdicts(held, ctx);
        }
    }

    pub(crate) fn on_confirmation_timeout(&mut self, id: u64, ctx: &mut NodeEventContext<'_>) {
        if let Some(held) = self.confirmations.waiting.remove(&id) {
            self.respond_to_gateway(
                held.submitter,
                Err(TxBatchRefusal::NotLeader { leader: None }),
                ctx,
            );
        }
    }

    fn release_verdicts(&mut self, held: UnconfirmedTxAdmissions, ctx: &mut NodeEventContext<'_>) {
        if held.verdicts.iter().any(Result::is_err) {
            ctx.observer.observe(&SimulationObservation::RefusalSent {
                term: held.term,
                decided_at: held.decided_at,
            });
        }
        self.respond_to_gateway(held.submitter, Ok(held.verdicts), ctx);
    }
}
