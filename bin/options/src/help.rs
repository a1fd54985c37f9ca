//! The layout of `--help`: examples, groups of commands and flags, and line width.

use clap::{Arg, Command};
use ratatui::crossterm::terminal;
use std::io::IsTerminal;

/// Example command lines, without the program's name. Each is shown in the help of the command that
/// it calls.
const HELP_EXAMPLES: &[&str] = &[
    "dev",
    "dev --datadir chain --chain-id 31337 -b 1",
    "anvil -p 8545 --fork-url https://rpc.example.org/KEY",
    "devnet",
    "devnet --datadir net --nodes 5 --load 200",
    "devnet --datadir net -b 0 --restart-members --artifacts out",
    "devnet -p 9000 --cluster-port 8999",
    "devnet --datadir net --load-state state.json",
    "devnet --datadir copy --restore chain.snap",
    "devnet --datadir copy --restore chain.snap --to-block 1200",
    "devnet restart 1 --datadir net",
    "artifacts out --rpc-url http://devnet:8544/KEY",
    "forward node1:8545 node2:8545 node3:8545",
    "node --config node.toml",
    "node --genesis genesis.json --datadir replica --follow https://rpc.example.org",
    "genesis --chain-id 7001",
    "init --genesis genesis.json --datadir node-1 --node-id 1",
    "import --genesis genesis.json --datadir chain --chain chain.rlp",
    "export --datadir chain --out chain.rlp",
    "replay --generate 5 --nodes 3",
    "replay --rpc-url https://rpc.example.org/KEY --from 21000000 --to 21000009",
    "db check --datadir node-1",
    "status",
    "status --rpc-url localhost:8544",
    "status --ready --wait",
    "top --rpc-url localhost:8544",
    "tx 0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266",
    "load --tps 500 --seconds 10 --rpc-url localhost:8544",
    "member list --datadir net",
    "member add 4=host4:8645/host4:8545",
    "cluster init --genesis genesis.json --clients 198.51.100.0/24 --dir prod node1 node2 node3",
    "cluster apply --dir prod --package blockraft.deb",
    "cluster restore --dir prod s3://backups/chain",
    "cluster run --dir prod member list",
    "cluster add --dir prod --replace 2 node4",
    "cluster cert --dir certificates --node-id 1,2,3 --missing",
    "settings set --gas-limit 60000000 --datadir net",
    "key add shop --allow read,send --rate 50 --origin https://shop.example.org",
    "key revoke shop",
    "key public --allow none",
    "take-over --datadir replica",
    "snapshot save chain.snap --datadir net",
    "snapshot verify chain.snap --to-time 2027-01-10T02:20:44Z",
    "recover --datadir node-1 --force-new-cluster",
    "health --rpc-url localhost:8545",
];

/// The headings under which `--help` lists the commands. A command that is missing here is shown in
/// the last group.
const COMMAND_GROUPS: [(&str, &[&str]); 6] = [
    ("Develop", &["dev", "devnet", "anvil", "artifacts", "load"]),
    ("Inspect", &["status", "top", "tx", "health"]),
    (
        "Run a cluster",
        &[
            "node",
            "forward",
            "genesis",
            "init",
            "member",
            "cluster",
            "settings",
            "key",
            "take-over",
            "check-upgrade",
        ],
    ),
    ("Back up and repair", &["snapshot", "recover", "db", "import", "export"]),
    ("Check execution", &["replay", "blocktest", "statetest"]),
    ("Other", &["completions", "man"]),
];

/// The headings of the flags of `node`, `dev` and `devnet`, each with the prefixes of its flags.
const FLAG_HEADINGS: [(&str, &[&str]); 3] = [
    ("Engine API", &["authrpc."]),
    ("HTTP access", &["http"]),
    (
        "Raft",
        &[
            "raft-tls",
            "raft-insecure",
            "raft-heartbeat",
            "raft-election",
            "raft-snapshot",
            "raft-log",
        ],
    ),
];

