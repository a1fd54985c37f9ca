//! Installs a checked folder, and puts the previous settings back if a service fails with it.

use super::{
    apt,
    files::{self, FileState},
    inspection::{Inspection, previous_files_dir, revision_record},
    operator::{self, OperatorGone},
    package, plain_http,
    services::{RECORDS_DIR, Service, remove_if_exists},
    system::{self, POLL_INTERVAL, Say},
};
use crate::{
    bundle::{CONFIG_DIR, FIREWALL_FILE, GENESIS_FILE},
    cluster_folder::GenesisFile,
    deadline::Deadline,
};
use anyhow::{Context, bail, ensure};
use blockraft_storage::{AtomicFileWriter, create_dirs_durably, write_file_durably};
use std::{
    fs::Permissions,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

/// The time in which a service must be ready again. It begins again whenever a member gets closer
/// to its leader.
const READY_WAIT: Duration = Duration::from_secs(120);
const BALANCER_WAIT: Duration = Duration::from_secs(20);
const NOTE_INTERVAL: Duration = Duration::from_secs(10);

/// Installs the files and the program, and starts or restarts the services.
pub(super) fn install(
    inspection: &Inspection<'_>,
    genesis: &Path,
    allows_pause: bool,
    say: Say<'_>,
) -> anyhow::Result<()> {
    // The package restarts the member, so the check of the majority must come after this wait.
    if inspection.upgrades {
        apt::wait_until_idle(say)?;
    }
    if let Some(id) = inspection.identity.node_id() {
        if inspection.restarts(Service::Member) {
            inspection.member.ensure_may_stop(id, allows_pause)?;
        }
        install_genesis(inspection, genesis)?;
    }
    for path in inspection.kept_edits()? {
        say(&format!("warning: {path} has been edited, and is kept"));
    }

    record_revision(inspection)?;
    save_previous(inspection)?;
    let installed = replace_files(inspection, say).and_then(|()| start_services(inspection, say));
    let Err(error) = installed else { return forget_previous(inspection) };
    // After an interruption, the notes make the next command wait for the services, or go back.
    if !previous_files_dir().exists() || error.is::<OperatorGone>() {
        return Err(error);
    }
    // A balancer that did not serve before, as after its forwarders got HTTPS, has no way back.
    if inspection.identity.node_id().is_none() && !awaited_mark(Service::Balancer).exists() {
        return forget_previous(inspection).and(Err(error));
    }

    say("putting the previous settings back");
    match roll_back(inspection, allows_pause, say) {
        Ok(()) => bail!("{error:#}\nThe previous settings are back"),
        Err(second) => bail!("{error:#}\nThe previous settings are back, but: {second:#}"),
    }
}

/// Installs only the firewall, which needs no restart.
pub(super) fn update_firewall(inspection: &Inspection<'_>) -> anyhow::Result<()> {
    record_revision(inspection)?;
    let firewall = inspection.file(FIREWALL_FILE);
    firewall.ensure_no_conflict()?;
    firewall.update()?;
    load_firewall()
}

/// Records the folder's revision apart from the settings, so that it never goes back with them.
pub(super) fn record_revision(inspection: &Inspection<'_>) -> anyhow::Result<()> {
    files::create_records_dir()?;
    let record = serde_json::to_vec(&inspection.identity.revision())?;
    if files::read_if_exists(&revision_record())?.as_ref() != Some(&record) {
        write_file_durably(&revision_record(), &record)?;
    }
    Ok(())
}

fn install_genesis(inspection: &Inspection<'_>, source: &Path) -> anyhow::Result<()> {
    let target = Path::new(CONFIG_DIR).join(GENESIS_FILE);
    if target.exists() {
        return Ok(());
    }
    let genesis = GenesisFile::open(source)?;
    ensure!(genesis.hash == inspection.bundle.genesis_hash, "the genesis has arrived damaged");
    let mut copy = AtomicFileWriter::create(&target)?;
    copy.set_permissions(Permissions::from_mode(0o644))?;
    genesis.copy_to(&mut copy).with_context(|| format!("cannot write {}", target.display()))?;
    Ok(copy.publish()?)
}

/// Saves what a running machine goes back to, and notes the services that must be ready again.
/// The notes outlast an interruption, so that a repetition does not move on to the next machine.
fn save_previous(inspection: &Inspection<'_>) -> anyhow::Result<()> {
    let restarts = inspection.services.iter().any(|(service, _)| inspection.restarts(*service));
    let dir = previous_files_dir();
    if inspection.installed.is_none() || !(dir.exists() || restarts) {
        return Ok(());
    }

    create_dirs_durably(&dir)?;
    for (service, pid) in &inspection.services {
        if pid.is_some() && inspection.member.unready_reasons(service.port()).is_empty() {
            write_file_durably(&awaited_mark(*service), b"")?;
        }
    }
    if inspection.identity.node_id().is_some_and(|id| inspection.member.is_reached_by_forwarder(id))
    {
        write_file_durably(&reached_mark(), b"")?;
    }
    // The firewall is not among them, because the other machines rely on the new one.
    for file in &inspection.files {
        if file.state == FileState::Outdated && file.name != FIREWALL_FILE {
            file.save_to(&dir)?;
        }
    }
    if inspection.upgrades && inspection.identity.node_id().is_some() {
        package::save_program()?;
    }
    Ok(())
}

fn replace_files(inspection: &Inspection<'_>, say: Say<'_>) -> anyhow::Result<()> {
    let changed: Vec<_> =
        inspection.services.iter().filter(|(it, _)| inspection.changes(*it)).collect();
    for (service, _) in &changed {
        service.mark_restart(None)?;
    }
    if let Some(installed) = &inspection.installed {
        plain_http::list_plain_machines(&inspection.identity, installed)?;
    }
    for file in &inspection.files {
        file.update()?;
    }
    load_firewall()?;
    system::run("systemctl", &["daemon-reload"])?;

    if inspection.upgrades {
        // The package restarts the services, and they need not restart once more.
        for (service, _) in &changed {
            service.mark_restart(service.pid())?;
        }
        package::install_own(say)?;
    }
    Ok(())
}

fn start_services(inspection: &Inspection<'_>, say: Say<'_>) -> anyhow::Result<()> {
    inspection.member.forget_catch_up();
    for (service, _) in &inspection.services {
        let pid = service.start(say)?;
        if *service == Service::Balancer || awaited_mark(*service).exists() {
            wait_until_ready(inspection, *service, pid, say)?;
        }
    }
    Ok(())
}

/// Waits for a service. For a balancer, that is a request through it to a forwarder.
fn wait_until_ready(
    inspection: &Inspection<'_>,
    service: Service,
    pid: u32,
    say: Say<'_>,
) -> anyhow::Result<()> {
    let wait = if service == Service::Balancer { BALANCER_WAIT } else { READY_WAIT };
    let mut deadline = Deadline::after(wait);
    let mut next_note = Deadline::after(NOTE_INTERVAL);
    let mut last_progress = None;
    loop {
        let reasons = unready_reasons(inspection, service);
        if reasons.is_empty() {
            return Ok(());
        }
        service.ensure_alive(pid)?;
        operator::ensure_present()?;

        let progress =
            inspection.member.status().and_then(|it| inspection.member.catch_up_progress(&it));
        if progress > last_progress {
            last_progress = progress;
            deadline = Deadline::after(wait);
        }
        let unit = service.unit();
        ensure!(
            !deadline.has_passed(),
            "{unit} is not ready after {} s: {reasons}",
            wait.as_secs()
        );
        if next_note.has_passed() {
            say(&format!("waiting for {unit}: {reasons}"));
            next_note = Deadline::after(NOTE_INTERVAL);
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Returns why a service is not ready; empty if it is. A forwarder is also ready through the other
/// members, which would hide a setting that locks forwarders out until the last member has it.
fn unready_reasons(inspection: &Inspection<'_>, service: Service) -> String {
    let reasons = inspection.member.unready_reasons(service.port());
    if let Some(id) = inspection.identity.node_id()
        && service == Service::Forwarder
        && reasons.is_empty()
        && reached_mark().exists()
        && !inspection.member.is_reached_by_forwarder(id)
    {
        return "it no longer reaches this machine's member".to_owned();
    }
    reasons.join("; ")
}

fn roll_back(inspection: &Inspection<'_>, allows_pause: bool, say: Say<'_>) -> anyhow::Result<()> {
    for file in &inspection.files {
        let Some(saved) = file.saved_in(&previous_files_dir())? else { continue };
        for (service, _) in &inspection.services {
            if file.service == Some(*service) || inspection.changes(*service) {
                service.mark_restart(None)?;
            }
        }
        file.replace(Some(saved.as_slice()).filter(|saved| !saved.is_empty()))?;
    }
    system::run("systemctl", &["daemon-reload"])?;

    if let Some(id) = inspection.identity.node_id() {
        let is_due = |pid| Service::Member.is_restart_due(pid) || package::has_previous_program();
        // Only the forwarder may have failed, and another member since.
        if Service::Member.pid().is_some_and(is_due)
            && inspection.member.unready_reasons(Service::Member.port()).is_empty()
        {
            inspection.member.ensure_may_stop(id, allows_pause)?;
        }
        if package::has_previous_program() {
            system::run("systemctl", &["stop", Service::Member.unit()])?;
            Service::Forwarder.mark_restart(None)?;
            package::restore_program(say)?;
        }
    }
    // If they fail with these settings too, the cause is elsewhere, and a repair must not wait.
    let started = start_services(inspection, say);
    forget_previous(inspection).and(started)
}

pub(super) fn forget_previous(inspection: &Inspection<'_>) -> anyhow::Result<()> {
    package::forget_previous_program()?;
    for (service, _) in &inspection.services {
        remove_if_exists(&awaited_mark(*service))?;
    }
    remove_if_exists(&previous_files_dir())
}

fn awaited_mark(service: Service) -> PathBuf {
    Path::new(RECORDS_DIR).join(format!("await-{}", service.unit()))
}

/// Returns the file that exists if the forwarder has reached its member before the installation.
fn reached_mark() -> PathBuf {
    previous_files_dir().join("reached-by-forwarder")
}

fn load_firewall() -> anyhow::Result<()> {
    system::run("nft", &["-f", &format!("{CONFIG_DIR}/{FIREWALL_FILE}")]).map(drop)
}
