//! Tests that importing a whole chain reaches the expected head and state with any number of
//! executors, and that exporting it returns the same bytes.

use crate::import::harness::{
    all_hardforks_chain, exported_blocks, import_command, last_stdout_line, post_merge_chain,
    run_export, stderr_text,
};
use serde_json::Value;
use std::{fs, path::Path};

/// Asserts that the head state of a data directory, read as a node would read it, matches geth's
/// state dump.
fn assert_state_matches_dump(datadir: &Path, dump: &Value) {
    use alloy_primitives::{Address, B256, U256};
    use blockraft_primitives::StateReader;
    let store = blockraft_storage::Store::open(datadir).unwrap();
    let view = store.state_view(store.head().number).unwrap();
    for (address, expected) in dump["accounts"].as_object().unwrap() {
        let address: Address = address.parse().unwrap();
        let account = view.account(address).unwrap().unwrap();
        assert_eq!(account.nonce, expected["nonce"].as_u64().unwrap(), "{address}");
        assert_eq!(account.balance.to_string(), expected["balance"].as_str().unwrap(), "{address}");
        assert_eq!(account.code_hash.to_string(), expected["codeHash"].as_str().unwrap());
        for (slot, value) in expected["storage"].as_object().into_iter().flatten() {
            let slot: B256 = slot.parse().unwrap();
            let value = U256::from_str_radix(value.as_str().unwrap(), 16).unwrap();
            assert_eq!(view.storage(address, slot.into()).unwrap(), value, "{address} {slot}");
        }
    }
    let root = dump["root"].as_str().unwrap();
    assert_eq!(
        alloy_primitives::hex::encode(store.head().state_root),
        root.trim_start_matches("0x")
    );
}

#[test]
fn import_and_export_round_trip_across_all_hardforks_with_any_executor_count() {
    let dir = tempfile::tempdir().unwrap();
    let Some(chain) = all_hardforks_chain(dir.path()) else { return };
    let mut printed = Vec::new();
    for executors in ["1", "2", "4"] {
        let datadir = dir.path().join(executors);
        let output = chain.import(&chain.rlp_path(), &datadir, &["--executors", executors]);
        assert!(output.status.success(), "{}", stderr_text(&output));
        let line = last_stdout_line(&output);
        let expected =
            format!("imported {} blocks head {} root 0x", chain.block_count, chain.head_hash);
        assert!(line.starts_with(&expected), "{line}");
        printed.push(line);
        assert!(exported_blocks(&datadir) == chain.read_rlp(), "the bytes that came in");
    }
    printed.dedup();
    assert_eq!(printed.len(), 1);
}

#[test]
fn post_merge_chain_import_reaches_the_published_state() {
    let dir = tempfile::tempdir().unwrap();
    let Some(chain) = post_merge_chain(dir.path()) else { return };
    for threads in ["1", "2"] {
        let datadir = dir.path().join(threads);
        let extra_args = ["--threads", threads, "-o", "json"];
        let output = chain.import(&chain.rlp_path(), &datadir, &extra_args);
        let json: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(
            (&json["imported"], &json["head"]),
            (&chain.block_count.into(), &chain.head_hash.into())
        );
        assert_eq!((&json["number"], &json["error"]), (&600.into(), &Value::Null));
        let dump = fs::read(chain.folder.join("headstate.json")).unwrap();
        assert_state_matches_dump(&datadir, &serde_json::from_slice(&dump).unwrap());
        assert!(exported_blocks(&datadir) == chain.read_rlp(), "the bytes that came in");
    }
}

#[test]
fn import_is_resumable_and_idempotent() {
    let dir = tempfile::tempdir().unwrap();
    let Some(chain) = all_hardforks_chain(dir.path()) else { return };
    let datadir = dir.path().join("data");
    let blocks = crate::import::harness::split_rlp_items(&chain.read_rlp());
    let part = dir.path().join("part.rlp");
    fs::write(&part, blocks[..30].concat()).unwrap();
    let output = chain.import(&part, &datadir, &[]);
    assert!(
        last_stdout_line(&output).starts_with("imported 30 blocks head 0x"),
        "{}",
        stderr_text(&output)
    );
    for expected in ["imported 24 blocks", "imported 0 blocks"] {
        let output = chain.import(&chain.rlp_path(), &datadir, &[]);
        assert!(output.status.success(), "{}", stderr_text(&output));
        assert!(
            last_stdout_line(&output).starts_with(&format!("{expected} head {} ", chain.head_hash))
        );
    }
    // Block 0 may be in the file, as other clients export it.
    let whole = run_export(&datadir, &["--from", "0", "--to", "7"]).stdout;
    fs::write(&part, &whole).unwrap();
    let output = chain.import(&part, &dir.path().join("other"), &[]);
    assert!(last_stdout_line(&output).starts_with("imported 7 blocks"), "{}", stderr_text(&output));
}

