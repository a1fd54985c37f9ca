//! Tests following a Clique or QBFT chain.

use super::generator::PoaChain;
use crate::import::follow::assert_node_follows_chain;
use blockraft_primitives::PoaEngine::{Clique, Qbft};
use serde_json::json;
use std::fs;

#[test]
fn upstream_sync_preserves_clique_and_qbft_block_hashes() {
    for (config, engine) in
        [(json!({ "clique": { "period": 1 } }), Clique), (json!({ "qbft": {} }), Qbft)]
    {
        let chain = PoaChain::new(config).extend(engine, 3);
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("genesis.json"), chain.genesis.to_string()).unwrap();
        fs::write(dir.path().join("chain.rlp"), chain.encode_blocks()).unwrap();
        assert_node_follows_chain(dir.path());
    }
}
