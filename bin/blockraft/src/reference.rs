//! The pages of `docs/reference/`, made from the code that they describe. A page that is not current fails the test below, whose
//! message has the command that writes them again.

mod test_methods;

use crate::cli::Cli;
use clap::{Arg, ArgAction, Command, CommandFactory};
use serde_json::Value;
use std::{collections::BTreeMap, fmt::Write, fs, path::Path};

const WRITE: &str =
    "BLOCKRAFT_WRITE_REFERENCE=1 cargo test --release --workspace --bin blockraft reference";

#[test]
fn reference_pages_are_current() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let read = |name: &str| fs::read_to_string(root.join(name)).unwrap();
    let pages = [
        ("commands.md", commands()),
        ("config.md", config(&read("etc/package/node.toml"))),
        ("rpc.md", methods(&read("rpc-spec/openrpc.json"), &read("rpc-spec/engine.json"))),
        ("test-methods.md", test_methods::page(&read("rpc-spec/test-methods.toml"))),
        ("metrics.md", metrics(&read("crates/node/src/observe/telemetry.rs"))),
        ("limits.md", numbers(&read("crates/primitives/src/limits.rs"))),
    ];
    for (name, text) in pages {
        let path = root.join("docs/reference").join(name);
        if std::env::var_os("BLOCKRAFT_WRITE_REFERENCE").is_some() {
            fs::write(&path, &text).unwrap();
        }
        let there = fs::read_to_string(&path).unwrap_or_default();
        assert!(there == text, "docs/reference/{name} is not current; this writes it:\n  {WRITE}");
    }
}

/// A page's title, and where its text comes from.
fn page(title: &str, source: &str, introduction: &str) -> String {
    format!(
        "# {title}\n\n<!-- Made from {source}. Do not edit: `just reference` writes it. -->\n\n{introduction}\n"
    )
}

/// One line, for a cell of a table.
fn cell(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|")
}

fn commands() -> String {
    let mut command = Cli::command();
    command.build();
    let introduction = "Most options can be variables of the environment, too. `-o json` prints any result as one JSON document.\n\
        Exit codes: 0 done, 1 failed, 2 wrong arguments or no answer (`status`), 5 no leader or not ready (`status`).";
    let mut text = page("Commands", "`bin/blockraft/src/cli/`", introduction);
    write_commands(&mut text, &command, "blockraft");
    text
}

fn write_commands(text: &mut String, parent: &Command, path: &str) {
    let is_shown = |command: &&Command| !command.is_hide_set() && command.get_name() != "help";
    for command in parent.get_subcommands().filter(is_shown) {
        let path = format!("{path} {}", command.get_name());
        let about =
            command.get_long_about().or_else(|| command.get_about()).map(ToString::to_string);
        writeln!(text, "\n## {path}\n\n{}", about.unwrap_or_default()).unwrap();
        let shown = arguments(command);
        if !shown.is_empty() {
            text.push_str("\n| argument | variable | meaning |\n|---|---|---|\n");
        }
        for arg in shown {
            let variable =
                arg.get_env().map_or_else(String::new, |name| format!("`{}`", name.display()));
            writeln!(text, "| `{}` | {variable} | {} |", cell(&usage(arg)), meaning(arg)).unwrap();
        }
        write_commands(text, command, &path);
    }
}

fn arguments(command: &Command) -> Vec<&Arg> {
    let is_own = |arg: &&Arg| {
        !arg.is_hide_set()
            && !arg.is_global_set()
            && !["help", "version"].contains(&arg.get_id().as_str())
    };
    command.get_arguments().filter(is_own).collect()
}

/// An argument as it is typed: `--threads <THREADS>`.
fn usage(arg: &Arg) -> String {
    let values = choices(arg).map(|(name, _)| name).collect::<Vec<_>>();
    let names = arg.get_value_names().unwrap_or_default();
    let value = match values.len() {
        0 => names.iter().map(|name| format!("<{name}>")).collect::<Vec<_>>().join(" "),
        _ => values.join("|"),
    };
    let is_flag = matches!(arg.get_action(), ArgAction::SetTrue | ArgAction::Count);
    match (arg.get_long(), arg.get_short()) {
        (Some(long), _) if is_flag => format!("--{long}"),
        (Some(long), Some(short)) => format!("-{short}, --{long} {value}"),
        (Some(long), None) => format!("--{long} {value}"),
        (None, _) => value,
    }
}

