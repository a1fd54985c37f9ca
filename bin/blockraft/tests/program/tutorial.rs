//! Tests the shell blocks of `README.md` and `docs/tutorial.md`. The tests of `bench` run those of
//! its README.

use blockraft_test_support::{extract_shell_lines, reserve_ports, run_shell_script};

#[test]
fn the_tutorial_works_as_written() {
    let lines = extract_shell_lines(include_str!("../../../../docs/tutorial.md"));
    let script = format!("PORT={}\n{}", reserve_ports(11) + 1, lines.join("\n"));
    assert!(script.contains("blockraft snapshot restore"));
    let transcript =
        run_shell_script(&script, tempfile::tempdir().unwrap().path(), crate::binary_path());
    assert!(transcript.contains("partition 0xe9, shard 3 · executed by node "), "{transcript}");
    let typed = script.split("--bootstrap false").nth(1).unwrap().split("--devnet-accounts").next();
    let flags = typed.unwrap().trim_start_matches([' ', '\\', '\n']);
    assert!(transcript.contains(&format!("\n    {flags}--devnet-accounts")), "{transcript}");
    assert_eq!(transcript.matches("002a\"}").count(), 4, "{transcript}");
}

#[test]
fn readme_contains_only_the_expected_cargo_commands() {
    let lines = extract_shell_lines(include_str!("../../../../README.md"));
    let commands: Vec<_> =
        lines.iter().map(|line| line.split(" #").next().unwrap().trim()).collect();
    let builds = [
        "cargo run --release -- devnet",
        "cargo test --release --workspace",
        "cargo install --locked --path bin/blockraft",
    ];
    assert_eq!(
        commands, builds,
        "run a new command in a test, or list it here if it needs a build"
    );
}
