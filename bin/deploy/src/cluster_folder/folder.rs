//! A cluster's folder on disk: its description, its state, its genesis and its certificate
//! authority.

use super::{
    bucket_file, conversion,
    description::ClusterDescription,
    generated_files::{GeneratedContent, GeneratedFile, GeneratedFileRecords, PROMETHEUS_FILE},
    genesis_file::{GenesisFile, hash_stream},
    inventory::ClusterInventory,
    machine_files::{self, FolderInputs},
    service_options::{self, OptionsFile},
    state::FolderState,
};
use crate::{
    bucket_access::BucketAccess,
    bundle::{FIREWALL_FILE, GENESIS_FILE, HAPROXY_FILE, IDENTITY_FILE, MachineBundle},
    certificates::{self, AUTO_CERT_VALIDITY_DAYS, CertificateAuthority, CertifiedKey},
    https_certificate::CertificateChain,
};
use alloy_primitives::{B256, Keccak256, hex, keccak256};
use anyhow::{Context, bail, ensure};
use blockraft_host::{
    network_names::HostName,
    text_file::{parse_toml, read_text_file},
};
use blockraft_options::{DEFAULT_CLUSTER_NAME, MEMBER_CERT_DAYS_DEFAULT};
use blockraft_primitives::NodeId;
use blockraft_rollout::FolderRevision;
use blockraft_storage::{AtomicFileWriter, create_dirs_durably};
use blockraft_terminal::terminal_output;
use std::{
    collections::BTreeMap,
    fs::{self, File, TryLockError},
    path::{Path, PathBuf},
};

const DESCRIPTION_FILE: &str = "cluster.toml";
const STATE_FILE: &str = "state.toml";
const CERTIFICATES_DIR: &str = "certificates";

/// An open cluster's folder.
pub(crate) struct ClusterFolder {
    path: PathBuf,
    /// The inventory that [`Self::save`] writes.
    pub(crate) inventory: ClusterInventory,
    /// The description on disk with its text; `None` in a new folder, and in one of release 0.8.0.
    saved_description: Option<(ClusterDescription, String)>,
    saved_state: Option<FolderState>,
    /// The description that the state was last derived from.
    reconciled: Option<ClusterDescription>,
    /// The hashes of the generated files whose edits have been moved into the description.
    adopted: BTreeMap<String, B256>,
    genesis: GenesisFile,
    authority: CertificateAuthority,
    /// The unsaved keys and certificates of new members; `None` unless this is a dry run.
    dry_run_credentials: Option<BTreeMap<NodeId, CertifiedKey>>,
    /// Keeps other commands from changing the folder.
    _lock: Option<File>,
}

impl ClusterFolder {
    pub(crate) fn exists(path: &Path) -> bool {
        path.join(DESCRIPTION_FILE).exists()
    }

    /// Creates a folder with its genesis and its authority. It keeps an authority that has issued
    /// nothing yet, as an interrupted command leaves one.
    pub(crate) fn create(
        path: &Path,
        mut inventory: ClusterInventory,
        genesis: &GenesisFile,
    ) -> anyhow::Result<Self> {
        ensure_unused(path, &inventory, genesis)?;
        create_dirs_durably(path).with_context(|| format!("cannot create {}", path.display()))?;
        let lock = lock_folder(path)?;

        let certificates = path.join(CERTIFICATES_DIR);
        if !certificates.join(certificates::CA_CERT_FILE).exists() {
            certificates::create_certificate_authority(
                &certificates,
                DEFAULT_CLUSTER_NAME,
                AUTO_CERT_VALIDITY_DAYS,
            )?;
        }
        let authority = load_authority(path)?;
        let genesis_path = path.join(GENESIS_FILE);
        if !genesis_path.exists() {
            let unwritable = || format!("cannot write {}", genesis_path.display());
            let mut copy = AtomicFileWriter::create(&genesis_path)?;
            genesis.copy_to(&mut copy).with_context(unwritable)?;
            copy.publish()?;
        }
        let genesis = GenesisFile::open(&genesis_path)?;

        let state = &mut inventory.state;
        state.genesis_hash = genesis.hash;
        state.authorities = authority.fingerprints();
        state.id = keccak256(format!("{}{}", authority.pem(), toml::to_string(state)?));
        Ok(Self {
            path: path.to_owned(),
            inventory,
            saved_description: None,
            saved_state: None,
            reconciled: None,
            adopted: BTreeMap::new(),
            genesis,
            authority,
            dry_run_credentials: None,
            _lock: Some(lock),
        })
    }

