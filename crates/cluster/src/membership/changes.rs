//! Changes of a running cluster's membership. An operator sends a command to any member; the leader
//! checks that the cluster keeps its majority, and makes the change. Members are named by their
//! numbers ([`node_number_from_raft_id`]); while a machine that lost its log catches up, two Raft
//! ids have its number.

mod validation;

use super::change_probes::{MemberProbeResponse, add_readiness, probe_members};
use crate::health::{
    cluster_status::{cluster_status_from_raft, members_not_dialled},
    peer_monitor::PeerMonitor,
    write_impediments::WriteImpediments,
};
use blockraft_api::ClusterStatus;
use blockraft_pipeline::peers::{
    JsonPeerRequest, LeaderRequest, LeaderRequestError, PeerClient, PeerMessageKind, wire_messages,
};
use blockraft_primitives::{NodeId, limits::NO_LEADER_TIMEOUT_MS, node_number_from_raft_id};
use blockraft_raft::{
    LeadershipTransferError, MemberAddresses, MembershipChangeError, PeerHandlerError, RaftNode,
    RaftStatus, all_members_in_log,
};
use blockraft_storage::Store;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, time::Duration};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
use validation::{
    MemberChecks, MembershipCommandRefusal, PROMOTION_WAIT_MAX, current_incarnation,
    members_to_probe, members_with_number, validate_command,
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

impl MembershipCommandResponse {
    /// Returns the refusal for a transfer to node `requested` that has made another the leader.
    fn other_leader(requested: u64, leader: u64) -> Self {
        Self::Refused(format!(
            "node {requested} has not won the election, and node {leader} leads instead: check \
             that node {requested} can dial the other members, and try again"
        ))
    }
}

/// How long a membership or settings change may take to be committed.
pub(crate) const CHANGE_COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long adding a member waits for a moved cluster to record its addresses.
const RELOCATION_WAIT_MAX: Duration = Duration::from_secs(4);
/// How long a command waits for its trial entry before it first checks the members.
const TRIAL_ENTRY_WAIT_MAX: Duration = Duration::from_secs(1);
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
            && !removes_unknown_node(command, monitor.chain.store()).await
        {
            return confirm_already_in_effect(raft, command, &status, &reason).await;
        }
        return MembershipCommandResponse::Refused(reason.to_string());
    }
    match timeout(CHANGE_COMMIT_TIMEOUT, apply_membership_change(monitor, command, &status)).await {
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
        Err(_) if matches!(command, MembershipCommand::MoveLeader { .. }) => {
            MembershipCommandResponse::Refused(format!(
                "no other member took over leadership within {} s: check the current leader with \
                 `blockraft member list`, and try again",
                CHANGE_COMMIT_TIMEOUT.as_secs()
            ))
        }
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
    let raft = &monitor.peers.raft;
    let depends_on_writes =
        !matches!(command, MembershipCommand::List | MembershipCommand::Add { .. })
            && !is_in_effect(command, &monitor.raft.borrow());
    let mut trial_index = None;

    loop {
        // A leader refuses proposals during its election and during a transfer.
        let is_logged = trial_index.is_some() && trial_index <= raft.last_log_index();
        if depends_on_writes && !is_logged {
            trial_index = Some(raft.append_trial_entry(TRIAL_ENTRY_WAIT_MAX).await);
        }

        let ids = members_to_probe(command, &monitor.raft.borrow());
        let age = started_at.elapsed();
        let mut responses = probe_members(monitor, ids).await;
        responses.insert(monitor.peers.local_id(), local_response(monitor));
        let appended = trial_index.map(|index| raft.members_with_entry(index)).unwrap_or_default();

        let status = monitor.raft.borrow().clone();
        let verdict =
            validate_command(command, &status, &MemberChecks { responses, age, appended });
        let may_wait =
            verdict.as_ref().is_err_and(|reason| started_at.elapsed() < reason.wait_max(command));
        if !may_wait || !status.is_leader() {
            return (status, verdict);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the leader's own response. It counts while it can still append, because a leader that is
/// short of space has no successor, and may need a new voter to become one.
fn local_response(monitor: &PeerMonitor) -> MemberProbeResponse {
    let logging = monitor.lock_table().local_impediments.logging;
    let impediments = WriteImpediments { logging, ..WriteImpediments::default() };
    MemberProbeResponse { impediments, ..MemberProbeResponse::default() }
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
    monitor: &PeerMonitor,
    command: &MembershipCommand,
    status: &RaftStatus,
) -> Result<(), MembershipCommandResponse> {
    let raft = &monitor.peers.raft;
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
            monitor.transfer_leadership().await?;
            return Err(MembershipCommandResponse::NotLeader);
        }
        MembershipCommand::Remove { id } => {
            raft.remove_members(members_with_number(status, *id).map(|member| member.id).collect())
                .await?;
        }
        MembershipCommand::MoveLeader { to: None } => {
            monitor.transfer_leadership().await?;
        }
        MembershipCommand::MoveLeader { to: Some(id) } => {
            let voter = members_with_number(status, *id).find(|member| member.is_voter);
            let leader = raft.transfer_leadership(voter.map(|voter| voter.id)).await?;
            let leader = node_number_from_raft_id(leader);
            if leader != *id {
                return Err(MembershipCommandResponse::other_leader(*id, leader));
            }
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