#[test]
fn export_writes_a_block_range_and_rejects_a_missing_range() {
    let dir = tempfile::tempdir().unwrap();
    let Some(chain) = all_hardforks_chain(dir.path()) else { return };
    let datadir = dir.path().join("data");
    assert!(chain.import(&chain.rlp_path(), &datadir, &[]).status.success());
    let blocks = crate::import::harness::split_rlp_items(&chain.read_rlp());
    let output = run_export(&datadir, &["--from", "7", "--to", "9"]);
    assert!(output.stdout == blocks[6..9].concat());
    let summary = format!("exported 3 blocks from 7 to 9 {} bytes", output.stdout.len());
    assert_eq!(stderr_text(&output).lines().last(), Some(summary.as_str()));
    let file = dir.path().join("out.rlp");
    fs::write(&file, "mine").unwrap();
    for (range, problem) in [
        (["--from", "7", "--to", "55"], "blocks 7 to 55: choose an ascending range within 0 to 54"),
        (["--from", "9", "--to", "8"], "blocks 9 to 8: choose an ascending range within 0 to 54"),
    ] {
        let mut command = crate::import::harness::blockraft_command();
        command.arg("export").arg("--datadir").arg(&datadir).args(range).arg("--out").arg(&file);
        let output = command.output().unwrap();
        assert_eq!(output.status.code(), Some(1));
        assert!(stderr_text(&output).contains(problem), "{}", stderr_text(&output));
        assert_eq!(fs::read(&file).unwrap(), b"mine", "nothing is overwritten");
    }
}

#[test]
fn import_reads_a_chain_from_stdin() {
    let dir = tempfile::tempdir().unwrap();
    let Some(chain) = all_hardforks_chain(dir.path()) else { return };
    let datadir = dir.path().join("data");
    let mut command = import_command(&chain.genesis_path(), Path::new("-"), &datadir);
    let output = command.stdin(fs::File::open(chain.rlp_path()).unwrap()).output().unwrap();
    assert!(last_stdout_line(&output).contains(chain.head_hash), "{}", stderr_text(&output));
}

#[test]
fn chain_initialised_from_a_state_dump_imports_later_blocks() {
    use blockraft_primitives::StateReader;
    const FIRST: usize = 400;
    let dir = tempfile::tempdir().unwrap();
    let Some(chain) = post_merge_chain(dir.path()) else { return };
    let blocks = crate::import::harness::split_rlp_items(&chain.read_rlp());
    let file = |name: &str, bytes: &[u8]| {
        fs::write(dir.path().join(name), bytes).unwrap();
        dir.path().join(name)
    };
    let init = |dump: &Path, number: usize, datadir: &Path| {
        let block: alloy_consensus::Block<alloy_consensus::TxEnvelope> =
            alloy_rlp::decode_exact(&blocks[number - 1]).unwrap();
        let header = file("header", &alloy_rlp::encode(block.header));
        let mut command = crate::import::harness::blockraft_command();
        command
            .args(["init", "-o", "json", "--genesis"])
            .arg(chain.genesis_path())
            .arg("--datadir")
            .arg(datadir);
        command.arg("--state-dump").arg(dump).arg("--header").arg(header).output().unwrap()
    };

    // The dump that geth has published with the chain.
    let published = chain.folder.join("headstate.json");
    let datadir = dir.path().join("head");
    assert!(
        stderr_text(&init(&published, blocks.len() - 1, &datadir)).contains("have the state root")
    );
    let output = init(&published, blocks.len(), &datadir);
    assert!(
        String::from_utf8_lossy(&output.stdout).contains(chain.head_hash),
        "{}",
        stderr_text(&output)
    );

    let early = dir.path().join("early");
    assert!(
        chain.import(&file("early.rlp", &blocks[..FIRST].concat()), &early, &[]).status.success()
    );
    let early = blockraft_storage::Store::open(&early).unwrap();
    let (_, state) = early.dump_state().unwrap();
    let line = |(address, account): (_, &blockraft_primitives::Account)| {
        let code = state.codes.get(&account.code_hash);
        let storage = state.storage.get(address);
        serde_json::json!({ "address": address, "balance": account.balance, "nonce": account.nonce, "code": code, "storage": storage }).to_string()
    };
    let lines: Vec<_> = state.accounts.iter().map(line).collect();
    let datadir = dir.path().join("data");
    let output = init(&file("dump", lines.join("\n").as_bytes()), FIRST, &datadir);
    assert!(output.status.success(), "{}", stderr_text(&output));
    let rest = file("rest.rlp", &blocks[FIRST - 2..].concat());
    let output = import_command(&datadir.join("genesis.json"), &rest, &datadir).output().unwrap();
    assert!(
        last_stdout_line(&output)
            .starts_with(&format!("imported 200 blocks head {}", chain.head_hash)),
        "{}",
        stderr_text(&output)
    );
    let mut export = crate::import::harness::blockraft_command();
    let exported =
        export.args(["export", "--out", "-", "--datadir"]).arg(&datadir).output().unwrap();
    assert!(exported.stdout == blocks[FIRST..].concat(), "{}", stderr_text(&exported));
    let view = blockraft_storage::Store::open(&datadir).unwrap().state_view(FIRST as u64).unwrap();
    for number in [FIRST as u64, FIRST as u64 - 1, FIRST as u64 - 20] {
        assert_eq!(view.block_hash(number).unwrap(), early.header(number).unwrap().unwrap().hash());
    }
}
