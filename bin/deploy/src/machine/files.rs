//! The files that an installation maintains on a machine. It never replaces one that was edited
//! there, which it recognises by the checksum of the content that was installed last.

use super::{
    services::{RECORDS_DIR, Service, remove_if_exists},
    system::{self, SERVICE_USER},
};
use crate::bundle::{
    BACKUP_FILE, BUCKET_AUTHORITY_FILE, CONFIG_DIR, FIREWALL_FILE, FORWARDER_FILE, HAPROXY_FILE,
    HTTPS_KEY_FILE, IDENTITY_FILE, MachineBundle, NODE_FILE, OPTIONAL_FILES,
};
use anyhow::{Context, bail};
use blockraft_input::decode_text;
use blockraft_storage::{AtomicFileWriter, create_dirs_durably, write_file_durably};
use nix::unistd::{Group, User};
use sha2::{Digest, Sha256};
use std::{
    fs::{self, Permissions},
    io::ErrorKind,
    os::unix::fs::{MetadataExt, PermissionsExt, chown},
    path::{Path, PathBuf},
};

const UNITS_DIR: &str = "/etc/systemd/system";

/// A file as it should be on the machine.
pub(super) struct ManagedFile {
    /// The name in the machine's folder, or that of a drop-in's service.
    pub(super) name: String,
    pub(super) target: PathBuf,
    /// `None` for a file that is no longer needed.
    pub(super) content: Option<String>,
    access: FileAccess,
    /// The service that reads the file only at its start.
    pub(super) service: Option<Service>,
    pub(super) state: FileState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileState {
    Current,
    /// The file is missing, or has the content of an earlier installation or of its package.
    Outdated,
    /// The file was edited, and stays.
    Kept,
    /// The file was edited, and the folder has something new for it.
    Conflicting,
}

#[derive(Clone, Copy)]
enum FileAccess {
    Public,
    Root,
    /// Root's file, which this group may read.
    Group(&'static str),
    /// The file of the services' user alone.
    Service,
}

/// Returns the files of a machine, with its identity first.
pub(super) fn managed_files(bundle: &MachineBundle) -> anyhow::Result<Vec<ManagedFile>> {
    let is_member = bundle.identity().node_id().is_some();
    let mut names: Vec<_> = bundle.files.keys().map(String::as_str).collect();
    names.extend(OPTIONAL_FILES.iter().filter(|name| !bundle.files.contains_key(**name)));
    names.sort_by_key(|name| *name != IDENTITY_FILE);

    let mut files = Vec::new();
    for name in names {
        let (access, service) = match name {
            NODE_FILE => (FileAccess::Group(SERVICE_USER), Some(Service::Member)),
            FORWARDER_FILE => (FileAccess::Group(SERVICE_USER), Some(Service::Forwarder)),
            HAPROXY_FILE => (FileAccess::Group("haproxy"), Some(Service::Balancer)),
            // systemd reads it, and gives the variables only to the member.
            BACKUP_FILE => (FileAccess::Root, Some(Service::Member)),
            BUCKET_AUTHORITY_FILE => (FileAccess::Public, Some(Service::Member)),
            _ if !is_member && name.starts_with("https.") => {
                (FileAccess::Root, Some(Service::Balancer))
            }
            HTTPS_KEY_FILE | "node.key" => (FileAccess::Service, None),
            _ => (FileAccess::Public, None),
        };
        let dir = if name == HAPROXY_FILE { "/etc/haproxy" } else { CONFIG_DIR };
        let content = bundle.files.get(name).cloned();
        files.push(ManagedFile::new(name, Path::new(dir).join(name), content, access, service)?);
    }

    // Each service loads the firewall before it starts, so no port opens without it.
    let nft = system::find_program("nft").unwrap_or_else(|| "/usr/sbin/nft".into());
    let load = format!("{} -f {CONFIG_DIR}/{FIREWALL_FILE}", nft.display());
    let mut drop_ins = vec![(
        "nftables",
        format!(
            "# /etc/nftables.conf may flush all tables.\n[Service]\nExecStartPost=-{load}\n\
             ExecReload=-{load}\nExecStopPost=-{load}\n"
        ),
        None,
    )];
    for service in Service::of_machine(is_member) {
        let mut text = format!(
            "[Unit]\nAfter=nftables.service\n\n[Service]\n\
             EnvironmentFile={CONFIG_DIR}/{IDENTITY_FILE}\nExecStartPre=+{load}\n"
        );
        if *service == Service::Member {
            text += &format!("EnvironmentFile=-{CONFIG_DIR}/{BACKUP_FILE}\n");
        }
        drop_ins.push((service.unit(), text, Some(*service)));
    }
    for (unit, text, service) in drop_ins {
        let name = format!("{unit}.service");
        let target = Path::new(UNITS_DIR).join(format!("{name}.d/blockraft.conf"));
        files.push(ManagedFile::new(&name, target, Some(text), FileAccess::Public, service)?);
    }
    Ok(files)
}

impl ManagedFile {
    fn new(
        name: &str,
        target: PathBuf,
        content: Option<String>,
        access: FileAccess,
        service: Option<Service>,
    ) -> anyhow::Result<Self> {
        let name = name.to_owned();
        let mut file = Self { name, target, content, access, service, state: FileState::Current };
        file.state = file.compare()?;
        Ok(file)
    }

