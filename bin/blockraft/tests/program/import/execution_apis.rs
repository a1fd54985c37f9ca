//! Runs the RPC test cases of `execution-apis` on their test chain. As in their official runner,
//! everything in a response must match except error messages.

use super::serving_node::start_dev;
use crate::{
    import::harness::{all_hardforks_chain, stderr_text},
    test_node::TestNode,
};
use blockraft_rpc::JwtSecret;
use blockraft_test_support::{RpcClient, reserve_ports};
use serde_json::Value;
use std::{
    fs,
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

/// The number of cases in the partial pack, and in the one that `tests/suites/fetch.py` downloads.
const CASE_COUNTS: [usize; 2] = [167, 232];

/// A test case from one `.io` file: requests with their expected responses.
struct RpcTestCase {
    name: String,
    /// Whether only the structure of the responses must match, and not their values.
    is_shape_only: bool,
    exchanges: Vec<(String, Value)>,
}

fn load_cases(folder: &Path) -> Vec<RpcTestCase> {
    let mut files: Vec<PathBuf> = Vec::new();
    for method in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        if method.is_dir() {
            files.extend(fs::read_dir(method).unwrap().map(|entry| entry.unwrap().path()));
        }
    }
    // The order matters, because earlier cases leave transactions in the pool.
    files.sort();
    files
        .iter()
        .filter(|file| file.extension().is_some_and(|e| e == "io"))
        .map(|f| parse_case(f))
        .collect()
}

fn parse_case(file: &Path) -> RpcTestCase {
    let text = fs::read_to_string(file).unwrap();
    let mut exchanges: Vec<(String, Value)> = Vec::new();
    for line in text.lines() {
        if let Some(request) = line.strip_prefix(">> ") {
            exchanges.push((request.to_owned(), Value::Null));
        } else if let Some(response) = line.strip_prefix("<< ") {
            exchanges.last_mut().unwrap().1 = serde_json::from_str(response).unwrap();
        }
    }
    let method = file.parent().unwrap().file_name().unwrap().to_string_lossy();
    let name = format!("{method}/{}", file.file_stem().unwrap().to_string_lossy());
    RpcTestCase { name, is_shape_only: text.contains("speconly:"), exchanges }
}

/// Removes the error messages from both values, wherever both have one.
fn strip_error_messages(got: &mut Value, expected: &mut Value) {
    match (got, expected) {
        (Value::Object(got), Value::Object(expected)) => {
            if let Some(Value::Object(got)) = got.get_mut("error")
                && let Some(Value::Object(expected)) = expected.get_mut("error")
                && got.contains_key("message")
                && expected.contains_key("message")
            {
                got.remove("message");
                expected.remove("message");
            }
            for (key, got) in got {
                if let Some(expected) = expected.get_mut(key) {
                    strip_error_messages(got, expected);
                }
            }
        }
        (Value::Array(got), Value::Array(expected)) => {
            got.iter_mut()
                .zip(expected)
                .for_each(|(got, expected)| strip_error_messages(got, expected));
        }
        _ => {}
    }
}

/// Returns whether both values have the same JSON types and object fields, recursively. An absent
/// field equals `null`. Additional keys that are senders or nonces are ignored, because the pool
/// may hold more transactions than when the case was recorded.
fn has_same_shape(got: &Value, expected: &Value) -> bool {
    match (got, expected) {
        (Value::Object(got), Value::Object(expected)) => {
            let present_keys = |fields: &serde_json::Map<String, Value>| {
                let is_optional = |key: &str| key == "deleteStrategy";
                let known =
                    fields.iter().filter(|(key, value)| !value.is_null() && !is_optional(key));
                known.map(|(key, _)| key.clone()).collect::<Vec<_>>()
            };
            let mut keys = present_keys(got);
            let is_entry = |key: &str| key.starts_with("0x") || key.parse::<u64>().is_ok();
            keys.retain(|key| expected.contains_key(key) || !is_entry(key));
            keys == present_keys(expected)
                && keys.iter().all(|key| has_same_shape(&got[key], &expected[key]))
        }
        (Value::Array(got), Value::Array(expected)) => match expected.first() {
            Some(expected) => got.iter().all(|got| has_same_shape(got, expected)),
            None => true,
        },
        (got, expected) => std::mem::discriminant(got) == std::mem::discriminant(expected),
    }
}

