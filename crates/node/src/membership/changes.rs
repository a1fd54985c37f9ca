//! Changes of a running cluster's membership. An operator sends a command to any member; the leader
//! checks that the cluster keeps its majority, and makes the change. Members are named by their
//! numbers ([`node_number`]); while a machine that lost its log catches up, two Raft ids have its
//! number.

use crate::{
    health::status::cluster_status,
    peers::{Kind, LeaderError, LeaderRequest, Malformed, PeerRequest, Peers, wire},
};
use blockraft_api::ClusterStatus;
use blockraft_primitives::{
    NodeId,
    limits::{LEADER_WAIT_MS, PROMOTED_LAG_ENTRY_COUNT_MAX},
    node_number,
};
use blockraft_raft::{
    HandlerError, Member, MemberStatus, MembershipChangeError, RaftNode, RaftStatus, TransferError,
    members_ever,
};
use blockraft_storage::Store;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, timeout};

/// An operator's command to list or change the cluster's members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", rename_all_fields = "kebab-case", deny_unknown_fields)]
pub enum Command {
    /// Show the members.
    List,
    /// Add a learner, which receives the log but does not vote.
    Add {
        /// The id of the member to add.
        id: NodeId,
        /// `host:port` for the other members.
        raft_addr: String,
        /// `host:port` for clients.
        rpc_addr: String,
    },
    /// Promote a learner to a voter.
    Promote {
        /// The id of the member to promote.
        id: NodeId,
    },
    /// Remove a member.
    Remove {
        /// The id of the member to remove.
        id: NodeId,
    },
    /// Transfer leadership to another member.
    MoveLeader {
        /// The successor's id; by default the member with the longest log.
        to: Option<NodeId>,
    },
}

/// The leader's response to a membership command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// The change is committed. Holds the leader's view of the cluster after it, with a warning if
    /// the change was already in effect.
    Done(Box<ClusterStatus>),
    /// The request was refused, for this reason.
    Refused(String),
    /// This node does not lead, or not any more.
    NotLeader,
}

/// How long a membership or settings change may take to be committed.
pub(crate) const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

impl PeerRequest for Command {
    const KIND: Kind = Kind::Membership;
    type Response = Reply;

    fn timeout(&self) -> Duration {
        2 * COMMIT_TIMEOUT
    }

    fn encode(&self) -> Bytes {
        wire::to_json(self)
    }

    fn decode_response(bytes: Bytes) -> Result<Reply, Malformed> {
        wire::from_json(&bytes)
    }
}

impl LeaderRequest for Command {
    const IS_IDEMPOTENT: bool = false;

    fn should_retry(response: &Reply) -> bool {
        *response == Reply::NotLeader
    }
}

/// Executes a command on the leader, forwarding it if necessary.
pub(crate) async fn carry_out(peers: &Peers, store: &Store, command: &Command) -> Reply {
    let deadline = Instant::now() + Duration::from_millis(LEADER_WAIT_MS);
    match peers.at_leader(command, || lead(&peers.raft, store, command), deadline).await {
        Ok(response) => response,
        Err(LeaderError::NoLeader) => Reply::NotLeader,
        Err(error) => {
            Reply::Refused(format!("{error}: check `blockraft member list` before retrying"))
        }
    }
}

/// Responds to a command that an operator gave another member.
pub(crate) async fn respond(
    raft: &RaftNode,
    store: &Store,
    request: &[u8],
) -> Result<Bytes, HandlerError> {
    Ok(wire::to_json(&lead(raft, store, &wire::from_json(request)?).await))
}

/// Executes a membership command, if this node leads.
async fn lead(raft: &RaftNode, store: &Store, command: &Command) -> Reply {
    let status = raft.status().borrow().clone();
    if !status.is_leader() {
        return Reply::NotLeader;
    }
    if let Err(reason) = allow(command, &status) {
        if is_in_effect(command, &status) && !names_stranger(command, store).await {
            return confirm(raft, command, &status, &reason).await;
        }
        return Reply::Refused(reason.to_string());
    }
    match timeout(COMMIT_TIMEOUT, change(raft, command, &status)).await {
        Ok(Ok(())) => {
            if *command != Command::List {
                tracing::info!(?command, "applied an operator's membership command");
            }
            Reply::Done(Box::new(cluster_status(&raft.status().borrow())))
        }
        Ok(Err(response)) => response,
        Err(_) => Reply::Refused(format!(
            "not committed within {} s, but the change may still take effect: check `blockraft member list` before retrying",
            COMMIT_TIMEOUT.as_secs()
        )),
    }
}

