//! Tests that the OpenRPC document matches the served methods.

use crate::fixture::start_node;
use serde_json::{Value, json};

#[tokio::test]
async fn registered_rpc_methods_match_the_specification() {
    let node = start_node().await;
    let document = node.client.call("rpc.discover", json!([])).await;
    let text = include_str!("../../../../rpc-spec/openrpc.json");
    assert_eq!(document, serde_json::from_str::<Value>(text).unwrap());
    let methods = document["methods"].as_array().unwrap().iter();
    let documented: Vec<&str> = methods.map(|method| method["name"].as_str().unwrap()).collect();
    let registered: Vec<&str> = node.server.method_names().iter().copied().collect();
    // Both lists are sorted, so equality also checks the document's order and rules out duplicates.
    assert_eq!(documented, registered);
}

#[test]
fn every_documented_method_is_in_the_spec_generator_source() {
    let source = include_str!("../../../../rpc-spec/blockraft.yaml");
    let document: Value =
        serde_json::from_str(include_str!("../../../../rpc-spec/openrpc.json")).unwrap();
    for method in document["methods"].as_array().unwrap() {
        let name = method["name"].as_str().unwrap();
        assert!(source.contains(&format!(" {name}\n")), "build.py would drop {name}");
    }
}
