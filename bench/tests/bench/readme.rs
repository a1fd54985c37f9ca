//! The shell blocks of `bench/README.md`, run in their order with smaller sizes and on reserved
//! ports.

use blockraft_test_support::{extract_shell_lines, reserve_ports, run_shell_script};
use std::{fs, os::unix::fs::symlink, path::Path};

const BENCH_BINARY: &str = env!("CARGO_BIN_EXE_blockraft-bench");

enum ReadmeCommandMode {
    /// The command runs, with these additional arguments.
    Run(&'static str),
    /// Only the command's arguments are checked, for this reason.
    Parse(&'static str),
    /// The command is left out, for this reason.
    Skip(&'static str),
}

/// The first row whose prefix matches a command applies. A command without a row fails the test.
const COMMANDS: &[(&str, ReadmeCommandMode)] = &[
    ("cargo build ", ReadmeCommandMode::Skip("needs a build")),
    ("npm i ", ReadmeCommandMode::Skip("needs the network")),
    ("export PATH=", ReadmeCommandMode::Run("")),
    ("blockraft dev ", ReadmeCommandMode::Run("")),
    ("blockraft devnet ", ReadmeCommandMode::Run("")),
    ("until blockraft status ", ReadmeCommandMode::Run("")),
    ("kill $!; wait", ReadmeCommandMode::Run("")),
    ("blockraft-bench gen ", ReadmeCommandMode::Run("")),
    ("blockraft-bench send ", ReadmeCommandMode::Run("--rpc-url $BLOCKRAFT_RPC")),
    (
        "sudo target/release/blockraft-bench scale --workloads real ",
        ReadmeCommandMode::Parse("needs the network"),
    ),
    (
        "sudo target/release/blockraft-bench scale ",
        ReadmeCommandMode::Run("--port $BLOCKRAFT_PORT --quota 0 --count 100 --repeats 1 --dir ."),
    ),
    (
        "sudo target/release/blockraft-bench wallets ",
        ReadmeCommandMode::Parse("needs the network; the stage `load` of CI runs it"),
    ),
    (
        "blockraft-bench wallets ",
        ReadmeCommandMode::Run("--wallets 24 --count 24 --warm-up 0 --seconds 3"),
    ),
    (
        "blockraft-bench paper --only ",
        ReadmeCommandMode::Run("--port $BLOCKRAFT_PORT --quota 0 --workloads wallet --weight 0"),
    ),
    (
        "blockraft-bench paper",
        ReadmeCommandMode::Parse("takes minutes; paper.rs runs every figure at a small size"),
    ),
    (
        "blockraft-bench chaos ",
        ReadmeCommandMode::Parse("takes 40 minutes; the stage `load` of CI runs two"),
    ),
    (
        "sudo target/release/blockraft-bench large-state ",
        ReadmeCommandMode::Parse("takes over ten minutes; the stage `load` of CI runs a small one"),
    ),
    ("blockraft-bench compare-anvil ", ReadmeCommandMode::Parse("needs anvil from the network")),
    (
        "blockraft-bench features --anvil ",
        ReadmeCommandMode::Parse("needs anvil from the network; features.rs runs every row"),
    ),
    ("blockraft-bench reads --anvil ", ReadmeCommandMode::Parse("needs anvil from the network")),
    (
        "blockraft-bench speed --baseline ",
        ReadmeCommandMode::Parse("needs a build of an earlier release"),
    ),
];

/// Converts a shell line of the README to a line of the test script. `port` replaces port 8545.
fn to_script_line(line: &str, port: u16) -> String {
    let line = line.split(" #").next().unwrap().trim();
    let row = COMMANDS.iter().find(|(prefix, _)| line.starts_with(prefix));
    let (_, treatment) = row.unwrap_or_else(|| panic!("add a row to COMMANDS for: {line}"));
    let command = line.trim_start_matches("sudo ").replace("--count 20000", "--count 1000");
    let words = command.split_whitespace().map(|word| {
        if !word.contains("://") {
            return word.to_owned();
        }
        let moved = (0..4).find_map(|offset| {
            let rest = word.strip_prefix(&format!("http://127.0.0.1:{}", 8544 + offset))?;
            Some(format!("http://127.0.0.1:{}{rest}", port - 1 + offset))
        });
        moved.unwrap_or_else(|| panic!("{word} is not an address of the local devnet"))
    });
    match treatment {
        ReadmeCommandMode::Run(arguments) => {
            format!("{} {arguments}", words.collect::<Vec<_>>().join(" "))
        }
        // clap validates the arguments before it reaches `--help`.
        ReadmeCommandMode::Parse(reason) => format!("{command} --help >/dev/null # {reason}"),
        ReadmeCommandMode::Skip(reason) => format!("# {command}: {reason}"),
    }
}

#[test]
fn every_shell_command_in_the_bench_readme_runs_or_is_explicitly_exempt() {
    let lines = extract_shell_lines(include_str!("../../README.md"));
    for (prefix, _) in COMMANDS {
        assert!(
            lines.iter().any(|line| line.starts_with(prefix)),
            "remove the unused row `{prefix}`"
        );
    }
    let dir = tempfile::tempdir().unwrap();
    let programs = Path::new(BENCH_BINARY).parent().unwrap();
    assert!(programs.join("blockraft").is_file(), "build `blockraft` first");
    fs::create_dir(dir.path().join("target")).unwrap();
    symlink(programs, dir.path().join("target/release")).unwrap();
    symlink(concat!(env!("CARGO_MANIFEST_DIR"), "/../genesis"), dir.path().join("genesis"))
        .unwrap();

    // Raft ports begin 100 above the RPC ports.
    let cluster_port = reserve_ports(110);
    let port = cluster_port + 1;
    let commands: Vec<_> = lines.iter().map(|line| to_script_line(line, port)).collect();
    let script = format!(
        "export BLOCKRAFT_PORT={port} BLOCKRAFT_CLUSTER_PORT={cluster_port} BLOCKRAFT_RPC=http://127.0.0.1:{port}\n\
         export BLOCKRAFT_SILENT=true BLOCKRAFT_ALLOW_UNOPTIMISED=1\n{}",
        commands.join("\n")
    );
    let transcript = run_shell_script(&script, dir.path(), BENCH_BINARY);
    assert!(dir.path().join("paper-report/index.html").is_file(), "{transcript}");
}
