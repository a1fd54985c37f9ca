//! Changes of a running cluster's membership. An operator sends a command to any member; the leader
//! checks that the cluster keeps its majority, and makes the change. Members are named by their
//! numbers ([`node_number_from_raft_id`]); while a machine that lost its log catches up, two Raft
//! ids have its number.

use super::change_probes::{ProbeResponses, add_readiness, probe_members};
use crate::health::{
    cluster_status::{cluster_status_from_raft, members_not_dialled},
    peer_monitor::PeerMonitor,
};
use blockraft_api::ClusterStatus;
use blockraft_pipeline::peers::{
    JsonPeerRequest, LeaderRequest, LeaderRequestError, PeerClient, PeerMessageKind, wire_messages,
};
use blockraft_primitives::{
    NodeId,
    limits::{
        LEARNER_PROMOTION_LAG_ENTRIES_MAX, LEARNER_PROMOTION_WAIT_MS_MAX, NO_LEADER_TIMEOUT_MS,
    },
    node_number_from_raft_id,
};
use blockraft_raft::{
    LeadershipTransferError, MemberAddresses, MembershipChangeError, PeerHandlerError,
    RaftMemberStatus, RaftNode, RaftStatus, all_members_in_log,
};
use blockraft_storage::Store;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, time::Duration};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

/// An operator's command to list or change the cluster's members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", rename_all_fields = "kebab-case", deny_unknown_fields)]
pub enum MembershipCommand {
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
pub enum MembershipCommandResponse {
    /// The change is committed. Holds the leader's view of the cluster after it, with a warning if
    /// the change was already in effect.
    Done(Box<ClusterStatus>),
    /// The request was refused, for this reason.
    Refused(String),
    /// This node does not lead, or not any more.
    NotLeader,
}

/// How long a membership or settings change may take to be committed.
pub(crate) const CHANGE_COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long adding a member waits for a moved cluster to record its addresses.
const RELOCATION_WAIT_MAX: Duration = Duration::from_secs(4);
/// How long removing a voter waits for a majority of the others to respond.
const REMOVAL_WAIT_MAX: Duration = Duration::from_secs(1);
const PROMOTION_WAIT_MAX: Duration = Duration::from_millis(LEARNER_PROMOTION_WAIT_MS_MAX);
/// The interval between the checks of a command that waits.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl JsonPeerRequest for MembershipCommand {
    const KIND: PeerMessageKind = PeerMessageKind::Membership;
    type Response = MembershipCommandResponse;

    fn timeout(&self) -> Duration {
        match self {
            Self::Promote { .. } => PROMOTION_WAIT_MAX + 2 * CHANGE_COMMIT_TIMEOUT,
            _ => 2 * CHANGE_COMMIT_TIMEOUT,
        }
    }
}

impl LeaderRequest for MembershipCommand {
    const IS_IDEMPOTENT: bool = false;

    fn should_retry(response: &MembershipCommandResponse) -> bool {
        *response == MembershipCommandResponse::NotLeader
    }
}

/// Executes a membership command on the leader, forwarding it if necessary.
pub async fn execute_membership_command(
    monitor: &PeerMonitor,
    own_status: &watch::Receiver<ClusterStatus>,
    command: &MembershipCommand,
) -> MembershipCommandResponse {
    let deadline = Instant::now() + Duration::from_millis(NO_LEADER_TIMEOUT_MS);
    match monitor
        .peers
        .request_from_leader(command, || execute_as_leader(monitor, own_status, command), deadline)
        .await
    {
        Ok(response) => response,
        Err(LeaderRequestError::NoLeader) => MembershipCommandResponse::NotLeader,
        Err(error) => MembershipCommandResponse::Refused(format!(
            "{error}: check `blockraft member list` before retrying"
        )),
    }
}

/// Responds to a membership command that an operator gave another member.
pub async fn respond_to_membership_command(
    monitor: &PeerMonitor,
    own_status: &watch::Receiver<ClusterStatus>,
    request: &[u8],
) -> Result<Bytes, PeerHandlerError> {
    Ok(wire_messages::to_json(
        &execute_as_leader(monitor, own_status, &wire_messages::from_json(request)?).await,
    ))
}

