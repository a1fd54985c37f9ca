//! The planner's input: what the machines should be, and what they are.

use blockraft_primitives::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A cluster's description together with the state of its machines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedCluster {
    /// The described machines and the leaving members. Steps name them by their index here.
    pub machines: Vec<ObservedMachine>,
    /// The leader's view; `None` if no machine of this generation knows a leader.
    pub membership: Option<ObservedMembership>,
    /// The source of the chain.
    pub origin: ChainOrigin,
    /// The state of a restore, apart from its source.
    pub restore: ObservedRestore,
    /// Whether an upgrade may begin: a backup is saved, or the operator has declined one.
    pub is_backup_settled: bool,
    /// Whether the operator accepts that a cluster of one or two voters pauses for a restart.
    pub allows_pause: bool,
}

/// The source of a cluster's chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChainOrigin {
    /// No chain has been seen yet, so the founders may start one from the genesis.
    Genesis,
    /// The members have the chain.
    Members,
    /// A restore is under way, from a backup that this member's machine can read.
    Backup(NodeId),
    /// A recovery is under way, from the survivor with the most advanced log.
    Survivors,
}

/// The folder's record of a restore, and the command's part in it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ObservedRestore {
    /// The highest node id at the time when an unfinished restore began its generation. `None` if
    /// the folder records none.
    pub last_member: Option<NodeId>,
    /// Whether the command is a `cluster restore` that the operator has confirmed.
    pub is_confirmed: bool,
    /// Whether this command has yet to try to make the cluster the writer of its backups' prefix.
    pub needs_take_over: bool,
}

/// One machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedMachine {
    /// The role in the description.
    pub role: MachineRole,
    /// `None` if the machine cannot be reached.
    pub state: Option<ObservedState>,
}

/// The role that the description gives to a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineRole {
    /// A member that votes.
    Voter(NodeId),
    /// A member that does not vote.
    Replica(NodeId),
    /// A member that is no longer described.
    Leaving(NodeId),
    /// HAProxy before the forwarders.
    Balancer,
}

/// The state of a machine, compared with its folder.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ObservedState {
    /// Whether the machine refuses its folder, which may be too old or have a mistake.
    pub refuses: bool,
    /// Whether a package that the machine needs is still to be installed.
    pub lacks_package: bool,
    /// Whether the machine keeps a program that cannot run its folder.
    pub is_held_back: bool,
    /// The owner of the data directory.
    pub data: MachineData,
    /// Whether the installed firewall, or the record of the folder's revision, is out of date.
    pub needs_firewall: bool,
    /// Whether a file, a service or the program is out of date, or a service does not run.
    pub needs_install: bool,
    /// Whether the installation replaces the program.
    pub needs_upgrade: bool,
    /// Whether the installation stops a running member.
    pub needs_restart: bool,
    /// Whether a member's process runs.
    pub is_running: bool,
    /// Whether a member's service starts by itself, also if its process does not run now.
    pub is_enabled: bool,
    /// Whether a restore has stopped the member, and has been neither finished nor abandoned here.
    pub is_stopped_for_restore: bool,
    /// Whether the machine has no data, or its running member reports that it has joined no chain.
    pub lacks_chain: bool,
    /// Whether the member is fetching entries or the state.
    pub is_catching_up: bool,
    /// Whether all services are ready for clients.
    pub is_serving: bool,
    /// The generation, and the term and index of the last log entry. It is read only for a
    /// recovery, from a stopped member that has its described id.
    pub log_end: Option<(u64, u64, u64)>,
}

/// The owner of a machine's data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MachineData {
    /// There is no data.
    #[default]
    Empty,
    /// The member that the machine is to be.
    Own,
    /// A former member of this generation, whose machine is used again.
    FormerMember(NodeId),
    /// A member of the cluster before a restore.
    EarlierGeneration,
}

/// The members, as the leader sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedMembership {
    /// The leader's term.
    pub term: u64,
    /// The leader's id.
    pub leader: NodeId,
    /// Voters and replicas, by id.
    pub members: BTreeMap<NodeId, ObservedMember>,
}

/// One member, as the leader sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedMember {
    /// Whether it counts for the majority.
    pub is_voter: bool,
    /// Whether it responds, and has caught up.
    pub is_ready: bool,
}

impl ObservedCluster {
    /// Returns whether the machines show that the first founders, which have the ids up to
    /// `founder_count`, have founded no chain. Other members may then take their place.
    pub fn is_unfounded(&self, founder_count: u64) -> bool {
        let lacks_chain = |machine: &ObservedMachine| match &machine.state {
            Some(state) => state.lacks_chain,
            None => machine.role.described_id().is_none(),
        };
        // A chain is founded only by all of its founders, so one of them is proof.
        let mut ids = self.machines.iter().filter_map(|machine| machine.role.described_id());
        ids.any(|id| id <= founder_count) && self.machines.iter().all(lacks_chain)
    }
}

impl MachineRole {
    /// Returns the node id; `None` for a balancer.
    pub const fn node_id(self) -> Option<NodeId> {
        match self {
            Self::Voter(id) | Self::Replica(id) | Self::Leaving(id) => Some(id),
            Self::Balancer => None,
        }
    }

    /// Returns the node id of a member that the description has.
    pub const fn described_id(self) -> Option<NodeId> {
        match self {
            Self::Voter(id) | Self::Replica(id) => Some(id),
            Self::Leaving(_) | Self::Balancer => None,
        }
    }

    /// Returns whether the description has the machine.
    pub const fn is_described(self) -> bool {
        !matches!(self, Self::Leaving(_))
    }
}

impl ObservedMembership {
    /// Returns the ids of the voters.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.members.iter().filter(|(_, member)| member.is_voter).map(|(id, _)| *id).collect()
    }

    /// Returns `None` if a majority is ready without this member, so that it may stop. Otherwise
    /// returns the other voters that are not ready, of which a cluster of one or two may have none.
    pub fn missing_voters(&self, id: NodeId, allows_pause: bool) -> Option<Vec<NodeId>> {
        let voters = self.voters();
        let missing = self.unready_voters_except(id);
        let has_majority = || 2 * (voters.len() - 1 - missing.len()) > voters.len();
        let is_pause_accepted = allows_pause && voters.len() <= 2 && missing.is_empty();
        (voters.contains(&id) && !has_majority() && !is_pause_accepted).then_some(missing)
    }

    pub(crate) fn unready_voters_except(&self, id: NodeId) -> Vec<NodeId> {
        let others = self.voters().into_iter().filter(|other| *other != id);
        others.filter(|other| !self.members[other].is_ready).collect()
    }
}