/// The flags of `dev` and `devnet` that `-h` shows. `--help` shows all.
const DEV_SHORT_HELP_FLAGS: &[&str] = &[
    "nodes",
    "host",
    "port",
    "cluster-port",
    "load",
    "silent",
    "genesis",
    "chain-id",
    "accounts",
    "mnemonic",
    "block-time",
    "datadir",
    "test-key",
    "artifacts",
    "faucet",
    "fork-url",
    "fork-block-number",
];

/// The flags of `node` that `-h` shows.
const NODE_SHORT_HELP_FLAGS: &[&str] = &[
    "config",
    "datadir",
    "genesis",
    "node-id",
    "cluster-name",
    "raft-addr",
    "rpc-addr",
    "development",
    "members",
    "bootstrap",
    "ui",
    "history",
    "log-json",
    "raft-tls-ca",
    "raft-tls-cert",
    "raft-tls-key",
    "raft-heartbeat-ms",
    "raft-election-ms",
    "http-corsdomain",
    "http-vhosts",
    "follow",
];

/// Adds examples and headings to the program's `--help`. Help is wrapped only on a terminal, so
/// that a search of piped help finds whole descriptions.
pub(super) fn with_help_layout(program: Command) -> Command {
    let program = program.mut_subcommands(|command| {
        let name = command.get_name().to_owned();
        let command = with_examples(command, |example| example.split(' ').next() == Some(&name));
        match name.as_str() {
            "dev" | "devnet" => with_flag_layout(command, DEV_SHORT_HELP_FLAGS),
            "node" => with_flag_layout(command, NODE_SHORT_HELP_FLAGS),
            _ => command,
        }
    });
    let program = with_examples(program, |example| !example.contains(' '));
    if std::io::stdout().is_terminal() {
        let width = terminal::window_size().ok().map(|size| usize::from(size.columns));
        with_command_groups(program, width.filter(|width| *width > 0).unwrap_or(100))
    } else {
        with_command_groups(program, usize::MAX).term_width(0)
    }
}

/// Lists the subcommands in `--help` in groups, which clap cannot do. They stay one section without
/// blank lines, because scripts read the names from it.
fn with_command_groups(program: Command, width: usize) -> Command {
    const NAME_WIDTH: usize = 15;
    let header = *program.get_styles().get_header();
    let literal = *program.get_styles().get_literal();
    let position = |command: &Command| {
        let mut groups = COMMAND_GROUPS.iter().enumerate();
        let found = groups.find_map(|(group, (_, names))| {
            Some((group, names.iter().position(|name| *name == command.get_name())?))
        });
        found.unwrap_or((COMMAND_GROUPS.len() - 1, usize::MAX))
    };
    let mut commands: Vec<_> = program.get_subcommands().filter(|it| !it.is_hide_set()).collect();
    commands.sort_by_key(|command| position(command));
    let mut list = String::new();
    let row = |name: &str, about: &str| {
        let lines = wrap_text(about, width.saturating_sub(2 + NAME_WIDTH));
        let about = lines.join(&format!("\n  {:NAME_WIDTH$}", ""));
        format!("  {literal}{name:NAME_WIDTH$}{literal:#}{about}\n")
    };
    for group in commands.chunk_by(|a, b| position(a).0 == position(b).0) {
        list += &format!(" {header}{}{header:#}\n", COMMAND_GROUPS[position(group[0]).0].0);
        for command in group {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            list += &row(command.get_name(), &about);
        }
    }
    list += &row("help", "Print this message or the help of a command");
    program.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{header}Commands:{header:#}\n{list}\n\
         {header}Options:{header:#}\n{{options}}{{after-help}}"
    ))
}

/// Splits text at spaces into lines of at most `width` characters. A longer word is not split.
fn wrap_text(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut().filter(|line| line.len() + 1 + word.len() <= width) {
            Some(line) => *line += &format!(" {word}"),
            None => lines.push(word.to_owned()),
        }
    }
    lines
}

/// Puts the flags under headings, and limits `-h` to the common ones.
fn with_flag_layout(command: Command, common_flags: &[&str]) -> Command {
    let examples = command.get_after_help().cloned().unwrap_or_default();
    command
        .after_help(format!("{examples}\n\n--help lists all options."))
        .after_long_help(examples)
        .mut_args(|arg| {
            let is_common = arg.get_long().is_some_and(|flag| common_flags.contains(&flag));
            with_heading(arg).hide_short_help(!is_common)
        })
}

