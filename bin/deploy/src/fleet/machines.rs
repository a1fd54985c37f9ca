//! The connections to all machines of a folder, and what those last reported.

use super::session::{CallError, Disconnection, Package, Session};
use crate::{
    bundle::MachineBundle,
    cluster_folder::{ClusterFolder, DescribedRole, KnownMachine, PendingRestore},
    protocol::{MachineReport, MachineRequest},
};
use alloy_primitives::B256;
use anyhow::{Context, bail};
use blockraft_host::network_names::HostName;
use blockraft_options::MEMBER_CERT_DAYS_DEFAULT;
use blockraft_rollout::{
    ChainOrigin, FolderRevision, MachineRole, ObservedCluster, ObservedMachine, ObservedMembership,
    ObservedRestore,
};
use std::{path::Path, thread};

pub(super) struct Fleet {
    pub(super) folder: ClusterFolder,
    /// The described machines, and then the leaving members.
    pub(super) machines: Vec<FleetMachine>,
    pub(super) allows_pause: bool,
    pub(super) is_backup_settled: bool,
    /// `None` unless the command is `cluster restore`.
    pub(super) restore_run: Option<RestoreRun>,
}

/// The state of one run of `cluster restore`.
#[derive(Default)]
pub(super) struct RestoreRun {
    /// Whether the operator has confirmed the restore that the folder records.
    pub(super) is_confirmed: bool,
    /// Whether the prefix may be taken from a cluster that runs on other machines.
    pub(super) displaces_running_writer: bool,
    /// The outcome of the attempt to take the prefix over.
    pub(super) take_over: Option<Result<(), String>>,
}

pub(super) struct FleetMachine {
    pub(super) known: KnownMachine,
    pub(super) role: MachineRole,
    pub(super) bundle: MachineBundle,
    pub(super) session: Result<Session, Disconnection>,
    /// `None` without a session.
    pub(super) report: Option<MachineReport>,
}

impl Fleet {
    /// Returns why this run of a restore could not take its prefix over.
    pub(super) fn take_over_failure(&self) -> Option<&str> {
        self.restore_run.as_ref()?.take_over.as_ref()?.as_ref().err().map(String::as_str)
    }

    /// Connects to all machines at once. If `only` is not empty, it names those that install the
    /// package.
    pub(super) fn connect(
        folder: ClusterFolder,
        package: Option<&Path>,
        only: &[HostName],
    ) -> anyhow::Result<Self> {
        let package = package.map(|path| Package::open(path, folder.is_dry_run())).transpose()?;
        let state = &folder.inventory.state;
        let is_described =
            |host: &HostName| state.machines.iter().any(|machine| machine.host == *host);
        if let Some(host) = only.iter().find(|host| !is_described(host)) {
            bail!("--only names {host}, which is not a machine of this cluster");
        }

        let described = state.machines.iter().map(|known| (known, false));
        let mut all: Vec<_> = described.chain(state.leaving().map(|known| (known, true))).collect();
        let machines = in_parallel(&mut all, |&mut (known, is_leaving)| {
            let installs_package =
                package.is_some() && !is_leaving && (only.is_empty() || only.contains(&known.host));
            let is_displaced = is_described(&known.host)
                || state.leaving().any(|other| other.host == known.host && other.id > known.id);
            let session = if is_leaving && is_displaced {
                Err(Disconnection::Unreachable("another member has its name".to_owned()))
            } else {
                Session::open(&known.host, package.as_ref(), installs_package)
            };
            let bundle = MachineBundle { is_leaving, installs_package, ..MachineBundle::default() };
            FleetMachine {
                known: known.clone(),
                role: MachineRole::Balancer,
                bundle,
                session,
                report: None,
            }
        });

        let mut fleet = Self {
            folder,
            machines,
            allows_pause: false,
            is_backup_settled: false,
            restore_run: None,
        };
        fleet.reload()?;
        Ok(fleet)
    }

    /// Takes the machines' locks. All commands do that in the same order, so that they queue.
    pub(super) fn lock(&mut self) -> anyhow::Result<()> {
        let mut order: Vec<_> = self.machines.iter_mut().collect();
        order.sort_by_key(|machine| machine.known.host.clone());
        for machine in order {
            if let Err(CallError::Failed(reason)) = machine.call(&MachineRequest::Lock) {
                bail!("{}: {reason}", machine.known.host);
            }
        }
        Ok(())
    }

