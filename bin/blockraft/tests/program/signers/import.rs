//! Tests the import of proof-of-authority blocks, the rejection of invalid ones, and the take-over
//! of a stopped node's directory.

use super::generator::{PoaChain, run_json_command, write_beside_datadir};
use crate::import::harness::exported_blocks;
use alloy_consensus::Header;
use alloy_primitives::{Address, B256, Bytes, U256};
use blockraft_primitives::PoaEngine::{Clique, Ibft1, Ibft2, Qbft};
use serde_json::json;

fn clique_chain() -> PoaChain {
    PoaChain::new(json!({ "clique": { "period": 1, "epoch": 30000 } }))
}

#[test]
fn blocks_of_each_poa_engine_round_trip_through_import_and_export() {
    let mut instant = PoaChain::new(json!({ "Clique": { "period": "0" } }));
    instant.period_seconds = 0;
    let migrated = PoaChain::new(json!({ "ibft2": {}, "qbft": { "startBlock": 3 } }));
    let upgraded = json!({ "istanbul": {}, "transitions": [{ "block": 2, "algorithm": "qbft" }] });
    for chain in [
        clique_chain().extend(Clique, 3),
        instant.extend(Clique, 2),
        migrated.extend(Ibft2, 2).extend(Qbft, 2),
        PoaChain::new(upgraded).extend(Ibft1, 1).extend(Qbft, 2),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let datadir = dir.path().join("data");
        let imported = chain.import(&datadir).unwrap();
        let root = chain.blocks.last().unwrap().header.state_root;
        assert_eq!(json!([imported["head"], imported["root"]]), json!([chain.head_hash(), root]));
        assert_eq!(exported_blocks(&datadir), chain.encode_blocks());
    }
}

#[test]
fn rewards_and_tips_follow_genesis_config_transitions() {
    let treasury = Address::repeat_byte(0x77);
    let transitions = json!([{ "block": 2, "miningbeneficiary": treasury }, { "block": 3, "blockreward": "0x9", "miningbeneficiary": "" }]);
    let config =
        json!({ "QBFT": { "blockReward": "5000" }, "transitions": { "qbft": transitions } });
    let mut chain = PoaChain::new(config);
    for (reward, beneficiary) in [(5000, None), (5000, Some(treasury)), (9, None)] {
        chain.reward = reward;
        chain.beneficiary = beneficiary;
        chain = chain.extend(Qbft, 1);
    }
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(chain.import(&dir.path().join("data")).unwrap()["head"], json!(chain.head_hash()));
}

#[test]
fn an_invalid_block_stops_the_import_with_its_cause() {
    fn flip_extra_data_bits(header: &mut Header, index: usize, bits: u8) {
        let mut extra = header.extra_data.to_vec();
        extra[index] ^= bits;
        header.extra_data = extra.into();
    }
    type HeaderMutation = fn(&mut Header);
    let rows: [(HeaderMutation, &str); 7] = [
        // A different `s` value recovers a different signer, which then receives the tips.
        (|header| flip_extra_data_bits(header, 90, 1), "state root"),
        (
            |header| flip_extra_data_bits(header, 96, 4),
            "the signature in the extra data is invalid",
        ),
        (|header| header.state_root = B256::ZERO, "state root"),
        (
            |header| header.extra_data = Bytes::new(),
            "does not have the layout that Clique requires",
        ),
        (|header| header.difficulty = U256::from(3), "difficulty 3 is not valid under Clique"),
        (|header| header.timestamp -= 1, "is not greater than the parent's"),
        (|header| header.timestamp *= 1_000_000_000, "is in nanoseconds"),
    ];
    let damaged = rows.map(|(damage, cause)| {
        let mut chain = clique_chain().extend(Clique, 3);
        damage(&mut chain.blocks[1].header);
        (chain, cause)
    });
    let mut private = clique_chain().extend(Clique, 1);
    private.push_block(Clique, 1);
    let dir = tempfile::tempdir().unwrap();
    for (chain, cause) in
        damaged.into_iter().chain([(private, "a private transaction of GoQuorum")])
    {
        let error = chain.import(&dir.path().join("data")).unwrap_err();
        assert!(error.contains("block 2 (") && error.contains(cause), "{cause}: {error}");
    }
}

#[test]
fn external_blocks_are_rejected_once_the_cluster_has_taken_over_block_production() {
    let dir = tempfile::tempdir().unwrap();
    let datadir = dir.path().join("data");
    let chain = clique_chain().extend(Clique, 2);
    chain.import(&datadir).unwrap();
    let refused = run_json_command(&datadir, &["take-over", "--at", &chain.hashes[1].to_string()]);
    assert!(refused.unwrap_err().contains("the last block of this directory is 2"));
    for _ in 0..2 {
        let report = run_json_command(&datadir, &["take-over"]).unwrap();
        assert_eq!(json!([report["number"], report["hash"]]), json!([2, chain.head_hash()]));
    }
    let error = chain.extend(Clique, 1).import(&datadir).unwrap_err();
    assert!(error.contains("block 3 (") && error.contains("has taken over the chain"), "{error}");
}

#[test]
fn state_dump_import_preserves_the_qbft_header_hash() {
    let dir = tempfile::tempdir().unwrap();
    let datadir = dir.path().join("data");
    let chain = PoaChain::new(json!({ "qbft": {} })).extend(Qbft, 1);
    let mut header = json!(chain.blocks[0].header);
    header["hash"] = json!(chain.head_hash());
    let header = write_beside_datadir(&datadir, "header", header.to_string().as_bytes());
    let dump = json!({ "accounts": chain.accounts }).to_string();
    let dump = write_beside_datadir(&datadir, "dump", dump.as_bytes());
    let genesis = chain.write_genesis(&datadir);
    let args = ["init", "--genesis", &genesis, "--state-dump", &dump, "--header", &header];
    assert_eq!(run_json_command(&datadir, &args).unwrap()["genesisHash"], json!(chain.head_hash()));
    // The stored genesis describes the chain that begins at the dump.
    let mut chain = chain.extend(Qbft, 2);
    chain.genesis =
        serde_json::from_slice(&std::fs::read(datadir.join("genesis.json")).unwrap()).unwrap();
    assert_eq!(chain.import(&datadir).unwrap()["head"], json!(chain.head_hash()));
}