/// Executes a membership command, if this node leads.
async fn execute_as_leader(
    monitor: &PeerMonitor,
    own_status: &watch::Receiver<ClusterStatus>,
    command: &MembershipCommand,
) -> MembershipCommandResponse {
    let peers = &monitor.peers;
    if matches!(command, MembershipCommand::Add { .. }) && !wait_for_relocation(peers).await {
        return MembershipCommandResponse::Refused(
            "the cluster's addresses have changed, and the new ones are not recorded yet: try again"
                .to_owned(),
        );
    }

    let raft = &peers.raft;
    let (status, verdict) = check_command(monitor, command).await;
    if !status.is_leader() {
        return MembershipCommandResponse::NotLeader;
    }
    if let Err(reason) = verdict {
        if is_in_effect(command, &status)
            && !removes_unknown_node(command, &monitor.chain.store).await
        {
            return confirm_already_in_effect(raft, command, &status, &reason).await;
        }
        return MembershipCommandResponse::Refused(reason.to_string());
    }
    match timeout(CHANGE_COMMIT_TIMEOUT, apply_membership_change(raft, command, &status)).await {
        Ok(Ok(())) => {
            if *command != MembershipCommand::List {
                tracing::info!(?command, "applied an operator's membership command");
            }
            let status = raft.status().borrow().clone();
            let mut cluster = ClusterStatus {
                not_dialled: members_not_dialled(&status, &peers.transport),
                ..cluster_status_from_raft(&status)
            };
            if *command == MembershipCommand::List {
                let own = own_status.borrow().clone();
                add_readiness(monitor, &own, &status, &mut cluster).await;
            }
            MembershipCommandResponse::Done(Box::new(cluster))
        }
        Ok(Err(response)) => response,
        Err(_) => MembershipCommandResponse::Refused(format!(
            "the membership change was not committed within {} s, but may still take effect: check \
             `blockraft member list` before retrying",
            CHANGE_COMMIT_TIMEOUT.as_secs()
        )),
    }
}