    /// Asks all machines at once for their state.
    pub(super) fn observe(&mut self) {
        let reads_log = self.origin() == ChainOrigin::Survivors;
        in_parallel(&mut self.machines, |machine| {
            let request = MachineRequest::Observe { bundle: machine.bundle.clone(), reads_log };
            let report =
                machine.call(&request).ok().and_then(|report| serde_json::from_value(report).ok());
            // A machine that is leaving need not accept anything.
            machine.report = report
                .filter(|it: &MachineReport| !(machine.bundle.is_leaving && it.state.refuses));
        });
    }

    /// Fails if a machine has seen changes that this folder lacks. With `overwrites`, the folder
    /// becomes the newest instead.
    pub(super) fn ensure_newest_folder(&mut self, overwrites: bool) -> anyhow::Result<()> {
        let state = &mut self.folder.inventory.state;
        let revisions = self
            .machines
            .iter()
            .filter_map(|it| Some((it, it.report.as_ref()?.revision.as_ref()?)));
        let unknown = revisions.clone().find(|(_, seen)| !state.revision.continues(seen));
        let Some((machine, _)) = unknown else { return Ok(()) };
        if !overwrites {
            bail!(
                "{} has been changed from another copy of the folder {}, whose changes this one lacks: use that \
                 copy. If it is lost, compare with --dry-run --overwrite, and then apply with \
                 --overwrite",
                machine.known.host,
                self.folder.path().display()
            );
        }

        let number = revisions.map(|(_, seen)| seen.number).fold(state.revision.number, u64::max);
        state.revision = FolderRevision { number, marks: Vec::new() };
        state.content_hash = B256::ZERO;
        // The lost copy may have seen the chain.
        state.record_founding();
        self.reload()?;
        self.observe();
        Ok(())
    }

    /// Completes the inventory with what only the machines can tell.
    pub(super) fn complete_inventory(&mut self) -> anyhow::Result<()> {
        if self.learn_roles() || self.choose_founders() {
            self.reload()?;
            self.observe();
        }
        Ok(())
    }

    /// Saves the folder after a change of its inventory.
    pub(super) fn save(&mut self) -> anyhow::Result<()> {
        if !self.folder.is_saved() {
            self.folder.save(MEMBER_CERT_DAYS_DEFAULT)?;
        }
        self.reload()
    }

    /// Returns the planner's input.
    pub(super) fn observed(&self) -> ObservedCluster {
        let machines = self.machines.iter().map(|machine| ObservedMachine {
            role: machine.role,
            state: machine.report.as_ref().map(|report| report.state.clone()),
        });
        ObservedCluster {
            machines: machines.collect(),
            membership: self.membership().map(|(_, membership)| membership.clone()),
            origin: self.origin(),
            restore: self.observed_restore(),
            is_backup_settled: self.is_backup_settled,
            allows_pause: self.allows_pause,
        }
    }

    /// Returns the view of the newest leader, and a machine that knows that leader.
    pub(super) fn membership(&self) -> Option<(usize, &ObservedMembership)> {
        let views = self.machines.iter().enumerate();
        let views =
            views.filter_map(|(index, it)| Some((index, it.report.as_ref()?.membership.as_ref()?)));
        views.max_by_key(|(index, view)| (view.term, self.machines[*index].role.is_described()))
    }

    /// Derives each machine's role and files from the inventory, and forgets those that have left.
    pub(super) fn reload(&mut self) -> anyhow::Result<()> {
        let mut bundles = self.folder.bundles()?;
        let description = &self.folder.inventory.description;
        self.machines.retain_mut(|machine| {
            let known = &machine.known;
            let Some(bundle) = bundles.remove(&(known.host.clone(), known.id)) else {
                return false;
            };
            let role = description.machines.get(&known.host).map(|described| described.role);
            machine.role = match known.id {
                None => MachineRole::Balancer,
                Some(id) if bundle.is_leaving => MachineRole::Leaving(id),
                Some(id) if role == Some(DescribedRole::Replica) => MachineRole::Replica(id),
                Some(id) => MachineRole::Voter(id),
            };
            machine.bundle = MachineBundle {
                installs_package: machine.bundle.installs_package,
                is_for_restore: self.restore_run.is_some(),
                ..bundle
            };
            true
        });
        Ok(())
    }

