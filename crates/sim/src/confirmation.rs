//! Delays admission verdicts that refuse a transaction until a quorum has confirmed the leader's
//! term, as Raft's read barrier does in the node.

use crate::{
    invariants::Fact,
    mutants::Mutant,
    node::{Context, Effect, Node, NodeEvent, Packet},
    producer::Submitter,
};
use blockraft_primitives::NodeId;
use blockraft_replica::PendingVerdicts;
use blockraft_txpool::{PoolError, Refusal};
use std::collections::{BTreeMap, BTreeSet};

/// How long admission verdicts wait for a quorum to confirm the leader's term.
const TIMEOUT_MS: u64 = 200;

/// The admission verdicts that wait for a confirmation of the leader's term, by an id that is never
/// reused.
#[derive(Debug, Default)]
pub(crate) struct Confirmations {
    pub(crate) waiting: BTreeMap<u64, HeldVerdicts>,
    next_id: u64,
}

#[derive(Debug)]
pub(crate) struct HeldVerdicts {
    submitter: Submitter,
    verdicts: Vec<Result<(), PoolError>>,
    term: u64,
    decided_at: u64,
    confirmed_by: BTreeSet<NodeId>,
}

impl Node {
    /// Sends admission verdicts to their submitter. If they depend on this member still leading, a
    /// quorum confirms its term first.
    pub(crate) fn send_verdicts(
        &mut self,
        submitter: Submitter,
        pending: PendingVerdicts,
        ctx: &mut Context<'_>,
    ) {
        let needs_confirmation = pending.needs_confirmation()
            && self.chain.config.mutant != Some(Mutant::RefusalUnconfirmed);
        let verdicts = pending.merge(&self.chain);
        let term = self.raft.term();
        let held = HeldVerdicts {
            submitter,
            verdicts,
            term,
            decided_at: ctx.now,
            confirmed_by: BTreeSet::new(),
        };
        if !needs_confirmation {
            return self.release(held, ctx);
        }
        let id = self.confirmations.next_id;
        self.confirmations.next_id += 1;
        self.confirmations.waiting.insert(id, held);
        let members = self.raft.members().all().into_iter();
        ctx.out.extend(members.map(|to| Effect::Send { to, packet: Packet::AskTerm { id } }));
        ctx.schedule(TIMEOUT_MS..=TIMEOUT_MS, NodeEvent::ConfirmationTimeout { id });
        self.on_term(self.id, id, term, ctx);
    }

    /// Handles a member's term, in response to the confirmation `id`.
    pub(crate) fn on_term(&mut self, from: NodeId, id: u64, term: u64, ctx: &mut Context<'_>) {
        let waiting = &mut self.confirmations.waiting;
        let Some(held) = waiting.get_mut(&id).filter(|held| held.term == term) else { return };
        held.confirmed_by.insert(from);
        if self.raft.is_leader()
            && self.raft.members().is_quorum(|id| held.confirmed_by.contains(&id))
            && let Some(held) = waiting.remove(&id)
        {
            self.release(held, ctx);
        }
    }

    pub(crate) fn on_confirmation_timeout(&mut self, id: u64, ctx: &mut Context<'_>) {
        if let Some(held) = self.confirmations.waiting.remove(&id) {
            self.respond(held.submitter, Err(Refusal::NotLeader { leader: None }), ctx);
        }
    }

    fn release(&mut self, held: HeldVerdicts, ctx: &mut Context<'_>) {
        if held.verdicts.iter().any(Result::is_err) {
            ctx.observer
                .observe(&Fact::RefusalSent { term: held.term, decided_at: held.decided_at });
        }
        self.respond(held.submitter, Ok(held.verdicts), ctx);
    }
}
