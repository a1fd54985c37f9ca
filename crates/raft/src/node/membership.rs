//! Changes of the cluster's membership.

use super::RaftNode;
use crate::{
    MemberAddresses, MembershipChangeError,
    runtime_abstraction::{Instant, sleep},
    types::TypeConfig,
};
use blockraft_primitives::NodeId;
use openraft::{
    ChangeMembers,
    errors::{ChangeMembershipError, ClientWriteError, RaftError as OpenraftError},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

type RaftMembershipChange = ChangeMembers<NodeId, MemberAddresses>;

/// How long a membership change waits for a new leader's first commit. The addition of a learner
/// also waits for an earlier change.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(4);
/// The delay before a membership change is retried.
const MEMBERSHIP_CHANGE_RETRY_DELAY: Duration = Duration::from_millis(20);

impl RaftNode {
    /// Adds a learner and removes the learners in `instead_of`. Does not wait until it has caught
    /// up: see [`crate::RaftMemberStatus::matched_index`].
    pub async fn add_learner(
        &self,
        id: NodeId,
        member: MemberAddresses,
        instead_of: BTreeSet<NodeId>,
    ) -> Result<(), MembershipChangeError> {
        let add = RaftMembershipChange::AddNodes(BTreeMap::from([(id, member)]));
        let change =
            RaftMembershipChange::Batch(vec![RaftMembershipChange::RemoveNodes(instead_of), add]);
        let started_at = Instant::now();
        if self.config.has_unlogged_state {
            // Until the log's first entry is purged, a learner would apply the log to the wrong
            // state instead of pulling the state.
            let wait = self.raft.wait(Some(MEMBERSHIP_CHANGE_TIMEOUT));
            let first_purge = wait.metrics(|now| now.purged.is_some(), "the first cut").await;
            first_purge.map_err(|_| MembershipChangeError::InProgress)?;
        }
        loop {
            match self.change_membership(change.clone()).await {
                Err(MembershipChangeError::InProgress)
                    if started_at.elapsed() < MEMBERSHIP_CHANGE_TIMEOUT =>
                {
                    sleep(MEMBERSHIP_CHANGE_RETRY_DELAY).await
                }
                result => return result,
            }
        }
    }

    /// Promotes a learner to a voter, and removes the voters in `instead_of`. Call it when the
    /// learner has caught up, or commits wait for it.
    pub async fn promote_learner(
        &self,
        id: NodeId,
        instead_of: BTreeSet<NodeId>,
    ) -> Result<(), MembershipChangeError> {
        let add = RaftMembershipChange::AddVoterIds(BTreeSet::from([id]));
        self.change_membership(RaftMembershipChange::Batch(vec![
            RaftMembershipChange::RemoveVoters(instead_of),
            add,
        ]))
        .await
    }

    /// Removes members. A leader that is removed transfers leadership and then leaves.
    pub async fn remove_members(&self, ids: BTreeSet<NodeId>) -> Result<(), MembershipChangeError> {
        let status = self.status.borrow().clone();
        let voters = status.members.iter().filter(|member| member.is_voter).map(|member| member.id);
        let voters: BTreeSet<NodeId> = voters.filter(|id| ids.contains(id)).collect();
        if let Some(id) = ids.iter().find(|id| status.members.iter().all(|m| m.id != **id)) {
            return Err(MembershipChangeError::UnknownMember(*id));
        }
        let learners = ids.difference(&voters).copied().collect();
        self.change_membership(RaftMembershipChange::Batch(vec![
            RaftMembershipChange::RemoveNodes(learners),
            RaftMembershipChange::RemoveVoters(voters),
        ]))
        .await
    }

    /// Updates a member's addresses. The caller must have verified that the member listens there:
    /// two nodes with one id would cast two votes.
    pub async fn update_member_addresses(
        &self,
        id: NodeId,
        member: MemberAddresses,
    ) -> Result<(), MembershipChangeError> {
        self.change_membership(RaftMembershipChange::SetNodes(BTreeMap::from([(id, member)]))).await
    }

    /// Completes a membership change whose joint configuration is committed. See
    /// [`crate::RaftStatus::is_membership_changing`].
    pub async fn complete_membership_change(&self) -> Result<(), MembershipChangeError> {
        self.change_membership(RaftMembershipChange::AddVoterIds(BTreeSet::new())).await
    }

    /// Commits only the joint configuration that promotes a learner, leaving the change incomplete.
    #[cfg(test)]
    pub(crate) async fn start_promotion(&self, id: NodeId) {
        let members = self.status.borrow().members.clone();
        let voters = members.iter().filter(|member| member.is_voter).map(|member| member.id);
        let before: BTreeSet<NodeId> = voters.collect();
        let after = before.iter().copied().chain([id]).collect();
        let nodes: BTreeMap<_, _> = members.into_iter().map(|m| (m.id, m.addresses)).collect();
        let joint = openraft::Membership::new(vec![before, after], nodes).unwrap();
        self.raft.append_membership(joint, crate::types::EntryPayload::Blank, []).await.unwrap();
    }

    async fn change_membership(
        &self,
        change: RaftMembershipChange,
    ) -> Result<(), MembershipChangeError> {
        let _change_guard = self.membership_change_lock.lock().await;
        let started_at = Instant::now();
        loop {
            // Not retained: a voter that is removed does not stay on as a learner.
            match self.raft.change_membership(change.clone(), false).await {
                Ok(_) => return Ok(()),
                // A new leader accepts changes once an entry of its own term is committed.
                Err(OpenraftError::APIError(ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::UncommittedLeaderLog(_),
                ))) if started_at.elapsed() < MEMBERSHIP_CHANGE_TIMEOUT => {
                    sleep(MEMBERSHIP_CHANGE_RETRY_DELAY).await
                }
                Err(OpenraftError::APIError(error)) => {
                    return Err(to_membership_change_error(error));
                }
                Err(OpenraftError::Fatal(_)) => return Err(MembershipChangeError::Fatal),
            }
        }
    }
}

fn to_membership_change_error(error: ClientWriteError<TypeConfig>) -> MembershipChangeError {
    match error {
        ClientWriteError::ForwardToLeader(forward) => {
            MembershipChangeError::NotLeader { leader: forward.leader_id }
        }
        ClientWriteError::LogEntryDiscarded(_) => MembershipChangeError::OutcomeUnknown,
        ClientWriteError::ChangeMembershipError(error) => match error {
            ChangeMembershipError::InProgress(_) => MembershipChangeError::InProgress,
            ChangeMembershipError::EmptyMembership(_) => MembershipChangeError::NoVoters,
            ChangeMembershipError::LearnerNotFound(missing) => {
                MembershipChangeError::UnknownMember(missing.node_id)
            }
            ChangeMembershipError::UncommittedLeaderLog(_) => MembershipChangeError::InProgress,
            // These belong to kinds of membership and of change that are not used here.
            ChangeMembershipError::UnsupportedMembershipTransition(_)
            | ChangeMembershipError::UnprovenReadWriteIntersection(_)
            | ChangeMembershipError::WriteVoterWithoutReceiveLogs(_)
            | ChangeMembershipError::UserDefined(_)
            | ChangeMembershipError::NodeMetadataChanged(_) => MembershipChangeError::Unsupported,
        },
        // The membership was changed between the two steps.
        ClientWriteError::PreconditionFailed(_) => MembershipChangeError::OutcomeUnknown,
    }
}
