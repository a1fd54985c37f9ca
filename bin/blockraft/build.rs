//! Determines the commit that the program is built from: `BLOCKRAFT_COMMIT`, or else git's `HEAD`.
//! Without either, as in a source archive, the program reports only its version.
#![allow(clippy::print_stdout, reason = "this is how a build script talks to cargo")]

use std::{env, path::Path, process::Command};

/// The number of hexadecimal digits of the commit hash that the version shows.
const COMMIT_DIGIT_COUNT: usize = 8;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed=BLOCKRAFT_COMMIT");
    let env_commit = env::var("BLOCKRAFT_COMMIT").ok();
    let is_commit = |text: &String| {
        text.len() >= COMMIT_DIGIT_COUNT && text.bytes().all(|c| c.is_ascii_hexdigit())
    };
    let mut commit = env_commit.or_else(git_head_commit).filter(is_commit).unwrap_or_default();
    commit.truncate(COMMIT_DIGIT_COUNT);
    let mut version = env!("CARGO_PKG_VERSION").to_owned();
    if !commit.is_empty() {
        version += &format!(" ({commit})");
    }
    // `blockraft-bench` refuses to measure a program with this suffix.
    if env::var("OPT_LEVEL").is_ok_and(|level| level == "0") {
        version += " (unoptimised)";
    }
    println!("cargo::rustc-env=BLOCKRAFT_COMMIT={commit}");
    println!("cargo::rustc-env=BLOCKRAFT_VERSION={version}");
}

fn git_head_commit() -> Option<String> {
    // Check that git tracks this file: a copy of the sources may be inside an unrelated repository.
    run_git(&["ls-files", "--error-unmatch", "build.rs"])?;
    for file in ["HEAD", "logs/HEAD"] {
        let path = run_git(&["rev-parse", "--git-path", file])?;
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    run_git(&["rev-parse", "HEAD"])
}

/// Runs git and returns its trimmed output, or `None` if git is missing or fails.
fn run_git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
