//! Reports tests that lack a requirement, and work that is left to a full run. Every skip goes
//! through this module.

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
    let remedy = install.map(|command| format!("; run {command}")).unwrap_or_default();
    let line = format!("SKIPPED: {} needs {requirement}{remedy}\n", current_test_name());
    assert!(install.is_none() || env::var("CI").as_deref() != Ok("true"), "{line}");
    print_and_log(&line);
}

/// Returns whether the current test must leave out `part`, and reports that as a skip is reported.
/// With `BLOCKRAFT_TESTS=full`, nothing is left out.
///
/// # Panics
/// If the variable has another value.
#[must_use]
pub fn is_left_to_full_run(part: &str) -> bool {
    match env::var("BLOCKRAFT_TESTS").unwrap_or_default().as_str() {
        "full" => false,
        "" => {
            let test = current_test_name();
            print_and_log(&format!("LEFT TO BLOCKRAFT_TESTS=full: {test}: {part}\n"));
            true
        }
        other => panic!("BLOCKRAFT_TESTS must be `full` or unset, but is `{other}`"),
    }
}

fn current_test_name() -> String {
    thread::current().name().unwrap_or("a test").to_owned()
}

fn print_and_log(line: &str) {
    let _ = io::stderr().write_all(line.as_bytes());
    if let Some(path) = env::var_os("BLOCKRAFT_SKIP_LOG") {
        let log = OpenOptions::new().create(true).append(true).open(path);
        log.and_then(|mut log| log.write_all(line.as_bytes())).expect("the skip log is writable");
    }
}