/// Validates a command against new probes, until it is valid or its wait has ended. Returns the
/// last verdict, and the status to which it applies.
async fn check_command(
    monitor: &PeerMonitor,
    command: &MembershipCommand,
) -> (RaftStatus, Result<(), MembershipCommandRefusal>) {
    let started_at = Instant::now();
    loop {
        let ids = members_to_probe(command, &monitor.raft.borrow());
        let age = started_at.elapsed();
        let responses = probe_members(monitor, ids).await;

        let status = monitor.raft.borrow().clone();
        let verdict = validate_command(command, &status, &responses, age);
        let may_wait =
            verdict.as_ref().is_err_and(|reason| started_at.elapsed() < reason.wait_max(command));
        if !may_wait || !status.is_leader() {
            return (status, verdict);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the other members on whose responses a command depends.
fn members_to_probe(command: &MembershipCommand, status: &RaftStatus) -> Vec<NodeId> {
    let is_needed = |member: &&RaftMemberStatus| match *command {
        MembershipCommand::Promote { id } => {
            !member.is_voter && node_number_from_raft_id(member.id) == id
        }
        MembershipCommand::Remove { id } => {
            member.is_voter
                && node_number_from_raft_id(member.id) != id
                && members_with_number(status, id).any(|removed| removed.is_voter)
        }
        _ => false,
    };
    let needed = status.members.iter().filter(is_needed).map(|member| member.id);
    needed.filter(|id| *id != status.id).collect()
}

/// Waits until the membership of a moved cluster has its new addresses, and returns whether it has.
/// The address of a node that is added earlier would count as a former one, and never be dialled.
async fn wait_for_relocation(peers: &PeerClient) -> bool {
    let recorded = async {
        while peers.transport.dial_policy().only.is_some() {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(RELOCATION_WAIT_MAX, recorded).await.is_ok()
}

/// Returns whether the membership is already the one that a command requests.
fn is_in_effect(command: &MembershipCommand, status: &RaftStatus) -> bool {
    match command {
        MembershipCommand::List | MembershipCommand::MoveLeader { to: None } => false,
        MembershipCommand::Add { id, raft_addr, rpc_addr } => members_with_number(status, *id)
            .any(|it| it.addresses.raft_addr == *raft_addr && it.addresses.rpc_addr == *rpc_addr),
        MembershipCommand::Promote { id } => {
            members_with_number(status, *id).next().is_some()
                && is_reflected_in_status(command, status)
        }
        MembershipCommand::Remove { .. } => is_reflected_in_status(command, status),
        MembershipCommand::MoveLeader { to: Some(id) } => {
            *id == node_number_from_raft_id(status.id)
        }
    }
}

/// Returns whether a command removes a node that has never been a member, which suggests a typing
/// error. Only a log that reaches back to the bootstrap can show that.
async fn removes_unknown_node(command: &MembershipCommand, store: &Store) -> bool {
    let MembershipCommand::Remove { id } = *command else { return false };
    let log = store.raft_log();
    let search = move || {
        log.bounds().is_ok_and(|bounds| bounds.first == Some(0))
            && all_members_in_log(&log).is_ok_and(|(members, is_complete)| {
                is_complete
                    && members.into_iter().all(|member| node_number_from_raft_id(member) != id)
            })
    };
    tokio::task::spawn_blocking(search).await.unwrap_or(false)
}

/// Responds to a command that is in effect in `status`, once that membership is committed. The
/// command is retried if the membership or the leader changes meanwhile.
async fn confirm_already_in_effect(
    raft: &RaftNode,
    command: &MembershipCommand,
    status: &RaftStatus,
    reason: &MembershipCommandRefusal,
) -> MembershipCommandResponse {
    let settled = async {
        raft.read_barrier().await.ok()?;
        let is_settled = |now: &RaftStatus| {
            now.term != status.term
                || (!now.is_membership_changing && now.committed_index >= status.last_log_index)
        };
        raft.status().wait_for(is_settled).await.ok().map(|now| now.clone())
    };
    match timeout(CHANGE_COMMIT_TIMEOUT, settled).await {
        Ok(Some(now)) if now.term == status.term && is_in_effect(command, &now) => {
            let warning = Some(reason.to_string());
            MembershipCommandResponse::Done(Box::new(ClusterStatus {
                warning,
                ..cluster_status_from_raft(&now)
            }))
        }
        _ => MembershipCommandResponse::NotLeader,
    }
}

/// Performs a membership change and waits until this node's status reflects it.
async fn apply_membership_change(
    raft: &RaftNode,
    command: &MembershipCommand,
    status: &RaftStatus,
) -> Result<(), MembershipCommandResponse> {
    match command {
        MembershipCommand::List => {}
        // The machine may have no log, and so no Raft id, yet. Its number is a placeholder until
        // the leader contacts it.
        MembershipCommand::Add { id, raft_addr, rpc_addr } => {
            let member =
                MemberAddresses { raft_addr: raft_addr.clone(), rpc_addr: rpc_addr.clone() };
            raft.add_learner(*id, member, BTreeSet::new()).await?;
        }
        MembershipCommand::Promote { id } => {
            let (voters, learners): (Vec<_>, _) =
                members_with_number(status, *id).partition(|m| m.is_voter);
            let learner = current_incarnation(learners).ok_or_else(|| {
                MembershipCommandResponse::Refused(
                    MembershipCommandRefusal::NotMember(*id).to_string(),
                )
            })?;
            raft.promote_learner(learner.id, voters.iter().map(|member| member.id).collect())
                .await?;
        }
        // Let the next leader remove this node: removing itself would leave the cluster without a
        // leader until an election.
        MembershipCommand::Remove { id } if *id == node_number_from_raft_id(status.id) => {
            raft.transfer_leadership(None).await?;
            return Err(MembershipCommandResponse::NotLeader);
        }
        MembershipCommand::Remove { id } => {
            raft.remove_members(members_with_number(status, *id).map(|member| member.id).collect())
                .await?;
        }
        MembershipCommand::MoveLeader { to } => {
            let voter = |number| members_with_number(status, number).find(|member| member.is_voter);
            let to = to.and_then(voter).map(|member| member.id);
            raft.transfer_leadership(to).await?;
        }
    }
    // Without a sender Raft has stopped, and there is nothing to wait for.
    let _ = raft.status().wait_for(|status| is_reflected_in_status(command, status)).await;
    Ok(())
}

fn is_reflected_in_status(command: &MembershipCommand, status: &RaftStatus) -> bool {
    let members = |number: &u64| members_with_number(status, *number);
    match command {
        MembershipCommand::List | MembershipCommand::MoveLeader { .. } => true,
        MembershipCommand::Add { id, .. } => members(id).next().is_some(),
        MembershipCommand::Promote { id } => members(id).all(|member| member.is_voter),
        MembershipCommand::Remove { id } => members(id).next().is_none(),
    }
}

/// Returns the members with this node number: one for each Raft id of the machine.
fn members_with_number(
    status: &RaftStatus,
    number: u64,
) -> impl Iterator<Item = &RaftMemberStatus> {
    status.members.iter().filter(move |member| node_number_from_raft_id(member.id) == number)
}

/// Returns the current one of a machine's Raft ids, preferring one that responds and then the
/// longest log.
fn current_incarnation(ids: Vec<&RaftMemberStatus>) -> Option<&RaftMemberStatus> {
    ids.into_iter().max_by_key(|member| (member.is_responsive, member.matched_index))
}

/// The reason why the leader refuses a membership command.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum MembershipCommandRefusal {
    #[error("node {0} is not a member")]
    NotMember(u64),
    #[error("a node id must be 1 or more")]
    ZeroId,
    #[error("node {0} is already a member")]
    AlreadyMember(u64),
    #[error("node {0} is already a voter")]
    AlreadyVoter(u64),
    #[error("node {0} does not answer: check that it is running and reachable")]
    Unresponsive(u64),
    #[error("node {0} is the only voter: add another voter first")]
    LastVoter(u64),
    #[error("node {0} is already the leader")]
    AlreadyLeader(u64),
    #[error("node {0} is not a voter: promote it first with `blockraft member promote`")]
    NotVoter(u64),
    #[error("the address {address} is already used by node {owner}")]
    AddressInUse { address: String, owner: u64 },
    #[error("node {id} is still {lag} log entries behind the leader: retry when it has caught up")]
    Lagging { id: u64, lag: u64 },
    #[error(
        "node {id} cannot dial the leader at {leader_address}, so it would never be ready or lead: \
         open the Raft port of every member to it, and check that it resolves their names"
    )]
    CannotDial { id: u64, leader_address: String },
    #[error(
        "only {answering} of the {voter_count} remaining voters are reachable, so the cluster \
         would lose its quorum: start the others first"
    )]
    NoQuorum { voter_count: usize, answering: usize },
}

