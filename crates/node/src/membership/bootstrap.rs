//! Startup of a node without a Raft log. It bootstraps a cluster with the other initial members
//! once they and the nodes of `--peers` all respond and none has a log; otherwise it waits until a
//! cluster adds it ([`crate::membership::reconcile`]).

use crate::{
    error::NodeError,
    health::faults::{Fault, Faults},
    membership::introduction::Introducer,
};
use alloy_primitives::B256;
use blockraft_membership::{Founder, FoundingStep, Introduction, Introductions};
use blockraft_primitives::{NodeId, node_number, raft_id};
use blockraft_raft::{
    Member, MembershipChangeError, RaftNode, Transport, has_lost_entries, members_at, members_ever,
    needs_new_id, skip_lost_entries, survey,
};
use blockraft_storage::{StorageError, Store};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// The interval between polls of the other members.
const PAUSE: Duration = Duration::from_millis(200);

/// How long a node that is the only initial member listens for a former cluster before it
/// bootstraps a new one. A cluster that it belonged to before it lost its log dials it more often
/// than that.
const LISTENING: Duration = Duration::from_secs(3);

/// Assigns a fresh random Raft id to a member whose log is new.
pub(crate) fn give_new_id(store: &mut Store) -> Result<(), NodeError> {
    let number = node_number(store.identity().node_id);
    let random = u64::from_be_bytes(*B256::random().last_chunk().expect("it has 32 bytes"));
    Ok(store.set_node_id(raft_id(number, random).ok_or(NodeError::NodeIdTooGreat(number))?)?)
}

/// Gives the member a new Raft id if its log is new or has lost entries, so that it votes only
/// after it has caught up.
///
/// # Errors
/// [`NodeError::LogLost`] for the only voter, which has no source for lost entries. Its directory
/// stays as it is.
pub(crate) fn settle_id(store: &mut Store, datadir: &Path) -> Result<(), NodeError> {
    let log = store.raft_log();
    let applied = store.applied();
    let id = store.identity().node_id;
    if has_lost_entries(&log, &applied)? {
        let index = applied.position.unwrap_or_default().index;
        let path = match log.check_reaches(index) {
            Err(StorageError::LogBehind { path, .. }) => path,
            _ => datadir.join("log"),
        };
        if survey(&log, &applied)?.voters.iter().eq([&id]) {
            return Err(NodeError::LogLost { datadir: datadir.to_owned(), path, applied: index });
        }
        tracing::error!(
            "the raft log in {} has lost entries: it lacks entry {index}, which the database has applied. This member \
             will fetch the missing entries from the other members and vote again once it has caught up",
            path.display()
        );
    }
    if needs_new_id(&log, &applied, id)? {
        give_new_id(store)?;
        skip_lost_entries(&log, &applied)?;
    }
    Ok(())
}

/// Refuses to start if the log belongs to a cluster that never had the nodes of `--members`. Former
/// members may have been removed or have moved; for those, the log takes precedence.
pub(crate) fn check_members(
    configured: &BTreeMap<u64, Member>,
    store: &Store,
) -> Result<(), NodeError> {
    let log = store.raft_log();
    let applied = store.applied();
    let is_known = |ids: &BTreeSet<NodeId>| {
        configured.keys().all(|number| ids.iter().any(|id| node_number(*id) == *number))
    };
    if log.bounds()?.last.is_none() || is_known(&members_at(&applied)?.into_keys().collect()) {
        return Ok(());
    }
    let (all_members, is_complete) = members_ever(&log)?;
    if is_known(&all_members) {
        return Ok(());
    }
    let members = survey(&log, &applied)?.members;
    let error = NodeError::OtherMembers {
        configured: list(configured.iter().map(|(number, member)| (*number, member))),
        logged: list(members.iter().map(|(id, member)| (node_number(*id), member))),
    };
    if is_complete {
        return Err(error);
    }
    // They may have been members in the purged part of the log.
    tracing::warn!("{error}");
    Ok(())
}

/// Returns whether a directory has no log yet, or a log with only one member.
pub fn has_no_peers(store: &Store) -> Result<bool, NodeError> {
    let log = store.raft_log();
    Ok(log.bounds()?.last.is_none() || survey(&log, &store.applied())?.members.len() <= 1)
}

fn list<'a>(members: impl Iterator<Item = (u64, &'a Member)>) -> String {
    // A machine may have two ids while it catches up after losing its log.
    let members: BTreeSet<_> =
        members.map(|(number, member)| (number, &member.raft_addr)).collect();
    let members = members.iter().map(|(number, address)| format!("node {number} ({address})"));
    members.collect::<Vec<_>>().join(", ")
}

