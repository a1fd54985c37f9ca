//! `blockraft cluster machine serve`: carries out the requests of one `cluster apply`. It ends with
//! its input. A step that it has begun continues up to its next long wait.

use super::{
    data,
    inspection::{self, Inspection},
    install,
    member::LocalMember,
    operator, package, present_chain, restored_chain,
    services::remove_if_exists,
    settings_check::BucketCheck,
    system,
};
use crate::{
    bundle::{CONFIG_DIR, GENESIS_FILE, IDENTITY_FILE, MachineBundle, installed_datadir},
    protocol::{
        MachineReport, MachineRequest, MachineResponse, PROTOCOL_VERSION, RESTORE_MARK_FILE,
        RestoreRequest, UPLOADED_BACKUP_DIR, UPLOADED_GENESIS,
    },
};
use alloy_primitives::B256;
use anyhow::ensure;
use blockraft_rollout::MachineData;
use blockraft_terminal::terminal_output;
use serde_json::{Value, json};
use std::{
    fs::File,
    path::{Path, PathBuf},
    time::Duration,
};

/// How long a command waits for another, which may only be finishing its last step.
const LOCK_WAIT: Duration = Duration::from_secs(300);

struct Agent {
    member: LocalMember,
    lock: Option<File>,
    /// The hash of the installed genesis, which is read only once.
    genesis_hash: Option<B256>,
    /// The last bundle that has passed all checks.
    checked: Option<MachineBundle>,
}

pub(super) fn serve() -> anyhow::Result<()> {
    if let Err(error) = system::ensure_root_and_systemd() {
        respond(&MachineResponse::Failed(error.to_string()));
        return Err(error);
    }

    let mut agent =
        Agent { member: LocalMember::new()?, lock: None, genesis_hash: None, checked: None };
    let requests = operator::requests()?;

    respond(&MachineResponse::Hello(PROTOCOL_VERSION));
    for line in requests {
        respond(&match agent.handle(serde_json::from_str(&line)?) {
            Ok(result) => MachineResponse::Done(result),
            Err(error) => MachineResponse::Failed(format!("{error:#}")),
        });
    }
    // An uploaded backup serves one command, which has held the lock.
    if agent.lock.is_some() {
        remove_if_exists(&installed_datadir().join(UPLOADED_BACKUP_DIR))?;
    }
    Ok(())
}

/// Writes a response. A step continues if the operator is gone.
fn respond(response: &MachineResponse) {
    terminal_output::try_print_line(&serde_json::to_string(response).expect("it has string keys"));
}

fn say(text: &str) {
    respond(&MachineResponse::Progress(text.to_owned()));
}

impl Agent {
    fn handle(&mut self, request: MachineRequest) -> anyhow::Result<Value> {
        match request {
            MachineRequest::Lock => self.lock = Some(system::lock_machine(LOCK_WAIT, &say)?),
            MachineRequest::Observe { bundle, reads_log } => {
                let mut report = self.observe(bundle, reads_log).unwrap_or_else(|error| {
                    let mut report =
                        MachineReport { refusal: Some(format!("{error:#}")), ..Default::default() };
                    report.state.refuses = true;
                    report
                });
                report.knows_restore_requests = true;
                return Ok(serde_json::to_value(report)?);
            }
            MachineRequest::InstallPackage(bundle) => {
                package::install_missing(bundle.identity().node_id().is_some(), &say)?;
            }
            MachineRequest::UpdateFirewall(bundle) => {
                install::update_firewall(&Inspection::new(&bundle, &self.member)?)?;
            }
            MachineRequest::StopServices => {
                inspection::installed_identity()?.as_ref().map(data::stop_services).transpose()?;
            }
            MachineRequest::SetAside(bundle) => self.set_aside(&bundle)?,
            MachineRequest::MeasureDisk => {
                return Ok(serde_json::to_value(data::disk_usage(&installed_datadir())?)?);
            }
            MachineRequest::Restore(request) => return self.handle_restore(request),
            MachineRequest::Install { bundle, allows_pause } => {
                let inspection = Inspection::new(&bundle, &self.member)?;
                inspection.ensure_installable()?;
                install::install(&inspection, &genesis_path(), allows_pause, &say)?;
                remove_if_exists(Path::new(UPLOADED_GENESIS))?;
                restored_chain::discard_staged()?;
            }
            MachineRequest::Members(command) => self.member.change_members(command)?,
        }
        Ok(Value::Null)
    }

