//! Brings the source of a restore to one member's machine, and verifies it there.

use super::{member_chains::MemberChains, request::RequestedRestore};
use crate::{
    fleet::{
        machines::Fleet, prefix::backup_source, session::say, ssh, steps,
        wording::describe_obstacle,
    },
    protocol::{MachineRequest, RestoreRequest, UPLOADED_BACKUP_DIR},
};
use anyhow::{Context, anyhow, bail, ensure};
use blockraft_bucket::{displayed_location, is_url};
use blockraft_options::BucketUrl;
use blockraft_rollout::{MachineData, MachineRole, RolloutObstacle};
use serde_json::Value;
use std::{
    fs::File,
    io::{self, Write},
    path::Path,
};

/// Replaces the folder `$1` with one that has the file or the archive on standard input.
const UPLOAD: &str = r#"set -e; umask 077; rm -rf "$1"; mkdir -p "$1"; if [ "$2" = folder ]; then mkdir "$1/backup"; tar -x -C "$1/backup"; else cat >"$1/backup"; fi"#;

/// A verified backup, which may have been saved for this restore.
pub(super) struct RestoreSource {
    /// The index of the machine that can read it, and becomes the first member.
    pub(super) machine: usize,
    /// A URL, or a path on that machine.
    pub(super) location: String,
    /// The output of `snapshot verify`.
    pub(super) verified: Value,
}

impl RestoreSource {
    /// Returns the object with the `block`, `blockHash` and `blockTime` of the restored head.
    pub(super) fn end(&self) -> &Value {
        self.verified.get("target").filter(|it| !it.is_null()).unwrap_or(&self.verified)
    }

    pub(super) fn last_block(&self) -> u64 {
        self.end()["block"].as_u64().unwrap_or_default()
    }
}

/// Returns the source, or `None` for a recovery that has survivors.
pub(super) fn prepare(
    fleet: &mut Fleet,
    request: &RequestedRestore<'_>,
    chains: &MemberChains,
) -> anyhow::Result<Option<RestoreSource>> {
    if request.is_recovery() {
        ensure!(
            fleet.membership().is_none(),
            "the cluster has a leader, and needs no recovery: use `blockraft cluster apply`, or go \
             back with a backup, --to-block or --to-time"
        );
        ensure!(
            !survivors(fleet).is_empty(),
            "no machine that responds has the chain: name a backup"
        );
        return Ok(None);
    }

    let (machine, mut location, name) = match request.args.backup.as_deref().map(Path::new) {
        Some(backup) => {
            let index = first_member(fleet, chains)?;
            let location = if is_url(backup) {
                backup.to_string_lossy().into_owned()
            } else {
                upload(fleet, index, backup)?
            };
            (index, location, displayed_location(backup))
        }
        None => {
            let (index, location) = save_chain(fleet, chains)?;
            (index, location, "the member's chain".to_owned())
        }
    };

    steps::upload_genesis(fleet, machine)?;
    say(&fleet.machines[machine].known.host, "verifying the backup");
    let backup = backup_source(&fleet.folder, &location)?;
    let verify = RestoreRequest::Verify { backup, target: request.args.target };
    let verified = fleet.machines[machine].request(&MachineRequest::Restore(verify));
    let verified =
        verified.map_err(|error| anyhow!(format!("{error:#}").replace(&location, &name)))?;
    // A bucket may get a newer backup meanwhile.
    if let Some(exact) = verified["file"].as_str().filter(|_| BucketUrl::has_scheme(&location)) {
        exact.clone_into(&mut location);
    }
    Ok(Some(RestoreSource { machine, location, verified }))
}

/// Returns the indexes of the described members that have data.
pub(super) fn survivors(fleet: &Fleet) -> Vec<usize> {
    let is_survivor = |index: &usize| {
        let machine = &fleet.machines[*index];
        let data = machine.report.as_ref().map(|report| report.state.data);
        machine.role.described_id().is_some()
            && matches!(data, Some(MachineData::Own | MachineData::EarlierGeneration))
    };
    (0..fleet.machines.len()).filter(is_survivor).collect()
}

/// Chooses the machine that restores a backup. One that has the present chain can tell where the
/// backup departs from it.
fn first_member(fleet: &Fleet, chains: &MemberChains) -> anyhow::Result<usize> {
    let members = fleet.machines.iter().enumerate();
    let members = members.filter(|(_, it)| it.report.is_some() && it.role.described_id().is_some());
    let first = members.min_by_key(|(index, machine)| {
        let has_chain = chains.holders().any(|holder| holder == *index);
        (!matches!(machine.role, MachineRole::Voter(_)), !has_chain)
    });
    let Some((index, _)) = first else {
        bail!(
            "no member's machine responds. {}",
            describe_obstacle(fleet, &RolloutObstacle::Unreachable(0))
        );
    };
    Ok(index)
}

/// Has the most advanced member save a backup on its machine. Returns the machine and the path.
fn save_chain(fleet: &mut Fleet, chains: &MemberChains) -> anyhow::Result<(usize, String)> {
    let role = |index: usize| fleet.machines[index].role;
    // A replica that becomes the first member must vote from then on.
    let voter = chains.most_advanced(|index| matches!(role(index), MachineRole::Voter(_)));
    let voter = voter.filter(|_| fleet.membership().is_some());
    let (index, _) = voter
        .or_else(|| chains.most_advanced(|index| role(index).described_id().is_some()))
        .context("no machine that responds has the chain: name a backup")?;

    let machine = &mut fleet.machines[index];
    say(&machine.known.host, "saving a backup of its chain");
    let path = machine.request(&MachineRequest::Restore(RestoreRequest::SaveChain))?;
    Ok((index, serde_json::from_value(path)?))
}

/// Sends a file or a folder to a machine, and returns its path there.
fn upload(fleet: &Fleet, index: usize, backup: &Path) -> anyhow::Result<String> {
    let machine = &fleet.machines[index];
    let host = &machine.known.host;
    let is_folder =
        backup.metadata().with_context(|| format!("cannot read {}", backup.display()))?.is_dir();
    let target = machine.bundle.datadir().join(UPLOADED_BACKUP_DIR).to_string_lossy().into_owned();

    say(host, &format!("uploading {}", backup.display()));
    let feed = |input: &mut dyn Write| {
        if !is_folder {
            return io::copy(&mut File::open(backup)?, input).map(drop);
        }
        let mut archive = tar::Builder::new(input);
        archive.append_dir_all(".", backup)?;
        archive.finish()
    };
    let command = ssh::command(host, UPLOAD, &[&target, if is_folder { "folder" } else { "file" }]);
    ssh::upload(command, feed).with_context(|| format!("{host}: cannot upload the backup"))?;
    Ok(format!("{target}/backup"))
}