/// The task that bootstraps or joins a cluster while this node has no Raft log.
pub(crate) struct FoundingTask {
    pub(crate) raft: RaftNode,
    pub(crate) transport: Transport,
    pub(crate) introducer: Arc<Introducer>,
    pub(crate) faults: Faults,
    /// The nodes of `--peers`, by their numbers.
    pub(crate) peers: BTreeMap<u64, Member>,
    /// Whether this node may bootstrap a cluster.
    pub(crate) is_founder: bool,
    /// Whether no earlier cluster can know this node, so that it need not listen for one.
    pub(crate) is_standalone: bool,
}

impl FoundingTask {
    /// Runs until the node has a log.
    pub(crate) async fn run(self) {
        // The fault ends with the first entry, even while a request to another initial member
        // hangs.
        let clear_fault = async {
            let _ = self.raft.status().wait_for(|status| status.last_log_index.is_some()).await;
            self.faults.set(Fault::NoLog, None);
        };
        tokio::join!(self.found_or_join(), clear_fault);
    }

    /// Reports the reason for waiting in the node's status, unless that names a refused peer.
    fn report(&self, reason: &str) {
        let has_log = self.raft.status().borrow().last_log_index.is_some();
        let is_reported = !has_log && self.introducer.refusal().is_none();
        self.faults.set(Fault::NoLog, is_reported.then(|| format!("no log yet: {reason}")));
    }

    async fn found_or_join(&self) {
        let started_at = Instant::now();
        let founder = Founder { may_found: self.is_founder };
        let mut logged_reason = String::new();
        while self.raft.status().borrow().last_log_index.is_none() {
            let local = self.introducer.own();
            // An initial member that is also a peer is queried at its address in `--members`, which
            // comes last.
            let others = self.peers.iter().chain(self.introducer.configured_members());
            let others = others.filter(|(number, _)| **number != node_number(local.id));
            let responses = others.map(async |(number, member)| {
                (*number, self.introducer.ask(&member.raft_addr).await.map_err(|e| e.to_string()))
            });
            let responses = futures::future::join_all(responses).await.into_iter().collect();
            let may_have_former_cluster =
                self.is_dialled(&responses) || !self.has_listened(&local, started_at);
            let plan = match (
                founder.plan(&local, &responses, may_have_former_cluster),
                self.introducer.refusal(),
            ) {
                (FoundingStep::Found(_) | FoundingStep::Wait(_), Some(refusal)) => {
                    FoundingStep::Wait(refusal)
                }
                (plan, _) => plan,
            };
            let reason = match plan {
                FoundingStep::Found(ids) => match self.found(&ids).await {
                    Ok(()) => {
                        return tracing::info!(members = ?local.founders, "bootstrapped a new cluster");
                    }
                    Err(error) => error.to_string(),
                },
                FoundingStep::Join(address) => match self.introducer.ask(&address).await {
                    Ok(leader) => {
                        let advice = not_added(&local, &leader);
                        self.faults.set(Fault::NotMember, advice.clone());
                        advice.unwrap_or_else(|| {
                            "the cluster already exists: waiting for its leader to add this node".to_owned()
                        })
                    }
                    Err(error) => format!("the cluster's leader does not answer: {error}"),
                },
                FoundingStep::Wait(reason) => reason,
            };
            if logged_reason != reason {
                tracing::info!("this node is not in a cluster and has no log yet: {reason}");
                logged_reason = reason;
            }
            self.report(&logged_reason);
            sleep(PAUSE).await;
        }
    }

    async fn found(&self, ids: &BTreeSet<NodeId>) -> Result<(), MembershipChangeError> {
        let configured = self.introducer.configured_members();
        let members = ids.iter().map(|id| (*id, configured[&node_number(*id)].clone()));
        self.raft.initialize(members.collect()).await
    }

    /// Returns whether a node with a log has recently dialled this one.
    fn is_dialled(&self, responses: &Introductions) -> bool {
        let founders: BTreeSet<NodeId> =
            responses.values().flatten().map(|other| other.id).collect();
        let has_log = |id| !founders.contains(&id) && !self.introducer.is_newcomer(id);
        self.transport.silence_of_callers(has_log).is_some_and(|silence| silence < LISTENING)
    }

    /// Returns whether this node has listened long enough for a former cluster. That is necessary
    /// only with a single initial member; with several, the peers report such a cluster.
    fn has_listened(&self, local: &Introduction, started_at: Instant) -> bool {
        self.is_standalone || local.founders.len() > 1 || started_at.elapsed() >= LISTENING
    }
}

/// Returns a message with the command that adds this node, if the leader's membership does not
/// include it.
fn not_added(local: &Introduction, leader: &Introduction) -> Option<String> {
    let number = node_number(local.id);
    let is_missing = !leader.members.keys().any(|id| node_number(*id) == number);
    let addresses = local.address.as_ref().map_or_else(
        || "RAFT-ADDRESS/RPC-ADDRESS".to_owned(),
        |address| format!("{}/{}", address.raft_addr, address.rpc_addr),
    );
    is_missing.then(|| {
        format!(
            "node {number} is not a member of the cluster that node {} runs: there, run `blockraft member add {number}={addresses}`",
            node_number(leader.id)
        )
    })
}
