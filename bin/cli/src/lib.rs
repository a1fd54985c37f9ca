//! The commands of the `blockraft` program.
//!
//! `cli/` defines the command line, and each command is a file of `commands/`, `development/` or
//! `conformance/`.
//!
//! **Public API:** [`run`] and its [`BuildInfo`].
//!
//! **Invariants:** only `system/terminal_output.rs` prints. Output that cannot be written never
//! ends a server.
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests write their own files"))]

mod accounts;
mod cli;
mod commands;
mod conformance;
mod development;
#[cfg(test)]
mod reference;
mod system;
mod version;

use clap::{ArgMatches, FromArgMatches};
use cli::{Cli, CliCommand};
use std::{path::PathBuf, process::ExitCode};
use system::datadir_owner::DatadirOwnerGuard;

pub use version::BuildInfo;

/// Parses the process's arguments, runs the command, and returns its exit code.
pub fn run(build: BuildInfo) -> ExitCode {
    build.install();
    let matches =
        cli::parse_command_line(std::env::args_os().collect()).unwrap_or_else(|error| error.exit());
    let mut cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    commands::devnet_rpc_fallback::fall_back_to_cluster_address(&mut cli.command, &matches);
    let _owner =
        datadir_argument(&matches).and_then(|datadir| DatadirOwnerGuard::for_datadir(datadir));
    if let CliCommand::Dev(_) | CliCommand::Anvil(_) | CliCommand::Devnet(_) | CliCommand::Node(_) =
        cli.command
    {
        system::signals::exit_on_signal_during_startup();
    }
    system::logging::set_json_format(cli.log_json);
    if let CliCommand::Init(_)
    | CliCommand::Db(_)
    | CliCommand::Snapshot(_)
    | CliCommand::Recover(_) = cli.command
    {
        system::logging::start_progress_logging();
    }
    let result = match cli.command {
        CliCommand::Dev(args) => development::single_node::run(*args, cli.output),
        CliCommand::Anvil(args) => development::anvil::run(*args, cli.output),
        CliCommand::Devnet(args) => development::devnet::run(*args, cli.output),
        CliCommand::Artifacts(args) => commands::artifact_upload::run(args, cli.output),
        CliCommand::Forward(args) => commands::forwarder::run(args),
        CliCommand::Node(args) => {
            commands::node::run(*args, development::fork::fork_options_for_stored_genesis)
        }
        CliCommand::Genesis(args) => {
            commands::genesis::run(&args, development::fork::apply_fork_to_genesis, cli.output)
        }
        CliCommand::Init(args) => commands::init::run(args, cli.output),
        CliCommand::Import(args) => commands::import::run(args, cli.output),
        CliCommand::Export(args) => commands::export::run(args, cli.output),
        CliCommand::Blocktest(args) => conformance::blocktest::run(args),
        CliCommand::Statetest(args) => conformance::statetest::run(args),
        CliCommand::Replay(args) => commands::replay::run(&args, cli.output),
        CliCommand::Db(command) => return commands::db::run(command, cli.output),
        CliCommand::Status(args) => commands::status::run(args, cli.output),
        CliCommand::Top(args) => commands::terminal_dashboard::run(&args, cli.output),
        CliCommand::Tx(args) => commands::tx_timeline::run(&args, cli.output),
        CliCommand::Load(args) => commands::load_generator::run(&args, cli.output),
        CliCommand::Settings(command) => commands::cluster_settings::run(command, cli.output),
        CliCommand::TakeOver(args) => commands::chain_take_over::run(&args, cli.output),
        CliCommand::Snapshot(command) => commands::snapshot::run(command, cli.output),
        CliCommand::Recover(args) => commands::cluster_recovery::run(&args, cli.output),
        CliCommand::Cluster(command) => commands::cluster_folder::run(command, cli.output),
        CliCommand::Member(command) => commands::cluster_membership::run(command, cli.output),
        CliCommand::Health(args) => commands::health::run(args, cli.output),
        CliCommand::CheckUpgrade(args) => commands::check_upgrade::run(&args, cli.output),
        CliCommand::Completions(args) => commands::completions_and_man::run_completions(&args),
        CliCommand::Man(args) => commands::completions_and_man::run_man(&args),
        CliCommand::HostScripts => commands::js_tracer_host::run(),
    };
    match result {
        Ok(code) => code,
        Err(error) => {
            system::terminal_output::print_error(&error, cli.output);
            ExitCode::FAILURE
        }
    }
}

/// Returns the `--datadir` of the chosen command, if it has one.
fn datadir_argument(matches: &ArgMatches) -> Option<&PathBuf> {
    match matches.subcommand() {
        Some((_, inner)) => datadir_argument(inner),
        None => matches.try_get_one("datadir").ok()?,
    }
}
