//! Tests of where loaded accounts are, and of what they cost.

use super::{start_chain, *};
use crate::test_node::TestNode;
use alloy_primitives::keccak256;
use blockraft_primitives::limits::ACCOUNT_EDIT_ENTRY_TARGET_BYTES;
use blockraft_test_support::{WAIT_TIMEOUT, eventually};
use std::process::Command;

/// Returns a state in which [`PAYEE`] has 3 wei, and two other accounts have code of this size.
fn state_with_code(height: u64, code_bytes: usize) -> Value {
    let mut state = json!({ "block": { "number": height, "timestamp": 1 } });
    state["accounts"][PAYEE] = json!({ "nonce": 0, "balance": "0x3", "code": "0x", "storage": {} });
    for byte in [1, 2] {
        let words = (0..code_bytes / 32).flat_map(|word| keccak256(word.to_be_bytes()).0);
        let code = hex::encode_prefixed([byte].into_iter().chain(words).collect::<Vec<_>>());
        state["accounts"][Address::repeat_byte(byte).to_string()] =
            json!({ "nonce": 1, "balance": "0x0", "code": code, "storage": { "0x1": "0x2" } });
    }
    state
}

fn latest_balance(chain: &TestNode) -> u64 {
    parse_quantity(&chain.rpc.call("eth_getBalance", json!([PAYEE, "latest"])))
}

#[test]
fn root_of_the_last_loaded_block_covers_the_accounts_and_never_changes() {
    for (height, code_bytes) in [(3, 32), (1, ACCOUNT_EDIT_ENTRY_TARGET_BYTES / 2)] {
        let dir = tempfile::tempdir().unwrap();
        let state = state_with_code(height, code_bytes);
        fs::write(dir.path().join("state.json"), state.to_string()).unwrap();
        let chain = start_chain(dir.path(), "anvil --state state.json");
        let loaded = chain.block("latest");
        let proof = chain.rpc.call("eth_getProof", json!([PAYEE, [], "latest"]));
        let root_node = hex::decode(proof["accountProof"][0].as_str().unwrap()).unwrap();
        assert_eq!(json!(keccak256(root_node)), loaded["stateRoot"]);
        assert_eq!(proof["balance"], "0x3");
        assert_eq!(chain.balances(), [Some(0)]);
        chain.rpc.call("anvil_setBalance", json!([PAYEE, "0x9"]));
        chain.stop();

        let chain = start_chain(dir.path(), "anvil --load-state state.json");
        assert_eq!(chain.block("latest"), loaded);
        assert_eq!(latest_balance(&chain), 9);
    }
}

#[test]
fn snapshots_share_loaded_accounts_and_unwinds_keep_them() {
    const CODE_BYTES: usize = 100_000;
    for height in [0, 1, 3] {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path();
        let backup_bytes = |name: &str| {
            run(folder, &format!("snapshot save {name} --datadir chain")).unwrap();
            fs::metadata(folder.join(name)).unwrap().len()
        };
        let chain = start_chain(folder, "dev --datadir chain");
        let before_load = chain.rpc.call("evm_snapshot", json!([]));
        chain.load(&state_with_code(height, CODE_BYTES));
        let bytes = backup_bytes("first");
        let snapshots = [(); 10].map(|()| chain.rpc.call("evm_snapshot", json!([])));
        assert!(backup_bytes("second") < bytes + CODE_BYTES as u64, "{height}");
        chain.stop();

        for line in ["dev --datadir chain", "devnet -b 0 --datadir copy --restore second"] {
            let chain = start_chain(folder, line);
            for (method, param, balance) in [
                ("anvil_rollback", &json!(1), 3),
                ("evm_revert", &snapshots[5], 3),
                ("evm_revert", &before_load, 0),
            ] {
                chain.pay();
                chain.rpc.call(method, json!([param]));
                assert_eq!(latest_balance(&chain), balance, "{height}, {line}: {method}");
            }
        }
    }
}

