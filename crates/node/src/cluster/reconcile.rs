//! Automatic membership reconciliation on the leader. It completes interrupted changes, readmits machines that have lost their log,
//! promotes them in place of their former ids, and records changed addresses.

use crate::cluster::{
    introduction::{Introducer, Introduction},
    membership::COMMIT_TIMEOUT,
};
use blockraft_primitives::{NodeId, limits::PROMOTED_LAG_ENTRY_COUNT_MAX, node_number};
use blockraft_raft::{MemberStatus, MembershipChangeError, RaftNode, RaftStatus, Transport};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{sleep, timeout};

/// Interval between membership checks.
const PAUSE: Duration = Duration::from_millis(500);

/// The task of every member; it acts while the member leads.
pub(crate) struct MembershipTask {
    raft: RaftNode,
    transport: Transport,
    introducer: Arc<Introducer>,
    /// Members that are at the membership's address, whatever `--members` says.
    settled: BTreeSet<NodeId>,
    /// The last refusal that was logged for each node, by its number.
    told: BTreeMap<u64, String>,
}

/// A membership change that can be decided without contacting other machines.
#[derive(Debug, PartialEq, Eq)]
enum DueChange {
    /// The second step of a change.
    Completion,
    /// A machine that lost its log has caught up: its new id replaces its old ids as a voter.
    Return { id: NodeId, instead_of: BTreeSet<NodeId> },
}

/// The decision about a node that answers at a member's address but is not that member.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// The node is a known machine that has lost its log: add it as a learner in place of these
    /// learners.
    TakeIn { instead_of: BTreeSet<NodeId> },
    /// The node is already a member.
    Known,
    /// The node is refused, for this reason.
    Refuse(String),
}