    fn handle_restore(&self, request: RestoreRequest) -> anyhow::Result<Value> {
        Ok(match request {
            RestoreRequest::ReadChain => json!(present_chain::read(&self.member, &say)?),
            RestoreRequest::CountLaterBlocks(after) => {
                present_chain::count_later_blocks(&self.member, after, &say)?
            }
            RestoreRequest::SaveChain => json!(present_chain::save_backup(&self.member, &say)?),
            RestoreRequest::Verify { backup, target } => {
                restored_chain::verify(&backup, target, &genesis_path(), &say)?
            }
            RestoreRequest::Stop(arguments) => {
                if let Some(installed) = inspection::installed_identity()? {
                    data::stop_for_restore(&installed, &arguments)?;
                }
                Value::Null
            }
            RestoreRequest::Stage(order) => {
                json!(restored_chain::stage(&order, &genesis_path(), &say)?)
            }
            RestoreRequest::SaveLaterTransactions(after) => {
                present_chain::save_later_transactions(after, &say)?
            }
            RestoreRequest::Seed { bundle, cluster_name, is_recovery } => {
                self.seed(&bundle, &cluster_name, is_recovery)?;
                Value::Null
            }
            RestoreRequest::ListPrefix(prefix) => restored_chain::list_prefix(&prefix)?,
            RestoreRequest::Probe(probe) => json!(probe.responding_members()),
            RestoreRequest::TakeOverPrefix { prefix, from } => {
                restored_chain::take_over_prefix(&prefix, from.as_deref())?;
                Value::Null
            }
        })
    }

    fn observe(&mut self, bundle: MachineBundle, reads_log: bool) -> anyhow::Result<MachineReport> {
        let inspection = Inspection::new(&bundle, &self.member)?;
        let mut report = inspection.report()?;
        report.stopped_by_restore = data::restore_mark()?;
        let state = &mut report.state;
        state.is_stopped_for_restore = report.stopped_by_restore.is_some();

        let installed = inspection.installed.as_ref();
        if let Some(installed) = installed.filter(|it| it.role() == inspection.identity.role())
            && reads_log
            && !state.is_running
        {
            // A damaged directory is no survivor.
            let end = restored_chain::log_end().unwrap_or_else(|error| {
                say(&format!("warning: the data cannot be read: {error:#}"));
                None
            });
            state.log_end = end.map(|(term, index)| (installed.generation(), term, index));
        }

        if state.needs_install && !state.is_held_back && self.checked.as_ref() != Some(&bundle) {
            if self.genesis_hash.is_none() {
                self.genesis_hash = inspection::installed_genesis_hash()?;
            }
            // Only a command that changes the machines takes their locks.
            let bucket = if self.lock.is_some() { BucketCheck::Write } else { BucketCheck::Read };
            if let Err(error) = inspection.check(self.genesis_hash, bucket) {
                state.refuses = true;
                report.refusal = Some(format!("{error:#}"));
            } else if !state.lacks_package {
                self.checked = Some(bundle);
            }
        }
        Ok(report)
    }

    /// Takes the identity of the folder, after moving away the data of the earlier one.
    fn set_aside(&self, bundle: &MachineBundle) -> anyhow::Result<()> {
        let inspection = Inspection::new(bundle, &self.member)?;
        if let Some(installed) = &inspection.installed
            && !matches!(inspection.data()?, MachineData::Empty | MachineData::Own)
        {
            data::stop_services(installed)?;
            data::set_aside(installed, &say)?;
        }
        take_identity(&inspection)
    }

    fn seed(
        &self,
        bundle: &MachineBundle,
        cluster_name: &str,
        is_recovery: bool,
    ) -> anyhow::Result<()> {
        ensure!(self.member.status().is_none(), "the member is still running");
        if is_recovery {
            restored_chain::recover(cluster_name, &say)?;
            return take_identity(&Inspection::new(bundle, &self.member)?);
        }

        let is_in_place = Inspection::new(bundle, &self.member)?.data()? == MachineData::Own;
        ensure!(
            is_in_place || restored_chain::is_staged(cluster_name),
            "the restored chain is gone"
        );
        self.set_aside(bundle)?;
        restored_chain::move_into_place(cluster_name)
    }
}

fn take_identity(inspection: &Inspection<'_>) -> anyhow::Result<()> {
    install::record_revision(inspection)?;
    install::forget_previous(inspection)?;
    remove_if_exists(Path::new(RESTORE_MARK_FILE))?;
    inspection.file(IDENTITY_FILE).update()
}

fn genesis_path() -> PathBuf {
    let installed = Path::new(CONFIG_DIR).join(GENESIS_FILE);
    if installed.exists() { installed } else { UPLOADED_GENESIS.into() }
}