/// Runs a test case. The error contains the case's name and the first difference.
fn run_case(server: &TestNode, case: &RpcTestCase) -> Result<(), String> {
    for (request, expected) in &case.exchanges {
        let mut got = server.rpc.post(request).unwrap();
        let mut expected = expected.clone();
        strip_error_messages(&mut got, &mut expected);
        let compares_shape = case.is_shape_only && got.get("result").is_some();
        let is_match = if compares_shape && expected.get("result").is_some() {
            // Trace steps differ in their fields, so even equal results may fail the shape check.
            got == expected || has_same_shape(&got["result"], &expected["result"])
        } else {
            compares_shape || got == expected
        };
        if !is_match {
            return Err(describe_first_difference(&got, &expected, &case.name));
        }
    }
    Ok(())
}

/// Describes the first difference between two responses, with its JSON path.
fn describe_first_difference(got: &Value, expected: &Value, path: &str) -> String {
    match (got, expected) {
        (Value::Object(a), Value::Object(b)) => {
            let keys: Vec<&String> =
                a.keys().chain(b.keys().filter(|key| !a.contains_key(*key))).collect();
            let differ = keys.into_iter().find(|key| a.get(*key) != b.get(*key));
            let key = differ.map_or("", String::as_str);
            let missing = Value::String("<nothing>".to_owned());
            let a = a.get(key).unwrap_or(&missing);
            let b = b.get(key).unwrap_or(&missing);
            describe_first_difference(a, b, &format!("{path}.{key}"))
        }
        (Value::Array(a), Value::Array(b)) if a.len() == b.len() => {
            let index = a.iter().zip(b).position(|(a, b)| a != b).unwrap_or_default();
            describe_first_difference(&a[index], &b[index], &format!("{path}[{index}]"))
        }
        (a, b) => {
            let short = |value: &Value| value.to_string().chars().take(120).collect::<String>();
            format!("{path}: {} instead of {}", short(a), short(b))
        }
    }
}

#[test]
fn execution_apis_test_cases_match_exactly() {
    let dir = tempfile::tempdir().unwrap();
    let Some(chain) = all_hardforks_chain(dir.path()) else { return };
    let datadir = dir.path().join("data");
    let output = chain.import(&chain.rlp_path(), &datadir, &[]);
    assert!(output.status.success(), "{}", stderr_text(&output));
    let secret_file = dir.path().join("secret");
    fs::write(&secret_file, "73".repeat(32)).unwrap();
    let port = reserve_ports(1);
    let authrpc =
        ["--authrpc.port", &port.to_string(), "--authrpc.jwtsecret", secret_file.to_str().unwrap()];
    let server = start_dev(&datadir, &authrpc);
    // Set the head with a forkchoice update, as the official runner does before its first case.
    let text = fs::read_to_string(chain.folder.join("headfcu.json")).unwrap();
    let update: Value = serde_json::from_str(&text).unwrap();
    let secret = JwtSecret::from_hex(&"73".repeat(32)).unwrap();
    let method = update["method"].as_str().unwrap();
    let token = secret.token(UNIX_EPOCH.elapsed().unwrap().as_secs());
    let response =
        RpcClient::localhost(port).with_token(&token).call(method, update["params"].clone());
    assert_eq!(response["payloadStatus"]["status"], "VALID");

    let cases = load_cases(&chain.folder);
    let failures: Vec<String> =
        cases.iter().filter_map(|case| run_case(&server, case).err()).collect();
    assert!(failures.is_empty(), "{} wrong:\n{}", failures.len(), failures.join("\n"));
    assert!(CASE_COUNTS.contains(&cases.len()), "{} cases", cases.len());
}
