//! `blockraft cluster`: chooses the command, and has those that only edit the description.

use crate::{
    certificates,
    cluster_folder::{
        ClusterFolder, ClusterInventory, DescribedRole, GenesisFile, KnownMachine, backup_argument,
        is_backup,
    },
    fleet, machine,
};
use anyhow::ensure;
use blockraft_options::{
    ClusterAddArgs, ClusterCommand, ClusterInitArgs, ClusterRemoveArgs, ClusterRenewArgs,
    MEMBER_CERT_DAYS_DEFAULT,
};
use blockraft_terminal::terminal_output::{self, OutputFormat, shell_quote};
use std::{path::Path, process::ExitCode};

/// The name under which the manual keeps the Debian package in the working folder.
const PACKAGE_FILE: &str = "blockraft.deb";

/// The command that brings an edited description to the machines.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NextCommand<'a> {
    Apply,
    /// `cluster apply`, with the package for new machines.
    Install,
    /// `cluster restore` with this backup.
    Restore(&'a Path),
}

/// Runs `blockraft cluster`.
pub fn run(command: ClusterCommand, format: OutputFormat) -> anyhow::Result<ExitCode> {
    match command {
        ClusterCommand::Init(args) => run_init(args, format)?,
        ClusterCommand::Apply(args) => fleet::apply::run(&args, format)?,
        ClusterCommand::Status(args) => return fleet::status::run(&args, format),
        ClusterCommand::Add(args) => run_add(&args, format)?,
        ClusterCommand::Remove(args) => run_remove(&args, format)?,
        ClusterCommand::Renew(args) => run_renew(&args, format)?,
        ClusterCommand::Generate(args) => run_generate(&args.dir, format)?,
        ClusterCommand::Restore(args) => fleet::restore::run(&args, format)?,
        ClusterCommand::Run(args) => return fleet::remote_command::run(&args, format),
        ClusterCommand::Ca(args) => certificates::run_ca(&args, format)?,
        ClusterCommand::Cert(args) => certificates::run_cert(&args, format)?,
        ClusterCommand::Machine(command) => machine::run(command)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn run_init(args: ClusterInitArgs, format: OutputFormat) -> anyhow::Result<()> {
    let is_new = !ClusterFolder::exists(&args.dir);
    let backup = Some(args.genesis.as_path()).filter(|path| is_backup(path));
    let mut folder = if is_new {
        let mut inventory = ClusterInventory::default();
        inventory.describe_founders(&args.machines)?;
        let genesis = if let Some(backup) = backup {
            inventory.state.record_founding();
            GenesisFile::from_backup(backup, args.development)?
        } else {
            GenesisFile::open_for_new_chain(&args.genesis, args.development)?
        };
        ClusterFolder::create(&args.dir, inventory, &genesis)?
    } else {
        let mut folder = ClusterFolder::open(&args.dir)?;
        let has_same_genesis = match backup {
            Some(backup) => GenesisFile::from_backup(backup, true)?.hash == folder.genesis().hash,
            None => folder.genesis().has_content_of(&args.genesis)?,
        };
        ensure!(
            has_same_genesis,
            "{} is the folder of a cluster with another genesis file: give its genesis.json as \
             --genesis, or choose another --dir for a new cluster",
            args.dir.display()
        );
        folder.inventory.repeat_founders(&args.machines)?;
        folder
    };

    let description = &mut folder.inventory.description;
    description.names = args.name.into_iter().collect();
    description.clients = args.clients.into_iter().collect();
    description.operators = args.operators.into_iter().collect();
    let changed = folder.save(MEMBER_CERT_DAYS_DEFAULT)?;

    for warning in folder.inventory.network_warnings() {
        terminal_output::print_warning(&warning);
    }
    let state = &folder.inventory.state;
    // A script that repeats this command must not be told to replace a restored chain.
    let next = match backup {
        Some(backup) if state.generation == 0 => NextCommand::Restore(backup),
        _ if state.is_founded => NextCommand::Apply,
        _ => NextCommand::Install,
    };
    print_summary(&folder, &changed, next, format);
    Ok(())
}

fn run_add(args: &ClusterAddArgs, format: OutputFormat) -> anyhow::Result<()> {
    let role = match (args.balancer, args.replica) {
        (true, _) => DescribedRole::Balancer,
        (_, true) => DescribedRole::Replica,
        _ => DescribedRole::Voter,
    };
    let mut folder = ClusterFolder::open(&args.dir)?;
    folder.inventory.add(&args.machine, role, args.replace.as_ref())?;
    let changed = folder.save(MEMBER_CERT_DAYS_DEFAULT)?;
    print_summary(&folder, &changed, NextCommand::Install, format);
    Ok(())
}

fn run_remove(args: &ClusterRemoveArgs, format: OutputFormat) -> anyhow::Result<()> {
    let mut folder = ClusterFolder::open(&args.dir)?;
    folder.inventory.remove(&args.machine)?;
    let changed = folder.save(MEMBER_CERT_DAYS_DEFAULT)?;
    print_summary(&folder, &changed, NextCommand::Apply, format);
    Ok(())
}

fn run_renew(args: &ClusterRenewArgs, format: OutputFormat) -> anyhow::Result<()> {
    let mut folder = ClusterFolder::open(&args.dir)?;
    for machine in &mut folder.inventory.state.machines {
        machine.needs_certificate = machine.id.is_some();
    }
    let changed = folder.save(args.days)?;
    print_summary(&folder, &changed, NextCommand::Apply, format);
    Ok(())
}

fn run_generate(dir: &Path, format: OutputFormat) -> anyhow::Result<()> {
    let mut folder = ClusterFolder::open(dir)?;
    let changed = folder.save(MEMBER_CERT_DAYS_DEFAULT)?;
    print_summary(&folder, &changed, NextCommand::Apply, format);
    Ok(())
}

/// Prints the machines, the number of changed files, and the next command.
fn print_summary(
    folder: &ClusterFolder,
    changed: &[String],
    next_command: NextCommand<'_>,
    format: OutputFormat,
) {
    if let Some(warning) = folder.inventory.voter_warning() {
        terminal_output::print_warning(warning);
    }

    let path = folder.path();
    let dir = shell_quote(if path.to_string_lossy().starts_with('-') {
        Path::new(".").join(path)
    } else {
        path.into()
    });
    let mut next = match next_command {
        NextCommand::Restore(backup) => {
            format!("blockraft cluster restore --dir {dir} {}", backup_argument(backup))
        }
        NextCommand::Apply | NextCommand::Install => format!("blockraft cluster apply --dir {dir}"),
    };
    let has_new_machines = next_command != NextCommand::Apply;
    let has_package = Path::new(PACKAGE_FILE).is_file();
    if has_new_machines && has_package {
        next += &format!(" --package {PACKAGE_FILE}");
    }

    let ClusterInventory { description, state } = &folder.inventory;
    if format == OutputFormat::Json {
        let members = state.members().map(|(id, KnownMachine { host, addresses, .. })| {
            serde_json::json!({ "nodeId": id, "host": host, "addresses": addresses })
        });
        let balancers = state.balancers().map(|KnownMachine { host, addresses, .. }| {
            serde_json::json!({ "host": host, "addresses": addresses })
        });
        return terminal_output::print_json(&serde_json::json!({
            "members": members.collect::<Vec<_>>(),
            "balancers": balancers.collect::<Vec<_>>(),
            "changed": changed,
            "next": [next],
        }));
    }

    let mut text = String::new();
    for machine in &state.machines {
        let role = machine.role_name().replace('-', " ");
        let is_replica = description.machines[&machine.host].role == DescribedRole::Replica;
        let note = if is_replica { "  (replica)" } else { "" };
        text += &format!("{role:<9} {:<20} {}{note}\n", machine.host, machine.address_list());
    }
    text += &match changed.len() {
        0 => format!("\n{dir} is up to date"),
        1 => format!("\n1 file changed in {dir}"),
        count => format!("\n{count} files changed in {dir}"),
    };
    text += ". It has the authority's key: back it up, and keep it off the members' machines.\n";
    if matches!(next_command, NextCommand::Restore(_)) && description.backup.is_none() {
        text += "If the chain has scheduled backups, first describe them under [backup] in cluster.toml.\n";
    }
    if has_new_machines && !has_package {
        text +=
            "For machines that lack the Debian package, add --package FILE to the next command.\n";
    }
    terminal_output::print_result(&format!("{text}\nnext:\n  {next}"));
}
