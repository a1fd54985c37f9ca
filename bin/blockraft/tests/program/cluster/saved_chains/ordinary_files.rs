//! Tests of state files as other tools write them.

use super::{start_chain, *};
use blockraft_test_support::test_suite_archives::read_json;

/// Each file has legacy transactions: with both parities, without a chain id, and impersonated.
#[test]
fn files_of_anvil_1_4_and_1_5_keep_their_legacy_transactions() {
    let dir = tempfile::tempdir().unwrap();
    let files = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../testdata/anvil");
    for name in ["anvil-1.4.4.json", "anvil-1.5.1.json"] {
        let state = read_json(&files.join(name));
        let chain = start_chain(dir.path(), "anvil");
        chain.load(&state);
        for index in 0..6 {
            let hash = &state["transactions"][index]["info"]["transaction_hash"];
            assert!(chain.has_receipt(hash), "{name}: {hash}");
        }
    }
}

#[test]
fn only_loaded_blocks_may_go_back_in_time() {
    let dir = tempfile::tempdir().unwrap();
    let (hashes, _) = write_anvil_state(dir.path());
    let mut state = read_json(&dir.path().join("state.json"));
    state["blocks"][2]["header"]["timestamp"] = json!("0x66000000");
    let chain = start_chain(dir.path(), "dev --datadir chain --timestamp now");
    chain.load(&state);
    chain.assert_loaded(&hashes);

    chain.rpc.try_call("evm_setNextBlockTimestamp", json!([1_600_000_000])).unwrap_err();
    chain.pay();
    let time = |tag| parse_quantity(&chain.block(tag)["timestamp"]);
    assert!(time("latest") >= time("0x0"));
}

#[test]
fn gas_limit_of_the_flag_holds_from_the_first_new_block() {
    let dir = tempfile::tempdir().unwrap();
    write_anvil_state(dir.path());
    for (command, limit) in [("anvil", 10_000_000), ("dev --datadir chain", 100_000_000)] {
        let line = format!("{command} --load-state state.json --gas-limit {limit}");
        let chain = start_chain(dir.path(), &line);
        for _ in 0..2 {
            assert_eq!(parse_quantity(&chain.block("pending")["gasLimit"]), limit);
            chain.pay();
            assert_eq!(parse_quantity(&chain.block("0x4")["gasLimit"]), limit);
            chain.rpc.call("anvil_rollback", json!([1]));
        }
    }
}

#[test]
fn warning_names_the_base_of_a_forks_file() {
    let dir = tempfile::tempdir().unwrap();
    let (hashes, _) = write_anvil_state(dir.path());
    let file = dir.path().join("state.json");
    let mut state = read_json(&file);
    state["blocks"].as_array_mut().unwrap().drain(..2);
    state["transactions"].as_array_mut().unwrap().remove(0);
    fs::write(file, state.to_string()).unwrap();
    let upstream = start_chain(dir.path(), "anvil");
    upstream.rpc.call("anvil_mine", json!([5]));

    let fork = format!("dev --load-state state.json -f http://127.0.0.1:{}", upstream.port);
    let warnings = start_chain(dir.path(), &format!("{fork} --datadir latest")).process.stderr();
    assert!(warnings.contains("--fork-block-number 1"), "{warnings}");
    assert!(!warnings.contains("--load-state"), "{warnings}");

    let chain = start_chain(dir.path(), &format!("{fork} --datadir base --fork-block-number 1"));
    assert_eq!(hashes.map(|hash| chain.has_receipt(&hash)), [false, true, true]);
    assert_eq!(chain.balances(), [Some(0), Some(0), None, Some(3)]);
}

#[test]
fn file_of_allocations_is_referred_to_a_genesis() {
    let dir = tempfile::tempdir().unwrap();
    let accounts =
        json!({ PAYEE: { "nonce": "0x1", "balance": "0x1", "code": "0x", "storage": {} } });
    for file in [json!({ "alloc": accounts }), json!({ "accounts": accounts }), accounts] {
        fs::write(dir.path().join("allocs.json"), file.to_string()).unwrap();
        let error = run(dir.path(), "dev --port 0 --load-state allocs.json").unwrap_err();
        assert!(error.contains("--genesis"), "{error}");
    }
}
