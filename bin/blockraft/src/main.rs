//! BlockRaFT: one logical Ethereum node made of several machines.
//!
//! This is the node's only binary. `cli/` defines the command line, and each command is a file of
//! `commands/`, `development/` or `conformance/`. Only `system/output.rs` prints.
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
use cli::{Cli, Command};
use std::{path::PathBuf, process::ExitCode};
use system::ownership::OwnerGuard;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let matches =
        cli::parse_command_line(std::env::args_os().collect()).unwrap_or_else(|error| error.exit());
    let mut cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    commands::default_rpc::fall_back_to_cluster_address(&mut cli.command, &matches);
    let _owner = datadir(&matches).and_then(|datadir| OwnerGuard::of(datadir));
    if let Command::Dev(_) | Command::Anvil(_) | Command::Devnet(_) | Command::Node(_) = cli.command
    {
        system::signals::exit_during_start();
    }
    if let Command::Db(_) | Command::Snapshot(_) | Command::Recover(_) = cli.command {
        system::logging::start_migration_logging();
    }
    let result = match cli.command {
        Command::Dev(args) => development::dev::run(*args, cli.output),
        Command::Anvil(args) => development::anvil::run(*args, cli.output),
        Command::Devnet(args) => development::devnet::run(*args, cli.output),
        Command::Forward(args) => commands::forward::run(args),
        Command::Node(args) => commands::node::run(*args, development::fork::options_of_stored),
        Command::Genesis(args) => {
            commands::genesis::run(&args, development::fork::for_genesis_file, cli.output)
        }
        Command::Init(args) => commands::init::run(args, cli.output),
        Command::Import(args) => commands::import::run(args, cli.output),
        Command::Export(args) => commands::export::run(args, cli.output),
        Command::Blocktest(args) => conformance::blocktest::run(args),
        Command::Statetest(args) => conformance::statetest::run(args),
        Command::Replay(args) => commands::replay::run(&args, cli.output),
        Command::Db(command) => return commands::db::run(command, cli.output),
        Command::Status(args) => commands::status::run(args, cli.output),
        Command::Top(args) => commands::top::run(&args, cli.output),
        Command::Tx(args) => commands::tx::run(&args, cli.output),
        Command::Load(args) => commands::load::run(&args, cli.output),
        Command::Settings(command) => commands::settings::run(command, cli.output),
        Command::TakeOver(args) => commands::take_over::run(&args, cli.output),
        Command::Snapshot(command) => commands::snapshot::run(command, cli.output),
        Command::Recover(args) => commands::recover::run(&args, cli.output),
        Command::Cluster(command) => commands::certificates::run(command, cli.output),
        Command::Member(command) => commands::member::run(command, cli.output),
        Command::Health(args) => commands::health::run(args, cli.output),
        Command::CheckUpgrade(args) => commands::check_upgrade::run(&args, cli.output),
        Command::Completions(args) => commands::manual::completions(&args),
        Command::Man(args) => commands::manual::man(&args),
        Command::HostScripts => commands::script_host::run(),
    };
    match result {
        Ok(code) => code,
        Err(error) => {
            system::output::error(&error, cli.output);
            ExitCode::FAILURE
        }
    }
}

/// Returns the `--datadir` of the chosen command, if it has one.
fn datadir(matches: &ArgMatches) -> Option<&PathBuf> {
    match matches.subcommand() {
        Some((_, inner)) => datadir(inner),
        None => matches.try_get_one("datadir").ok()?,
    }
}
