//! A machine's rounds of requests, whose responses feed the state machines of the `membership`
//! crate. They simulate the real node's bootstrap task, split-brain watcher, peer monitor and
//! quarantine review.

use super::RecoverySimulationMachine;
use crate::cluster_recovery::{
    environment::RecoverySimulationEnvironment,
    messages::{MembershipProbeRequest, MembershipProbeResponse, RecoverySimulationPacket},
    planted_bugs::{ClusterRecoveryMutant, mutate_head_history},
};
use alloy_primitives::B256;
use blockraft_membership::{
    ChainDivergenceInquiry, ClientActivityCounters, ClusterBootstrapPolicy, ClusterBootstrapStep,
    ClusterUsageByClients, HeadAtLogIndex, LeadershipHistoryDigest, LocalChainStatus,
    NodeDiscoveryInfo, PeerChainReport, PeerDiscoveryResponses, RaftLogComparison, RaftLogIdReader,
    SplitBrainSearchOutcome,
};
use blockraft_primitives::{NodeId, node_number_from_raft_id};
use blockraft_replica::ChainView;
use std::collections::{BTreeMap, BTreeSet};

/// The duration of a round in which a machine queries its peers about their cluster and chain. A
/// later response is dropped.
const PROBE_ROUND_DURATION_MS: u64 = 160;

/// The responses that a machine has collected in its current round of queries about its peers'
/// cluster and chain.
#[derive(Debug, Default)]
pub(crate) struct MembershipProbeRound {
    /// The end of the round, which also identifies it.
    pub(crate) ends_at: u64,
    introductions: BTreeMap<u64, NodeDiscoveryInfo>,
    unresponsive_peers: BTreeSet<NodeId>,
    log_comparisons: BTreeMap<NodeId, RaftLogComparison>,
    inquiry: Option<ChainDivergenceInquiry>,
    witness_reports: BTreeMap<NodeId, PeerChainReport>,
}

/// A decision that creates or abandons a chain. The simulation checks it against the invariants
/// before it is applied.
#[derive(Debug)]
pub(crate) enum ClusterRecoveryDecision {
    Found(BTreeSet<NodeId>),
    Yield,
    Abandon,
}

impl RecoverySimulationMachine {
    pub(crate) fn start_probe_round(
        &mut self,
        inquiry: Option<ChainDivergenceInquiry>,
        env: &mut RecoverySimulationEnvironment,
    ) {
        let id = self.id();
        let round = env.now + PROBE_ROUND_DURATION_MS;
        let point = self.current_head(env);
        let peers = &self.raft.members().all_ids() - &BTreeSet::from([id]);
        let mut requests = Vec::new();
        if peers.is_empty() {
            requests.extend(
                (0..env.machine_count).map(|number| (number, MembershipProbeRequest::Introduce)),
            );
        }
        for peer in &peers {
            requests.push((
                *peer,
                MembershipProbeRequest::ReportChain(
                    self.process.divergence_detector.start_probe(point),
                ),
            ));
            if self.process.quarantine.needs_review() {
                requests.push((*peer, MembershipProbeRequest::CompareLog(self.raft.fingerprint())));
            }
        }
        if let Some(inquiry) = &inquiry {
            requests.extend(inquiry.members_to_query.iter().map(|id| {
                (*id, MembershipProbeRequest::InquireDivergence(inquiry.leader_head_at_index))
            }));
        }
        for (to, request) in requests {
            env.send(
                id,
                to,
                RecoverySimulationPacket::Request { round, request: Box::new(request) },
            );
        }
        self.process.probe_round = MembershipProbeRound {
            ends_at: round,
            unresponsive_peers: peers,
            inquiry,
            ..MembershipProbeRound::default()
        };
    }

    pub(crate) fn respond(
        &mut self,
        request: MembershipProbeRequest,
        env: &RecoverySimulationEnvironment,
    ) -> MembershipProbeResponse {
        match request {
            MembershipProbeRequest::Introduce => {
                MembershipProbeResponse::Introduction(self.introduction(env))
            }
            MembershipProbeRequest::ReportChain(query) => MembershipProbeResponse::ChainReported(
                query,
                self.chain_report(&query.local_head_at_index, env),
            ),
            MembershipProbeRequest::CompareLog(fingerprint) => {
                MembershipProbeResponse::LogCompared(self.raft.compare_fingerprint(&fingerprint))
            }
            MembershipProbeRequest::InquireDivergence(point) => {
                MembershipProbeResponse::WitnessReport(self.chain_report(&point, env))
            }
        }
    }

