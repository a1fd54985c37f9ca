//! Tests following a Clique or QBFT chain.

use super::generator::Chain;
use crate::import::follow::assert_is_followed;
use blockraft_primitives::SignerEngine::{Clique, Qbft};
use serde_json::json;
use std::fs;

#[test]
fn upstream_sync_preserves_clique_and_qbft_block_hashes() {
    for (config, engine) in
        [(json!({ "clique": { "period": 1 } }), Clique), (json!({ "qbft": {} }), Qbft)]
    {
        let chain = Chain::new(config).extend(engine, 3);
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("genesis.json"), chain.genesis.to_string()).unwrap();
        fs::write(dir.path().join("chain.rlp"), chain.rlp()).unwrap();
        assert_is_followed(dir.path());
    }
}
