//! Tests importing files that are malformed, belong to another chain, or are incomplete.

use crate::import::harness::{
    all_hardforks_chain, exported_blocks, import_command, last_stdout_line, post_merge_chain,
    run_export, split_rlp_items, stderr_text,
};
use blockraft_test_support::NodeProcess;
use std::{fs, io::Write, process::Stdio, time::Duration};

#[test]
fn import_reports_an_invalid_block_and_keeps_preceding_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let Some(chain) = all_hardforks_chain(dir.path()) else { return };
    let blocks = split_rlp_items(&chain.read_rlp());
    let file = dir.path().join("bad.rlp");
    let flip = |offset: usize| {
        let mut flipped = blocks[29].clone();
        flipped[offset] ^= 1;
        [blocks[..29].concat(), flipped, blocks[30..].concat()].concat()
    };
    // An offset inside the state root, which follows the RLP list headers, the parent hash, the
    // ommers hash and the miner.
    let state_root_offset = 3 + 3 + 33 + 33 + 21 + 5;
    let truncated = [blocks[..29].concat(), blocks[29][..100].to_vec()].concat();
    let garbage = [blocks[..29].concat(), b"garbage".to_vec()].concat();
    let skipped = [blocks[..29].concat(), blocks[30..].concat()].concat();
    let rows = [
        (flip(state_root_offset), "block 30 (0x", "state root mismatch: the header has 0x"),
        // This error is detected while block 29 is still being hashed.
        (flip(state_root_offset + 2 * 33), "block 30 (0x", "receipts root"),
        (truncated, "after block 29: ", "it ends within the record that begins at byte "),
        (garbage, "after block 29: ", "is not an RLP-encoded block"),
        (skipped, "block 31 (0x", "parent 0x"),
    ];
    for (index, (bytes, location, rule)) in rows.into_iter().enumerate() {
        let datadir = dir.path().join(index.to_string());
        fs::write(&file, bytes).unwrap();
        let output = chain.import(&file, &datadir, &[]);
        assert_eq!(output.status.code(), Some(1));
        let text = stderr_text(&output);
        assert!(text.contains(location) && text.contains(rule), "{text}");
        assert!(last_stdout_line(&output).starts_with("imported 29 blocks head 0x"), "{output:?}");
        assert!(exported_blocks(&datadir) == blocks[..29].concat(), "the good ones are kept");
        // Importing the intact file adds the remaining blocks.
        let output = chain.import(&chain.rlp_path(), &datadir, &[]);
        assert!(
            last_stdout_line(&output).starts_with("imported 25 blocks"),
            "{}",
            stderr_text(&output)
        );
        assert!(last_stdout_line(&output).contains(chain.head_hash));
    }
}

#[test]
fn invalid_chain_file_imports_no_blocks_and_reports_the_cause() {
    let dir = tempfile::tempdir().unwrap();
    let Some(chain) = all_hardforks_chain(dir.path()) else { return };
    let file = dir.path().join("file");
    let rows: [(&[u8], &str); 2] = [
        (b"{\"blocks\": []}", "the data at byte 0 is not an RLP-encoded block"),
        (&[0xc1, 0xc0], "cannot decode the block"),
    ];
    for (bytes, problem) in rows {
        fs::write(&file, bytes).unwrap();
        let output = chain.import(&file, &dir.path().join("data"), &[]);
        assert_eq!(output.status.code(), Some(1));
        assert!(stderr_text(&output).contains(problem), "{}", stderr_text(&output));
        assert!(last_stdout_line(&output).starts_with("imported 0 blocks head 0x"), "{output:?}");
    }
    let output = chain.import(&dir.path().join("nowhere"), &dir.path().join("data"), &[]);
    assert!(stderr_text(&output).contains("cannot read chain file"), "{}", stderr_text(&output));
    let mut piped = import_command(&chain.genesis_path(), "-".as_ref(), &dir.path().join("data"));
    let text = stderr_text(&piped.stdin(fs::File::open(&file).unwrap()).output().unwrap());
    assert!(text.contains("cannot import all blocks from standard input"), "{text}");
}

#[test]
fn import_into_the_directory_of_a_different_chain_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let Some(chain) = all_hardforks_chain(dir.path()) else { return };
    let Some(other) = post_merge_chain(dir.path()) else { return };
    let datadir = dir.path().join("data");
    assert!(chain.import(&chain.rlp_path(), &datadir, &[]).status.success());

    let output = other.import(&other.rlp_path(), &datadir, &[]);
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr_text(&output).contains("belongs to the chain with genesis hash"));

    // This genesis has an identical block 0 but a different hardfork activation time.
    let genesis = fs::read_to_string(chain.genesis_path()).unwrap();
    let later = dir.path().join("later.json");
    fs::write(&later, genesis.replace("\"osakaTime\": 480", "\"osakaTime\": 490")).unwrap();
    let output = import_command(&later, &chain.rlp_path(), &datadir).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr_text(&output).contains("other rules"), "{}", stderr_text(&output));

    // Another chain's blocks are rejected, and so is its block 0.
    let output = chain.import(&other.rlp_path(), &datadir, &[]);
    assert!(
        stderr_text(&output).contains("block 1 (0x") && stderr_text(&output).contains("is unknown")
    );
    let file = dir.path().join("other.rlp");
    assert!(other.import(&other.rlp_path(), &dir.path().join("o"), &[]).status.success());
    fs::write(&file, run_export(&dir.path().join("o"), &["--from", "0", "--to", "1"]).stdout)
        .unwrap();
    let output = chain.import(&file, &datadir, &[]);
    assert!(
        stderr_text(&output).contains("this is the genesis block of another chain"),
        "{}",
        stderr_text(&output)
    );
    assert!(last_stdout_line(&output).contains(chain.head_hash), "the chain is as it was");
}

#[test]
fn killed_import_resumes_to_the_same_head() {
    let dir = tempfile::tempdir().unwrap();
    let Some(chain) = post_merge_chain(dir.path()) else { return };
    let datadir = dir.path().join("data");
    let bytes = chain.read_rlp();
    let mut stored = 0;
    let blocks = split_rlp_items(&bytes);
    // The pipe stays open, so the import is always killed within the file. Each attempt lives four
    // times as long as the one before it, until one has persisted new blocks.
    for count in [300, 550] {
        let before = stored;
        let mut lifetime = Duration::from_millis(40);
        while stored == before {
            assert!(lifetime < Duration::from_secs(60), "no block after {before} was persisted");
            let mut command = import_command(&chain.genesis_path(), "-".as_ref(), &datadir);
            let mut child = NodeProcess::spawn(command.stdin(Stdio::piped()));
            let mut pipe = child.stdin.take().unwrap();
            pipe.write_all(&blocks[..count].concat()).unwrap();
            std::thread::sleep(lifetime);
            child.stop("KILL");
            lifetime *= 4;
            // The export fails, and prints nothing, if the directory has no block yet.
            let persisted = run_export(&datadir, &[]).stdout;
            stored = split_rlp_items(&persisted).len();
            assert!(
                stored >= before && bytes.starts_with(&persisted),
                "{stored} after {before} blocks"
            );
        }
    }
    let output = chain.import(&chain.rlp_path(), &datadir, &[]);
    assert!(output.status.success(), "{}", stderr_text(&output));
    let resumed = format!("imported {} blocks head {}", blocks.len() - stored, chain.head_hash);
    assert!(last_stdout_line(&output).starts_with(&resumed), "{output:?}, expected {resumed}");
    assert!(exported_blocks(&datadir) == bytes);
}
