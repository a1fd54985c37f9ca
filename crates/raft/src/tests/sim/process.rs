//! The process of a simulated machine: a [`RaftNode`], its clients, the node's replacement policy,
//! and an operator that adds and removes machines.

use super::{
    RaftMutant, SimHostId,
    application::SimStateMachine,
    cluster::{RaftSimCluster, member_addresses},
    disk, executor, history, rng,
    state_transfer::SimStateReceiver,
};
use crate::{
    MembershipChangeError, PeerHandlerError, PeerRequestHandler, PeerStateComparison,
    PeerTrafficClass, PeerTransport, PeerTransportConfig, ProposeError, RaftApplication, RaftNode,
    RaftStatus, TaskSpawner,
    message_kinds::{APPEND_REQUEST_KIND, LOG_HOLD_KIND, PRE_VOTE_REQUEST_KIND, VOTE_REQUEST_KIND},
    needs_new_raft_id,
    network::{decode_append_request, encode_append_request},
    runtime_abstraction::{sleep, timeout},
    skip_lost_log_entries,
    tests::harness::{EchoHandler, TEST_CLUSTER_ID},
    types::{LogId, to_log_id},
};
use blockraft_membership::{
    AutomaticMembershipChange, NodeDiscoveryInfo, RejoinDecision, decide_rejoin,
    has_learner_caught_up, next_membership_change,
};
use blockraft_primitives::{
    AppliedLogPosition, NodeId, generate_raft_id, node_number_from_raft_id,
};
use blockraft_storage::NodeIdentity;
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

/// Machines that get their log again under their old id, with the number of entries that they need.
pub(super) type CatchUpTargets = Mutex<BTreeMap<SimHostId, usize>>;

pub(super) async fn run(cluster: Rc<RaftSimCluster>, host: SimHostId) {
    let (id, log, ledger) = {
        let mut machine = cluster.machine(host);
        let keeps_id = matches!(
            cluster.mutant,
            Some(RaftMutant::OldIdWithoutLog | RaftMutant::OldIdLeadsInReplay)
        );
        let applied = match cluster.mutant {
            Some(RaftMutant::ShortenedLogKeepsId) => AppliedLogPosition::default(),
            _ => machine.state_machine.applied_position(),
        };
        let is_valid =
            |id: &NodeId| keeps_id || !needs_new_raft_id(&*machine.log, &applied, *id).unwrap();
        machine.id = machine.id.filter(is_valid).or_else(|| generate_raft_id(host, rng::next()));
        machine.is_log_shortened = false;
        skip_lost_log_entries(&*machine.log, &applied).unwrap();
        (machine.id.unwrap(), Arc::clone(&machine.log), Arc::clone(&machine.state_machine))
    };
    history::record_event("start", format_args!("as {id:x}"));
    disk::reset_worker_count();
    let spawner = TaskSpawner::default();
    let identity = NodeIdentity { cluster_id: TEST_CLUSTER_ID, node_id: id };
    let transport = PeerTransport::new(identity, PeerTransportConfig::default(), spawner.clone());
    let listener = PeerTransport::bind(&member_addresses(host).raft_addr).await.unwrap();
    let raft =
        RaftNode::start(cluster.config.clone(), log, ledger.clone(), transport.clone(), spawner);
    let raft = raft.await.expect("a member starts after any crash");
    let handler = MutantHandler {
        raft: raft.request_handler(Arc::new(EchoHandler)),
        catch_up_targets: Arc::clone(&cluster.catch_up_targets),
        ignores_holds: cluster.mutant == Some(RaftMutant::HoldsIgnored),
        splice_target: (cluster.mutant == Some(RaftMutant::ContradictionSpliced))
            .then(|| ledger.clone()),
    };
    transport.serve(listener, Arc::new(handler)).unwrap();
    cluster.machine(host).raft = Some(raft.clone());

    let transfer = raft.state_transfer();
    executor::spawn(
        SimStateReceiver { transfer, transport, state_machine: Arc::clone(&ledger) }.run(),
    );
    executor::spawn(observe_status(raft.clone(), Arc::clone(&cluster.catch_up_targets)));
    executor::spawn(serve_clients(raft.clone(), ledger, cluster.mutant));
    executor::spawn(reconcile_membership(raft.clone(), cluster));
    history::record_violation("no_member_fails", format!("{:?}", raft.wait_for_failure().await));
}

async fn observe_status(raft: RaftNode, replays: Arc<CatchUpTargets>) {
    let mut changes = raft.status();
    while changes.changed().await.is_ok() {
        let status = changes.borrow_and_update();
        if status.is_leader() {
            history::check_leader(status.term, status.id);
        }
        replays.lock().retain(|host, needed| {
            *host != executor::host() || status.applied_index < Some(*needed as u64)
        });
    }
}

/// Issues client writes and reads: often while this member believes that it leads, and occasionally
/// otherwise.
async fn serve_clients(raft: RaftNode, ledger: Arc<SimStateMachine>, mutant: Option<RaftMutant>) {
    loop {
        sleep(rng::millis(1..=120)).await;
        let leads = raft.status().borrow().is_leader();
        if !leads && rng::chance(950) {
            continue;
        }
        if rng::chance(750) {
            (0..rng::pick(&[1, 1, 1, 5])).for_each(|_| executor::spawn(write(raft.clone())));
            continue;
        }
        let raft = raft.clone();
        let ledger = Arc::clone(&ledger);
        let acked_len = history::acked_len();
        executor::spawn(async move {
            if (leads && mutant == Some(RaftMutant::NoBarrier)) || raft.read_barrier().await.is_ok()
            {
                history::check_read(acked_len, ledger.entry_count());
            }
        });
    }
}