impl MembershipTask {
    pub(crate) fn new(raft: RaftNode, transport: Transport, introducer: Arc<Introducer>) -> Self {
        let (settled, told) = Default::default();
        Self { raft, transport, introducer, settled, told }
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
                // Leadership was lost or the change is in progress; the next check will retry if needed.
                tracing::debug!(%error, "the membership was not changed");
            }
        }
    }

    async fn check_members(&mut self, status: &RaftStatus) -> Result<(), MembershipChangeError> {
        match due_change(status) {
            Some(DueChange::Completion) => {
                tracing::info!("a change of the membership was cut off: it is completed");
                return committed(self.raft.complete_change()).await;
            }
            Some(DueChange::Return { id, instead_of }) => {
                committed(self.raft.promote(id, instead_of)).await?;
                tracing::info!(node = node_number(id), "it has the log again, and votes");
                return Ok(());
            }
            None => {}
        }
        for member in &status.members {
            self.follow_move(member).await?;
        }
        self.visit_missing(status).await
    }

    /// Looks for a member at the address that it has announced or that `--members` names, unless it is where the membership says.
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
            tracing::info!(node = node_number(member.id), address, "it has moved");
        }
        Ok(())
    }

    /// Probes the addresses of missing members for machines that have lost their log.
    async fn visit_missing(&mut self, status: &RaftStatus) -> Result<(), MembershipChangeError> {
        let mut places = Vec::new();
        for missing in status.members.iter().filter(|m| m.id != status.id && is_missing(m)) {
            let number = node_number(missing.id);
            places.push((number, missing.member.clone()));
            // A member that may only be slow is not replaced by another machine.
            if missing.answers == Some(false) {
                places.extend(self.introducer.newcomers(number).into_iter().map(|at| (number, at)));
            }
        }
        // Probe concurrently: a dead machine may time out instead of refusing the connection.
        let found = places.iter().map(|(_, place)| self.introducer.ask(&place.raft_addr));
        let found = futures::future::join_all(found).await;
        for ((number, place), found) in places.into_iter().zip(found) {
            let Ok(found) = found else { continue };
            match classify(status, number, &found) {
                Verdict::Known => {}
                Verdict::Refuse(reason) => {
                    if self.told.insert(number, reason.clone()).as_ref() != Some(&reason) {
                        tracing::error!(address = place.raft_addr, "{reason}");
                    }
                }
                Verdict::TakeIn { instead_of } => {
                    committed(self.raft.add_learner(found.id, place, instead_of)).await?;
                    self.introducer.forget(found.id);
                    self.told.remove(&number);
                    tracing::info!(node = number, "it has a new log, and gets the cluster's");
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

/// Returns whether a member has not responded recently or has never acknowledged an entry.
fn is_missing(member: &MemberStatus) -> bool {
    member.answers == Some(false) || member.matched_index.is_none()
}

fn due_change(status: &RaftStatus) -> Option<DueChange> {
    if status.is_changing {
        return Some(DueChange::Completion);
    }
    let learners = status.members.iter().filter(|member| !member.voter);
    learners.filter(|learner| has_caught_up(status, learner)).find_map(|learner| {
        let of_machine =
            |m: &&MemberStatus| m.voter && node_number(m.id) == node_number(learner.id);
        let before: Vec<_> = status.members.iter().filter(of_machine).collect();
        let are_gone = !before.is_empty() && before.iter().all(|m| m.answers == Some(false));
        let instead_of = before.iter().map(|m| m.id).collect();
        are_gone.then_some(DueChange::Return { id: learner.id, instead_of })
    })
}

/// Returns whether a learner is close enough to the leader that commits would not wait for it as a voter.
fn has_caught_up(status: &RaftStatus, learner: &MemberStatus) -> bool {
    let last = status.last_log_index.unwrap_or(0);
    learner.answers == Some(true)
        && learner
            .matched_index
            .is_some_and(|at| last.saturating_sub(at) <= PROMOTED_LAG_ENTRY_COUNT_MAX)
}

/// Decides how to treat the node `found` at the address of the member with this number.
fn classify(status: &RaftStatus, number: u64, found: &Introduction) -> Verdict {
    let ids: BTreeSet<NodeId> = status.members.iter().map(|member| member.id).collect();
    if ids.contains(&found.id) {
        return Verdict::Known;
    }
    let got = node_number(found.id);
    if got != number {
        return Verdict::Refuse(format!("node {got} answers at the address of node {number}"));
    }
    if !found.members.is_empty() && found.members.keys().all(|id| !ids.contains(id)) {
        return Verdict::Refuse(format!(
            "node {number} has a chain of its own, founded apart from this cluster: stop it, save and then remove its data directory, and it joins when it starts again"
        ));
    }
    let learners = status.members.iter().filter(|m| !m.voter && node_number(m.id) == number);
    Verdict::TakeIn { instead_of: learners.map(|member| member.id).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_primitives::raft_id;
    use blockraft_raft::{Member, Role};

    fn made(number: u64, random: u64) -> NodeId {
        raft_id(number, random).unwrap()
    }

    fn member(id: NodeId, voter: bool, matched: Option<u64>, answers: bool) -> MemberStatus {
        let member = Member { raft_addr: format!("r{id}:1"), rpc_addr: format!("r{id}:2") };
        MemberStatus { id, member, voter, matched_index: matched, answers: Some(answers) }
    }

    /// Node 1 leads; node 3 has lost its log and is there again under a new id.
    fn cluster(returned: MemberStatus) -> RaftStatus {
        let members = vec![
            member(1, true, Some(1000), true),
            member(2, true, Some(999), true),
            member(3, true, None, false),
            returned,
        ];
        let last_log_index = Some(1000);
        RaftStatus { id: 1, role: Role::Leader, last_log_index, members, ..RaftStatus::default() }
    }

    #[test]
    fn a_machine_votes_again_when_it_has_the_log_and_its_old_id_is_silent() {
        let new = made(3, 7);
        let returns = Some(DueChange::Return { id: new, instead_of: BTreeSet::from([3]) });
        assert_eq!(due_change(&cluster(member(new, false, Some(990), true))), returns);
        assert_eq!(due_change(&cluster(member(new, false, Some(90), true))), None, "it lags");
        assert_eq!(
            due_change(&cluster(member(new, false, Some(990), false))),
            None,
            "it is silent"
        );
        let mut twins = cluster(member(new, false, Some(990), true));
        twins.members[2].answers = Some(true);
        assert_eq!(due_change(&twins), None, "two machines have one number");
        let added = cluster(member(made(4, 7), false, Some(990), true));
        assert_eq!(due_change(&added), None, "an operator lets new members vote");
    }

    #[test]
    fn a_change_that_was_cut_off_comes_first() {
        let returned = member(made(3, 7), false, Some(990), true);
        let status = RaftStatus { is_changing: true, ..cluster(returned) };
        assert_eq!(due_change(&status), Some(DueChange::Completion));
    }

    #[test]
    fn only_the_machine_of_a_member_is_taken_in() {
        let before = made(3, 7);
        let status = cluster(member(before, false, None, false));
        let check = |id, members: &[NodeId], expected| {
            let members = members.iter().map(|id| (*id, String::new())).collect();
            let found = Introduction { id, members, ..Introduction::default() };
            assert_eq!(classify(&status, 3, &found), expected);
        };
        let take_in = || Verdict::TakeIn { instead_of: BTreeSet::from([before]) };
        check(made(3, 8), &[], take_in());
        check(made(3, 8), &[1, 3], take_in());
        check(3, &[1, 2, 3], Verdict::Known);
        let other = "node 4 answers at the address of node 3";
        check(made(4, 8), &[], Verdict::Refuse(other.to_owned()));
        let apart = "node 3 has a chain of its own, founded apart from this cluster: stop it, save and then remove its data directory, and it joins when it starts again";
        check(made(3, 8), &[made(3, 8)], Verdict::Refuse(apart.to_owned()));
    }
}