#[test]
fn edits_that_exceed_a_frame_never_enter_the_log_of_a_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let chain = start_chain(dir.path(), "devnet --nodes 2 -b 0 --datadir net");
    let head = || parse_quantity(&chain.block("latest")["number"]);
    let code = |byte: u8| format!("0x{}", format!("{byte:02x}").repeat(1 << 20));
    let set_code =
        |byte| chain.rpc.call("anvil_setCode", json!([Address::repeat_byte(byte), code(byte)]));
    let load_code = |byte, code: String| {
        let account = json!({ "nonce": 1, "balance": "0x0", "code": code, "storage": {} });
        chain.load(&json!({ "accounts": { Address::repeat_byte(byte).to_string(): account } }));
    };

    // These loads leave 58 MiB, because a repeated code counts once.
    for byte in 1..=57 {
        set_code(byte);
    }
    load_code(62, code(62));
    load_code(99, code(62));
    assert_eq!(head(), 0);

    let params = json!([Address::repeat_byte(63), code(63)]);
    let error = chain.rpc.try_call("anvil_setCode", params).unwrap_err();
    assert!(error.contains("call evm_mine"), "{error}");
    assert_eq!(chain.rpc.call("eth_getCode", json!([Address::repeat_byte(63), "latest"])), "0x");
    chain.rpc.call("anvil_setBalance", json!([PAYEE, "0x1"]));

    load_code(63, code(63));
    assert_eq!(head(), 1);
    set_code(64);
    chain.rpc.call("evm_mine", json!([]));
    for byte in [1, 62, 63, 64] {
        let stored = chain.rpc.call("eth_getCode", json!([Address::repeat_byte(byte), "0x2"]));
        assert!(stored == code(byte), "{byte}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_is_added_after_a_block_beyond_a_frame_catches_up() {
    let dir = tempfile::tempdir().unwrap();
    let chain = start_chain(dir.path(), "devnet --nodes 1 -b 0 --datadir net");
    let code = |byte: u8| format!("0x{}", format!("{byte:02x}").repeat(1 << 20));
    for byte in 1..=65 {
        chain.rpc.call("anvil_setCode", json!([Address::repeat_byte(byte), code(byte)]));
    }
    chain.rpc.call("evm_mine", json!([]));

    let port = reserve_ports(2);
    let [rpc, raft] = [port, port + 1].map(|port| format!("127.0.0.1:{port}"));
    let line = format!(
        "node --development --drain 0 --node-id 2 --datadir added --genesis net/node-1/genesis.json \
         --rpc-addr {rpc} --raft-addr {raft}"
    );
    let mut command = blockraft_command(&line.split(' ').collect::<Vec<_>>());
    let _member = NodeProcess::spawn_graceful(command.current_dir(&dir));
    run(dir.path(), &format!("member add 2={raft}/{rpc} --datadir net/node-1")).unwrap();
    chain.rpc.call("evm_mine", json!([]));

    let params = json!([Address::repeat_byte(65), "0x2"]);
    let stored = eventually("block 2 at the added member", 3 * WAIT_TIMEOUT, async || {
        RpcClient::localhost(port).try_call("eth_getCode", params.clone()).ok()
    })
    .await;
    assert!(stored == code(65));
}

#[test]
fn load_does_not_mine_the_pool_before_the_block_time() {
    let dir = tempfile::tempdir().unwrap();
    let chain = start_chain(dir.path(), "dev -b 3600");
    chain.rpc.call("evm_mine", json!([]));
    let from = &chain.rpc.call("eth_accounts", json!([]))[0];
    let hash = chain.rpc.call("eth_sendTransaction", json!([{ "from": from, "to": PAYEE }]));

    for height in [0, 5] {
        chain.load(&state_with_code(height, 1 << 16));
        assert!(!chain.has_receipt(&hash), "{height}");
    }
    chain.rpc.call("evm_mine", json!([]));
    assert!(chain.has_receipt(&hash));
}

#[test]
fn timed_blocks_continue_between_small_loads() {
    let dir = tempfile::tempdir().unwrap();
    let chain = start_chain(dir.path(), "dev -b 1");
    let state = state_with_code(0, 0);
    wait_until("two blocks", || {
        chain.load(&state);
        chain.load(&json!({ "accounts": state["accounts"] }));
        (parse_quantity(&chain.block("latest")["number"]) >= 2).then_some(())
    });
}

#[test]
fn interval_mining_pauses_during_a_load_without_blocks() {
    for has_head in [false, true] {
        // Each code takes a log entry of its own.
        let mut state = state_with_code(0, 0);
        let addresses = [1, 2].map(|byte| Address::repeat_byte(byte).to_string());
        for address in &addresses {
            state["accounts"][address]["code"] =
                json!(format!("0x{}", "00".repeat(ACCOUNT_EDIT_ENTRY_TARGET_BYTES)));
        }
        if !has_head {
            state["block"] = Value::Null;
        }

        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("state.json"), state.to_string()).unwrap();
        let gzip = Command::new("gzip").args(["-c", "state.json"]).current_dir(&dir).output();

        let chain = start_chain(dir.path(), "dev -b 0.01 --history full");
        let head = || parse_quantity(&chain.block("latest")["number"]);
        chain.rpc.call("anvil_loadState", json!([hex::encode_prefixed(gzip.unwrap().stdout)]));
        let loaded_at = head();
        for block in 0..=loaded_at {
            let [first, second] = addresses.each_ref().map(|address| {
                chain.rpc.call("eth_getTransactionCount", json!([address, format!("{block:#x}")]))
            });
            assert_eq!(first, second, "{has_head}: block {block}");
        }
        wait_until("an empty block", || (head() > loaded_at).then_some(()));
    }
}
