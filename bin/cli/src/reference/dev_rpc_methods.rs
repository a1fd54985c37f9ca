//! Generates the reference page of the RPC methods that only development chains serve.

use super::table_cell;
use serde::Deserialize;
use std::{collections::BTreeSet, fmt::Write, fs, path::Path};

/// The RPC namespaces that contain only test methods, which control a development chain.
const TEST_METHOD_NAMESPACES: [&str; 5] = ["anvil_", "hardhat_", "evm_", "tenderly_", "testing_"];

#[derive(Deserialize)]
struct DevRpcMethodsSpec {
    group: Vec<DevRpcMethodGroup>,
}

#[derive(Deserialize)]
struct DevRpcMethodGroup {
    title: String,
    method: Vec<DevRpcMethodEntry>,
}

#[derive(Deserialize)]
struct DevRpcMethodEntry {
    names: Vec<String>,
    params: String,
    result: String,
    summary: String,
}

pub(super) fn test_methods_page(source: &str) -> String {
    let introduction = "Only [development chains](../use/test-methods.md) have them. Parameters in brackets may be left out. \
        A number may be a JSON number,\nor decimal or hexadecimal text.";
    let mut text = super::page_header("Test methods", "`rpc-spec/test-methods.toml`", introduction);
    for DevRpcMethodGroup { title, method } in
        toml::from_str::<DevRpcMethodsSpec>(source).unwrap().group
    {
        writeln!(
            text,
            "\n## {title}\n\n| method | parameters | result | meaning |\n|---|---|---|---|"
        )
        .unwrap();
        for DevRpcMethodEntry { names, params, result, summary } in method {
            let [params, result, summary] = [params, result, summary].map(|text| table_cell(&text));
            writeln!(text, "| `{}` | {params} | {result} | {summary} |", names.join("`, `"))
                .unwrap();
        }
    }
    text
}

fn is_test_method(name: &str) -> bool {
    TEST_METHOD_NAMESPACES.iter().any(|namespace| name.starts_with(namespace))
}

#[test]
fn documented_dev_rpc_methods_match_the_implementation() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let source = fs::read_to_string(root.join("rpc-spec/test-methods.toml")).unwrap();
    let groups = toml::from_str::<DevRpcMethodsSpec>(&source).unwrap().group;
    let names = groups.into_iter().flat_map(|group| group.method).flat_map(|method| method.names);
    let documented: BTreeSet<String> = names.filter(|name| is_test_method(name)).collect();
    let declared = blockraft_rpc_dev::declared_rpc_methods().map(|method| method.name.to_owned());
    let registered: BTreeSet<String> = declared.filter(|name| is_test_method(name)).collect();
    let mismatched: Vec<_> = documented.symmetric_difference(&registered).collect();
    assert!(mismatched.is_empty(), "documented or registered, and not both: {mismatched:?}");
}