async fn write(raft: RaftNode) {
    let write = rng::next();
    match raft.propose(Bytes::copy_from_slice(&write.to_be_bytes())).await {
        Ok(_) => history::check_ack(write),
        Err(ProposeError::NotLeader { .. }) => history::check_refusal(write),
        Err(ProposeError::OutcomeUnknown | ProposeError::Fatal) => {
            history::record_event("write unknown", write)
        }
    }
}

async fn reconcile_membership(raft: RaftNode, cluster: Rc<RaftSimCluster>) {
    loop {
        sleep(rng::millis(50..=300)).await;
        let status = raft.status().borrow().clone();
        // The simulated application compares no states, so log ids alone decide a quarantine.
        let relations =
            status.members.iter().map(|member| (member.id, PeerStateComparison::Unknown));
        raft.set_peer_state_comparisons(relations.collect());
        if status.is_leader() {
            // The result is ignored, because the next iteration reads the new status.
            let _ = timeout(
                Duration::from_secs(2),
                step_towards_membership(&raft, &status, cluster.desired_voter_ids()),
            )
            .await;
        }
    }
}

/// Takes one step towards a membership of `roster`.
async fn step_towards_membership(
    raft: &RaftNode,
    status: &RaftStatus,
    roster: BTreeSet<NodeId>,
) -> Result<(), MembershipChangeError> {
    let view = status.membership_view();
    match next_membership_change(&view) {
        Some(AutomaticMembershipChange::LeaveJointConsensus) => {
            return raft.complete_membership_change().await;
        }
        Some(AutomaticMembershipChange::ReplaceVoter { id, replaces }) => {
            return raft.promote_learner(id, replaces).await;
        }
        None => {}
    }
    for id in roster.iter().copied() {
        let host = node_number_from_raft_id(id);
        let found = NodeDiscoveryInfo { id, ..NodeDiscoveryInfo::default() };
        if let RejoinDecision::AddLearner { replaces } = decide_rejoin(&view, host, &found) {
            return raft.add_learner(id, member_addresses(host), replaces).await;
        }
        if let Some(learner) = status.members.iter().find(|it| it.id == id && !it.is_voter) {
            // The operator promotes only new machines.
            let is_new = view.voters().all(|voter| node_number_from_raft_id(voter) != host);
            return if is_new && has_learner_caught_up(&view, learner) {
                raft.promote_learner(id, BTreeSet::new()).await
            } else {
                Ok(())
            };
        }
    }
    match status.members.iter().find(|member| !roster.contains(&member.id)) {
        Some(member) => raft.remove_members(BTreeSet::from([member.id])).await,
        None => Ok(()),
    }
}

/// Wraps Raft's request handler to plant mutants. For [`RaftMutant::OldIdLeadsInReplay`], a machine
/// neither gives nor gets votes before it has its log again. For [`RaftMutant::HoldsIgnored`],
/// holds do not arrive. For [`RaftMutant::ContradictionSpliced`], appends are rewritten to follow
/// the applied entries.
struct MutantHandler {
    raft: Arc<dyn PeerRequestHandler>,
    catch_up_targets: Arc<CatchUpTargets>,
    ignores_holds: bool,
    splice_target: Option<Arc<SimStateMachine>>,
}

impl PeerRequestHandler for MutantHandler {
    fn handle(
        &self,
        peer: NodeId,
        plane: PeerTrafficClass,
        kind: u8,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerHandlerError>> {
        if self.ignores_holds && (plane, kind) == (PeerTrafficClass::Snapshot, LOG_HOLD_KIND) {
            return async { Ok(Bytes::new()) }.boxed();
        }
        let is_vote = plane == PeerTrafficClass::Control
            && matches!(kind, VOTE_REQUEST_KIND | PRE_VOTE_REQUEST_KIND);
        let replays = |host| self.catch_up_targets.lock().contains_key(&host);
        if is_vote && (replays(executor::host()) || replays(node_number_from_raft_id(peer))) {
            return async { Err(PeerHandlerError("the log is not complete".to_owned())) }.boxed();
        }
        let is_append = matches!(plane, PeerTrafficClass::Control | PeerTrafficClass::Replication)
            && kind == APPEND_REQUEST_KIND;
        let applied =
            self.splice_target.as_ref().and_then(|ledger| ledger.applied_position().position);
        let payload = match applied.filter(|_| is_append) {
            Some(applied) => splice_append(payload, to_log_id(&applied)),
            None => payload,
        };
        self.raft.handle(peer, plane, kind, payload)
    }
}

/// Rewrites an append so that it continues after `applied`, regardless of the leader's entries up
/// to there.
fn splice_append(payload: Bytes, applied: LogId) -> Bytes {
    let mut request = decode_append_request(payload).unwrap();
    request.leader_commit.take_if(|id| id.index <= applied.index);
    if request.prev_log_id.is_none_or(|id| id.index <= applied.index) {
        request.entries.retain(|entry| entry.log_id.index > applied.index);
        request.prev_log_id = request.entries.first().map(|_| applied);
    }
    encode_append_request(&request)
}