fn with_examples(command: Command, is_shown: impl Fn(&str) -> bool) -> Command {
    let shown: Vec<_> = HELP_EXAMPLES.iter().copied().filter(|example| is_shown(example)).collect();
    if shown.is_empty() || command.get_after_help().is_some() {
        return command;
    }
    command.after_help(format!("Examples:\n  blockraft {}", shown.join("\n  blockraft ")))
}

fn with_heading(arg: Arg) -> Arg {
    let flag = arg.get_long().unwrap_or_default();
    match FLAG_HEADINGS.iter().find(|(_, prefixes)| prefixes.iter().any(|it| flag.starts_with(it)))
    {
        Some((heading, _)) => arg.help_heading(*heading),
        None => arg,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Cli;
    use clap::{CommandFactory, Parser};

    #[test]
    fn every_help_example_parses() {
        let parse = |example| Cli::try_parse_from(format!("blockraft {example}").split(' ')).err();
        let errors: Vec<_> =
            HELP_EXAMPLES.iter().filter_map(parse).map(|it| it.to_string()).collect();
        assert!(errors.is_empty(), "{}", errors.join("\n"));
    }

    #[test]
    fn help_lists_every_command_once_under_a_group() {
        let help = with_command_groups(Cli::command(), 80).render_help().to_string();
        let section = help.split_once("Commands:\n").unwrap().1.split_once("\n\n").unwrap().0;
        assert!(section.starts_with(" Develop\n  dev "), "{section}");
        assert!(section.lines().all(|line| line.len() <= 80), "{section}");
        for command in Cli::command().get_subcommands().filter(|it| !it.is_hide_set()) {
            let start = format!("\n  {} ", command.get_name());
            assert_eq!(section.matches(&start).count(), 1, "{start}");
        }
    }

    #[test]
    fn short_help_has_the_common_flags_and_long_help_has_all() {
        let mut program = with_help_layout(Cli::command());
        for (name, common_flags) in
            [("devnet", DEV_SHORT_HELP_FLAGS), ("node", NODE_SHORT_HELP_FLAGS)]
        {
            let command = program.find_subcommand_mut(name).unwrap();
            let short = command.render_help().to_string();
            for flag in common_flags {
                assert!(short.contains(&format!("--{flag} ")), "{flag}: {short}");
            }
            assert!(!short.contains("--authrpc.port"), "{short}");

            let long = command.render_long_help().to_string();
            let shown = command.get_arguments().filter(|arg| !arg.is_hide_set());
            for flag in shown.filter_map(Arg::get_long) {
                assert!(long.contains(&format!("--{flag}")), "{flag}");
            }
        }
    }

    #[test]
    fn help_states_the_defaults_of_raft() {
        let defaults = blockraft_node::RaftOptions::new(([127, 0, 0, 1], 0).into(), Vec::new());
        let program = Cli::command();
        for (name, flag, default) in [
            ("node", "raft-heartbeat-ms", defaults.heartbeat_ms),
            ("node", "raft-election-ms", defaults.election_timeout_ms),
            ("node", "raft-snapshot-entries", defaults.snapshot_entry_interval),
            ("node", "raft-log-entries-kept", defaults.retained_log_entries),
            ("devnet", "raft-election-ms", defaults.election_timeout_ms),
        ] {
            let mut args = program.find_subcommand(name).unwrap().get_arguments();
            let arg = args.find(|arg| arg.get_long() == Some(flag)).unwrap();
            let help = arg.get_help().unwrap().to_string();
            assert!(help.ends_with(&format!("Defaults to {default}")), "{help}");
        }
    }

    #[test]
    fn every_rpc_flag_accepts_the_rpc_url_alias() {
        let spellings = ["rpc", "rpc-url"];
        for command in Cli::command().get_subcommands() {
            for arg in command.get_arguments() {
                if let Some(long) = arg.get_long().filter(|long| spellings.contains(long)) {
                    let mut names = arg.get_all_aliases().unwrap_or_default();
                    names.push(long);
                    names.sort_unstable();
                    assert_eq!(names, spellings, "{}", command.get_name());
                }
            }
        }
    }
}
