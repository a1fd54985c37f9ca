//! Tests `blockraft replay`: real blocks pass with any number of executors and threads, and a
//! failure names its cause. The tests are skipped with a message if the pack of real blocks is not
//! on this machine.

use blockraft_test_support::test_suite_archives;
use serde_json::{Value, json};
use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Output},
};
use tempfile::TempDir;

/// Numbers of three mainnet blocks: one with plain value transfers, one with contract calls before
/// London, and one from Cancun.
const SAMPLE_BLOCKS: [&str; 3] = ["3356896", "9069000", "19923400"];

/// The files of the pack that all blocks share.
const SHARED_FILES: [&str; 3] =
    ["bytecodes.json", "block_hashes.bincode", "block_hashes_older.json"];

fn run_replay(arguments: &[&str], dirs: &[&Path]) -> Output {
    Command::new(crate::binary_path()).arg("replay").args(arguments).args(dirs).output().unwrap()
}

fn stdout_text(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

/// Unpacks parts of the pack of mainnet blocks. Returns `None` if it is not on this machine.
fn unpack_mainnet_blocks(parts: &[&str]) -> Option<TempDir> {
    let target = tempfile::tempdir().unwrap();
    let is_wanted = |name: &str| parts.iter().any(|part| Path::new(name).starts_with(part));
    test_suite_archives::unpack_suite_files("mainnet-blocks.tar.zst", target.path(), is_wanted)?;
    Some(target)
}

#[test]
fn mainnet_blocks_replay_with_any_executor_and_thread_count() {
    let Some(pack) = unpack_mainnet_blocks(&["pevm"]) else { return };
    let complete = pack.path().join("pevm/complete");
    let count = fs::read_dir(&complete).unwrap().count();
    for (executors, threads) in [("1", "1"), ("1", "2"), ("4", "1"), ("4", "2"), ("8", "4")] {
        let set = ["-o", "json", "--repeats", "1", "--executors", executors, "--threads", threads];
        let output = run_replay(&set, &[&complete]);
        let result: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert!(output.status.success(), "{executors} executors, {threads} threads: {result}");
        assert_eq!((&result["passed"], &result["failed"]), (&json!(count), &json!(0)));
        let shares = result["total"]["sharePerExecutor"].as_array().unwrap();
        assert_eq!(shares.len().to_string(), executors);
        let sum: u64 = shares.iter().map(|share| share.as_u64().unwrap()).sum();
        assert_eq!(result["total"]["transactions"], sum);
    }
    let incomplete = pack.path().join("pevm/incomplete");
    let first = fs::read_dir(&incomplete).unwrap().next().unwrap().unwrap().path();
    let output = run_replay(&["--repeats", "1"], &[&first]);
    let text = stdout_text(&output);
    assert!(text.contains("INCOMPLETE") && text.contains("code 0x"), "{text}");
    assert!(text.ends_with("0 passed, 1 failed\n"), "{text}");
    assert_eq!(output.status.code(), Some(1));
}

/// Returns the JSON of a replay on three real members, in which all three must have run
/// transactions.
fn replay_on_three_members(arguments: &[&str], dirs: &[&Path]) -> Value {
    let output =
        run_replay(&[&["-o", "json", "--repeats", "1", "--nodes", "3"], arguments].concat(), dirs);
    assert!(
        output.status.success(),
        "{}{}",
        stdout_text(&output),
        String::from_utf8_lossy(&output.stderr)
    );
    let result: Value = serde_json::from_slice(&output.stdout).unwrap();
    let shares: Vec<u64> =
        serde_json::from_value(result["total"]["sharePerExecutor"].clone()).unwrap();
    assert!(shares.len() == 3 && !shares.contains(&0), "{shares:?}");
    assert_eq!(result["total"]["transactions"], shares.iter().sum::<u64>());
    result
}

#[test]
fn mainnet_blocks_replayed_on_three_members_match_their_headers() {
    /// Receipts before this block hold state roots.
    const BYZANTIUM: u64 = 4_370_000;
    let Some(pack) = unpack_mainnet_blocks(&["pevm"]) else { return };
    let result = replay_on_three_members(&[], &[&pack.path().join("pevm/complete")]);
    let total = |field: &str| result["total"][field].as_u64().unwrap();
    assert!(10 * total("executedAgain") < total("transactions"), "{}", result["total"]);
    for block in result["blocks"].as_array().unwrap() {
        let fields = block["asInHeader"].as_array().unwrap();
        assert!(
            fields.len() == 3 || (block["block"].as_u64() < Some(BYZANTIUM) && fields.len() == 2),
            "{block}"
        );
    }
}

#[test]
fn generated_workload_replays_on_a_devnet_and_produces_an_html_report() {
    let dir = tempfile::tempdir().unwrap();
    let page = dir.path().join("replay.html");
    let result =
        replay_on_three_members(&["--generate", "4", "--page", page.to_str().unwrap()], &[]);
    assert_eq!((&result["passed"], &result["state"]), (&json!(4), &json!("warm")));
    let page = fs::read_to_string(page).unwrap();
    assert_eq!(page.matches("class=bar").count(), 4 * 5, "three speeds, stages and shares");
    for text in ["member 3", "warm", "4 generated blocks", "</span>load", "on a cluster", " UTC"] {
        assert!(page.contains(text), "{text}");
    }
}

#[test]
fn generated_blocks_replay_from_an_archive_that_is_never_overwritten() {
    let dir = tempfile::tempdir().unwrap();
    let pack = dir.path().join("pack");
    let generate = || run_replay(&["--repeats", "1", "--generate", "2", "--pack"], &[&pack]);
    let [generated, saved] =
        [generate(), run_replay(&["--repeats", "1"], &[&pack])].map(|output| {
            let text = stdout_text(&output);
            assert!(text.ends_with("2 passed, 0 failed\n"), "{output:?}");
            assert!(text.lines().all(|line| line.len() <= 100), "{text}");
            // Number, transactions and gas of both blocks and of the total.
            let cells = text.lines().skip(1).take(3).flat_map(|row| row.split_whitespace().take(3));
            cells.map(str::to_owned).collect::<Vec<_>>()
        });
    assert_eq!(generated, saved);
    assert_eq!(saved[6..8], ["total", "600"]);
    assert!(String::from_utf8_lossy(&generate().stderr).contains("is not empty"));
}

/// A temporary copy of a block's files and the shared files, which a test can modify.
struct EditableBlockCopy {
    folder: PathBuf,
    _root: TempDir,
}

impl EditableBlockCopy {
    fn from_pack(pack: &Path, block: &str) -> Self {
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join(block);
        fs::create_dir(&folder).unwrap();
        for file in ["block.json", "pre_state.json"] {
            fs::copy(pack.join("pevm/complete").join(block).join(file), folder.join(file)).unwrap();
        }
        for file in SHARED_FILES {
            fs::copy(pack.join("pevm").join(file), root.path().join(file)).unwrap();
        }
        Self { folder, _root: root }
    }

    fn edit(&self, file: &str, change: impl FnOnce(&mut Value)) {
        let path = self.folder.join(file);
        let mut value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        change(&mut value);
        fs::write(path, value.to_string()).unwrap();
    }

    /// Replays the block, asserts that it fails, and returns the output.
    fn replay_failure(&self) -> String {
        let output = run_replay(&["--repeats", "1", "--executors", "2"], &[&self.folder]);
        let text = stdout_text(&output);
        assert_eq!(output.status.code(), Some(1), "{text}");
        assert!(text.ends_with("0 passed, 1 failed\n"), "{text}");
        text.lines().nth(1).unwrap().to_owned()
    }
}

#[test]
fn replay_reports_result_mismatches() {
    let parts = SAMPLE_BLOCKS.map(|block| format!("pevm/complete/{block}"));
    let mut parts: Vec<&str> = parts.iter().map(String::as_str).collect();
    let shared_files = SHARED_FILES.map(|file| format!("pevm/{file}"));
    parts.extend(shared_files.iter().map(String::as_str));
    let Some(pack) = unpack_mainnet_blocks(&parts) else { return };
    let pack = pack.path();
    let zeros = format!("0x{}", "0".repeat(64));
    for (field, value) in [
        ("gasUsed", json!("0x5208")),
        ("receiptsRoot", json!(zeros)),
        ("logsBloom", json!(format!("0x{}", "f".repeat(512)))),
        ("blobGasUsed", json!("0x20000")),
        ("transactionsRoot", json!(zeros)),
    ] {
        let copy = EditableBlockCopy::from_pack(pack, "19923400");
        copy.edit("block.json", |block| block[field] = value);
        let complaint = copy.replay_failure();
        assert!(complaint.contains(field), "{field}: {complaint}");
    }
    // With a wrong nonce in the pre-state, the sender's first transaction is invalid.
    let copy = EditableBlockCopy::from_pack(pack, "3356896");
    let mut first = String::new();
    copy.edit("block.json", |block| {
        first = block["transactions"][0]["from"].as_str().unwrap().to_owned();
    });
    copy.edit("pre_state.json", |state| state[&first]["nonce"] = json!(9_999_999));
    let complaint = copy.replay_failure();
    assert!(complaint.starts_with("block 3356896: FAILED: transaction 0 (0x"), "{complaint}");
    // The code of a called contract is missing.
    let copy = EditableBlockCopy::from_pack(pack, "9069000");
    fs::write(copy.folder.join("../bytecodes.json"), "{}").unwrap();
    let complaint = copy.replay_failure();
    assert!(complaint.starts_with("block 9069000: INCOMPLETE"), "{complaint}");
    assert!(complaint.contains("code 0x"), "{complaint}");
}

#[test]
fn replay_reports_unreadable_input() {
    let root = tempfile::tempdir().unwrap();
    let missing = root.path().join("missing");
    for dir in [missing.as_path(), root.path()] {
        let output = run_replay(&[], &[dir]);
        assert_eq!(output.status.code(), Some(1));
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(error.contains(&dir.display().to_string()), "{error}");
    }
    fs::write(root.path().join("block.json"), "{").unwrap();
    let output = run_replay(&[], &[root.path()]);
    assert_eq!(output.status.code(), Some(1));
    let text = stdout_text(&output);
    assert!(text.contains("block.json: EOF"), "{text}");
    assert!(text.ends_with("0 passed, 1 failed\n"), "{text}");
    assert_eq!(run_replay(&["--executors", "0"], &[root.path()]).status.code(), Some(2));
}