    /// Opens a folder for a command that saves it.
    pub(crate) fn open(path: &Path) -> anyhow::Result<Self> {
        ensure_is_folder(path)?;
        let lock = lock_folder(path)?;
        Ok(Self { _lock: Some(lock), ..Self::read(path)? })
    }

    /// Reads a folder, and checks that its genesis and its authority are the cluster's. Edits of
    /// the generated options become part of the description.
    pub(crate) fn read(path: &Path) -> anyhow::Result<Self> {
        let (mut inventory, text) = read_inventory(path)?;
        let saved_state = text.is_some().then(|| inventory.state.clone());
        let saved_description = text.map(|text| (inventory.description.clone(), text));

        let genesis_path = path.join(GENESIS_FILE);
        let genesis = GenesisFile::open(&genesis_path)?;
        ensure!(
            genesis.hash == inventory.state.genesis_hash,
            "{} is not the genesis of this cluster: restore it from a machine's folder",
            genesis_path.display()
        );

        let authority = load_authority(path)?;
        let authorities = authority.fingerprints();
        ensure!(
            !authorities.is_disjoint(&inventory.state.authorities),
            "{} has the authority of another cluster: restore this cluster's, or replace it in \
             the steps of docs/operate/certificates.md",
            path.join(CERTIFICATES_DIR).display()
        );
        inventory.state.authorities = authorities;

        let adopted = adopt_edits(path, &mut inventory)?;
        let path = path.to_owned();
        Ok(Self {
            path,
            inventory,
            saved_description,
            saved_state,
            reconciled: None,
            adopted,
            genesis,
            authority,
            dry_run_credentials: None,
            _lock: None,
        })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) const fn genesis(&self) -> &GenesisFile {
        &self.genesis
    }

    /// Returns the access to the description's bucket, unless the description names no file for it.
    pub(crate) fn bucket_access(&self) -> anyhow::Result<Option<BucketAccess>> {
        bucket_file::read_bucket_access(&self.path, &self.inventory)
    }

    /// Returns the certificates of `[https]`.
    pub(crate) fn https_chain(&self) -> anyhow::Result<Option<CertificateChain>> {
        let Some(files) = &self.inventory.description.https else { return Ok(None) };
        Ok(Some(CertificateChain::from_pem(&self.read_named_file(&files.certificate)?)))
    }

    /// Fails if clients would refuse the certificate of `[https]`.
    pub(crate) fn check_https_certificate(&self) -> anyhow::Result<()> {
        let description = &self.inventory.description;
        let Some((files, chain)) = description.https.as_ref().zip(self.https_chain()?) else {
            return Ok(());
        };
        chain.check(&description.host_names()).with_context(|| {
            let path = self.path.join(&files.certificate);
            format!("replace the certificate {}, which clients would refuse", path.display())
        })
    }

