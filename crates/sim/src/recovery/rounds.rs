//! A machine's rounds of requests, whose responses feed the state machines of the `membership`
//! crate. They simulate the real node's bootstrap task, split-brain watcher, peer monitor and
//! quarantine review.

use super::{
    environment::Environment,
    machine::Machine,
    messages::{Packet, Request, Response},
    mutants::{RecoveryMutant, mutate_journal},
};
use alloy_primitives::B256;
use blockraft_membership::{
    ChainPoint, ChainReport, Founder, FoundingStep, Inquiry, Introduction, Introductions,
    LeadershipDigest, LocalChain, LogMatch, LogView, SearchOutcome, Usage, UsageMark,
};
use blockraft_primitives::{NodeId, node_number};
use blockraft_replica::ChainView;
use std::collections::{BTreeMap, BTreeSet};

/// The duration of a round of peer probes. A later response is dropped.
const ROUND_MS: u64 = 160;

/// The responses that a machine has collected in its current round of peer probes.
#[derive(Debug, Default)]
pub(super) struct Round {
    /// The end of the round, which also identifies it.
    pub(super) ends_at: u64,
    introductions: BTreeMap<u64, Introduction>,
    silent: BTreeSet<NodeId>,
    logs: BTreeMap<NodeId, LogMatch>,
    inquiry: Option<Inquiry>,
    witnesses: BTreeMap<NodeId, ChainReport>,
}

/// A decision that creates or abandons a chain. The simulation checks it against the invariants
/// before it is applied.
#[derive(Debug)]
pub(super) enum Decision {
    Found(BTreeSet<NodeId>),
    Yield,
    Abandon,
}

impl Machine {
    pub(super) fn begin_round(&mut self, inquiry: Option<Inquiry>, env: &mut Environment) {
        let id = self.id();
        let round = env.now + ROUND_MS;
        let point = self.point(env);
        let peers = &self.raft.members().all() - &BTreeSet::from([id]);
        let mut requests = Vec::new();
        if peers.is_empty() {
            requests.extend((0..env.machine_count).map(|number| (number, Request::Introduce)));
        }
        for peer in &peers {
            requests.push((*peer, Request::Probe(self.process.comparison.query(point))));
            if self.process.quarantine.needs_review() {
                requests.push((*peer, Request::Compare(self.raft.fingerprint())));
            }
        }
        if let Some(inquiry) = &inquiry {
            requests
                .extend(inquiry.witnesses.iter().map(|id| (*id, Request::Inquire(inquiry.point))));
        }
        for (to, request) in requests {
            env.send(id, to, Packet::Request { round, request: Box::new(request) });
        }
        self.process.round = Round { ends_at: round, silent: peers, inquiry, ..Round::default() };
    }

    pub(super) fn respond(&mut self, request: Request, env: &Environment) -> Response {
        match request {
            Request::Introduce => Response::Introduction(self.introduction(env)),
            Request::Probe(query) => Response::Probe(query, self.report(&query.point, env)),
            Request::Compare(fingerprint) => Response::Compare(self.raft.compare(&fingerprint)),
            Request::Inquire(point) => Response::Inquiry(self.report(&point, env)),
        }
    }

    pub(super) fn on_response(
        &mut self,
        from: NodeId,
        round: u64,
        response: Response,
        env: &Environment,
    ) {
        let current = &mut self.process.round;
        match response {
            _ if round != current.ends_at => {}
            Response::Introduction(other) => {
                current.introductions.extend([(node_number(from), other)])
            }
            Response::Compare(log) => current.logs.extend([(from, log)]),
            Response::Inquiry(report) => current.witnesses.extend([(from, report)]),
            Response::Probe(query, report) => {
                current.silent.remove(&from);
                let stored = self.chain.ledger.point();
                mutate_journal(env.mutant, &mut self.process.journal, stored);
                self.process.presumed_supporters.observe(from, &query, &report);
                let local = LocalChain {
                    stored,
                    hash_at_peer_head: self.block_hash(report.point.number),
                    can_unwind: env.can_unwind,
                    leaderships: LeadershipDigest::of(&self.chain.ledger.settings.leaderships),
                    journal: &mut self.process.journal,
                };
                let members = self.raft.statuses(env.now);
                self.process.comparison.observe(
                    &self.raft.view(&members),
                    from,
                    query,
                    report,
                    local,
                );
                self.process.quarantine.set_relations(self.process.comparison.state_relations());
            }
        }
    }

