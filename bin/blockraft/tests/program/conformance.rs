//! Runs the public suites through `blockraft statetest` and `blocktest`. The longest are left to a
//! full run, and the tests are skipped with a message if the packs are not on this machine.
//! Expected failures are listed in `docs/conformance.md`.

use blockraft_test_support::{is_left_to_full_run, test_suite_archives};
use std::{collections::BTreeSet, fs, path::Path, process::Command};
use tempfile::TempDir;

/// Files that each take longer than most packs: loops and rounds that burn billions of gas. They
/// have a test of their own.
const SLOW_FIXTURES: [&str; 3] = ["/CALLBlake2f_MaxRounds.json", "/loopExp.json", "/loopMul.json"];

/// A folder of test fixtures, unpacked from a pack into a temporary directory.
struct UnpackedSuite {
    name: String,
    folder: TempDir,
}

impl UnpackedSuite {
    /// Unpacks a folder of a pack, without [`SLOW_FIXTURES`]. Returns `None` if the pack is not on
    /// this machine.
    fn unpack(pack: &str, folder: &str) -> Option<Self> {
        Self::unpack_selected(pack, folder, |name| !is_slow_fixture(name))
    }

    fn unpack_selected(pack: &str, folder: &str, is_selected: fn(&str) -> bool) -> Option<Self> {
        let target = tempfile::tempdir().unwrap();
        let within = format!("/{folder}/");
        let is_wanted =
            |name: &str| name.contains(&within) && name.ends_with(".json") && is_selected(name);
        test_suite_archives::unpack_suite_files(pack, target.path(), is_wanted)?;
        Some(Self { name: format!("{folder} of {pack}"), folder: target })
    }

    /// Runs the whole pack and returns the output. Every test must pass or be an expected failure.
    fn run_and_verify(&self, command: &str, arguments: &[&str], passed_count_min: usize) -> String {
        // The suites use every core. A lower priority keeps them from starving the clusters of
        // other tests.
        let output = Command::new("nice")
            .args([crate::binary_path(), command])
            .arg(self.folder.path())
            .args(arguments)
            .output()
            .unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        let excused = expected_failures();
        let mut passed = 0;
        let mut failed = 0;
        let mut unexpected_failures = Vec::new();
        let (lines, sum) = text.trim_end().rsplit_once('\n').expect("tests, then their sum");
        for line in lines.lines() {
            let verdict: serde_json::Value = serde_json::from_str(line).unwrap();
            let name = verdict["name"].as_str().unwrap();
            if verdict["pass"] == true {
                passed += 1;
                continue;
            }
            failed += 1;
            if !excused.iter().any(|excused| name.contains(excused)) {
                unexpected_failures.push(line.to_owned());
            }
        }
        println!("{}: {sum}", self.name);
        assert_eq!(sum, format!("{passed} passed, {failed} failed"), "the last line is the sum");
        let first_failures = &unexpected_failures[..unexpected_failures.len().min(10)];
        assert!(
            unexpected_failures.is_empty(),
            "{}: {} failed: {first_failures:#?}",
            self.name,
            unexpected_failures.len()
        );
        assert!(passed >= passed_count_min, "{}: only {passed} tests were run", self.name);
        text
    }
}

fn is_slow_fixture(name: &str) -> bool {
    SLOW_FIXTURES.iter().any(|slow| name.ends_with(slow))
}

/// Returns the name fragments of the tests that are expected to fail, as they do in other clients.
fn expected_failures() -> BTreeSet<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/conformance.md");
    let text = fs::read_to_string(root).unwrap();
    // A list item of the document is a name in backticks.
    let names = text.lines().filter_map(|line| line.strip_prefix("- `")?.split_once('`'));
    names.map(|(name, _)| name.to_owned()).collect()
}

/// Runs a suite with one executor and with four, and asserts that the output is the same.
fn check_suite(command: &str, pack: &str, folder: &str, passed_count_min: usize) {
    let Some(suite) = UnpackedSuite::unpack(pack, folder) else { return };
    let serial = suite.run_and_verify(command, &[], passed_count_min);

    // A state test has one transaction, so further executors have little to do.
    if command == "statetest" && is_left_to_full_run("the second pass, with four executors") {
        return;
    }
    let parallel = suite.run_and_verify(command, &["--executors", "4"], passed_count_min);
    assert!(serial == parallel, "{}: four executors print something else", suite.name);
}

