//! Reports tests that are skipped for a missing requirement. Every skip goes through this module.

use std::{
    env,
    fs::OpenOptions,
    io::{self, Write as _},
    thread,
};

/// Reports that the current test is skipped because it lacks `requirement`. The line bypasses the
/// capture of test output, and is appended to the file that `BLOCKRAFT_SKIP_LOG` names.
///
/// # Panics
/// With `CI=true`, if there is an `install` command that would have provided the requirement.
pub fn report_skipped_test(requirement: &str, install: Option<&str>) {
    let test = thread::current();
    let remedy = install.map(|command| format!("; run {command}")).unwrap_or_default();
    let line =
        format!("SKIPPED: {} needs {requirement}{remedy}\n", test.name().unwrap_or("a test"));
    assert!(install.is_none() || env::var("CI").as_deref() != Ok("true"), "{line}");
    let _ = io::stderr().write_all(line.as_bytes());
    if let Some(path) = env::var_os("BLOCKRAFT_SKIP_LOG") {
        let log = OpenOptions::new().create(true).append(true).open(path);
        log.and_then(|mut log| log.write_all(line.as_bytes())).expect("the skip log is writable");
    }
}