    /// Evaluates the responses of the probe round, starts the next round, and returns the resulting
    /// decision, if any.
    pub(super) fn end_round(&mut self, env: &mut Environment) -> Option<Decision> {
        let round = std::mem::take(&mut self.process.round);
        let members = self.raft.statuses(env.now);
        let view = self.raft.view(&members);
        let point = self.point(env);
        let comparison = &mut self.process.comparison;
        let quarantine = &mut self.process.quarantine;
        for peer in &round.silent {
            comparison.forget(*peer);
            self.process.presumed_supporters.forget(*peer);
        }
        quarantine.set_relations(comparison.state_relations());
        let was_active = quarantine.is_active();
        if quarantine.needs_review() {
            quarantine.review(&view, &round.logs);
        }
        if quarantine.is_active() != was_active {
            env.note(view.id, format!("reviews its quarantine: {quarantine:?}"));
        }
        let inquiry = comparison.end_round(&view, quarantine.contradicted_by(), point);
        let condemns = |inquiry: &Inquiry| {
            if env.mutant == Some(RecoveryMutant::LeaderOpinionTrusted) {
                round.witnesses.get(&inquiry.leader).is_some_and(|report| report.is_confirmed)
            } else {
                inquiry.condemns(&view, &round.witnesses)
            }
        };
        let decision = match members.len() {
            0 => self.plan_founding(round.introductions, env),
            1 => self.end_search(round.introductions, env),
            _ => round.inquiry.filter(condemns).map(|_| Decision::Abandon),
        };
        self.begin_round(inquiry, env);
        decision
    }

    fn plan_founding(
        &self,
        mut introductions: BTreeMap<u64, Introduction>,
        env: &Environment,
    ) -> Option<Decision> {
        let others = (0..env.machine_count).filter(|number| *number != node_number(self.id()));
        let others =
            others.map(|number| (number, introductions.remove(&number).ok_or_else(String::new)));
        let mut responses: Introductions = others.collect();
        if env.mutant == Some(RecoveryMutant::SilentFoundersIgnored) {
            responses.retain(|_, response| response.is_ok());
        }
        let policy = Founder { may_found: true };
        match policy.plan(&self.introduction(env), &responses, false) {
            FoundingStep::Found(ids) => Some(Decision::Found(ids)),
            // The simulated Raft announces a node without a log to the leader.
            FoundingStep::Join(_) | FoundingStep::Wait(_) => None,
        }
    }

    fn end_search(
        &mut self,
        introductions: BTreeMap<u64, Introduction>,
        env: &Environment,
    ) -> Option<Decision> {
        let is_empty = |number: u64| {
            env.mutant == Some(RecoveryMutant::InstantBlocksUnused)
                || self.chain.ledger.blocks[number as usize - 1].transactions.is_empty()
        };
        let advance = |mark: UsageMark| mark.advance(self.usage_mark(), is_empty);
        self.process.unused_at = self.process.unused_at.and_then(advance);
        let local = self.introduction(env);
        let others = introductions.into_values().collect::<Vec<_>>();
        let process = &mut self.process;
        match process.sole_member.end_search(&local, &others) {
            SearchOutcome::Serve => process.is_held = process.is_yielding,
            SearchOutcome::Repeat => {}
            SearchOutcome::Wait { .. } => process.is_held = true,
            SearchOutcome::Yield { .. } => {
                process.is_held = true;
                process.is_yielding = true;
            }
        }
        let is_applied = self.chain.index() == self.raft.last_index();
        (process.is_yielding && is_applied && process.unused_at.is_some())
            .then_some(Decision::Yield)
    }

    fn introduction(&self, env: &Environment) -> Introduction {
        Introduction {
            id: self.id(),
            address: None,
            founders: (0..env.machine_count).collect(),
            members: self.raft.members().all().into_iter().map(|id| (id, String::new())).collect(),
            leader: self.raft.leader(),
            usage: Usage {
                is_held: self.process.is_held,
                is_unused: self.process.unused_at.is_some(),
            },
        }
    }

    fn report(&mut self, requested: &ChainPoint, env: &Environment) -> ChainReport {
        let members = self.raft.statuses(env.now);
        let view = self.raft.view(&members);
        let is_confirmed = if env.mutant == Some(RecoveryMutant::LeaderOpinionTrusted) {
            self.process.presumed_supporters.are_majority(&view)
        } else {
            self.process.comparison.is_confirmed(&view)
        };
        ChainReport {
            point: self.point(env),
            point_at: self.process.journal.at(requested.index),
            block_hash: self.block_hash(requested.number),
            last_log_index: self.raft.last_index(),
            leads: self.leads(env.now),
            is_confirmed,
            can_unwind: env.can_unwind,
            has_journal: true,
            leaderships: LeadershipDigest::of(&self.chain.ledger.settings.leaderships),
        }
    }

    fn point(&mut self, env: &Environment) -> ChainPoint {
        let stored = self.chain.ledger.point();
        mutate_journal(env.mutant, &mut self.process.journal, stored);
        self.process.journal.current(stored, env.can_unwind)
    }

    fn block_hash(&self, number: u64) -> Option<B256> {
        Some(self.chain.header(number).ok()??.hash())
    }
}