/// Returns whether the membership is already the one that a command requests.
fn is_in_effect(command: &Command, status: &RaftStatus) -> bool {
    match command {
        Command::List | Command::MoveLeader { to: None } => false,
        Command::Add { id, raft_addr, rpc_addr } => with_number(status, *id)
            .any(|it| it.member.raft_addr == *raft_addr && it.member.rpc_addr == *rpc_addr),
        Command::Promote { id } => {
            with_number(status, *id).next().is_some() && is_seen(command, status)
        }
        Command::Remove { .. } => is_seen(command, status),
        Command::MoveLeader { to: Some(id) } => *id == node_number(status.id),
    }
}

/// Returns whether a command removes a node that has never been a member, which suggests a typing
/// error. Only a log that reaches back to the bootstrap can show that.
async fn names_stranger(command: &Command, store: &Store) -> bool {
    let Command::Remove { id } = *command else { return false };
    let log = store.raft_log();
    let search = move || {
        log.bounds().is_ok_and(|bounds| bounds.first == Some(0))
            && members_ever(&log).is_ok_and(|(members, is_complete)| {
                is_complete && members.into_iter().all(|member| node_number(member) != id)
            })
    };
    tokio::task::spawn_blocking(search).await.unwrap_or(false)
}

/// Responds to a command that is in effect in `status`, once that membership is committed. The
/// command is retried if the membership or the leader changes meanwhile.
async fn confirm(
    raft: &RaftNode,
    command: &Command,
    status: &RaftStatus,
    reason: &Refusal,
) -> Reply {
    let settled = async {
        raft.barrier().await.ok()?;
        let is_settled = |now: &RaftStatus| {
            now.term != status.term
                || (!now.is_changing && now.committed_index >= status.last_log_index)
        };
        raft.status().wait_for(is_settled).await.ok().map(|now| now.clone())
    };
    match timeout(COMMIT_TIMEOUT, settled).await {
        Ok(Some(now)) if now.term == status.term && is_in_effect(command, &now) => {
            let warning = Some(reason.to_string());
            Reply::Done(Box::new(ClusterStatus { warning, ..cluster_status(&now) }))
        }
        _ => Reply::NotLeader,
    }
}

/// Performs a membership change and waits until this node's status reflects it.
async fn change(raft: &RaftNode, command: &Command, status: &RaftStatus) -> Result<(), Reply> {
    match command {
        Command::List => {}
        // The machine may have no log, and so no Raft id, yet. Its number is a placeholder until
        // the leader contacts it.
        Command::Add { id, raft_addr, rpc_addr } => {
            let member = Member { raft_addr: raft_addr.clone(), rpc_addr: rpc_addr.clone() };
            raft.add_learner(*id, member, BTreeSet::new()).await?;
        }
        Command::Promote { id } => {
            let (voters, learners): (Vec<_>, _) = with_number(status, *id).partition(|m| m.voter);
            let learner = newest(learners)
                .ok_or_else(|| Reply::Refused(Refusal::NotMember(*id).to_string()))?;
            raft.promote(learner.id, voters.iter().map(|member| member.id).collect()).await?;
        }
        // Let the next leader remove this node: removing itself would leave the cluster without a
        // leader until an election.
        Command::Remove { id } if *id == node_number(status.id) => {
            raft.transfer_leadership(None).await?;
            return Err(Reply::NotLeader);
        }
        Command::Remove { id } => {
            raft.remove(with_number(status, *id).map(|member| member.id).collect()).await?;
        }
        Command::MoveLeader { to } => {
            let voter = |number| with_number(status, number).find(|member| member.voter);
            let to = to.and_then(voter).map(|member| member.id);
            raft.transfer_leadership(to).await?;
        }
    }
    // Without a sender Raft has stopped, and there is nothing to wait for.
    let _ = raft.status().wait_for(|status| is_seen(command, status)).await;
    Ok(())
}

fn is_seen(command: &Command, status: &RaftStatus) -> bool {
    let members = |number: &u64| with_number(status, *number);
    match command {
        Command::List | Command::MoveLeader { .. } => true,
        Command::Add { id, .. } => members(id).next().is_some(),
        Command::Promote { id } => members(id).all(|member| member.voter),
        Command::Remove { id } => members(id).next().is_none(),
    }
}

/// Returns the members with this node number: one for each Raft id of the machine.
fn with_number(status: &RaftStatus, number: u64) -> impl Iterator<Item = &MemberStatus> {
    status.members.iter().filter(move |member| node_number(member.id) == number)
}