/// The values to choose from, with what is said of each.
fn choices(arg: &Arg) -> impl Iterator<Item = (String, Option<String>)> {
    let is_flag = matches!(arg.get_action(), ArgAction::SetTrue | ArgAction::Count);
    let values = if is_flag { Vec::new() } else { arg.get_possible_values() };
    let values = values.into_iter().filter(|value| !value.is_hide_set());
    values.map(|value| (value.get_name().to_owned(), value.get_help().map(ToString::to_string)))
}

fn meaning(arg: &Arg) -> String {
    let help =
        arg.get_long_help().or_else(|| arg.get_help()).map(ToString::to_string).unwrap_or_default();
    let mut text = help.trim_end_matches('.').to_owned();
    for (name, help) in choices(arg) {
        if let Some(help) = help {
            write!(text, ". `{name}`: {}", help.trim_end_matches('.')).unwrap();
        }
    }
    let defaults: Vec<_> =
        arg.get_default_values().iter().map(|value| value.display().to_string()).collect();
    if !defaults.is_empty() && !matches!(arg.get_action(), ArgAction::SetTrue) {
        write!(text, ". Default: `{}`", defaults.join(",")).unwrap();
    }
    cell(&text)
}

fn config(example: &str) -> String {
    let introduction = format!(
        "`blockraft node --config node.toml` takes every option of `node` by its name, in the form that the option takes; a key with a\n\
         dot may be a table. An option counts more than its variable, and that more than the file. An unknown key is refused.\n\n\
         The Debian package brings this file as `/etc/blockraft/node.toml`:\n\n```toml\n{example}```\n\n\
         ## Keys\n\n| key | variable | meaning |\n|---|---|---|"
    );
    let mut text = page(
        "Configuration file",
        "`bin/blockraft/src/cli/node.rs` and `etc/package/node.toml`",
        &introduction,
    );
    let mut command = Cli::command();
    command.build();
    let node = command.find_subcommand("node").unwrap();
    for arg in arguments(node) {
        let (Some(key), Some(variable)) = (arg.get_long(), arg.get_env()) else { continue };
        if key != "config" {
            writeln!(text, "| `{key}` | `{}` | {} |", variable.display(), meaning(arg)).unwrap();
        }
    }
    text
}

fn methods(public: &str, engine: &str) -> String {
    let introduction = "HTTP and WebSocket on one port. Every member answers every method; writes go on to the leader. Parameters in brackets may be\n\
        left out. Schemas of parameters and results are in [openrpc.json](../../rpc-spec/openrpc.json) and\n\
        [engine.json](../../rpc-spec/engine.json). Subscriptions (`eth_subscribe`) need a WebSocket.";
    let mut text = page("JSON-RPC", "`rpc-spec/`", introduction);
    let mut namespace = String::new();
    for document in [public, engine] {
        let document: Value = serde_json::from_str(document).unwrap();
        for method in document["methods"].as_array().unwrap() {
            let name = method["name"].as_str().unwrap();
            let first = name.split('_').next().unwrap();
            if first != namespace {
                namespace = first.to_owned();
                writeln!(
                    text,
                    "\n## {namespace}\n\n| method | parameters | result |\n|---|---|---|"
                )
                .unwrap();
            }
            let parameters = method["params"].as_array().unwrap().iter().map(|parameter| {
                let name = parameter["name"].as_str().unwrap_or_default();
                if parameter["required"] == true { name.to_owned() } else { format!("[{name}]") }
            });
            let parameters = parameters.collect::<Vec<_>>().join(", ");
            let summary = cell(method["summary"].as_str().unwrap_or_default());
            // Long summaries of the specification begin with a sentence that says it all.
            let summary = summary.split_inclusive(". ").next().unwrap_or_default().trim();
            writeln!(text, "| `{name}` | {} | {summary} |", cell(&parameters)).unwrap();
        }
    }
    text
}