    fn observed_restore(&self) -> ObservedRestore {
        let state = &self.folder.inventory.state;
        let record = state.unfinished_restore.as_ref();
        let run = self.restore_run.as_ref().filter(|run| run.is_confirmed);
        ObservedRestore {
            last_member: record.map(|it| it.last_member.unwrap_or_else(|| state.highest_id())),
            is_confirmed: run.is_some(),
            needs_take_over: run.is_some_and(|run| run.take_over.is_none())
                && record.is_some_and(|record| record.needs_take_over),
        }
    }

    fn origin(&self) -> ChainOrigin {
        let state = &self.folder.inventory.state;
        match (&state.restore, state.is_founded, state.may_found()) {
            (Some(PendingRestore::Survivors), ..) => ChainOrigin::Survivors,
            (Some(PendingRestore::Backup { member }), ..) => ChainOrigin::Backup(*member),
            (None, false, true) => ChainOrigin::Genesis,
            (None, true, false) => ChainOrigin::Members,
            // `install` may have founded a chain. Once it is seen, the planner has that recorded.
            _ if self.membership().is_some() => ChainOrigin::Genesis,
            _ => ChainOrigin::Members,
        }
    }

    /// Notes which of the members that release 0.8.0 added have been promoted. Returns whether any
    /// has.
    fn learn_roles(&mut self) -> bool {
        let Some(voters) = self.membership().map(|(_, it)| it.voters()) else { return false };
        let inventory = &mut self.folder.inventory;
        let mut has_learnt = false;
        for known in &mut inventory.state.machines {
            if std::mem::take(&mut known.is_role_unknown)
                && known.id.is_some_and(|id| voters.contains(&id))
                && let Some(described) = inventory.description.machines.get_mut(&known.host)
            {
                described.role = DescribedRole::Voter;
                has_learnt = true;
            }
        }
        has_learnt
    }

    /// Makes the described voters the founders, if the description was edited before a chain was
    /// founded. Returns whether it did.
    fn choose_founders(&mut self) -> bool {
        let observed = self.observed();
        let voters = self.folder.inventory.voter_ids();
        let state = &mut self.folder.inventory.state;
        if state.is_founded
            || state.founders == voters
            || !observed.is_unfounded(state.founder_count)
        {
            return false;
        }
        state.founders = voters;
        state.forget_earlier_members();
        true
    }
}

impl FleetMachine {
    /// Sends a request. A machine that is lost meanwhile stays unreachable for this command.
    pub(super) fn call(
        &mut self,
        request: &MachineRequest,
    ) -> Result<serde_json::Value, CallError> {
        let session = self.session.as_ref().map_err(|reason| CallError::Lost(reason.clone()))?;
        let result = session.call(request);
        if let Err(CallError::Lost(reason)) = &result {
            self.session = Err(reason.clone());
            self.report = None;
        }
        result
    }

    /// Leaves the machine alone for the rest of this command.
    pub(super) fn give_up(&mut self, reason: String) {
        self.session = Err(Disconnection::Unusable(reason));
        self.report = None;
    }

    /// Sends a request, and names the machine in its error.
    pub(super) fn request(
        &mut self,
        request: &MachineRequest,
    ) -> anyhow::Result<serde_json::Value> {
        self.call(request).map_err(anyhow::Error::from).with_context(|| self.known.host.to_string())
    }

    /// Returns whether the machine has everything that its folder has.
    pub(super) fn is_current(&self) -> bool {
        self.report.as_ref().is_some_and(|report| {
            let state = &report.state;
            !(state.refuses || state.needs_install || report.changes_firewall)
                && report.kept_edits.is_empty()
        })
    }
}

/// Calls a function for all items at once, and returns the results in their order.
pub(super) fn in_parallel<T: Send, R: Send>(
    items: &mut [T],
    function: impl Fn(&mut T) -> R + Sync,
) -> Vec<R> {
    thread::scope(|scope| {
        let threads: Vec<_> = items.iter_mut().map(|item| scope.spawn(|| function(item))).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().expect("the function does not panic"))
            .collect()
    })
}
