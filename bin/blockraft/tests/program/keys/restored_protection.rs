//! A restore goes back in the chain, and keeps the present keys and allowlists.

use super::{
    defaults::start,
    harness::{OTHER_MACHINE, add_key, call, key_command},
};
use crate::cluster::harness::run_on_datadir;
use blockraft_test_support::RpcClient;
use serde_json::{Value, json};
use std::fs;

const PROTECTION: [&str; 2] = ["snapshot", "protection"];

#[test]
fn restore_takes_the_protection_of_a_running_or_a_killed_member() {
    let dir = tempfile::tempdir().unwrap();
    let chain = dir.path().join("chain");
    let [backup, file] = ["chain.snap", "protection.json"].map(|name| dir.path().join(name));
    let [backup, file] = [&backup, &file].map(|path| path.to_str().unwrap());
    let (mut process, url) = start(dir.path(), "dev -p PORT --datadir chain");
    let client = RpcClient::new(&url);
    let accounts = client.call("eth_accounts", json!([]));

    let leaked = add_key(&chain, "leaked --allow all");
    client.call("evm_setAutomine", json!([false]));
    for from in [&accounts[0], &accounts[1]] {
        client.call("eth_sendTransaction", json!([{ "from": from, "to": from }]));
    }
    run_on_datadir(&chain, &["snapshot", "save", backup]).unwrap();

    key_command(&chain, "revoke leaked").unwrap();
    let shop = add_key(&chain, "shop --allow read");
    key_command(&chain, "public --allow none").unwrap();
    let senders = dir.path().join("senders.txt");
    fs::write(&senders, accounts[1].as_str().unwrap()).unwrap();
    let lists = ["--senders-file", senders.to_str().unwrap(), "--deployers", "none"];
    run_on_datadir(&chain, &[&["settings", "set"][..], &lists].concat()).unwrap();

    // The last change is only in the log, unless the member happens to write its state.
    process.stop("KILL");
    let stopped = run_on_datadir(&chain, &PROTECTION).unwrap();
    let (_process, _) = start(dir.path(), "dev -p PORT --datadir chain");
    let running = run_on_datadir(&chain, &PROTECTION).unwrap();
    assert_eq!([&stopped["isCurrent"], &running["isCurrent"]], [false, true]);
    assert_eq!(stopped["keyTable"], running["keyTable"]);
    assert_eq!(stopped["allowlists"], running["allowlists"]);
    assert!(!running.to_string().contains(&shop));

    let restored = dir.path().join("restored");
    let restore = |protection: &Value| {
        fs::write(file, protection.to_string()).unwrap();
        let member = "1=127.0.0.1:1/127.0.0.1:2";
        let line = ["snapshot", "restore", backup, "--member", member, "--protection", file];
        run_on_datadir(&restored, &line)
    };
    let mut foreign = stopped.clone();
    foreign["genesisHash"] = json!(format!("0x{}", "11".repeat(32)));
    assert!(restore(&foreign).unwrap_err().contains("another chain"));
    assert!(restore(&json!({ "keys": [] })).unwrap_err().contains("is not the output of"));
    assert_eq!(restore(&stopped).unwrap()["keys"], json!(["shop"]));

    let node = "node --raft-addr 127.0.0.1:RAFT --rpc-addr 127.0.0.1:PORT --datadir restored";
    let (_restored, url) = start(dir.path(), node);
    for (secret, status) in [(leaked.as_str(), 401), (&shop, 200), ("", 401)] {
        assert_eq!(call(&format!("{url}/{secret}"), OTHER_MACHINE, "eth_chainId").status, status);
    }
    assert_eq!(
        run_on_datadir(&restored, &PROTECTION).unwrap()["allowlists"],
        running["allowlists"]
    );
    assert_eq!(RpcClient::new(&url).call("txpool_status", json!([]))["pending"], "0x1");
}