/// Returns the current one of a machine's Raft ids, preferring one that responds and then the
/// longest log.
fn newest(ids: Vec<&MemberStatus>) -> Option<&MemberStatus> {
    ids.into_iter().max_by_key(|member| (member.answers, member.matched_index))
}

/// The reason why the leader refuses a membership command.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Refusal {
    #[error("node {0} is not a member")]
    NotMember(u64),
    #[error("a node id must be 1 or more")]
    ZeroId,
    #[error("node {0} is already a member")]
    AlreadyMember(u64),
    #[error("node {0} is already a voter")]
    AlreadyVoter(u64),
    #[error("node {0} does not answer")]
    Unresponsive(u64),
    #[error("node {0} is the only voter: add another voter first")]
    LastVoter(u64),
    #[error("node {0} is already the leader")]
    AlreadyLeader(u64),
    #[error("node {0} is not a voter")]
    NotVoter(u64),
    #[error("the address {address} is already used by node {owner}")]
    AddressInUse { address: String, owner: u64 },
    #[error("node {id} is still {lag} log entries behind the leader: retry when it has caught up")]
    Lagging { id: u64, lag: u64 },
    #[error(
        "only {answering} of the {count} remaining voters are reachable, so the cluster would lose its quorum"
    )]
    NoQuorum { count: usize, answering: usize },
}

/// Validates a command on the leader. Refuses one that is meaningless or would leave the cluster
/// unable to commit.
fn allow(command: &Command, status: &RaftStatus) -> Result<(), Refusal> {
    let members = &status.members;
    let member = |number: &u64| {
        let (learners, voters): (Vec<_>, Vec<_>) =
            with_number(status, *number).partition(|member| !member.voter);
        newest(learners).or_else(|| newest(voters)).ok_or(Refusal::NotMember(*number))
    };
    match command {
        Command::List | Command::MoveLeader { to: None } => {}
        Command::Add { id, raft_addr, .. } => {
            refuse_if(*id == 0, Refusal::ZeroId)?;
            refuse_if(member(id).is_ok(), Refusal::AlreadyMember(*id))?;
            if let Some(other) = members.iter().find(|m| m.member.raft_addr == *raft_addr) {
                return Err(Refusal::AddressInUse {
                    address: raft_addr.clone(),
                    owner: node_number(other.id),
                });
            }
        }
        Command::Promote { id } => {
            let member = member(id)?;
            refuse_if(member.voter, Refusal::AlreadyVoter(*id))?;
            // A new leader assumes that all members respond, so this one must also have
            // acknowledged entries.
            let matched = member.matched_index.filter(|_| member.answers == Some(true));
            let matched = matched.ok_or(Refusal::Unresponsive(*id))?;
            let lag = status.last_log_index.unwrap_or(0).saturating_sub(matched);
            refuse_if(lag > PROMOTED_LAG_ENTRY_COUNT_MAX, Refusal::Lagging { id: *id, lag })?;
        }
        Command::Remove { id } => {
            member(id)?;
            if with_number(status, *id).any(|member| member.voter) {
                let is_remaining = |m: &&MemberStatus| m.voter && node_number(m.id) != *id;
                let remaining: Vec<_> = members.iter().filter(is_remaining).collect();
                let answering = remaining.iter().filter(|m| m.answers == Some(true)).count();
                refuse_if(remaining.is_empty(), Refusal::LastVoter(*id))?;
                refuse_if(
                    2 * answering <= remaining.len(),
                    Refusal::NoQuorum { count: remaining.len(), answering },
                )?;
            }
        }
        Command::MoveLeader { to: Some(id) } => {
            refuse_if(*id == node_number(status.id), Refusal::AlreadyLeader(*id))?;
            let voter = with_number(status, *id).find(|member| member.voter);
            let member = voter.map_or_else(|| member(id), Ok)?;
            refuse_if(!member.voter, Refusal::NotVoter(*id))?;
            refuse_if(member.answers != Some(true), Refusal::Unresponsive(*id))?;
        }
    }
    Ok(())
}

fn refuse_if(condition: bool, refusal: Refusal) -> Result<(), Refusal> {
    if condition { Err(refusal) } else { Ok(()) }
}

impl From<MembershipChangeError> for Reply {
    fn from(error: MembershipChangeError) -> Self {
        match error {
            MembershipChangeError::NotLeader { .. } => Self::NotLeader,
            other => Self::Refused(other.to_string()),
        }
    }
}

