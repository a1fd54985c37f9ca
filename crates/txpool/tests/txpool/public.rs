//! The public suites about single transactions and their encoding, when they are on this machine.

#![expect(
    clippy::unwrap_used,
    reason = "all of this is tests, helpers included; clippy sees that only of functions marked so"
)]

mod raw_transactions;
mod rlp;
mod transactions;

use blockraft_test_support::test_suite_archives;
use serde_json::{Map, Value};

/// The tests by name in those files of `ethereum-tests` whose path contains `folder`; prints a
/// message and returns `None` if the fixtures are missing.
fn tests_in(folder: &str) -> Option<Map<String, Value>> {
    let files = files_in("ethereum-tests.tar.zst", folder, ".json")?;
    let named = files.into_iter().flat_map(|(path, text)| {
        let file: Map<String, Value> = serde_json::from_str(&text).unwrap();
        file.into_iter().map(move |(name, test)| (format!("{path}: {name}"), test))
    });
    Some(named.collect())
}

/// Returns the path and text of each file in a pack whose path contains `folder` and ends with
/// `ending`.
fn files_in(pack: &str, folder: &str, ending: &str) -> Option<Vec<(String, String)>> {
    let folder = folder.to_owned();
    let ending = ending.to_owned();
    let files = test_suite_archives::stream_suite_files(pack, move |path| {
        path.contains(&folder) && path.ends_with(&ending)
    })?;
    Some(files.map(|(path, bytes)| (path, String::from_utf8(bytes).unwrap())).collect())
}