    /// Returns the warnings about the description and the files that it names.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = service_options::hidden_value_warnings(&self.inventory);
        if let Ok(Some(access)) = self.bucket_access() {
            warnings.extend(bucket_file::unread_variable_warnings(&access));
        }
        if let Some(files) = &self.inventory.description.https
            && let Ok(text) = self.read_named_file(&files.certificate)
            && certificates::is_near_expiry(&text)
            && self.check_https_certificate().is_ok()
        {
            let summary = CertificateChain::from_pem(&text).summary().unwrap_or_default();
            warnings.push(format!("the certificate of [https], {summary}, ends soon: renew it"));
        }
        warnings
    }

    /// Gives the members that lack a certificate one that stays in memory, so that their machines
    /// can check their settings. The folder must not be saved afterwards.
    pub(crate) fn begin_dry_run(&mut self) -> anyhow::Result<()> {
        let mut credentials = BTreeMap::new();
        for (id, _) in self.inventory.state.members().filter(|(_, it)| it.needs_certificate) {
            credentials.insert(id, self.authority.sign(id, MEMBER_CERT_DAYS_DEFAULT)?);
        }
        self.dry_run_credentials = Some(credentials);
        Ok(())
    }

    pub(crate) const fn is_dry_run(&self) -> bool {
        self.dry_run_credentials.is_some()
    }

    /// Returns the ids of the members whose certificates are near their end.
    pub(crate) fn expiring_certificates(&self) -> Vec<NodeId> {
        let dir = self.path.join(CERTIFICATES_DIR);
        let is_expiring = |id: &NodeId| {
            let cert = read_text_file(&certificates::member_tls_files(&dir, *id).cert);
            cert.is_ok_and(|cert| certificates::is_near_expiry(&cert))
        };
        self.inventory.state.members().map(|(id, _)| id).filter(is_expiring).collect()
    }

    /// Has the next [`Self::save`] renew the certificates that are near their end.
    pub(crate) fn renew_expiring_certificates(&mut self) {
        let expiring = self.expiring_certificates();
        for machine in &mut self.inventory.state.machines {
            if machine.id.is_some_and(|id| expiring.contains(&id)) {
                terminal_output::print_progress(&format!(
                    "{}: renewing its certificate",
                    machine.host
                ));
                machine.needs_certificate = true;
            }
        }
    }

    /// Returns what each described machine and each leaving member should be, by name and id.
    pub(crate) fn bundles(
        &mut self,
    ) -> anyhow::Result<BTreeMap<(HostName, Option<NodeId>), MachineBundle>> {
        self.update_state()?;
        let state = &self.inventory.state;
        let records = GeneratedFileRecords::read(&self.path)?;
        let files = self.render(&self.inventory)?;
        let empty = MachineBundle {
            genesis_hash: self.genesis.hash,
            former_ids: state.former.iter().filter_map(|machine| machine.id).collect(),
            ..MachineBundle::default()
        };

        let mut bundles = BTreeMap::new();
        for machine in &state.machines {
            let mut bundle = empty.clone();
            for file in &files {
                let name = file.path.strip_prefix(&format!("{}/", machine.host));
                let (Some(name), GeneratedContent::Text(text)) = (name, &file.content) else {
                    continue;
                };
                // An edited file is installed as `install` would install it.
                let is_kept = !self.adopted.contains_key(&file.path)
                    && records.edited_hash(&file.path)?.is_some();
                let text = if is_kept {
                    read_text_file(&self.path.join(&file.path))?
                } else {
                    text.clone()
                };
                bundle.files.insert(name.to_owned(), text);
            }
            bundle.files.remove(machine_files::INSTALL_FILE);
            bundles.insert((machine.host.clone(), machine.id), bundle);
        }
        for machine in state.leaving() {
            let files = BTreeMap::from([
                (
                    IDENTITY_FILE.to_owned(),
                    machine_files::identity_variables(&self.inventory, machine),
                ),
                (FIREWALL_FILE.to_owned(), machine_files::member_firewall(&self.inventory)),
            ]);
            let bundle = MachineBundle { files, is_leaving: true, ..empty.clone() };
            bundles.insert((machine.host.clone(), machine.id), bundle);
        }

        for ((_, id), bundle) in &mut bundles {
            if let Some(firewall) = bundle.files.get_mut(FIREWALL_FILE).filter(|_| id.is_some()) {
                *firewall = machine_files::admit_leaving(&self.inventory, firewall);
            }
        }
        Ok(bundles)
    }

    /// Returns whether the inventory is the one on disk.
    pub(crate) fn is_saved(&self) -> bool {
        self.saved_state.as_ref() == Some(&self.inventory.state)
            && self
                .saved_description
                .as_ref()
                .is_some_and(|(saved, _)| *saved == self.inventory.description)
    }

    /// Saves the inventory, issues the certificates that are due, and updates the generated files.
    /// Returns the paths of those that have changed.
    pub(crate) fn save(&mut self, certificate_days: u32) -> anyhow::Result<Vec<String>> {
        assert!(!self.is_dry_run(), "a dry run writes nothing");
        let mut records = GeneratedFileRecords::read(&self.path)?;
        self.update_state()?;
        records.check(&self.render(&self.inventory)?, &self.adopted)?;

        // The state follows from the description, but that needs a state to be read at all.
        if self.saved_state.is_none() {
            self.write_state()?;
        }
        self.write_description()?;
        records.accept(&std::mem::take(&mut self.adopted))?;
        self.write_state()?;

        let mut due = Vec::new();
        for machine in &mut self.inventory.state.machines {
            if std::mem::take(&mut machine.needs_certificate) {
                due.extend(machine.id);
            }
        }
        if !due.is_empty() {
            self.authority.issue(&due, certificate_days)?;
            self.inventory.state.content_hash = self.content_hash()?;
            self.write_state()?;
        }

        let changed = records.update(&self.render(&self.inventory)?)?;
        machine_files::link_program(&self.path, &self.inventory)?;
        Ok(changed)
    }

    /// Derives the state from the description, and advances the revision if anything has changed.
    pub(crate) fn update_state(&mut self) -> anyhow::Result<()> {
        // Names are looked up once, so that a command works with one set of addresses.
        if self.reconciled.as_ref() != Some(&self.inventory.description) {
            self.inventory.reconcile()?;
            self.reconciled = Some(self.inventory.description.clone());
        }
        machine_files::ensure_one_scheme(&self.inventory)?;
        machine_files::ensure_no_overridden_option(&self.inventory)?;
        let mut generated = BTreeMap::new();
        for (_, machine) in self.inventory.state.members() {
            for file in OptionsFile::ALL {
                generated
                    .insert(file.path(&machine.host), file.options(&self.inventory, &machine.host));
            }
        }
        self.inventory.state.generated_options = generated;

        let hash = self.content_hash()?;
        let state = &mut self.inventory.state;
        if std::mem::replace(&mut state.content_hash, hash) != hash {
            let mark = keccak256(format!("{:?}{hash}", state.revision.marks.first()));
            state.revision.advance(hex::encode(&mark[..4]));
        }
        Ok(())
    }

    /// Returns a hash of everything that decides what happens to the machines.
    fn content_hash(&self) -> anyhow::Result<B256> {
        let mut inventory = self.inventory.clone();
        inventory.state.revision = FolderRevision::default();
        let mut hasher = Keccak256::new();
        for file in self.render(&inventory)?.iter().filter(|file| file.path.contains('/')) {
            hasher.update(file.content.hash());
        }
        let roles: Vec<_> =
            inventory.description.machines.values().map(|machine| machine.role).collect();
        hasher.update(format!("{roles:?} {}", inventory.state.restore.is_some()));
        Ok(hasher.finalize())
    }

    fn render(&self, inventory: &ClusterInventory) -> anyhow::Result<Vec<GeneratedFile<'_>>> {
        let https = inventory.description.https.as_ref().map(|files| {
            anyhow::Ok(CertifiedKey {
                cert: self.read_named_file(&files.certificate)?,
                key: self.read_named_file(&files.key)?,
            })
        });
        let inputs = FolderInputs {
            ca: self.authority.pem(),
            credentials: self.read_credentials()?,
            https: https.transpose()?,
            bucket: self.bucket_access()?,
        };
        let mut files = machine_files::render(inventory, &self.genesis, &inputs)?;

        // A file that has the right options stays as the operator has written it.
        for file in &mut files {
            let Some(options) = inventory.state.generated_options.get(&file.path) else { continue };
            let kind = if file.path.ends_with(".toml") {
                OptionsFile::Node
            } else {
                OptionsFile::Forwarder
            };
            if let Ok(text) = read_text_file(&self.path.join(&file.path))
                && kind.parse(&text).is_ok_and(|found| found == *options)
            {
                file.content = GeneratedContent::Text(text);
            }
        }
        Ok(files)
    }

    /// Reads a file that the description names.
    fn read_named_file(&self, name: &Path) -> anyhow::Result<String> {
        let path = self.path.join(name);
        read_text_file(&path).with_context(|| {
            format!("cannot read {}, which {DESCRIPTION_FILE} names", path.display())
        })
    }

    /// Reads and checks the members' keys and certificates. Those still to be issued are empty.
    fn read_credentials(&self) -> anyhow::Result<BTreeMap<NodeId, CertifiedKey>> {
        let read = |path: &Path| {
            read_text_file(path).with_context(|| {
                format!(
                    "cannot read {} (`blockraft cluster renew` issues a new one)",
                    path.display()
                )
            })
        };

        let mut all = BTreeMap::new();
        for (id, member) in self.inventory.state.members() {
            let files = certificates::member_tls_files(&self.path.join(CERTIFICATES_DIR), id);
            let credentials = if member.needs_certificate {
                let unsaved = self.dry_run_credentials.as_ref().and_then(|all| all.get(&id));
                unsaved.cloned().unwrap_or_default()
            } else {
                let (cert, key) = (read(&files.cert)?, read(&files.key)?);
                self.authority.check_member(id, &cert, &key).with_context(|| {
                    format!(
                        "cannot use {} and its key (`blockraft cluster renew` issues new ones)",
                        files.cert.display()
                    )
                })?;
                CertifiedKey { cert, key }
            };
            all.insert(id, credentials);
        }
        Ok(all)
    }

    fn write_description(&mut self) -> anyhow::Result<()> {
        let description = &self.inventory.description;
        let saved = self.saved_description.as_ref();
        if saved.is_none_or(|(saved, _)| saved != description) {
            let text = description.to_text(saved.map(|(_, text)| text.as_str()))?;
            write_private_file(&self.path.join(DESCRIPTION_FILE), &text)?;
            self.saved_description = Some((description.clone(), text));
        }
        Ok(())
    }

    fn write_state(&mut self) -> anyhow::Result<()> {
        let state = &self.inventory.state;
        if self.saved_state.as_ref() != Some(state) {
            let text = format!(
                "# Only `blockraft cluster` changes this file.\n{}",
                toml::to_string(state)?
            );
            write_private_file(&self.path.join(STATE_FILE), &text)?;
            self.saved_state = Some(state.clone());
        }
        Ok(())
    }
}

