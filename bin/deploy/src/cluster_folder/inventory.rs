//! A description together with its state: which machines there are, and where.

use super::{
    description::{ClusterDescription, DescribedRole, MachineDescription},
    state::{FolderState, KnownMachine},
};
use crate::bundle::{RAFT_PORT, RPC_PORT};
use anyhow::{Context, bail, ensure};
use blockraft_host::network_names::HostName;
use blockraft_options::{MachineArg, MachineReference};
use blockraft_primitives::NodeId;
use blockraft_terminal::terminal_output;
use std::{
    collections::BTreeSet,
    net::{IpAddr, ToSocketAddrs},
};

/// The names in the cluster's folder that no machine's subfolder may have.
const RESERVED_NAMES: [&str; 8] = [
    "alerts.yml",
    "backups",
    "certificates",
    "cluster.toml",
    "genesis.json",
    "hosts",
    "prometheus.yml",
    "state.toml",
];

#[derive(Clone, Default)]
pub(crate) struct ClusterInventory {
    pub(crate) description: ClusterDescription,
    pub(crate) state: FolderState,
}

impl ClusterInventory {
    /// Describes the founders of a new cluster.
    pub(crate) fn describe_founders(&mut self, founders: &[MachineArg]) -> anyhow::Result<()> {
        self.state.founder_count = founders.len() as u64;
        for (id, founder) in (1..).zip(founders) {
            self.insert(
                founder,
                MachineDescription { id: Some(id), ..MachineDescription::default() },
            )?;
        }
        self.reconcile()?;
        self.state.founders = self.voter_ids();
        self.state.settled_id = self.state.founder_count;
        Ok(())
    }

    /// Returns the ids of the described voters.
    pub(crate) fn voter_ids(&self) -> BTreeSet<NodeId> {
        let described = self.description.machines.values();
        described.filter(|it| it.role == DescribedRole::Voter).filter_map(|it| it.id).collect()
    }

    /// Takes the addresses of a repeated `cluster init`, which must name the founders or the
    /// current members.
    pub(crate) fn repeat_founders(&mut self, given: &[MachineArg]) -> anyhow::Result<()> {
        let mut names = BTreeSet::new();
        for MachineArg { host, .. } in given {
            ensure!(names.insert(host), used_twice(host));
        }
        let state = &self.state;
        let is_founder =
            |machine: &&KnownMachine| machine.id.is_some_and(|id| id <= state.founder_count);
        let founders = state.machines.iter().chain(&state.former).filter(is_founder);
        let members =
            self.description.machines.iter().filter(|(_, it)| it.role != DescribedRole::Balancer);
        ensure!(
            names == members.map(|(host, _)| host).collect()
                || names == founders.map(|it| &it.host).collect(),
            "the folder belongs to a cluster of other machines, {}: change them with `blockraft \
             cluster add` and `remove`, or choose another --dir",
            self.member_list()
        );

        for MachineArg { host, addresses } in given.iter().filter(|arg| !arg.addresses.is_empty()) {
            // A script may still name a machine that has been replaced under the same name.
            let is_former =
                state.former.iter().any(|it| it.host == *host && it.addresses == *addresses);
            let is_known =
                state.machines.iter().any(|it| it.host == *host && it.addresses == *addresses);
            if let Some(machine) =
                self.description.machines.get_mut(host).filter(|_| !is_former && !is_known)
            {
                machine.addresses.clone_from(addresses);
            }
        }
        Ok(())
    }

    /// Describes a further machine, unless the same command has done that before. A replacement
    /// takes over the role and the options.
    pub(crate) fn add(
        &mut self,
        given: &MachineArg,
        role: DescribedRole,
        replaces: Option<&MachineReference>,
    ) -> anyhow::Result<()> {
        let replaces = replaces.map(|member| self.id_to_replace(member, given)).transpose()?;
        let is_replaced = |id| self.state.former.iter().any(|machine| machine.id == Some(id));
        let is_repeated = self.description.machines.get(&given.host).is_some_and(|machine| {
            machine.addresses == given.addresses
                && machine.id.is_none_or(|id| id > self.state.founder_count)
                && replaces.map_or(machine.role == role, is_replaced)
        });
        if is_repeated {
            return Ok(());
        }

        let mut machine = MachineDescription { role, ..MachineDescription::default() };
        if let Some(id) = replaces {
            let mut described = self.description.machines.iter();
            let (host, replaced) =
                described.find(|(_, it)| it.id == Some(id)).with_context(|| {
                    format!("node {id} is not a member: the members are {}", self.member_list())
                })?;
            ensure!(
                self.state.members().count() > 1,
                "node {id} is the only member, so a new one could not get the chain: add the new \
                 machine first, or restore a backup"
            );
            let MachineDescription { role, options, forwarder, .. } = replaced.clone();
            machine = MachineDescription { role, options, forwarder, ..machine };
            self.description.machines.remove(&host.clone());
        }
        if machine.role != DescribedRole::Balancer {
            machine.id = Some(self.next_id());
        }
        self.insert(given, machine)
    }