fn metrics(source: &str) -> String {
    let introduction = "`GET /metrics` of every member, in Prometheus' text format. [Monitoring](../operate/monitoring.md) says which of them deserve an alert.\n\n\
        | metric | meaning |\n|---|---|";
    let mut text = page("Metrics", "`crates/node/src/observe/telemetry.rs`", introduction);
    let help = source.split_once("const HELP: &str = \"\\\n").unwrap().1;
    for line in help.split("\";").next().unwrap().lines() {
        let (name, meaning) = line.split_once(' ').unwrap();
        writeln!(text, "| `{name}` | {} |", cell(meaning)).unwrap();
    }
    text
}

/// The sections of the limits that clients and operators meet.
const SECTIONS: [(&str, &str); 5] = [
    ("Pool.", "Pool"),
    ("Gateway.", "Writes"),
    ("RPC.", "Requests"),
    ("Engine API.", "Engine API"),
    ("Settings.", "Settings"),
];

fn numbers(source: &str) -> String {
    let introduction = "What is beyond a limit is refused with an error that names it. In brackets stands geth's value where it has one.";
    let mut text = page("Limits", "`crates/primitives/src/limits.rs`", introduction);
    let (mut section, mut doc, mut is_begun) = ("Transactions", String::new(), false);
    let mut known = BTreeMap::new();
    for line in source.replace("=\n   ", "=").lines() {
        if let Some(name) = line.strip_prefix("// ") {
            (section, is_begun) = (
                SECTIONS.iter().find(|(known, _)| *known == name).map_or("", |(_, title)| title),
                false,
            );
        } else if let Some(more) = line.strip_prefix("/// ") {
            doc = format!("{doc} {more}");
        } else if let Some((name, value)) =
            line.strip_prefix("pub const ").and_then(|line| line.split_once(" = "))
        {
            let name = name.split(':').next().unwrap();
            let expression = value.trim_end_matches(';');
            let value = value_of(expression, &known);
            known.extend(value.map(|value| (name.to_owned(), value)));
            if !section.is_empty() {
                if !is_begun {
                    writeln!(text, "\n## {section}\n\n| limit | value |\n|---|---|").unwrap();
                    is_begun = true;
                }
                let is_size = ["bytes", "Bytes", "iB"].iter().any(|word| doc.contains(word));
                let value = match value {
                    Some(value) if is_size => format_bytes(value),
                    Some(value) => group_digits(value),
                    None => format!("`{expression}`"),
                };
                writeln!(text, "| {} | {value} |", cell(doc.trim_end_matches('.'))).unwrap();
            }
            doc.clear();
        }
    }
    text
}

/// A number as people read it: products and quotients are worked out.
fn value_of(expression: &str, known: &BTreeMap<String, u64>) -> Option<u64> {
    let number =
        |word: &str| word.replace('_', "").parse().ok().or_else(|| known.get(word).copied());
    let mut words = expression.split_whitespace();
    let mut value: u64 = number(words.next()?)?;
    while let (Some(operator), Some(word)) = (words.next(), words.next()) {
        value = match operator {
            "*" => value * number(word)?,
            "/" => value / number(word)?,
            "<<" => value << number(word)?,
            _ => return None,
        };
    }
    Some(value)
}

/// Bytes in the greatest unit that gives a whole number.
fn format_bytes(value: u64) -> String {
    for (unit, size) in [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)] {
        if value >= size && value.is_multiple_of(size) {
            return format!("{} {unit}", value / size);
        }
    }
    group_digits(value)
}

/// In groups of three digits.
fn group_digits(value: u64) -> String {
    let digits = value.to_string();
    let groups =
        digits.as_bytes().rchunks(3).rev().map(|group| std::str::from_utf8(group).unwrap());
    groups.collect::<Vec<_>>().join(",")
}