/// Returns a folder's inventory, and the text of its description unless that had to be converted.
pub(crate) fn read_inventory(folder: &Path) -> anyhow::Result<(ClusterInventory, Option<String>)> {
    ensure_is_folder(folder)?;
    let [path, state_path] = [DESCRIPTION_FILE, STATE_FILE].map(|name| folder.join(name));
    let unusable = || format!("cannot use {}", path.display());
    let text = read_text_file(&path).with_context(unusable)?;
    let table = parse_toml(&text).with_context(unusable)?;
    if conversion::is_earlier_inventory(&table) {
        return Ok((conversion::convert(table).with_context(unusable)?, None));
    }

    let description = ClusterDescription::parse(&text).with_context(unusable)?;
    let read_state = || anyhow::Ok(parse_toml(&read_text_file(&state_path)?)?.try_into()?);
    let state = read_state().with_context(|| {
        format!("cannot use {}: restore it from a backup", state_path.display())
    })?;
    Ok((ClusterInventory { description, state }, Some(text)))
}

/// Moves edits of the members' options, and of the balancers' `bind` lines, into the description.
/// Returns the hashes of those files by path.
fn adopt_edits(
    folder: &Path,
    inventory: &mut ClusterInventory,
) -> anyhow::Result<BTreeMap<String, B256>> {
    let records = GeneratedFileRecords::read(folder)?;
    let mut adopted = BTreeMap::new();
    let hosts = inventory.state.machines.iter().map(|machine| (machine.host.clone(), machine.id));
    let hosts: Vec<_> =
        hosts.filter(|(host, _)| inventory.description.machines.contains_key(host)).collect();

    for file in OptionsFile::ALL {
        let mut edited = BTreeMap::new();
        for (host, _) in hosts.iter().filter(|(_, id)| id.is_some()) {
            let name = file.path(host);
            let Some(hash) = records.edited_hash(&name)? else { continue };
            let path = folder.join(&name);
            let options = read_text_file(&path)
                .map_err(anyhow::Error::from)
                .and_then(|text| file.parse(&text));
            edited.insert(
                host.clone(),
                options.with_context(|| format!("cannot use {}", path.display()))?,
            );
            adopted.insert(name, hash);
        }
        let keys = file.adopt(inventory, &edited)?;
        if !keys.is_empty() {
            terminal_output::print_progress(&format!(
                "these edits of the machines' folders become part of {DESCRIPTION_FILE}: {}",
                keys.join(", ")
            ));
        }
    }

    for (host, _) in hosts.iter().filter(|(_, id)| id.is_none()) {
        let name = format!("{host}/{HAPROXY_FILE}");
        let Some(hash) = records.edited_hash(&name)? else { continue };
        let text = read_text_file(&folder.join(&name))?;
        let bind = text.lines().find(|line| line.starts_with("  bind ") && line.contains(" ssl "));
        if let Some((line, at)) = bind.and_then(|line| Some((line, line.find(" ssl ")?)))
            && records.is_generated(&name, keccak256(text.replacen(line, &line[..at], 1)))
            && let Some(machine) = inventory.description.machines.get_mut(host)
        {
            machine.bind_options = Some(line[at..].trim().to_owned());
            adopted.insert(name, hash);
        }
    }
    Ok(adopted)
}