    pub(crate) fn on_response(
        &mut self,
        from: NodeId,
        round: u64,
        response: MembershipProbeResponse,
        env: &RecoverySimulationEnvironment,
    ) {
        let current = &mut self.process.probe_round;
        match response {
            _ if round != current.ends_at => {}
            MembershipProbeResponse::Introduction(other) => {
                current.introductions.extend([(node_number_from_raft_id(from), other)])
            }
            MembershipProbeResponse::LogCompared(log) => {
                current.log_comparisons.extend([(from, log)])
            }
            MembershipProbeResponse::WitnessReport(report) => {
                current.witness_reports.extend([(from, report)])
            }
            MembershipProbeResponse::ChainReported(query, report) => {
                current.unresponsive_peers.remove(&from);
                let stored_head_at_index = self.chain.ledger.head_at_log_index();
                mutate_head_history(
                    env.mutant,
                    &mut self.process.head_history,
                    stored_head_at_index,
                );
                self.process.presumed_supporters.observe(from, &query, &report);
                let local = LocalChainStatus {
                    stored_head_at_index,
                    hash_at_peer_head: self.block_hash(report.head_at_index.number),
                    can_unwind: env.can_unwind,
                    leadership_digest: LeadershipHistoryDigest::from_table(
                        &self.chain.ledger.settings.leaderships,
                    ),
                    head_history: &mut self.process.head_history,
                };
                let members = self.raft.member_statuses(env.now);
                self.process.divergence_detector.record_response(
                    &self.raft.membership_view(&members),
                    from,
                    query,
                    report,
                    local,
                );
                self.process.quarantine.set_peer_state_comparisons(
                    self.process.divergence_detector.peer_state_comparisons(),
                );
            }
        }
    }

    /// Evaluates the responses of the current round of peer probes, starts the next round, and
    /// returns the resulting decision, if any.
    pub(crate) fn finish_probe_round(
        &mut self,
        env: &mut RecoverySimulationEnvironment,
    ) -> Option<ClusterRecoveryDecision> {
        let round = std::mem::take(&mut self.process.probe_round);
        let members = self.raft.member_statuses(env.now);
        let view = self.raft.membership_view(&members);
        let point = self.current_head(env);
        let comparison = &mut self.process.divergence_detector;
        let quarantine = &mut self.process.quarantine;
        for peer in &round.unresponsive_peers {
            comparison.remove_peer(*peer);
            self.process.presumed_supporters.forget(*peer);
        }
        quarantine.set_peer_state_comparisons(comparison.peer_state_comparisons());
        let was_active = quarantine.is_active();
        if quarantine.needs_review() {
            quarantine.review(&view, &round.log_comparisons);
        }
        if quarantine.is_active() != was_active {
            env.add_trace_line(view.local_id, format!("reviews its quarantine: {quarantine:?}"));
        }
        let inquiry = comparison.end_probe_round(&view, quarantine.contradicting_voters(), point);
        let condemns = |inquiry: &ChainDivergenceInquiry| {
            if env.mutant == Some(ClusterRecoveryMutant::LeaderOpinionTrusted) {
                round
                    .witness_reports
                    .get(&inquiry.leader)
                    .is_some_and(|report| report.is_confirmed_by_majority)
            } else {
                inquiry.majority_has_leader_chain(&view, &round.witness_reports)
            }
        };
        let decision = match members.len() {
            0 => self.plan_bootstrap(round.introductions, env),
            1 => self.finish_split_brain_search(round.introductions, env),
            _ => round.inquiry.filter(condemns).map(|_| ClusterRecoveryDecision::Abandon),
        };
        self.start_probe_round(inquiry, env);
        decision
    }