    /// Takes a machine out of the description, unless that has been done before.
    pub(crate) fn remove(&mut self, machine: &MachineReference) -> anyhow::Result<()> {
        let mut described = self.description.machines.iter();
        let found = described.find(|(host, it)| is_meant(machine, host, it.id));
        if let Some(host) = found.map(|(host, _)| host.clone()) {
            self.description.machines.remove(&host);
        } else {
            ensure!(
                self.state.former.iter().any(|former| is_meant(machine, &former.host, former.id)),
                "{machine} is not a machine of this cluster: the members are {}",
                self.member_list()
            );
        }
        ensure!(
            self.description
                .machines
                .values()
                .any(|machine| machine.role != DescribedRole::Balancer),
            "{machine} is the only member, and cannot be removed"
        );
        Ok(())
    }

    /// Brings the state into line with the description: gives ids to new members, looks the names
    /// up, and notes the machines that are no longer described.
    pub(super) fn reconcile(&mut self) -> anyhow::Result<()> {
        self.assign_ids();
        let earlier_ids: Vec<_> = self.state.members().map(|(id, _)| id).collect();
        let mut earlier = std::mem::take(&mut self.state.machines);
        earlier.append(&mut self.state.former);

        for (host, described) in &self.description.machines {
            let is_same =
                |it: &KnownMachine| it.id == described.id && (it.id.is_some() || it.host == *host);
            let known = earlier.iter().position(is_same).map(|index| earlier.remove(index));
            if let Some(KnownMachine { id: Some(id), host: known_host, has_left, .. }) = &known {
                ensure!(
                    known_host == host && !has_left,
                    "the id {id} has been given to {known_host}, and is not used again: remove \
                     the `id` of {host}, which then joins as a new member"
                );
            }

            let mut machine = locate(host, described, known.as_ref())?;
            if let Some(known) = known {
                let has_moved = known.endpoint(RAFT_PORT) != machine.endpoint(RAFT_PORT);
                let known_id = known.id.map(|id| id.max(self.state.settled_id));
                machine.moved_among = if has_moved { known_id } else { known.moved_among };
                machine.needs_certificate = known.needs_certificate;
                machine.is_role_unknown =
                    known.is_role_unknown && described.role == DescribedRole::Replica;
            }
            self.state.machines.push(machine);
        }
        self.state.machines.sort_by_key(|machine| (machine.id.is_none(), machine.id));
        self.state.former = earlier;
        if !self.state.members().map(|(id, _)| id).eq(earlier_ids) {
            self.state.founders.clear();
        }
        self.validate()
    }

    /// Returns whether any machine or network has an IPv6 address.
    pub(super) fn uses_ipv6(&self) -> bool {
        let mut networks = self.description.clients.iter().chain(&self.description.operators);
        networks.any(|network| network.is_ipv6())
            || self.state.machines.iter().flat_map(KnownMachine::sources).any(IpAddr::is_ipv6)
    }

