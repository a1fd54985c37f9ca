//! Automatic membership reconciliation on the leader. It completes interrupted changes, readmits
//! machines that have lost their log, promotes them in place of their former ids, and records
//! changed addresses.

use crate::membership::{changes::COMMIT_TIMEOUT, introduction::Introducer};
use blockraft_membership::{DueChange, Verdict, classify, due_change, is_missing};
use blockraft_primitives::{NodeId, node_number};
use blockraft_raft::{MemberStatus, MembershipChangeError, RaftNode, RaftStatus, Transport};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{sleep, timeout};

/// Interval between membership checks.
const PAUSE: Duration = Duration::from_millis(500);

/// The task that reconciles the membership while this member leads.
pub(crate) struct MembershipTask {
    raft: RaftNode,
    transport: Transport,
    introducer: Arc<Introducer>,
    /// Members that were found at their address in the membership, although `--members` names
    /// another one.
    settled: BTreeSet<NodeId>,
    /// The last refusal that was logged for each node, by its number.
    told: BTreeMap<u64, String>,
}

impl MembershipTask {
    pub(crate) fn new(raft: RaftNode, transport: Transport, introducer: Arc<Introducer>) -> Self {
        Self { raft, transport, introducer, settled: BTreeSet::new(), told: BTreeMap::new() }
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(mut self) {
        loop {
            sleep(PAUSE).await;
            let status = self.raft.status().borrow().clone();
            if !status.is_leader() || status.is_cut_off {
                self.settled.clear();
                continue;
            }
            if let Err(error) = self.check_members(&status).await {
                // Leadership was lost or the change is in progress; the next check will retry if
                // needed.
                tracing::debug!(%error, "an automatic membership change failed; the leader will retry it if it is still needed");
            }
        }
    }

    async fn check_members(&mut self, status: &RaftStatus) -> Result<(), MembershipChangeError> {
        match due_change(&status.view()) {
            Some(DueChange::Completion) => {
                tracing::info!("completing an interrupted membership change");
                return committed(self.raft.complete_change()).await;
            }
            Some(DueChange::Return { id, instead_of }) => {
                committed(self.raft.promote(id, instead_of)).await?;
                tracing::info!(
                    node = node_number(id),
                    "member has caught up and is promoted to voter"
                );
                return Ok(());
            }
            None => {}
        }
        for member in &status.members {
            self.follow_move(member).await?;
        }
        self.visit_missing(status).await
    }

    /// Looks for a member at the address that it has announced or that `--members` names, unless it
    /// is where the membership says.
    async fn follow_move(&mut self, member: &MemberStatus) -> Result<(), MembershipChangeError> {
        let configured = self.introducer.configured_members().get(&node_number(member.id));
        let configured = configured.filter(|_| !self.settled.contains(&member.id)).cloned();
        let expected = self.introducer.take_move(member.id).or(configured);
        let Some(expected) = expected.filter(|at| at.raft_addr != member.member.raft_addr) else {
            return Ok(());
        };
        let is_at = async |address: &str| {
            self.transport.identify(address).await.is_ok_and(|found| found == member.id)
        };
        if is_at(&member.member.raft_addr).await {
            self.settled.insert(member.id);
        } else if is_at(&expected.raft_addr).await {
            committed(self.raft.move_member(member.id, expected.clone())).await?;
            let address = &expected.raft_addr;
            tracing::info!(
                node = node_number(member.id),
                address,
                "updating the address of a member that has moved"
            );
        }
        Ok(())
    }

    /// Probes the addresses of missing members for machines that have lost their log.
    async fn visit_missing(&mut self, status: &RaftStatus) -> Result<(), MembershipChangeError> {
        let mut candidates = Vec::new();
        for missing in status.members.iter().filter(|m| m.id != status.id && is_missing(m)) {
            let number = node_number(missing.id);
            candidates.push((number, missing.member.clone()));
            // A member that may only be slow is not replaced by another machine.
            if missing.answers == Some(false) {
                candidates
                    .extend(self.introducer.newcomers(number).into_iter().map(|at| (number, at)));
            }
        }
        // Probe concurrently: a dead machine may time out instead of refusing the connection.
        let found =
            candidates.iter().map(|(_, addresses)| self.introducer.ask(&addresses.raft_addr));
        let found = futures::future::join_all(found).await;
        for ((number, addresses), found) in candidates.into_iter().zip(found) {
            let Ok(found) = found else { continue };
            match classify(&status.view(), number, &found) {
                Verdict::Known => {}
                Verdict::Refuse(reason) => {
                    if self.told.insert(number, reason.clone()).as_ref() != Some(&reason) {
                        tracing::error!(address = addresses.raft_addr, "{reason}");
                    }
                }
                Verdict::TakeIn { instead_of } => {
                    committed(self.raft.add_learner(found.id, addresses, instead_of)).await?;
                    self.introducer.forget(found.id);
                    self.told.remove(&number);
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

/// Waits, with a timeout, until a change is committed.
async fn committed(
    change: impl Future<Output = Result<(), MembershipChangeError>>,
) -> Result<(), MembershipChangeError> {
    timeout(COMMIT_TIMEOUT, change).await.unwrap_or(Err(MembershipChangeError::Unknown))
}
