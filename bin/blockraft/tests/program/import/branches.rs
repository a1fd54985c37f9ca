//! Tests importing blocks of a side branch of the chain in a data directory.

use crate::import::files::{Chain, blocks_of, errors, every_fork, export, exported, last_line};
use alloy_consensus::{Block, TxEnvelope};
use alloy_rlp::Decodable;
use std::{fs, path::Path};

/// Returns the RLP of a valid sibling of block `number`. It differs only in its extra data, on
/// which execution does not depend.
fn sibling(chain: &Chain, number: usize) -> Vec<u8> {
    let bytes = &blocks_of(&chain.bytes())[number - 1];
    let mut block = Block::<TxEnvelope>::decode(&mut bytes.as_slice()).unwrap();
    block.header.extra_data = b"beside".as_slice().into();
    alloy_rlp::encode(&block)
}

/// Imports RLP-encoded blocks. Returns the last line of standard output, and all of standard error.
fn import(chain: &Chain, blocks: &[u8], datadir: &Path, extra_args: &[&str]) -> (String, String) {
    let file = datadir.with_extension("rlp");
    fs::write(&file, blocks).unwrap();
    let output = chain.import(&file, datadir, extra_args);
    (last_line(&output), errors(&output))
}

#[test]
fn import_keeps_the_head_on_pre_merge_ties_and_follows_the_last_block_post_merge() {
    let dir = tempfile::tempdir().unwrap();
    let Some(chain) = every_fork(dir.path()) else { return };
    let datadir = dir.path().join("data");
    assert!(chain.import(&chain.file(), &datadir, &[]).status.success());

    let (line, _) = import(&chain, &sibling(&chain, 20), &datadir, &[]);
    assert!(line.starts_with(&format!("imported 1 blocks head {} ", chain.head)), "{line}");
    assert!(exported(&datadir) == chain.bytes());

    // Block 40 is after the merge, so the chain reorgs to its sibling, and then back to the
    // original head.
    let other = sibling(&chain, 40);
    let (line, stderr) = import(&chain, &other, &datadir, &[]);
    assert!(
        line.starts_with("imported 1 blocks head 0x") && !line.contains(chain.head),
        "{stderr}"
    );
    let blocks = blocks_of(&chain.bytes());
    assert!(exported(&datadir) == [blocks[..39].concat(), other.clone()].concat());
    let (line, stderr) = import(&chain, &chain.bytes(), &datadir, &[]);
    assert!(
        line.starts_with(&format!("imported 15 blocks head {} ", chain.head)),
        "{line}{stderr}"
    );
    assert!(exported(&datadir) == chain.bytes());

    // One file may reorg to a side branch and then continue the original branch.
    let both_branches = [blocks[..45].concat(), other, blocks[45..].concat()].concat();
    let (line, stderr) =
        import(&chain, &both_branches, &dir.path().join("fresh"), &["--executors", "3"]);
    assert!(
        line.starts_with(&format!("imported 55 blocks head {} ", chain.head)),
        "{line}{stderr}"
    );
    assert!(exported(&dir.path().join("fresh")) == chain.bytes());
}

#[test]
fn import_rejects_a_branch_older_than_retained_history() {
    let dir = tempfile::tempdir().unwrap();
    let Some(chain) = every_fork(dir.path()) else { return };
    let datadir = dir.path().join("data");
    let history = ["--history", "5"];
    // History is pruned as blocks are written, so import in two steps.
    import(&chain, &blocks_of(&chain.bytes())[..50].concat(), &datadir, &history);
    assert!(chain.import(&chain.file(), &datadir, &history).status.success());
    let (line, stderr) = import(&chain, &sibling(&chain, 40), &datadir, &history);
    let reason = "begins at block 39, the chain is at 54: it can go back to 49";
    assert!(stderr.contains("block 40 (0x") && stderr.contains(reason), "{stderr}");
    assert!(line.starts_with(&format!("imported 0 blocks head {} ", chain.head)), "{line}");
    let (line, stderr) = import(&chain, &sibling(&chain, 51), &datadir, &history);
    assert!(line.starts_with("imported 1 blocks"), "{stderr}");
    assert!(export(&datadir, &["--to", "50"]).stdout == blocks_of(&chain.bytes())[..50].concat());
}
