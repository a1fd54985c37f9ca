//! A node without a log. It founds a cluster with the other initial members once they and the nodes
//! of `--peers` all respond and none has a log; otherwise it waits until a cluster adds it
//! ([`crate::membership::reconcile`]).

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

/// How long the only first member of a cluster listens before it founds one. A cluster that it
/// belonged to before it lost its log dials it more often than that.
const LISTENING: Duration = Duration::from_secs(3);

/// Makes the Raft id of a log that is new.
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

/// Refuses to start over a log of a cluster that never had the nodes of `--members`. Those that it
/// had may have been removed or have moved: the log knows better.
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
    let (ever, is_whole) = members_ever(&log)?;
    if is_known(&ever) {
        return Ok(());
    }
    let members = survey(&log, &applied)?.members;
    let error = NodeError::OtherMembers {
        configured: list(configured.iter().map(|(number, member)| (*number, member))),
        logged: list(members.iter().map(|(id, member)| (node_number(*id), member))),
    };
    if is_whole {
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
    // A machine may have two ids while it gets the log again.
    let members: BTreeSet<_> =
        members.map(|(number, member)| (number, &member.raft_addr)).collect();
    let members = members.iter().map(|(number, address)| format!("node {number} ({address})"));
    members.collect::<Vec<_>>().join(", ")
}

/// A node that has no log yet.
pub(crate) struct FoundingTask {
    pub(crate) raft: RaftNode,
    pub(crate) transport: Transport,
    pub(crate) introducer: Arc<Introducer>,
    pub(crate) faults: Faults,
    /// The nodes of `--peers`, by their numbers.
    pub(crate) peers: BTreeMap<u64, Member>,
    /// Whether this node may found a cluster.
    pub(crate) is_founder: bool,
    /// No earlier cluster can know it, so it need not listen for one.
    pub(crate) is_standalone: bool,
}

impl FoundingTask {
    /// Runs until the node has a log.
    pub(crate) async fn run(self) {
        // The fault ends with the first entry, even while a request to another founder hangs.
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
        let began = Instant::now();
        let founder = Founder { may_found: self.is_founder };
        let mut told = String::new();
        while self.raft.status().borrow().last_log_index.is_none() {
            let own = self.introducer.own();
            // A founder that is also a peer is asked at its address in `--members`, which comes
            // last.
            let others = self.peers.iter().chain(self.introducer.configured_members());
            let others = others.filter(|(number, _)| **number != node_number(own.id));
            let answers = others.map(async |(number, member)| {
                (*number, self.introducer.ask(&member.raft_addr).await.map_err(|e| e.to_string()))
            });
            let answers = futures::future::join_all(answers).await.into_iter().collect();
            let is_heard = self.is_dialled(&answers) || !self.has_listened(&own, began);
            let plan = match (founder.plan(&own, &answers, is_heard), self.introducer.refusal()) {
                (FoundingStep::Found(_) | FoundingStep::Wait(_), Some(refusal)) => {
                    FoundingStep::Wait(refusal)
                }
                (plan, _) => plan,
            };
            let reason = match plan {
                FoundingStep::Found(ids) => match self.found(&ids).await {
                    Ok(()) => {
                        return tracing::info!(members = ?own.founders, "bootstrapped a new cluster");
                    }
                    Err(error) => error.to_string(),
                },
                FoundingStep::Join(address) => match self.introducer.ask(&address).await {
                    Ok(leader) => {
                        let advice = not_added(&own, &leader);
                        self.faults.set(Fault::NotMember, advice.clone());
                        advice.unwrap_or_else(|| {
                            "the cluster already exists: waiting for its leader to add this node".to_owned()
                        })
                    }
                    Err(error) => format!("the cluster's leader does not answer: {error}"),
                },
                FoundingStep::Wait(reason) => reason,
            };
            if told != reason {
                tracing::info!("this node is not in a cluster and has no log yet: {reason}");
                told = reason;
            }
            self.report(&told);
            sleep(PAUSE).await;
        }
    }

    async fn found(&self, ids: &BTreeSet<NodeId>) -> Result<(), MembershipChangeError> {
        let configured = self.introducer.configured_members();
        let members = ids.iter().map(|id| (*id, configured[&node_number(*id)].clone()));
        self.raft.initialize(members.collect()).await
    }

    /// Whether a node with a log has dialled this one of late.
    fn is_dialled(&self, answers: &Introductions) -> bool {
        let founders: BTreeSet<NodeId> = answers.values().flatten().map(|other| other.id).collect();
        let has_log = |id| !founders.contains(&id) && !self.introducer.is_newcomer(id);
        self.transport.silence_of_callers(has_log).is_some_and(|silence| silence < LISTENING)
    }

    /// A sole founder must first listen for its former cluster; with several, the peers report it.
    fn has_listened(&self, own: &Introduction, began: Instant) -> bool {
        self.is_standalone || own.founders.len() > 1 || began.elapsed() >= LISTENING
    }
}

/// The command that adds this node, if the leader's membership has no place for it.
fn not_added(own: &Introduction, leader: &Introduction) -> Option<String> {
    let number = node_number(own.id);
    let is_missing = !leader.members.keys().any(|id| node_number(*id) == number);
    let place = own.address.as_ref().map_or_else(
        || "RAFT-ADDRESS/RPC-ADDRESS".to_owned(),
        |at| format!("{}/{}", at.raft_addr, at.rpc_addr),
    );
    is_missing.then(|| {
        format!(
            "node {number} is not a member of the cluster that node {} runs: there, run `blockraft member add {number}={place}`",
            node_number(leader.id)
        )
    })
}
