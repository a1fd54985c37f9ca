//! Tests of deployment records whose blocks were loaded without their states.

use super::{start_chain, *};

/// Creates a factory, which creates a contract at each call.
const FACTORY_INIT_CODE: &str = "0x6f6460016000f36000526005601b6000f060005260106010f3";

#[test]
fn call_to_a_contract_does_not_count_as_its_creation() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path();
    let source = start_chain(folder, "anvil --dump-state state.json");
    let from: Address =
        serde_json::from_value(source.rpc.call("eth_accounts", json!([]))[0].take()).unwrap();
    let factory = from.create(0);
    let product = factory.create(1);
    fs::create_dir(folder.join("records")).unwrap();
    fs::write(folder.join("records/.chainId"), "31337").unwrap();
    for (name, address, tx) in [
        ("Factory", factory, json!({ "from": from, "data": FACTORY_INIT_CODE })),
        ("Product", product, json!({ "from": from, "to": factory, "gas": "0x30000" })),
        ("Called", product, json!({ "from": from, "to": product })),
        ("PaidAtHead", product, json!({ "from": from, "to": product, "value": "0x1" })),
    ] {
        let hash = source.rpc.call("eth_sendTransaction", json!([tx]));
        wait_until("a receipt", || source.has_receipt(&hash).then_some(()));
        let record = json!({ "address": address, "abi": [], "transactionHash": hash });
        fs::write(folder.join(format!("records/{name}.json")), record.to_string()).unwrap();
    }
    source.stop();
    let text = fs::read_to_string(folder.join("state.json")).unwrap();
    fs::write(folder.join("state.json"), text.replace("\"blockraft_", "\"unknown_")).unwrap();

    let loaded = start_chain(folder, "dev --load-state state.json");
    let fork = start_chain(folder, &format!("dev --fork-url http://127.0.0.1:{}", loaded.port));
    for chain in [&loaded, &fork] {
        let upload = format!("artifacts records --rpc http://127.0.0.1:{}", chain.port);
        let output = run(folder, &upload).unwrap();
        assert!(output.contains("(4 with an address, 4 recorded with a chain id"), "{output}");

        let book = chain.rpc.call("blockraft_addressBook", json!([]));
        let contracts = book["contracts"].as_array().unwrap().iter();
        let names: Vec<_> = contracts.map(|contract| contract["name"].clone()).collect();
        assert_eq!(names, ["Factory", "Product"]);
    }
}