impl From<TransferError> for Reply {
    fn from(error: TransferError) -> Self {
        match error {
            TransferError::NotLeader { .. } => Self::NotLeader,
            other => Self::Refused(other.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_raft::{MemberStatus, Role};

    /// Node 1 leads; 2 and 3 vote, but 3 does not respond; 4 does not vote yet and has half of the
    /// log.
    fn cluster() -> RaftStatus {
        let member = |id: NodeId, voter, matched_index, answers| MemberStatus {
            id,
            member: Member { raft_addr: format!("r{id}:1"), rpc_addr: format!("r{id}:2") },
            voter,
            matched_index: Some(matched_index),
            answers: Some(answers),
        };
        RaftStatus {
            id: 1,
            role: Role::Leader,
            leader: Some(1),
            last_log_index: Some(10_000),
            members: vec![
                member(1, true, 10_000, true),
                member(2, true, 9_999, true),
                member(3, true, 20, false),
                member(4, false, 5_000, true),
            ],
            ..RaftStatus::default()
        }
    }

    fn add(id: NodeId, raft_addr: &str) -> Command {
        Command::Add { id, raft_addr: raft_addr.to_owned(), rpc_addr: "new:2".to_owned() }
    }

    #[test]
    fn safe_membership_changes_are_accepted() {
        let mut caught_up = cluster();
        caught_up.members[3].matched_index = Some(9_990);
        for command in [
            Command::List,
            add(5, "new:1"),
            Command::Promote { id: 4 },
            Command::Remove { id: 3 },
            Command::Remove { id: 4 },
            Command::MoveLeader { to: None },
            Command::MoveLeader { to: Some(2) },
        ] {
            assert_eq!(allow(&command, &caught_up), Ok(()), "{command:?}");
        }
    }

    #[test]
    fn unsafe_membership_changes_are_rejected_with_a_reason() {
        for (command, reason) in [
            (add(0, "new:1"), "a node id must be 1 or more"),
            (add(4, "new:1"), "node 4 is already a member"),
            (add(5, "r2:1"), "the address r2:1 is already used by node 2"),
            (Command::Promote { id: 5 }, "node 5 is not a member"),
            (Command::Promote { id: 2 }, "node 2 is already a voter"),
            (
                Command::Promote { id: 4 },
                "node 4 is still 5000 log entries behind the leader: retry when it has caught up",
            ),
            (Command::Remove { id: 5 }, "node 5 is not a member"),
            (
                Command::Remove { id: 2 },
                "only 1 of the 2 remaining voters are reachable, so the cluster would lose its quorum",
            ),
            (Command::MoveLeader { to: Some(1) }, "node 1 is already the leader"),
            (Command::MoveLeader { to: Some(3) }, "node 3 does not answer"),
            (Command::MoveLeader { to: Some(4) }, "node 4 is not a voter"),
        ] {
            assert_eq!(allow(&command, &cluster()).unwrap_err().to_string(), reason);
        }
        let mut never_started = cluster();
        never_started.members[3].matched_index = None;
        let refused = allow(&Command::Promote { id: 4 }, &never_started);
        assert_eq!(refused, Err(Refusal::Unresponsive(4)));
        let mut single_member = cluster();
        single_member.members.truncate(1);
        let refused = allow(&Command::Remove { id: 1 }, &single_member);
        assert_eq!(refused, Err(Refusal::LastVoter(1)));
    }

    #[test]
    fn command_is_in_effect_only_if_the_membership_matches_all_its_arguments() {
        let add_fourth = |raft_addr: &str, rpc_addr: &str| Command::Add {
            id: 4,
            raft_addr: raft_addr.to_owned(),
            rpc_addr: rpc_addr.to_owned(),
        };
        for (command, expected) in [
            (add_fourth("r4:1", "r4:2"), true),
            (add_fourth("r4:1", "new:2"), false),
            (add_fourth("new:1", "r4:2"), false),
            (Command::Promote { id: 2 }, true),
            (Command::Promote { id: 4 }, false),
            (Command::Promote { id: 5 }, false),
            (Command::Remove { id: 5 }, true),
            (Command::Remove { id: 2 }, false),
            (Command::MoveLeader { to: Some(1) }, true),
            (Command::MoveLeader { to: Some(3) }, false),
            (Command::MoveLeader { to: None }, false),
        ] {
            assert_eq!(is_in_effect(&command, &cluster()), expected, "{command:?}");
        }
    }

    #[test]
    fn membership_wire_format_is_stable() {
        wire::golden(Kind::Membership, "request", &add(5, "new:1").encode());
        let response = Reply::Done(Box::new(cluster_status(&cluster())));
        wire::golden(Kind::Membership, "response", &wire::to_json(&response));
    }
}