    /// Returns the text that the services will read.
    pub(super) fn effective_text(&self) -> anyhow::Result<Option<String>> {
        if self.state != FileState::Kept {
            return Ok(self.content.clone());
        }
        let found = read_if_exists(&self.target)?;
        Ok(found.map(|bytes| decode_text(&bytes).unwrap_or_default()))
    }

    pub(super) fn ensure_no_conflict(&self) -> anyhow::Result<()> {
        if self.state == FileState::Conflicting {
            bail!(
                "{} has been edited, and must change now: move it away, and repeat this command",
                self.target.display()
            );
        }
        Ok(())
    }

    /// Brings the file up to date, unless it is kept.
    pub(super) fn update(&self) -> anyhow::Result<()> {
        if self.state == FileState::Outdated {
            self.replace(self.content.as_ref().map(String::as_bytes))?;
        } else if let Some(content) = &self.content {
            // Settings of release 0.8.0 were readable, and so may be an edited file.
            self.restrict(&self.target)?;
            if self.state == FileState::Current {
                self.record(content.as_bytes())?;
            }
        }
        Ok(())
    }

    /// Copies the present content into `dir`, unless that has an earlier one. A file that does not
    /// exist is saved as an empty one.
    pub(super) fn save_to(&self, dir: &Path) -> anyhow::Result<()> {
        let copy = dir.join(self.record_name());
        if !copy.exists() {
            write_file_durably(&copy, &read_if_exists(&self.target)?.unwrap_or_default())?;
        }
        Ok(())
    }

    /// Returns the content that [`Self::save_to`] has saved.
    pub(super) fn saved_in(&self, dir: &Path) -> anyhow::Result<Option<Vec<u8>>> {
        read_if_exists(&dir.join(self.record_name()))
    }

    /// Writes or deletes the file.
    pub(super) fn replace(&self, content: Option<&[u8]>) -> anyhow::Result<()> {
        let Some(content) = content else { return remove_if_exists(&self.target) };
        self.record(content)?;
        let write = || {
            let parent = self.target.parent().expect("a target is in a directory");
            if !parent.exists() {
                create_dirs_durably(parent)?;
                fs::set_permissions(parent, Permissions::from_mode(0o755))?;
            }
            self.write(&self.target, content)
        };
        write().with_context(|| format!("cannot write {}", self.target.display()))
    }

    /// Writes a file with this one's owner and mode.
    pub(super) fn write(&self, path: &Path, content: &[u8]) -> anyhow::Result<()> {
        let writer = AtomicFileWriter::create_with_mode(path, 0o600)?.with_content(content)?;
        self.restrict(writer.temporary_path())?;
        Ok(writer.publish()?)
    }

