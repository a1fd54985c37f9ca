//! Compares a machine with its folder, and changes nothing.

mod https;
mod review;

use super::{
    data,
    files::{self, FileState, ManagedFile},
    member::LocalMember,
    network, package,
    services::{RECORDS_DIR, Service},
    settings_check::{self, BucketCheck},
    system,
};
use crate::{
    bundle::{
        BACKUP_FILE, BALANCER_ROLE, BUCKET_AUTHORITY_FILE, CONFIG_DIR, FIREWALL_FILE, GENESIS_FILE,
        IDENTITY_FILE, INSTALLED_MACHINE_FILE, MachineBundle, MachineIdentity, NODE_FILE,
        configured_backup_url, configured_datadir, installed_datadir,
    },
    cluster_folder::hash_stream,
    protocol::{FolderReview, MachineReport},
};
use alloy_primitives::B256;
use anyhow::{Context, bail, ensure};
use blockraft_api::{ClusterStatus, WriteStopCause};
use blockraft_options::{SYSTEM_SERVICE_DATADIR, config_file::parse_config};
use blockraft_rollout::{FolderRevision, MachineData, ObservedState};
use std::{
    fs::File,
    path::{Path, PathBuf},
};

/// The variables of `machine.env` that both services, and that only the forwarder, must know.
const SHARED_VARIABLES: [&str; 2] = ["BLOCKRAFT_FORWARDER_TLS", "BLOCKRAFT_OPERATOR_NETWORKS"];
const FORWARDER_VARIABLES: [&str; 2] = ["BLOCKRAFT_BALANCERS", "BLOCKRAFT_FORWARD_MEMBERS"];
/// The variables that matter to a member until it has a chain.
const FOUNDING_VARIABLES: [&str; 2] = ["BLOCKRAFT_BOOTSTRAP", "BLOCKRAFT_MEMBERS"];

/// The differences between a machine and its folder.
pub(super) struct Inspection<'a> {
    pub(super) bundle: &'a MachineBundle,
    pub(super) member: &'a LocalMember,
    pub(super) identity: MachineIdentity,
    pub(super) installed: Option<MachineIdentity>,
    pub(super) files: Vec<ManagedFile>,
    /// The machine's services, each with its process if it runs.
    pub(super) services: Vec<(Service, Option<u32>)>,
    /// Whether the installation replaces the program.
    pub(super) upgrades: bool,
    status: Option<ClusterStatus>,
    missing_packages: Vec<&'static str>,
}

/// Has the earlier content of the files while an installation on a running machine is unfinished.
pub(super) fn previous_files_dir() -> PathBuf {
    Path::new(RECORDS_DIR).join("previous")
}

/// Has the newest revision of the folder that the machine has seen.
pub(super) fn revision_record() -> PathBuf {
    Path::new(RECORDS_DIR).join("revision")
}

pub(super) fn installed_identity() -> anyhow::Result<Option<MachineIdentity>> {
    let text = files::read_if_exists(Path::new(INSTALLED_MACHINE_FILE))?;
    Ok(text.map(|text| MachineIdentity::parse(&String::from_utf8_lossy(&text))))
}

pub(super) fn installed_genesis_hash() -> anyhow::Result<Option<B256>> {
    let path = Path::new(CONFIG_DIR).join(GENESIS_FILE);
    let hash = path.exists().then(|| File::open(&path).and_then(hash_stream)).transpose();
    hash.with_context(|| format!("cannot read {}", path.display()))
}

impl<'a> Inspection<'a> {
    pub(super) fn new(bundle: &'a MachineBundle, member: &'a LocalMember) -> anyhow::Result<Self> {
        let identity = bundle.identity();
        let is_member = identity.node_id().is_some();
        Ok(Self {
            bundle,
            member,
            identity,
            installed: installed_identity()?,
            files: files::managed_files(bundle)?,
            services: Service::of_machine(is_member).iter().map(|it| (*it, it.pid())).collect(),
            upgrades: bundle.installs_package && package::differs_from_installed(),
            status: member.status(),
            missing_packages: package::missing_packages(is_member),
        })
    }

