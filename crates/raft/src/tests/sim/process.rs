//! The process of a simulated machine: a [`RaftNode`], its clients, the node's replacement policy,
//! and an operator that adds and removes machines.

use super::{
    Host, Mutant,
    application::Ledger,
    cluster::{Cluster, member},
    disk, executor, history, rng,
    transfer::Receiver,
};
use crate::{
    Application, Handler, HandlerError, MembershipChangeError, Plane, ProposeError, RaftNode,
    RaftStatus, Spawner, StateRelation, Transport, TransportConfig, needs_new_id,
    network::{APPEND, HOLD, PRE_VOTE, VOTE, decode_append, encode_append},
    runtime::{sleep, timeout},
    skip_lost_entries,
    tests::harness::{CLUSTER, Echo},
    types::{LogId, log_id},
};
use blockraft_membership::{DueChange, Introduction, Verdict, classify, due_change, has_caught_up};
use blockraft_primitives::{AppliedPosition, NodeId, node_number, raft_id};
use blockraft_storage::Identity;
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
pub(super) type Replays = Mutex<BTreeMap<Host, usize>>;

pub(super) async fn run(cluster: Rc<Cluster>, host: Host) {
    let (id, log, ledger) = {
        let mut machine = cluster.machine(host);
        let keeps_id =
            matches!(cluster.mutant, Some(Mutant::OldIdWithoutLog | Mutant::OldIdLeadsInReplay));
        let applied = match cluster.mutant {
            Some(Mutant::ShortenedLogKeepsId) => AppliedPosition::default(),
            _ => machine.ledger.applied(),
        };
        let is_valid =
            |id: &NodeId| keeps_id || !needs_new_id(&*machine.log, &applied, *id).unwrap();
        machine.id = machine.id.filter(is_valid).or_else(|| raft_id(host, rng::next()));
        machine.is_shortened = false;
        skip_lost_entries(&*machine.log, &applied).unwrap();
        (machine.id.unwrap(), Arc::clone(&machine.log), Arc::clone(&machine.ledger))
    };
    history::event("start", format_args!("as {id:x}"));
    disk::forget_workers();
    let spawner = Spawner::default();
    let identity = Identity { cluster_id: CLUSTER, node_id: id };
    let transport = Transport::new(identity, TransportConfig::default(), spawner.clone());
    let listener = Transport::bind(&member(host).raft_addr).await.unwrap();
    let raft =
        RaftNode::start(cluster.config.clone(), log, ledger.clone(), transport.clone(), spawner);
    let raft = raft.await.expect("a member starts after any crash");
    let handler = MutantHandler {
        raft: raft.handler(Arc::new(Echo)),
        replays: Arc::clone(&cluster.replays),
        ignores_holds: cluster.mutant == Some(Mutant::HoldsIgnored),
        splices: (cluster.mutant == Some(Mutant::ContradictionSpliced)).then(|| ledger.clone()),
    };
    transport.serve(listener, Arc::new(handler)).unwrap();
    cluster.machine(host).raft = Some(raft.clone());

    let transfer = raft.state_transfer();
    executor::spawn(Receiver { transfer, transport, ledger: Arc::clone(&ledger) }.run());
    executor::spawn(observe(raft.clone(), Arc::clone(&cluster.replays)));
    executor::spawn(serve_clients(raft.clone(), ledger, cluster.mutant));
    executor::spawn(keep_up(raft.clone(), cluster));
    history::violate("no_member_fails", format!("{:?}", raft.failed().await));
}