impl MembershipCommandRefusal {
    /// Returns how long a command waits for this reason to end.
    fn wait_max(&self, command: &MembershipCommand) -> Duration {
        match (self, command) {
            (Self::NoQuorum { .. }, _) => REMOVAL_WAIT_MAX,
            (
                Self::Unresponsive(_) | Self::Lagging { .. } | Self::CannotDial { .. },
                MembershipCommand::Promote { .. },
            ) => PROMOTION_WAIT_MAX,
            _ => Duration::ZERO,
        }
    }
}

/// Validates a membership command on the leader. Refuses one that is meaningless or would leave the
/// cluster unable to commit. `responses` are those to probes that were sent when the
/// command had this `age`.
fn validate_command(
    command: &MembershipCommand,
    status: &RaftStatus,
    responses: &ProbeResponses,
    age: Duration,
) -> Result<(), MembershipCommandRefusal> {
    let members = &status.members;
    let member = |number: &u64| {
        let (learners, voters): (Vec<_>, Vec<_>) =
            members_with_number(status, *number).partition(|member| !member.is_voter);
        current_incarnation(learners)
            .or_else(|| current_incarnation(voters))
            .ok_or(MembershipCommandRefusal::NotMember(*number))
    };
    match command {
        MembershipCommand::List | MembershipCommand::MoveLeader { to: None } => {}
        MembershipCommand::Add { id, raft_addr, .. } => {
            refuse_if(*id == 0, MembershipCommandRefusal::ZeroId)?;
            refuse_if(member(id).is_ok(), MembershipCommandRefusal::AlreadyMember(*id))?;
            if let Some(other) = members.iter().find(|m| m.addresses.raft_addr == *raft_addr) {
                return Err(MembershipCommandRefusal::AddressInUse {
                    address: raft_addr.clone(),
                    owner: node_number_from_raft_id(other.id),
                });
            }
        }
        MembershipCommand::Promote { id } => {
            let member = member(id)?;
            refuse_if(member.is_voter, MembershipCommandRefusal::AlreadyVoter(*id))?;
            validate_promotion(member, status, responses, age)?;
        }
        MembershipCommand::Remove { id } => {
            member(id)?;
            if members_with_number(status, *id).any(|member| member.is_voter) {
                let is_remaining =
                    |m: &&RaftMemberStatus| m.is_voter && node_number_from_raft_id(m.id) != *id;
                let remaining: Vec<_> = members.iter().filter(is_remaining).collect();
                let answering = remaining
                    .iter()
                    .filter(|member| member.is_responsive == Some(true))
                    .filter(|member| member.id == status.id || responses.contains_key(&member.id))
                    .count();
                refuse_if(remaining.is_empty(), MembershipCommandRefusal::LastVoter(*id))?;
                refuse_if(
                    2 * answering <= remaining.len(),
                    MembershipCommandRefusal::NoQuorum { voter_count: remaining.len(), answering },
                )?;
            }
        }
        MembershipCommand::MoveLeader { to: Some(id) } => {
            refuse_if(
                *id == node_number_from_raft_id(status.id),
                MembershipCommandRefusal::AlreadyLeader(*id),
            )?;
            let voter = members_with_number(status, *id).find(|member| member.is_voter);
            let member = voter.map_or_else(|| member(id), Ok)?;
            refuse_if(!member.is_voter, MembershipCommandRefusal::NotVoter(*id))?;
            refuse_if(
                member.is_responsive != Some(true),
                MembershipCommandRefusal::Unresponsive(*id),
            )?;
        }
    }
    Ok(())
}