    pub(super) fn is_member_ready(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.unready_reasons().is_empty())
    }

    pub(super) fn file(&self, name: &str) -> &ManagedFile {
        self.files.iter().find(|file| file.name == name).expect("every folder has this file")
    }

    /// Returns whether the installation changes something that a service reads at its start.
    pub(super) fn changes(&self, service: Service) -> bool {
        let is_changed =
            |file: &ManagedFile| file.service == Some(service) && file.state == FileState::Outdated;
        self.files.iter().any(is_changed)
            || (self.upgrades && service != Service::Balancer)
            || (self.file(IDENTITY_FILE).state == FileState::Outdated
                && self
                    .installed
                    .as_ref()
                    .is_some_and(|installed| self.changes_variables(installed, service)))
    }

    /// Returns whether the installation stops a service that is running.
    pub(super) fn restarts(&self, service: Service) -> bool {
        let pid = self.services.iter().find_map(|(other, pid)| pid.filter(|_| *other == service));
        pid.is_some_and(|pid| self.changes(service) || service.is_restart_due(pid))
    }

    /// Fails unless the folder can be installed without a further step.
    pub(super) fn ensure_installable(&self) -> anyhow::Result<()> {
        let missing = self.missing_packages.join(" ").replace("blockraft", "./blockraft.deb");
        ensure!(missing.is_empty(), "the package is missing: apt install {missing}");
        ensure!(
            matches!(self.data()?, MachineData::Empty | MachineData::Own),
            "this machine has had another role, or is from before a restore: use `blockraft cluster \
             apply`, which sets its data aside"
        );
        ensure!(
            self.seen_revision()?.is_none_or(|seen| self.identity.revision().continues(&seen)),
            "this folder is older than the installed files: copy the current one to the machine"
        );
        Ok(())
    }

    /// Fails if the machine would not work with its folder.
    pub(super) fn check(
        &self,
        installed_genesis: Option<B256>,
        bucket: BucketCheck,
    ) -> anyhow::Result<()> {
        for file in &self.files {
            file.ensure_no_conflict()?;
        }
        if self.identity.node_id().is_some() {
            ensure!(
                installed_genesis.is_none_or(|hash| hash == self.bundle.genesis_hash),
                "{CONFIG_DIR}/{GENESIS_FILE} is not the folder's genesis, and is never replaced"
            );
            self.check_datadir()?;
        }
        let firewall = self.file(FIREWALL_FILE);
        if firewall.state == FileState::Outdated && self.identity.node_id().is_some() {
            network::ensure_peers_are_admitted(&self.identity, self.bundle.text(FIREWALL_FILE))?;
            self.ensure_working_peers_stay_admitted()?;
        }
        let addresses = self.installed.as_ref().map(|it| it.get("MACHINE_ADDRESSES"));
        if !self.is_member_ready() || addresses != Some(self.identity.get("MACHINE_ADDRESSES")) {
            network::ensure_admitted_source(&self.identity)?;
        }
        if self.upgrades {
            package::ensure_no_downgrade()?;
        }
        https::check_new_certificate(self)?;
        if self.missing_packages.is_empty() {
            settings_check::check_files(&self.files)?;
            if let Some(url) = self.changed_bucket()?.filter(|_| !self.bundle.is_for_restore) {
                let datadir = self.is_member_ready().then(installed_datadir);
                settings_check::check_bucket(&url, self.bundle, bucket, datadir.as_deref())?;
            }
        }
        Ok(())
    }

    /// Returns the owner of the machine's data. Fails for data that no step may touch.
    pub(super) fn data(&self) -> anyhow::Result<MachineData> {
        let datadir = installed_datadir();
        let is_member = self.identity.node_id().is_some();
        let has_data = is_member && !data::entries(&datadir)?.is_empty();
        let (datadir, role) = (datadir.display(), self.identity.role());
        let Some(installed) = &self.installed else {
            ensure!(
                !has_data,
                "{datadir} has data that may be another member's: move it away. If it is that of \
                 {role}, copy {IDENTITY_FILE} to {CONFIG_DIR}"
            );
            return Ok(MachineData::Empty);
        };

        let remedy = format!(
            "To use the machine for this folder, stop its services, and move away {datadir} and {CONFIG_DIR}"
        );
        ensure!(self.is_of_this_cluster(), "this machine belongs to another cluster. {remedy}");
        ensure!(
            installed.generation() <= self.identity.generation(),
            "this folder is from before a restore of the cluster: use the copy that restored it"
        );
        let was_balancer = installed.role() == BALANCER_ROLE
            && installed.host().eq_ignore_ascii_case(self.identity.host());
        let is_earlier = installed.generation() < self.identity.generation();
        Ok(match installed.node_id() {
            Some(_) if is_earlier => MachineData::EarlierGeneration,
            _ if installed.role() == role && has_data => MachineData::Own,
            _ if installed.role() == role => MachineData::Empty,
            Some(id) if self.bundle.former_ids.contains(&id) => MachineData::FormerMember(id),
            None if was_balancer => MachineData::EarlierGeneration,
            _ => bail!(
                "this machine is {}, but the folder is for {role}. {remedy}",
                installed.role()
            ),
        })
    }

    /// Returns the state for the planner, without a verdict on the settings.
    pub(super) fn report(&self) -> anyhow::Result<MachineReport> {
        let data = self.data()?;
        let revision = self.seen_revision()?;
        let in_state = |state| self.files.iter().filter(move |file| file.state == state);
        let mut changed_files: Vec<_> =
            in_state(FileState::Outdated).map(|file| file.name.clone()).collect();
        if self.installed.as_ref().is_some_and(|installed| installed.is_equivalent(&self.identity))
        {
            changed_files.retain(|name| name != IDENTITY_FILE);
        }
        let is_member = self.identity.node_id().is_some();
        let lacks_genesis = is_member && !Path::new(CONFIG_DIR).join(GENESIS_FILE).exists();

        let mut unready_reasons = Vec::new();
        if self.installed.is_none() {
            unready_reasons.push("it has not been installed yet".to_owned());
        }
        for (service, pid) in &self.services {
            if unready_reasons.is_empty() {
                unready_reasons = match pid {
                    Some(_) => self.member.unready_reasons(service.port()),
                    None => {
                        vec![format!("{0} does not run: see journalctl -u {0}", service.unit())]
                    }
                };
            }
        }
        let starts_service =
            self.services.iter().any(|(service, pid)| pid.is_none() || !service.is_enabled());
        let changes_firewall =
            self.file(FIREWALL_FILE).state == FileState::Outdated || !is_firewall_loaded();
        let has_firewall = !changes_firewall && revision == Some(self.identity.revision());
        let progress =
            self.status.as_ref().and_then(|status| self.member.catch_up_progress(status));

        let state = ObservedState {
            refuses: false,
            lacks_package: !self.missing_packages.is_empty(),
            is_held_back: !self.bundle.installs_package && package::differs_from_installed(),
            data,
            needs_firewall: self.installed.is_some()
                && self.missing_packages.is_empty()
                && !has_firewall,
            needs_install: !self.bundle.is_leaving
                && (!changed_files.is_empty()
                    || self.files.iter().any(|file| file.state == FileState::Conflicting)
                    || lacks_genesis
                    || self.upgrades
                    || previous_files_dir().exists()
                    || starts_service
                    || self.services.iter().any(|(service, _)| self.restarts(*service))),
            needs_upgrade: self.upgrades,
            needs_restart: self.restarts(Service::Member),
            is_running: self
                .services
                .iter()
                .any(|(it, pid)| *it == Service::Member && pid.is_some()),
            is_enabled: is_member && self.installed.is_some() && Service::Member.is_enabled(),
            lacks_chain: data == MachineData::Empty
                || (data == MachineData::Own && self.is_waiting()),
            is_catching_up: progress.is_some(),
            is_serving: unready_reasons.is_empty(),
            is_stopped_for_restore: false,
            log_end: None,
        };
        let node = self.status.as_ref().and_then(|_| self.member.node_status());
        let client_problem = state.is_serving.then(|| self.client_problem()).flatten();
        let has_failed =
            data == MachineData::Own && !state.is_running && Service::Member.has_failed();
        Ok(MachineReport {
            state,
            refusal: None,
            revision,
            membership: self.member.membership().filter(|_| data != MachineData::EarlierGeneration),
            changed_files,
            changes_firewall,
            starts_service,
            restarts_forwarder: self.restarts(Service::Forwarder),
            reloads_balancer: self.restarts(Service::Balancer),
            kept_edits: self.kept_edits()?,
            lacks_genesis,
            unready_reasons,
            progress: progress.unwrap_or(0),
            version: node.as_ref().map(|node| node.client_version.clone()),
            block: node.as_ref().map(|node| node.block_number),
            backup: data::backup_status(),
            client_problem,
            has_failed,
            review: Some(review::review(self)?),
            ..MachineReport::default()
        })
    }

    /// Returns the values that the installation changes, and the warnings about the options.
    pub(super) fn review(&self) -> anyhow::Result<FolderReview> {
        review::review(self)
    }

    /// Returns the paths of the files that were edited on the machine in more than a comment.
    pub(super) fn kept_edits(&self) -> anyhow::Result<Vec<String>> {
        let statements = |text: Option<String>| -> Vec<String> {
            let lines = text.iter().flat_map(|text| text.lines()).map(str::trim);
            let mut lines: Vec<_> = lines
                .filter(|line| !line.is_empty() && !line.starts_with('#'))
                .map(str::to_owned)
                .collect();
            lines.sort();
            lines
        };

        let mut paths = Vec::new();
        for file in self.files.iter().filter(|file| file.state == FileState::Kept) {
            if statements(file.effective_text()?) != statements(file.content.clone()) {
                paths.push(file.target.display().to_string());
            }
        }
        Ok(paths)
    }

    /// Returns whether the member runs, and has neither founded nor joined a chain.
    fn is_waiting(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.members.is_empty())
    }

    /// Returns the URL for backups, if a founder or a ready member gets other settings for them. A
    /// broken bucket must not hold up any other change, a replacement or a repair.
    fn changed_bucket(&self) -> anyhow::Result<Option<String>> {
        let Some(options) = self.files.iter().find(|file| file.name == NODE_FILE) else {
            return Ok(None);
        };
        let wanted = options.effective_text()?.unwrap_or_default();
        let Some(url) = configured_backup_url(&wanted) else { return Ok(None) };
        let schedule_in = |config: &str| {
            let schedule = parse_config(config).unwrap_or_default().backup;
            (schedule.interval(), schedule.keep_count(), schedule.backup_url)
        };
        let installed = files::read_if_exists(&options.target)?.unwrap_or_default();
        let is_changed = schedule_in(&String::from_utf8_lossy(&installed)) != schedule_in(&wanted)
            || [BACKUP_FILE, BUCKET_AUTHORITY_FILE]
                .into_iter()
                .any(|name| self.file(name).state == FileState::Outdated);
        let is_founder = self.identity.get("BLOCKRAFT_BOOTSTRAP") == "true";
        Ok((is_changed && (is_founder || self.is_member_ready())).then_some(url))
    }

    /// Returns the reason why clients fail at a machine whose services are ready.
    fn client_problem(&self) -> Option<String> {
        let stop = self.status.as_ref().and_then(|status| status.write_stop.as_ref());
        match stop.filter(|stop| stop.cause != WriteStopCause::ReadOnly) {
            Some(stop) => Some(format!("transactions are refused: {}", stop.reason)),
            None => https::served_certificate_problem(self),
        }
    }

    fn ensure_working_peers_stay_admitted(&self) -> anyhow::Result<()> {
        if !(self.is_member_ready() && is_firewall_loaded()) {
            return Ok(());
        }
        let Some(membership) = self.member.membership() else { return Ok(()) };
        let firewall = files::read_if_exists(&self.file(FIREWALL_FILE).target)?;
        firewall.map_or(Ok(()), |text| {
            let text = String::from_utf8_lossy(&text);
            network::ensure_working_peers_stay_admitted(&self.identity, &membership, &text)
        })
    }

    fn is_of_this_cluster(&self) -> bool {
        let cluster = self.identity.get("MACHINE_CLUSTER");
        self.installed.as_ref().is_some_and(|installed| installed.get("MACHINE_CLUSTER") == cluster)
    }

    fn seen_revision(&self) -> anyhow::Result<Option<FolderRevision>> {
        let Some(installed) = self.installed.as_ref().filter(|_| self.is_of_this_cluster()) else {
            return Ok(None);
        };
        let record = files::read_if_exists(&revision_record())?;
        let recorded = record.and_then(|record| serde_json::from_slice(&record).ok());
        let revisions = [Some(installed.revision()), recorded].into_iter().flatten();
        Ok(revisions.max_by_key(|revision| revision.number))
    }

    /// Returns whether `machine.env` changes a variable that a running service must know.
    fn changes_variables(&self, installed: &MachineIdentity, service: Service) -> bool {
        let differs = |name: &&str| installed.get(name) != self.identity.get(name);
        let announced = self.identity.announced_address();
        // A member with a chain has stopped reading the list of founders.
        let is_founding = self.status.is_none() || self.is_waiting();
        match service {
            Service::Member => {
                SHARED_VARIABLES.iter().any(differs)
                    || (announced.is_some() && announced != installed.announced_address())
                    || (is_founding && FOUNDING_VARIABLES.iter().any(differs))
            }
            Service::Forwarder => SHARED_VARIABLES.iter().chain(&FORWARDER_VARIABLES).any(differs),
            Service::Balancer => false,
        }
    }

    /// Refuses the ways to a second disk that the service's sandbox does not allow.
    fn check_datadir(&self) -> anyhow::Result<()> {
        let remedy = format!("mount the disk at {SYSTEM_SERVICE_DATADIR} instead");
        ensure!(
            !Path::new(SYSTEM_SERVICE_DATADIR).is_symlink(),
            "the service cannot start while {SYSTEM_SERVICE_DATADIR} is a symbolic link: {remedy}"
        );
        let wanted =
            configured_datadir(&self.file(NODE_FILE).effective_text()?.unwrap_or_default());
        let present = installed_datadir();
        ensure!(
            wanted == present
                || (wanted == Path::new(SYSTEM_SERVICE_DATADIR)
                    && data::entries(&present)?.is_empty()),
            "`datadir` would leave {}, and the service may write only to {SYSTEM_SERVICE_DATADIR}: {remedy}",
            present.display()
        );
        Ok(())
    }
}

fn is_firewall_loaded() -> bool {
    system::run("nft", &["list", "table", "inet", "blockraft"]).is_ok()
}
