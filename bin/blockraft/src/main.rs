//! BlockRaFT: one logical Ethereum node made of several machines.
//!
//! The one binary. Each command is a file; what they share is in `cli.rs` (flags), `accounts.rs` (dev
//! keys), `banner.rs` (what a newcomer sees) and `output.rs` (the only place that prints).

mod accounts;
mod cli;
mod commands;
mod conformance;
mod development;
#[cfg(test)]
mod reference;
mod system;
mod version;

use clap::{CommandFactory, FromArgMatches};
use cli::{Cli, Command, without_stray_variables};
use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let matches = without_stray_variables(Cli::command()).get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let result = match cli.command {
        Command::Dev(args) => development::dev::run(args, cli.output),
        Command::Anvil(args) => development::anvil::run(*args, cli.output),
        Command::Devnet(args) => development::devnet::run(args, cli.output),
        Command::Node(args) => commands::node::run(*args),
        Command::Init(args) => commands::init::run(args, cli.output),
        Command::Import(args) => commands::import::run(args, cli.output),
        Command::Export(args) => commands::export::run(args, cli.output),
        Command::Blocktest(args) => conformance::blocktest::run(args),
        Command::Statetest(args) => conformance::statetest::run(args),
        Command::Replay(args) => commands::replay::run(&args, cli.output),
        Command::Db(command) => return commands::db::run(command, cli.output),
        Command::Status(args) => commands::status::run(args, cli.output),
        Command::Top(args) => commands::top::run(&args, cli.output),
        Command::Settings(command) => commands::settings::run(command, cli.output),
        Command::Snapshot(command) => commands::snapshot::run(command, cli.output),
        Command::Recover(args) => commands::recover::run(&args, cli.output),
        Command::Cluster(command) => commands::certificates::run(command, cli.output),
        Command::Member(command) => commands::member::run(command, cli.output),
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
