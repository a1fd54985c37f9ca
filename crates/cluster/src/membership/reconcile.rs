//! Automatic membership reconciliation on the leader. It completes interrupted changes, readmits
//! machines that have lost their log, promotes them in place of their former ids, and records
//! changed addresses.

use crate::membership::{
    changes::CHANGE_COMMIT_TIMEOUT, discovery_handshake::PeerAddressAnnouncer,
};
use blockraft_membership::{
    AutomaticMembershipChange, MembershipView, RejoinDecision, decide_rejoin,
    is_member_unresponsive, next_membership_change,
};
use blockraft_pipeline::peers::PeerClient;
use blockraft_primitives::{NodeId, node_number_from_raft_id};
use blockraft_raft::{MembershipChangeError, RaftMemberStatus, RaftStatus};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{sleep, timeout};

/// Interval between membership checks.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);

/// The task that reconciles the membership while this member leads.
#[derive(Debug)]
pub struct MembershipReconciler {
    peers: PeerClient,
    announcer: Arc<PeerAddressAnnouncer>,
    /// Members that were found at their address in the membership, although `--members` names
    /// another one.
    verified_addresses: BTreeSet<NodeId>,
    /// The last refusal that was logged for each node, by its number.
    logged_refusals: BTreeMap<u64, String>,
}

impl MembershipReconciler {
    /// Creates the task, which does nothing until [`Self::run`] is called.
    pub fn new(announcer: Arc<PeerAddressAnnouncer>) -> Self {
        let peers = announcer.monitor.peers.clone();
        Self {
            peers,
            announcer,
            verified_addresses: BTreeSet::new(),
            logged_refusals: BTreeMap::new(),
        }
    }

    /// Runs membership reconciliation until the future is dropped.
    pub async fn run(mut self) {
        loop {
            sleep(RECONCILE_INTERVAL).await;
            let status = self.peers.raft.status().borrow().clone();
            if !status.is_leader() || status.is_isolated {
                self.verified_addresses.clear();
                continue;
            }
            if let Err(error) = self.reconcile(&status).await {
                // Leadership was lost or the change is in progress; the next check will retry if
                // needed.
                tracing::debug!(%error, "an automatic membership change failed; the leader will retry it if it is still needed");
            }
        }
    }

    async fn reconcile(&mut self, status: &RaftStatus) -> Result<(), MembershipChangeError> {
        let members = self.members_that_may_vote(status);
        let view = MembershipView { members: &members, ..status.membership_view() };
        match next_membership_change(&view) {
            Some(AutomaticMembershipChange::LeaveJointConsensus) => {
                tracing::info!("completing an interrupted membership change");
                return wait_for_commit(self.peers.raft.complete_membership_change()).await;
            }
            Some(AutomaticMembershipChange::ReplaceVoter { id, replaces }) => {
                wait_for_commit(self.peers.raft.promote_learner(id, replaces)).await?;
                tracing::info!(
                    node = node_number_from_raft_id(id),
                    "member has caught up and is promoted to voter"
                );
                return Ok(());
            }
            None => {}
        }
        for member in &status.members {
            self.update_moved_address(member).await?;
        }
        self.readmit_missing_members(status).await
    }

    /// Returns the members, without the learners that report that they cannot write.
    fn members_that_may_vote(&self, status: &RaftStatus) -> Vec<RaftMemberStatus> {
        let table = self.announcer.monitor.lock_table();
        let can_write =
            |id| table.rows.get(&id).is_some_and(|row| row.impediments.appending().is_none());
        let members = status.members.iter();
        members.filter(|member| member.is_voter || can_write(member.id)).cloned().collect()
    }

    /// Looks for a member at the address that it has announced or that `--members` names, unless it
    /// is where the membership says. An address from before a relocation is replaced even if the
    /// member is down.
    async fn update_moved_address(
        &mut self,
        member: &RaftMemberStatus,
    ) -> Result<(), MembershipChangeError> {
        let configured =
            self.announcer.configured_members.get(&node_number_from_raft_id(member.id));
        let configured =
            configured.filter(|_| !self.verified_addresses.contains(&member.id)).cloned();
        let expected = self.announcer.take_moved_address(member.id).or_else(|| configured.clone());
        let Some(expected) = expected.filter(|at| at.raft_addr != member.addresses.raft_addr)
        else {
            return Ok(());
        };
        let PeerClient { raft, transport, .. } = &self.peers;
        let is_at = async |address: &str| {
            transport.identify_node_at(address).await.is_ok_and(|found| found == member.id)
        };
        let is_former = transport.dial_policy().former.contains(&member.addresses.raft_addr);
        if is_at(&member.addresses.raft_addr).await {
            self.verified_addresses.insert(member.id);
        } else if (is_former && configured.as_ref() == Some(&expected))
            || is_at(&expected.raft_addr).await
        {
            wait_for_commit(raft.update_member_addresses(member.id, expected.clone())).await?;
            let address = &expected.raft_addr;
            tracing::info!(
                node = node_number_from_raft_id(member.id),
                address,
                "updating the address of a member that has moved"
            );
        }
        Ok(())
    }

    /// Probes the addresses of missing members for machines that have lost their log.
    async fn readmit_missing_members(
        &mut self,
        status: &RaftStatus,
    ) -> Result<(), MembershipChangeError> {
        let mut candidates = Vec::new();
        for missing in
            status.members.iter().filter(|m| m.id != status.id && is_member_unresponsive(m))
        {
            let number = node_number_from_raft_id(missing.id);
            candidates.push((number, missing.addresses.clone()));
            // A member that may only be slow is not replaced by another machine.
            if missing.is_responsive == Some(false) {
                candidates.extend(
                    self.announcer.newcomer_addresses(number).into_iter().map(|at| (number, at)),
                );
            }
        }
        // Probe concurrently: a dead machine may time out instead of refusing the connection.
        let found = candidates
            .iter()
            .map(|(_, addresses)| self.announcer.exchange_introductions(&addresses.raft_addr));
        let found = futures::future::join_all(found).await;
        for ((number, addresses), found) in candidates.into_iter().zip(found) {
            let Ok(found) = found else { continue };
            match decide_rejoin(&status.membership_view(), number, &found) {
                RejoinDecision::AlreadyMember => {}
                RejoinDecision::Refuse(mut reason) => {
                    if found.replaces(&self.announcer.local_introduction()) {
                        reason = format!(
                            "node {number} belongs to a cluster that was restored or recovered from \
                             this one: to keep that cluster, stop this node and the other old \
                             members. To keep this one, stop node {number}, save and then remove \
                             its data directory, and start it again"
                        );
                    }
                    if self.logged_refusals.insert(number, reason.clone()).as_ref() != Some(&reason)
                    {
                        tracing::error!(address = addresses.raft_addr, "{reason}");
                    }
                }
                RejoinDecision::AddLearner { replaces } => {
                    wait_for_commit(self.peers.raft.add_learner(found.id, addresses, replaces))
                        .await?;
                    self.announcer.forget_newcomer(found.id);
                    self.logged_refusals.remove(&number);
                    tracing::info!(
                        node = number,
                        "member's Raft log was reset; replicating the cluster's log to it"
                    );
                    // `status` is stale after this change.
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}

/// Waits, with a timeout, until a membership change is committed.
async fn wait_for_commit(
    change: impl Future<Output = Result<(), MembershipChangeError>>,
) -> Result<(), MembershipChangeError> {
    timeout(CHANGE_COMMIT_TIMEOUT, change)
        .await
        .unwrap_or(Err(MembershipChangeError::OutcomeUnknown))
}