    /// Returns a warning if the cluster begins with too few voters, or is about to have too few.
    pub(crate) fn voter_warning(&self) -> Option<&'static str> {
        let is_new_or_shrinking = self.state.may_found() || self.state.leaving().next().is_some();
        self.few_voters_warning().filter(|_| is_new_or_shrinking)
    }

    /// Returns a warning if the description has too few voters.
    pub(crate) fn few_voters_warning(&self) -> Option<&'static str> {
        (self.voter_ids().len() < 3)
            .then_some("fewer than three voters do not survive the loss of one")
    }

    /// Returns a warning for each network of clients that has the rights of operators.
    pub(crate) fn network_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for clients in &self.description.clients {
            if let Some(operators) =
                self.description.operators.iter().find(|it| it.overlaps(*clients))
            {
                warnings.push(format!(
                    "--operators {operators} overlaps --clients {clients}, so those clients also \
                     get the metrics, and reach the members' port {RPC_PORT}"
                ));
            }
        }
        warnings
    }

    /// Returns the id that `--replace` names. While a replacement under the same name has not been
    /// applied, that name stands for the former member, so that a repeated command changes nothing.
    fn id_to_replace(
        &self,
        member: &MachineReference,
        given: &MachineArg,
    ) -> anyhow::Result<NodeId> {
        let host = match member {
            MachineReference::Id(id) => return Ok(*id),
            MachineReference::Host(host) => host,
        };
        let described = self.description.machines.get(host);
        let is_repeated =
            *host == given.host && described.is_some_and(|it| it.addresses == given.addresses);
        let former = self.state.former.iter().filter(|former| former.host == *host);
        let unapplied = former.clone().filter(|former| is_repeated && !former.has_left);

        let id = unapplied.filter_map(|former| former.id).max();
        let id = id.or_else(|| described?.id).or_else(|| former.filter_map(|it| it.id).max());
        id.with_context(|| {
            format!("{host} is not a member: the members are {}", self.member_list())
        })
    }

    fn insert(&mut self, given: &MachineArg, machine: MachineDescription) -> anyhow::Result<()> {
        let machine = MachineDescription { addresses: given.addresses.clone(), ..machine };
        let earlier = self.description.machines.insert(given.host.clone(), machine);
        ensure!(earlier.is_none(), used_twice(&given.host));
        Ok(())
    }

    fn next_id(&self) -> NodeId {
        let described = self.description.machines.values().filter_map(|machine| machine.id);
        described.fold(self.state.highest_id(), NodeId::max) + 1
    }

    fn assign_ids(&mut self) {
        let mut next_id = self.next_id();
        for (host, machine) in &mut self.description.machines {
            if machine.id.is_none() && machine.role != DescribedRole::Balancer {
                let known = self.state.members().find(|(_, known)| known.host == *host);
                machine.id = Some(known.map_or(next_id, |(id, _)| id));
                next_id += u64::from(known.is_none());
            }
        }
    }

    /// Fails unless there is a voter, and every machine has its own name, addresses and id.
    fn validate(&self) -> anyhow::Result<()> {
        let mut described = self.description.machines.values();
        ensure!(described.any(|it| it.role == DescribedRole::Voter), "the cluster needs a voter");

        let mut ids = BTreeSet::new();
        let mut seen = BTreeSet::new();
        for KnownMachine { host, id, addresses, .. } in &self.state.machines {
            ensure!(
                !RESERVED_NAMES.iter().any(|name| host.as_str().eq_ignore_ascii_case(name)),
                "the cluster's folder uses the name {host} itself: give that machine another name"
            );
            ensure!(
                id.is_none_or(|id| id > 0 && ids.insert(id)),
                "{host} needs an id of its own, from 1"
            );
            for address in addresses {
                ensure!(
                    seen.insert(address),
                    "the address {address} of {host} is used twice: one that moves between \
                     machines belongs in `sends-from`"
                );
            }
        }
        Ok(())
    }

    fn member_list(&self) -> String {
        let members = self.state.members().map(|(id, machine)| format!("{id} ({})", machine.host));
        members.collect::<Vec<_>>().join(", ")
    }
}

/// Returns a machine with its addresses, which are looked up unless they are described.
fn locate(
    host: &HostName,
    described: &MachineDescription,
    known: Option<&KnownMachine>,
) -> anyhow::Result<KnownMachine> {
    let canonical =
        |addresses: &[IpAddr]| addresses.iter().map(IpAddr::to_canonical).collect::<Vec<_>>();
    let is_dialled_by_name = described.addresses.is_empty();
    let addresses = match (is_dialled_by_name.then(|| look_up(host)), known) {
        (None, _) => canonical(&described.addresses),
        (Some(Ok(found)), _) => found,
        // The name of a machine that has died may be gone too.
        (Some(Err(error)), Some(known)) if known.is_dialled_by_name => {
            terminal_output::print_warning(&format!("{host} keeps its last addresses: {error:#}"));
            known.addresses.clone()
        }
        (Some(Err(error)), _) => return Err(error),
    };

    let machine = KnownMachine {
        host: host.clone(),
        id: described.id,
        addresses,
        is_dialled_by_name,
        sends_from: canonical(&described.sends_from),
        moved_among: None,
        needs_certificate: described.id.is_some(),
        is_role_unknown: false,
        has_left: false,
        is_retired: false,
    };
    if let Some(address) = machine.sources().find(|address| !is_reachable_address(**address)) {
        bail!("other machines cannot reach {host} at {address}: give its address on their network");
    }
    Ok(machine)
}

fn look_up(host: &HostName) -> anyhow::Result<Vec<IpAddr>> {
    let remedy = format!("give the address that the other machines reach, as in {host}=192.0.2.1");
    let found = (host.as_str(), RAFT_PORT).to_socket_addrs();
    let found = found.with_context(|| format!("cannot look up {host} ({remedy})"))?;
    let addresses: BTreeSet<_> =
        found.map(|it| it.ip().to_canonical()).filter(|it| is_reachable_address(*it)).collect();
    ensure!(!addresses.is_empty(), "{host} has only a local address here: {remedy}");
    Ok(addresses.into_iter().collect())
}

fn is_meant(reference: &MachineReference, host: &HostName, id: Option<NodeId>) -> bool {
    match reference {
        MachineReference::Id(meant) => id == Some(*meant),
        MachineReference::Host(meant) => host == meant,
    }
}

fn used_twice(host: &HostName) -> String {
    format!(
        "the host name {} is used twice: each machine needs its own",
        host.as_str().to_lowercase()
    )
}

/// Returns whether an address can identify one machine to others.
fn is_reachable_address(address: IpAddr) -> bool {
    let is_link_scoped = match address {
        IpAddr::V4(address) => address.is_broadcast(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !(is_link_scoped || address.is_loopback() || address.is_unspecified() || address.is_multicast())
}
