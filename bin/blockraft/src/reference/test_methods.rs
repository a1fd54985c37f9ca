//! Generates the reference page of the RPC methods that only development chains serve.

use super::cell;
use serde::Deserialize;
use std::{collections::BTreeSet, fmt::Write, fs, path::Path};

/// The RPC namespaces that contain only test methods.
const NAMESPACES: [&str; 5] = ["anvil_", "hardhat_", "evm_", "tenderly_", "testing_"];

#[derive(Deserialize)]
struct Document {
    group: Vec<Group>,
}

#[derive(Deserialize)]
struct Group {
    title: String,
    method: Vec<Method>,
}

#[derive(Deserialize)]
struct Method {
    names: Vec<String>,
    params: String,
    result: String,
    summary: String,
}

pub(super) fn page(source: &str) -> String {
    let introduction = "Only [development chains](../use/test-methods.md) have them. Parameters in brackets may be left out. \
        A number may be a JSON number,\nor decimal or hexadecimal text.";
    let mut text = super::page("Test methods", "`rpc-spec/test-methods.toml`", introduction);
    for Group { title, method } in toml::from_str::<Document>(source).unwrap().group {
        writeln!(
            text,
            "\n## {title}\n\n| method | parameters | result | meaning |\n|---|---|---|---|"
        )
        .unwrap();
        for Method { names, params, result, summary } in method {
            let [params, result, summary] = [params, result, summary].map(|text| cell(&text));
            writeln!(text, "| `{}` | {params} | {result} | {summary} |", names.join("`, `"))
                .unwrap();
        }
    }
    text
}

fn is_of_tests(name: &str) -> bool {
    NAMESPACES.iter().any(|namespace| name.starts_with(namespace))
}

#[test]
fn documented_dev_rpc_methods_match_the_implementation() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let source = fs::read_to_string(root.join("rpc-spec/test-methods.toml")).unwrap();
    let groups = toml::from_str::<Document>(&source).unwrap().group;
    let names = groups.into_iter().flat_map(|group| group.method).flat_map(|method| method.names);
    let documented: BTreeSet<String> = names.filter(|name| is_of_tests(name)).collect();
    let declared = blockraft_rpc::declared_methods().map(|method| method.name.to_owned());
    let registered: BTreeSet<String> = declared.filter(|name| is_of_tests(name)).collect();
    let mismatched: Vec<_> = documented.symmetric_difference(&registered).collect();
    assert!(mismatched.is_empty(), "documented or registered, and not both: {mismatched:?}");
}
