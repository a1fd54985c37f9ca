//! `blockraft cluster run`: runs an operator's command on a live member's machine, with the files
//! of the operator's computer.

use super::{
    backup_download::download_backup,
    command_files::CommandWithFiles,
    session::{SHORT_SILENCE, say},
    ssh,
};
use crate::{
    bundle::{BACKUP_FILE, CONFIG_DIR, INSTALLED_MACHINE_FILE},
    cluster_folder::{ClusterInventory, datadir, read_bucket_access, read_inventory},
};
use anyhow::{Context, bail, ensure};
use blockraft_host::{
    network_names::HostName, output_file::is_standard_output,
    running_program::running_program_command, signal_cleanup,
};
use blockraft_options::{Cli, CliCommand, ClusterRunArgs, parse_command_line};
use blockraft_terminal::terminal_output::{OutputFormat, shell_quote};
use clap::{ArgMatches, FromArgMatches};
use std::{
    ffi::OsString,
    path::{Path, PathBuf},
    process::{ExitCode, ExitStatus, Stdio},
    sync::mpsc,
    thread,
};

const COMMANDS: [&str; 4] = ["member", "settings", "key", "snapshot"];

/// Prints `ready` or `running` if the file `$1` names the cluster `$2`, and its member runs.
const PROBE: &str = r#"echo "$3"; grep -qxF "MACHINE_CLUSTER=$2" "$1" && systemctl is-active --quiet blockraft || { echo "no member of this cluster runs" >&2; exit 1; }; if blockraft status --ready >/dev/null 2>&1; then echo ready; else echo running; fi"#;
/// Runs `blockraft $3..` with the bucket's variables of the file `$1`, on the data directory `$2`.
const RUN: &str =
    r#"set -a; [ ! -f "$1" ] || . "$1"; BLOCKRAFT_DATADIR=$2; shift 2; exec blockraft "$@""#;
/// Precedes [`RUN`], and unpacks the archive on standard input into a temporary working directory.
const UNPACK: &str = r#"t=$(mktemp -d) && trap 'rm -rf "$t"' EXIT && trap : HUP INT PIPE TERM && cd "$t" && tar -xmf -"#;

pub(crate) fn run(args: &ClusterRunArgs, format: OutputFormat) -> anyhow::Result<ExitCode> {
    ensure!(
        args.command.first().is_some_and(|name| COMMANDS.contains(&name.as_str())),
        "the command must begin with one of: {}",
        COMMANDS.join(", ")
    );
    let (inventory, _) = read_inventory(&args.dir)?;
    let mut words = args.command.clone();
    if format == OutputFormat::Json {
        words.splice(..0, ["--output", "json"].map(str::to_owned));
    }

    let line = ["blockraft"].into_iter().chain(words.iter().map(String::as_str));
    let Ok(matches) = parse_command_line(line.map(OsString::from).collect()) else {
        // This prints the help or the usage error.
        return run_here(&words);
    };
    let cli = Cli::from_arg_matches(&matches)?;
    let mut command = CommandWithFiles::new(words);
    if let CliCommand::Settings(settings) = &cli.command {
        command.add_allowlists(settings)?;
    }

    let snapshot = matches.subcommand_matches("snapshot").and_then(ArgMatches::subcommand);
    if let Some((name, given)) = snapshot {
        let path_of = |id: &str| given.try_get_one::<PathBuf>(id).ok().flatten();
        let file = path_of("file").filter(|file| !file.to_string_lossy().contains("://"));
        match (name, file) {
            ("restore", _) => bail!(
                "a restore replaces the chain of all members: use `blockraft cluster restore --dir {}`",
                shell_quote(&args.dir)
            ),
            ("save", Some(file)) if is_standard_output(file) => {}
            ("save", Some(file)) => {
                ensure!(
                    !(file.is_dir() || given.get_flag("incremental") || given.contains_id("keep")),
                    "`cluster run` saves a whole backup into a new file: name one, or a bucket for \
                     incremental backups"
                );
                save_here(&inventory, &args.dir, file, cli.output)?;
                return Ok(ExitCode::SUCCESS);
            }
            (_, Some(_)) => return run_here(&command.words),
            (_, None) => {
                if let Some(genesis) = path_of("genesis") {
                    command.add_genesis(genesis)?;
                }
                // The machines may not have these credentials yet, as before a take-over.
                if args.command.iter().any(|word| word.contains("://"))
                    && let Some(access) = read_bucket_access(&args.dir, &inventory)?
                {
                    command.add_bucket_access(access);
                }
            }
        }
    }
    run_on_member(&inventory, command)
}

