//! Tests execution witnesses on the public test chain that passes through every hardfork.

use super::serving_node::start_dev;
use crate::import::harness::{all_hardforks_chain, stderr_text};
use blockraft_api::ExecutionWitness;
use blockraft_execution::execute_block;
use blockraft_storage::Store;
use blockraft_upstream::ExecutionWitnessState;
use serde_json::json;

#[test]
fn blocks_of_every_hardfork_execute_statelessly_from_their_witnesses() {
    let dir = tempfile::tempdir().unwrap();
    let Some(chain) = all_hardforks_chain(dir.path()) else { return };
    let datadir = dir.path().join("data");
    let output = chain.import(&chain.rlp_path(), &datadir, &[]);
    assert!(output.status.success(), "{}", stderr_text(&output));
    let store = Store::open(&datadir).unwrap();
    let settings = store.settings();
    let blocks: Vec<_> =
        (1..=chain.block_count).map(|n| store.block(n).unwrap().unwrap()).collect();
    drop(store);

    let server = start_dev(&datadir, &[]);
    for block in blocks {
        let number = format!("{:#x}", block.number());
        let witness = server.call("debug_executionWitness", json!([number]));
        let by_hash = server.call("debug_executionWitnessByBlockHash", json!([block.hash()]));
        assert_eq!(by_hash, witness);
        let witness: ExecutionWitness = serde_json::from_value(witness).unwrap();
        let spec = settings.spec();
        let header = &block.header;
        let preimages = witness.state.iter().chain(&witness.codes);
        let state =
            ExecutionWitnessState::new(spec, preimages, &witness.headers, header.parent_hash)
                .unwrap();
        let withdrawals = block.withdrawals.as_ref().map_or(&[][..], |list| list.as_slice());
        let executed =
            execute_block(spec, &state, header, &block.transactions, &block.ommers, withdrawals);
        let root = state.state_root_after(&executed.unwrap().diff).unwrap();
        assert_eq!(root, block.header.state_root, "block {number}");
    }
    for (number, text) in
        [("0x0", "the genesis block has no execution witness"), ("0x1000", "block not found")]
    {
        let response = server.call_raw("debug_executionWitness", json!([number])).unwrap();
        assert_eq!(response["error"]["message"], text);
    }
}