    fn compare(&self) -> anyhow::Result<FileState> {
        let found = read_if_exists(&self.target)?;
        let wanted = self.content.as_ref().map(String::as_bytes);
        if found.as_deref() == wanted {
            return Ok(FileState::Current);
        }
        let Some(found) = found else { return Ok(FileState::Outdated) };
        let recorded = self.recorded_checksums()?;
        if recorded.contains(&checksum(&found)) {
            return Ok(FileState::Outdated);
        }
        // Such a file is the operator's own.
        let Some(wanted) = wanted else { return Ok(FileState::Current) };
        if self.is_as_packaged() {
            return Ok(FileState::Outdated);
        }

        let is_settings = [NODE_FILE, FORWARDER_FILE].contains(&self.name.as_str());
        Ok(match recorded.first() {
            Some(last) if is_settings || *last == checksum(wanted) => FileState::Kept,
            _ => FileState::Conflicting,
        })
    }

    /// Returns whether the file is an unchanged configuration file of its package.
    fn is_as_packaged(&self) -> bool {
        let target = self.target.to_string_lossy();
        let package = if self.name == HAPROXY_FILE { "haproxy" } else { "blockraft" };
        let packaged = system::run("dpkg-query", &["-W", "-f", "${Conffiles}\n", package]);
        let found = system::run("md5sum", &[&target]).unwrap_or_default();
        let entry = found.split_once(' ').map(|(sum, _)| format!(" {target} {sum}"));
        packaged.ok().zip(entry).is_some_and(|(packaged, entry)| packaged.contains(&entry))
    }

    /// Records the checksum of a content, before it is written. The previous one stays, so that an
    /// interruption leaves no file that looks edited.
    fn record(&self, content: &[u8]) -> anyhow::Result<()> {
        let recorded = self.recorded_checksums()?;
        let new = checksum(content);
        if recorded.first() == Some(&new) {
            return Ok(());
        }

        create_records_dir()?;
        let present = read_if_exists(&self.target)?.map(|found| checksum(&found));
        let text = format!("{new}\n{}\n", present.unwrap_or_default());
        Ok(write_file_durably(&Path::new(RECORDS_DIR).join(self.record_name()), text.as_bytes())?)
    }

    fn recorded_checksums(&self) -> anyhow::Result<Vec<String>> {
        let record = read_if_exists(&Path::new(RECORDS_DIR).join(self.record_name()))?;
        let text = String::from_utf8(record.unwrap_or_default()).unwrap_or_default();
        Ok(text.split_whitespace().map(str::to_owned).collect())
    }

    fn record_name(&self) -> String {
        self.target.to_string_lossy().replace('/', "_")
    }

    /// Gives a file this one's owner and mode, unless it has them.
    fn restrict(&self, path: &Path) -> anyhow::Result<()> {
        let (mode, uid, gid) = match self.access {
            FileAccess::Public => (0o644, 0, 0),
            FileAccess::Root => (0o600, 0, 0),
            FileAccess::Group(name) => {
                let group = Group::from_name(name)?.with_context(|| format!("no group {name}"))?;
                (0o640, 0, group.gid.as_raw())
            }
            FileAccess::Service => {
                let user = User::from_name(SERVICE_USER)?.context("no user blockraft")?;
                (0o600, user.uid.as_raw(), user.gid.as_raw())
            }
        };
        let found = fs::metadata(path)?;
        if (found.mode() & 0o777, found.uid(), found.gid()) != (mode, uid, gid) {
            chown(path, Some(uid), Some(gid))?;
            fs::set_permissions(path, Permissions::from_mode(mode))?;
        }
        Ok(())
    }
}

/// Creates the directory of the records, which is private because it may hold earlier settings.
pub(super) fn create_records_dir() -> anyhow::Result<()> {
    if !Path::new(CONFIG_DIR).exists() {
        create_dirs_durably(Path::new(CONFIG_DIR))?;
        fs::set_permissions(CONFIG_DIR, Permissions::from_mode(0o755))?;
    }
    create_dirs_durably(Path::new(RECORDS_DIR))?;
    Ok(fs::set_permissions(RECORDS_DIR, Permissions::from_mode(0o700))?)
}

pub(super) fn read_if_exists(path: &Path) -> anyhow::Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => read.map(Some).with_context(|| format!("cannot read {}", path.display())),
    }
}

fn checksum(content: &[u8]) -> String {
    alloy_primitives::hex::encode(Sha256::digest(content))
}
