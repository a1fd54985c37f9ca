//! Tests importing blocks of a side branch of the chain in a data directory.

use crate::import::harness::{
    PublicChain, all_hardforks_chain, exported_blocks, last_stdout_line, run_export,
    split_rlp_items, stderr_text,
};
use alloy_consensus::{Block, TxEnvelope};
use alloy_rlp::Decodable;
use std::{fs, path::Path};

/// Returns the RLP of a valid sibling of block `number`. It differs only in its extra data, on
/// which execution does not depend.
fn sibling_block(chain: &PublicChain, number: usize) -> Vec<u8> {
    let bytes = &split_rlp_items(&chain.read_rlp())[number - 1];
    let mut block = Block::<TxEnvelope>::decode(&mut bytes.as_slice()).unwrap();
    block.header.extra_data = b"beside".as_slice().into();
    alloy_rlp::encode(&block)
}

/// Imports RLP-encoded blocks. Returns the last line of standard output, and all of standard error.
fn import_blocks(
    chain: &PublicChain,
    blocks: &[u8],
    datadir: &Path,
    extra_args: &[&str],
) -> (String, String) {
    let file = datadir.with_extension("rlp");
    fs::write(&file, blocks).unwrap();
    let output = chain.import(&file, datadir, extra_args);
    (last_stdout_line(&output), stderr_text(&output))
}

#[test]
fn import_keeps_the_head_on_pre_merge_ties_and_follows_the_last_block_post_merge() {
    let dir = tempfile::tempdir().unwrap();
    let Some(chain) = all_hardforks_chain(dir.path()) else { return };
    let datadir = dir.path().join("data");
    assert!(chain.import(&chain.rlp_path(), &datadir, &[]).status.success());

    let (line, _) = import_blocks(&chain, &sibling_block(&chain, 20), &datadir, &[]);
    assert!(line.starts_with(&format!("imported 1 blocks head {} ", chain.head_hash)), "{line}");
    assert!(exported_blocks(&datadir) == chain.read_rlp());

    // Block 40 is after the merge, so the chain reorgs to its sibling, and then back to the
    // original head.
    let other = sibling_block(&chain, 40);
    let (line, stderr) = import_blocks(&chain, &other, &datadir, &[]);
    assert!(
        line.starts_with("imported 1 blocks head 0x") && !line.contains(chain.head_hash),
        "{stderr}"
    );
    let blocks = split_rlp_items(&chain.read_rlp());
    assert!(exported_blocks(&datadir) == [blocks[..39].concat(), other.clone()].concat());
    let (line, stderr) = import_blocks(&chain, &chain.read_rlp(), &datadir, &[]);
    assert!(
        line.starts_with(&format!("imported 15 blocks head {} ", chain.head_hash)),
        "{line}{stderr}"
    );
    assert!(exported_blocks(&datadir) == chain.read_rlp());

    // One file may reorg to a side branch and then continue the original branch.
    let both_branches = [blocks[..45].concat(), other, blocks[45..].concat()].concat();
    let (line, stderr) =
        import_blocks(&chain, &both_branches, &dir.path().join("fresh"), &["--executors", "3"]);
    assert!(
        line.starts_with(&format!("imported 55 blocks head {} ", chain.head_hash)),
        "{line}{stderr}"
    );
    assert!(exported_blocks(&dir.path().join("fresh")) == chain.read_rlp());
}

#[test]
fn import_rejects_a_branch_older_than_retained_history() {
    let dir = tempfile::tempdir().unwrap();
    let Some(chain) = all_hardforks_chain(dir.path()) else { return };
    let datadir = dir.path().join("data");
    let history = ["--history", "5"];
    // History is pruned as blocks are written, so import in two steps.
    import_blocks(&chain, &split_rlp_items(&chain.read_rlp())[..50].concat(), &datadir, &history);
    assert!(chain.import(&chain.rlp_path(), &datadir, &history).status.success());
    let (line, stderr) = import_blocks(&chain, &sibling_block(&chain, 40), &datadir, &history);
    let reason = "at block 39, but the chain (at block 54) can be rolled back only to block 49";
    assert!(stderr.contains("block 40 (0x") && stderr.contains(reason), "{stderr}");
    assert!(line.starts_with(&format!("imported 0 blocks head {} ", chain.head_hash)), "{line}");
    let (line, stderr) = import_blocks(&chain, &sibling_block(&chain, 51), &datadir, &history);
    assert!(line.starts_with("imported 1 blocks"), "{stderr}");
    assert!(
        run_export(&datadir, &["--to", "50"]).stdout
            == split_rlp_items(&chain.read_rlp())[..50].concat()
    );
}