async fn observe(raft: RaftNode, replays: Arc<Replays>) {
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
async fn serve_clients(raft: RaftNode, ledger: Arc<Ledger>, mutant: Option<Mutant>) {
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
            if (leads && mutant == Some(Mutant::NoBarrier)) || raft.barrier().await.is_ok() {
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
        Err(ProposeError::Unknown | ProposeError::Fatal) => history::event("write unknown", write),
    }
}

async fn keep_up(raft: RaftNode, cluster: Rc<Cluster>) {
    loop {
        sleep(rng::millis(50..=300)).await;
        let status = raft.status().borrow().clone();
        // The simulated application compares no states, so log ids alone decide a quarantine.
        let relations = status.members.iter().map(|member| (member.id, StateRelation::Unknown));
        raft.set_state_relations(relations.collect());
        if status.is_leader() {
            // The result is ignored, because the next iteration reads the new status.
            let _ = timeout(Duration::from_secs(2), approach(&raft, &status, cluster.roster_ids()))
                .await;
        }
    }
}

/// Takes one step towards a membership of `roster`.
async fn approach(
    raft: &RaftNode,
    status: &RaftStatus,
    roster: BTreeSet<NodeId>,
) -> Result<(), MembershipChangeError> {
    let view = status.view();
    match due_change(&view) {
        Some(DueChange::Completion) => return raft.complete_change().await,
        Some(DueChange::Return { id, instead_of }) => return raft.promote(id, instead_of).await,
        None => {}
    }
    for id in roster.iter().copied() {
        let host = node_number(id);
        let found = Introduction { id, ..Introduction::default() };
        if let Verdict::TakeIn { instead_of } = classify(&view, host, &found) {
            return raft.add_learner(id, member(host), instead_of).await;
        }
        if let Some(learner) = status.members.iter().find(|it| it.id == id && !it.voter) {
            // The operator promotes only new machines.
            let is_new = view.voters().all(|voter| node_number(voter) != host);
            return if is_new && has_caught_up(&view, learner) {
                raft.promote(id, BTreeSet::new()).await
            } else {
                Ok(())
            };
        }
    }
    match status.members.iter().find(|member| !roster.contains(&member.id)) {
        Some(member) => raft.remove(BTreeSet::from([member.id])).await,
        None => Ok(()),
    }
}

/// Wraps Raft's request handler to plant mutants. For [`Mutant::OldIdLeadsInReplay`], a machine
/// neither gives nor gets votes before it has its log again. For [`Mutant::HoldsIgnored`], holds do
/// not arrive. For [`Mutant::ContradictionSpliced`], appends are rewritten to follow the applied
/// entries.
struct MutantHandler {
    raft: Arc<dyn Handler>,
    replays: Arc<Replays>,
    ignores_holds: bool,
    splices: Option<Arc<Ledger>>,
}

impl Handler for MutantHandler {
    fn handle(
        &self,
        peer: NodeId,
        plane: Plane,
        kind: u8,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, HandlerError>> {
        if self.ignores_holds && (plane, kind) == (Plane::Snapshot, HOLD) {
            return async { Ok(Bytes::new()) }.boxed();
        }
        let is_vote = plane == Plane::Control && matches!(kind, VOTE | PRE_VOTE);
        let replays = |host| self.replays.lock().contains_key(&host);
        if is_vote && (replays(executor::host()) || replays(node_number(peer))) {
            return async { Err(HandlerError("the log is not complete".to_owned())) }.boxed();
        }
        let is_append = matches!(plane, Plane::Control | Plane::Replication) && kind == APPEND;
        let applied = self.splices.as_ref().and_then(|ledger| ledger.applied().position);
        let payload = match applied.filter(|_| is_append) {
            Some(applied) => splice(payload, log_id(&applied)),
            None => payload,
        };
        self.raft.handle(peer, plane, kind, payload)
    }
}

/// Rewrites an append so that it continues after `applied`, regardless of the leader's entries up
/// to there.
fn splice(payload: Bytes, applied: LogId) -> Bytes {
    let mut request = decode_append(payload).unwrap();
    request.leader_commit.take_if(|id| id.index <= applied.index);
    if request.prev_log_id.is_none_or(|id| id.index <= applied.index) {
        request.entries.retain(|entry| entry.log_id.index > applied.index);
        request.prev_log_id = request.entries.first().map(|_| applied);
    }
    encode_append(&request)
}