fn run_here(words: &[String]) -> anyhow::Result<ExitCode> {
    Ok(to_exit_code(running_program_command()?.args(words).status()?))
}

fn run_on_member(
    inventory: &ClusterInventory,
    command: CommandWithFiles,
) -> anyhow::Result<ExitCode> {
    let host = find_live_member(inventory)?;
    let credentials_dir = if command.has_credentials() { "." } else { CONFIG_DIR };
    let credentials = format!("{credentials_dir}/{BACKUP_FILE}");
    let datadir = datadir(inventory, &host);
    let mut arguments = vec![credentials.as_str(), &datadir];
    arguments.extend(command.words.iter().map(String::as_str));
    if !command.has_files() {
        let status = ssh::command(&host, RUN, &arguments).status().context("cannot run ssh")?;
        return Ok(to_exit_code(status));
    }

    let mut ssh = ssh::command(&host, &format!("{UNPACK} && ({RUN})"), &arguments);
    let mut child = ssh.stdin(Stdio::piped()).spawn().context("cannot run ssh")?;
    let sent = command.write_archive(child.stdin.take().expect("it is piped"));
    let status = child.wait()?;
    if let Err(error) = sent
        && !status.success()
    {
        say(&host, &format!("the command's files have not arrived: {error}"));
    }
    Ok(to_exit_code(status))
}

/// Saves a backup of a live member into a new file on this computer.
fn save_here(
    inventory: &ClusterInventory,
    folder: &Path,
    file: &Path,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let name = file.display();
    ensure!(file.symlink_metadata().is_err(), "{name} exists already: name a new file");
    let host = find_live_member(inventory)?;
    signal_cleanup::discard_pending_files_on_signal()?;
    let backup = download_backup(&host, &datadir(inventory, &host), file)
        .with_context(|| format!("cannot save a backup of {host} as {name}"))?;

    let (block, _) = backup.head;
    let bytes = file.metadata()?.len();
    format.print(
        &serde_json::json!({ "file": file, "block": block, "firstBlock": backup.first_block, "bytes": bytes }),
        &format!(
            "{name} on this computer has the chain up to block {block}, in {bytes} bytes\n\n\
             to restore it:\n  blockraft cluster restore --dir {} {}",
            shell_quote(folder),
            shell_quote(file)
        ),
    );
    Ok(())
}

fn to_exit_code(status: ExitStatus) -> ExitCode {
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    code.map_or(ExitCode::FAILURE, ExitCode::from)
}

/// Returns the first machine to report a ready member, or else one whose member runs.
fn find_live_member(inventory: &ClusterInventory) -> anyhow::Result<HostName> {
    let (sender, responses) = mpsc::sync_channel(inventory.state.machines.len());
    for (_, machine) in inventory.state.members() {
        let probe = ssh::command(
            &machine.host,
            PROBE,
            &[INSTALLED_MACHINE_FILE, &inventory.state.id.to_string(), ssh::OUTPUT_MARK],
        );
        let (host, sender) = (machine.host.clone(), sender.clone());
        thread::Builder::new().spawn(move || drop(sender.send((host, ssh::output_of(probe)))))?;
    }
    drop(sender);

    let mut running = None;
    let mut problems = String::new();
    while let Ok((host, response)) = responses.recv_timeout(SHORT_SILENCE) {
        match response {
            Ok(output) if output.trim() == "ready" => return Ok(host),
            Ok(_) => running = Some(host),
            Err(error) => problems += &format!("\n  {host}: {error}"),
        }
    }
    let Some(host) = running else { bail!("no member can be reached:{problems}") };
    Ok(host)
}