fn ensure_is_folder(path: &Path) -> anyhow::Result<()> {
    ensure!(
        ClusterFolder::exists(path),
        "{} is not a cluster's folder, because it has no {DESCRIPTION_FILE}: give the --dir of \
         `blockraft cluster init`",
        path.display()
    );
    Ok(())
}

/// Writes a file that may hold secrets.
fn write_private_file(path: &Path, text: &str) -> anyhow::Result<()> {
    Ok(AtomicFileWriter::create_with_mode(path, 0o600)?.with_content(text.as_bytes())?.publish()?)
}

/// Fails if a folder without a description has files that a new cluster would take over. They may
/// be those of a cluster that is running, which must not be founded again.
fn ensure_unused(
    path: &Path,
    inventory: &ClusterInventory,
    genesis: &GenesisFile,
) -> anyhow::Result<()> {
    let machines = inventory.state.machines.iter();
    let mut used: Vec<_> = machines.map(|machine| path.join(machine.host.as_str())).collect();
    used.extend([machine_files::HOSTS_FILE, PROMETHEUS_FILE].map(|name| path.join(name)));
    for entry in fs::read_dir(path.join(CERTIFICATES_DIR)).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with("node-") {
            used.push(entry.path());
        }
    }
    let found_hash = File::open(path.join(GENESIS_FILE)).and_then(hash_stream);
    if found_hash.is_ok_and(|hash| hash != genesis.hash) {
        used.push(path.join(GENESIS_FILE));
    }

    if let Some(found) = used.iter().find(|it| it.symlink_metadata().is_ok()) {
        bail!(
            "{} already exists, and may belong to another cluster: choose another --dir, or \
             restore the folder's {DESCRIPTION_FILE}",
            found.display()
        );
    }
    Ok(())
}

fn lock_folder(path: &Path) -> anyhow::Result<File> {
    let folder = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
    // Some shared file systems cannot lock a directory, which is no reason to refuse them.
    if let Err(TryLockError::WouldBlock) = folder.try_lock() {
        bail!("another command is changing {}: wait for it", path.display());
    }
    Ok(folder)
}

fn load_authority(folder: &Path) -> anyhow::Result<CertificateAuthority> {
    let dir = folder.join(CERTIFICATES_DIR);
    for name in [certificates::CA_CERT_FILE, certificates::CA_KEY_FILE] {
        ensure!(
            dir.join(name).exists(),
            "the cluster's authority lacks {}: restore it from a backup, or replace the authority \
             in the steps of docs/operate/certificates.md",
            dir.join(name).display()
        );
    }

    let authority = CertificateAuthority::load(&dir)?;
    ensure!(
        authority.has_matching_key(),
        "{} is not the key of the first certificate in {}: restore the authority from a backup",
        dir.join(certificates::CA_KEY_FILE).display(),
        certificates::CA_CERT_FILE
    );
    Ok(authority)
}
