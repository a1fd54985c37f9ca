//! `blockraft cluster machine`: the steps that run on a cluster's machine, as root.
//!
//! A machine's `install` takes one step, and `cluster apply` takes many through `serve`. Each
//! step checks everything before its first change, and repeating it finishes it.

mod agent;
mod apt;
mod catch_up;
mod data;
mod files;
mod ineffective_options;
mod inspection;
mod install;
mod member;
mod network;
mod operator;
mod own_program;
mod package;
mod plain_http;
mod present_chain;
mod restored_chain;
mod retention;
mod services;
mod setting_changes;
mod settings_check;
mod stored_chain;
mod system;

use crate::{
    bundle::{GENESIS_FILE, MachineBundle},
    cluster_folder::hash_stream,
};
use anyhow::{Context, ensure};
use blockraft_options::ClusterMachineCommand;
use blockraft_terminal::terminal_output::{self, escape_for_terminal};
use files::FileState;
use inspection::Inspection;
use member::LocalMember;
use settings_check::BucketCheck;
use std::{fs::File, path::Path, time::Duration};

/// Runs `blockraft cluster machine`.
pub(crate) fn run(command: ClusterMachineCommand) -> anyhow::Result<()> {
    match command {
        ClusterMachineCommand::Install { folder, allow_pause } => {
            let mut bundle = MachineBundle::read(&folder)?;
            let host = bundle.identity().host().to_owned();
            install_folder(&mut bundle, &folder, allow_pause).context(host)
        }
        ClusterMachineCommand::Serve => agent::serve(),
        ClusterMachineCommand::StoredChain { datadir, command } => {
            stored_chain::run(&datadir, command)
        }
        ClusterMachineCommand::Check { config } => settings_check::check_in_process(config),
    }
}

/// Installs a folder that was copied to this machine.
fn install_folder(
    bundle: &mut MachineBundle,
    folder: &Path,
    allows_pause: bool,
) -> anyhow::Result<()> {
    let identity = bundle.identity();
    let say = |text: &str| terminal_output::print_progress(&format!("{}: {text}", identity.host()));
    system::ensure_root_and_systemd()?;
    let _lock = system::lock_machine(Duration::ZERO, &say)?;

    let genesis = folder.join(GENESIS_FILE);
    if identity.node_id().is_some() {
        let hash = File::open(&genesis).and_then(hash_stream);
        bundle.genesis_hash = hash.context("the folder lacks genesis.json: copy all of it")?;
    }

    let member = LocalMember::new()?;
    let inspection = Inspection::new(bundle, &member)?;
    inspection.ensure_installable()?;
    inspection.check(inspection::installed_genesis_hash()?, BucketCheck::Write)?;
    let review = inspection.review()?;
    for change in &review.changes {
        say(&escape_for_terminal(&change.to_string()));
    }
    for warning in review.warnings.iter().chain(&review.shortened_retentions) {
        say(&format!("warning: {warning}"));
    }
    for file in inspection.files.iter().filter(|file| file.state == FileState::Outdated) {
        say(&format!("updating {}", file.target.display()));
    }
    install::install(&inspection, &genesis, allows_pause, &say)?;

    let silent = network::silent_peers(&identity).join(" ");
    if !silent.is_empty() {
        let problem = format!(
            "no response from {silent}. Each is down, or its firewall does not admit this machine \
             yet: install its current folder"
        );
        ensure!(inspection.is_member_ready(), "installed as {}, but {problem}", identity.role());
        say(&format!("warning: {problem}"));
    }
    say(&format!("installed as {}", identity.role()));
    Ok(())
}