#[test]
fn state_tests_of_every_fork_pass() {
    check_suite("statetest", "eest-state.tar.zst", "state_tests", 24_209);
}

#[test]
fn general_state_tests_pass() {
    check_suite("statetest", "ethereum-tests.tar.zst", "GeneralStateTests", 21_423);
}

#[test]
fn legacy_state_tests_pass() {
    if is_left_to_full_run("the general state tests on earlier hardforks") {
        return;
    }
    check_suite("statetest", "legacytests-state.tar.zst", "GeneralStateTests", 101_047);
}

#[test]
fn slowest_state_tests_pass() {
    if is_left_to_full_run("the files that burn billions of gas") {
        return;
    }
    for (pack, count) in [("ethereum-tests.tar.zst", 19), ("legacytests-state.tar.zst", 114)] {
        let suite = UnpackedSuite::unpack_selected(pack, "GeneralStateTests", is_slow_fixture);
        if let Some(suite) = suite {
            suite.run_and_verify("statetest", &[], count);
        }
    }
}

#[test]
fn block_tests_of_every_fork_pass() {
    check_suite("blocktest", "eest-blockchain.tar.zst", "blockchain_tests", 17_199);
}

/// A single executor ignores the blocks' access lists, and four executors use them.
#[test]
fn block_tests_of_amsterdam_pass() {
    check_suite("blocktest", "amsterdam.tar.zst", "blockchain_tests", 3_795);
}

#[test]
fn block_tests_with_uncles_side_chains_and_invalid_blocks_pass() {
    check_suite("blocktest", "ethereum-tests.tar.zst", "BlockchainTests", 594);
}

#[test]
fn full_block_benchmark_fixtures_pass() {
    if is_left_to_full_run("the block tests of the benchmark suite") {
        return;
    }
    check_suite("blocktest", "eest-benchmark.tar.zst", "blockchain_tests", 322);
}

#[test]
fn conflicting_transaction_blocks_pass_with_any_executor_and_thread_count() {
    let Some(suite) = UnpackedSuite::unpack("conflict-blocks.tar.zst", "blockchain_tests") else {
        return;
    };
    let serial = suite.run_and_verify("blocktest", &["--threads", "1"], 61);
    for arguments in [["--executors", "2"], ["--executors", "4"], ["--threads", "3"]] {
        assert!(serial == suite.run_and_verify("blocktest", &arguments, 61), "{arguments:?}");
    }
}

#[test]
fn fixtures_load_identically_from_a_checkout_and_a_packed_archive() {
    let folder = tempfile::tempdir().unwrap();
    let read = |pack| {
        let mut files = Vec::new();
        let visited = test_suite_archives::TestSuiteSource::find_in(folder.path(), pack)?
            .visit_files(&mut |name, file| {
                files.push(format!("{name}: {}", std::io::read_to_string(file)?));
                Ok(())
            });
        visited.unwrap();
        Some(files)
    };
    for (name, content) in [
        ("tests/TrieTests/b/c.json", "2"),
        ("tests/TrieTests/a.json", "1"),
        ("tests/TrieTests/large.json", " ".repeat(4 << 20).as_str()),
        ("tests/TrieTests/pointer.json", "version https://git-lfs.github.com/spec/v1"),
        ("tests/src/filler.yml", ""),
        ("eest-fixtures/benchmark/d.json", "3"),
    ] {
        let path = folder.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
    let trie_tests = ["ethereum-tests/TrieTests/a.json: 1", "ethereum-tests/TrieTests/b/c.json: 2"];
    assert_eq!(read("ethereum-tests.tar.zst").unwrap(), trie_tests);
    assert_eq!(read("eest-benchmark.tar.zst").unwrap(), ["benchmark/d.json: 3"]);
    assert_eq!(read("eest-state.tar.zst"), None, "the checkout lacks this suite's folder");
    assert_eq!(read("amsterdam.tar.zst"), None, "a generated pack has no upstream");
}