/// Checks that a learner has caught up, and has dialled the leader since the command began. Only
/// the lag of its log is known of a release before 0.8.0.
fn validate_promotion(
    learner: &RaftMemberStatus,
    status: &RaftStatus,
    responses: &ProbeResponses,
    age: Duration,
) -> Result<(), MembershipCommandRefusal> {
    let id = node_number_from_raft_id(learner.id);
    let report = responses.get(&learner.id).ok_or(MembershipCommandRefusal::Unresponsive(id))?;
    // This comes first, because such a node cannot pull the state either.
    if let Some(report) = report
        && report.reached_sender_ms_ago.is_none_or(|ms| Duration::from_millis(ms) >= age)
    {
        let leader = status.members.iter().find(|member| member.id == status.id);
        let leader_address =
            leader.map(|leader| leader.addresses.raft_addr.clone()).unwrap_or_default();
        return Err(MembershipCommandRefusal::CannotDial { id, leader_address });
    }

    // A new leader assumes that all members respond, so this one must also have acknowledged
    // entries.
    let matched = learner.matched_index.filter(|_| learner.is_responsive == Some(true));
    let matched = matched.ok_or(MembershipCommandRefusal::Unresponsive(id))?;
    let mut lag = status.last_log_index.unwrap_or(0).saturating_sub(matched);
    if let Some(report) = report {
        lag = lag.max(status.applied_index.unwrap_or(0).saturating_sub(report.applied_index));
    }
    refuse_if(
        lag > LEARNER_PROMOTION_LAG_ENTRIES_MAX,
        MembershipCommandRefusal::Lagging { id, lag },
    )
}

fn refuse_if(
    condition: bool,
    refusal: MembershipCommandRefusal,
) -> Result<(), MembershipCommandRefusal> {
    if condition { Err(refusal) } else { Ok(()) }
}

impl From<MembershipChangeError> for MembershipCommandResponse {
    fn from(error: MembershipChangeError) -> Self {
        match error {
            MembershipChangeError::NotLeader { .. } => Self::NotLeader,
            other => Self::Refused(other.to_string()),
        }
    }
}

impl From<LeadershipTransferError> for MembershipCommandResponse {
    fn from(error: LeadershipTransferError) -> Self {
        match error {
            LeadershipTransferError::NotLeader { .. } => Self::NotLeader,
            other => Self::Refused(other.to_string()),
        }
    }
}

#[cfg(test)]
mod tests;