    fn plan_bootstrap(
        &self,
        mut introductions: BTreeMap<u64, NodeDiscoveryInfo>,
        env: &RecoverySimulationEnvironment,
    ) -> Option<ClusterRecoveryDecision> {
        let others =
            (0..env.machine_count).filter(|number| *number != node_number_from_raft_id(self.id()));
        let others =
            others.map(|number| (number, introductions.remove(&number).ok_or_else(String::new)));
        let mut responses: PeerDiscoveryResponses = others.collect();
        if env.mutant == Some(ClusterRecoveryMutant::SilentFoundersIgnored) {
            responses.retain(|_, response| response.is_ok());
        }
        let policy = ClusterBootstrapPolicy { may_bootstrap: true };
        match policy.next_step(&self.introduction(env), &responses, false) {
            ClusterBootstrapStep::Bootstrap(ids) => Some(ClusterRecoveryDecision::Found(ids)),
            // The simulated Raft announces a node without a log to the leader.
            ClusterBootstrapStep::Join(_) | ClusterBootstrapStep::Wait(_) => None,
        }
    }

    fn finish_split_brain_search(
        &mut self,
        introductions: BTreeMap<u64, NodeDiscoveryInfo>,
        env: &RecoverySimulationEnvironment,
    ) -> Option<ClusterRecoveryDecision> {
        let is_empty = |number: u64| {
            env.mutant == Some(ClusterRecoveryMutant::InstantBlocksUnused)
                || self.chain.ledger.blocks[number as usize - 1].transactions.is_empty()
        };
        let advance = |mark: ClientActivityCounters| {
            mark.advance_if_no_clients(self.client_activity(), is_empty)
        };
        self.process.activity_while_unused = self.process.activity_while_unused.and_then(advance);
        let local = self.introduction(env);
        let others = introductions.into_values().collect::<Vec<_>>();
        let process = &mut self.process;
        match process.split_brain_resolver.finish_search(&local, &others) {
            SplitBrainSearchOutcome::ServeClients => {
                process.are_clients_held = process.must_join_other_cluster
            }
            SplitBrainSearchOutcome::SearchAgain => {}
            SplitBrainSearchOutcome::WaitForPeerLeader { .. } => process.are_clients_held = true,
            SplitBrainSearchOutcome::YieldToPeerCluster { .. } => {
                process.are_clients_held = true;
                process.must_join_other_cluster = true;
            }
        }
        let is_applied = self.chain.applied_index() == self.raft.last_index();
        (process.must_join_other_cluster && is_applied && process.activity_while_unused.is_some())
            .then_some(ClusterRecoveryDecision::Yield)
    }

    fn introduction(&self, env: &RecoverySimulationEnvironment) -> NodeDiscoveryInfo {
        NodeDiscoveryInfo {
            id: self.id(),
            address: None,
            founders: (0..env.machine_count).collect(),
            members: self
                .raft
                .members()
                .all_ids()
                .into_iter()
                .map(|id| (id, String::new()))
                .collect(),
            leader: self.raft.leader(),
            usage: ClusterUsageByClients {
                is_held: self.process.are_clients_held,
                is_unused: self.process.activity_while_unused.is_some(),
            },
            ..NodeDiscoveryInfo::default()
        }
    }

    fn chain_report(
        &mut self,
        requested: &HeadAtLogIndex,
        env: &RecoverySimulationEnvironment,
    ) -> PeerChainReport {
        let members = self.raft.member_statuses(env.now);
        let view = self.raft.membership_view(&members);
        let is_confirmed_by_majority =
            if env.mutant == Some(ClusterRecoveryMutant::LeaderOpinionTrusted) {
                self.process.presumed_supporters.are_majority(&view)
            } else {
                self.process.divergence_detector.is_confirmed_by_majority(&view)
            };
        PeerChainReport {
            head_at_index: self.current_head(env),
            head_at_requested_index: self.process.head_history.head_at_index(requested.index),
            requested_block_hash: self.block_hash(requested.number),
            last_log_index: self.raft.last_index(),
            is_leader: self.is_established_leader(env.now),
            is_confirmed_by_majority,
            can_unwind: env.can_unwind,
            leadership_digest: LeadershipHistoryDigest::from_table(
                &self.chain.ledger.settings.leaderships,
            ),
        }
    }

    fn current_head(&mut self, env: &RecoverySimulationEnvironment) -> HeadAtLogIndex {
        let stored = self.chain.ledger.head_at_log_index();
        mutate_head_history(env.mutant, &mut self.process.head_history, stored);
        self.process.head_history.current_head_at_index(stored, env.can_unwind)
    }

    fn block_hash(&self, number: u64) -> Option<B256> {
        Some(self.chain.header(number).ok()??.hash())
    }
}
