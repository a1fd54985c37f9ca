//! The layout of `--help`: examples, groups of flags, and line width.

use clap::{Arg, Command};
use std::io::IsTerminal;

/// Examples, without the program's name. Each is shown in the help of the command that it calls.
const EXAMPLES: &[&str] = &[
    "dev",
    "dev --datadir chain --chain-id 31337 -b 1",
    "anvil -p 8545 --fork-url https://rpc.example.org/KEY",
    "devnet",
    "devnet --datadir net --nodes 5 --load 200",
    "devnet -p 9000 --cluster-port 8999",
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
    "top --rpc-url localhost:8544",
    "tx 0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266",
    "load --tps 500 --seconds 10 --rpc-url localhost:8544",
    "member list --datadir net",
    "member add 4=host4:8645/host4:8545",
    "cluster cert --dir certificates --node-id 1,2,3 --missing",
    "settings set --gas-limit 60000000 --datadir net",
    "take-over --datadir replica",
    "snapshot save chain.snap --datadir net",
    "recover --datadir node-1 --force-new-cluster --cluster-name second",
    "health --rpc-url localhost:8545",
];

/// The headings of the flags of `node`, `dev` and `devnet`, each with the prefixes of its flags.
const HEADINGS: [(&str, &[&str]); 4] = [
    ("Engine API", &["authrpc."]),
    ("HTTP access", &["http"]),
    ("Raft", &["raft-tls", "raft-heartbeat", "raft-election", "raft-snapshot", "raft-log"]),
    ("Accepted without effect", &["trie-checkpoint", "root-sharing"]),
];

/// Adds examples and headings. Help is wrapped only on a terminal, so that a search of piped help finds whole descriptions.
pub(super) fn with_layout(program: Command) -> Command {
    let program = program.mut_subcommands(|command| {
        let name = command.get_name().to_owned();
        let command = match name.as_str() {
            "node" | "dev" | "devnet" => command.mut_args(with_heading),
            _ => command,
        };
        with_examples(command, |example| example.split(' ').next() == Some(&name))
    });
    let program = with_examples(program, |example| !example.contains(' '));
    if std::io::stdout().is_terminal() { program } else { program.term_width(0) }
}

fn with_examples(command: Command, is_shown: impl Fn(&str) -> bool) -> Command {
    let shown: Vec<_> = EXAMPLES.iter().copied().filter(|example| is_shown(example)).collect();
    if shown.is_empty() || command.get_after_help().is_some() {
        return command;
    }
    command.after_help(format!("Examples:\n  blockraft {}", shown.join("\n  blockraft ")))
}

fn with_heading(arg: Arg) -> Arg {
    let flag = arg.get_long().unwrap_or_default();
    match HEADINGS.iter().find(|(_, prefixes)| prefixes.iter().any(|it| flag.starts_with(it))) {
        Some((heading, _)) => arg.help_heading(*heading),
        None => arg,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use clap::{CommandFactory, Parser};

    #[test]
    fn every_help_example_parses() {
        let parse = |example| Cli::try_parse_from(format!("blockraft {example}").split(' ')).err();
        let errors: Vec<_> = EXAMPLES.iter().filter_map(parse).map(|it| it.to_string()).collect();
        assert!(errors.is_empty(), "{}", errors.join("\n"));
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
