//! Runs the public TrieTests (ethereum/tests) on the reference trie, and those with 32-byte keys
//! also on the arena trie.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "helpers of tests may stop a test")]

use crate::reference_trie::reference_root;
use alloy_primitives::{B256, Bytes, hex, keccak256};
use blockraft_test_support::test_suite_archives;
use blockraft_trie::RawValueTrie;
use serde_json::Value;
use std::collections::BTreeMap;

fn bytes(value: &Value) -> Vec<u8> {
    match value.as_str() {
        None => Vec::new(),
        Some(text) if text.starts_with("0x") => hex::decode(text).unwrap(),
        Some(text) => text.as_bytes().to_vec(),
    }
}

/// Returns a test's writes in order. An empty value removes its key.
fn writes(test: &Value) -> Vec<(Vec<u8>, Vec<u8>)> {
    match &test["in"] {
        Value::Array(pairs) => pairs.iter().map(|p| (bytes(&p[0]), bytes(&p[1]))).collect(),
        Value::Object(pairs) => pairs
            .iter()
            .map(|(key, value)| (bytes(&Value::String(key.clone())), bytes(value)))
            .collect(),
        other => panic!("unknown form of writes: {other}"),
    }
}

/// Applies the writes to an arena trie, computing the root after every `every` writes.
fn arena_root(writes: &[(Vec<u8>, Vec<u8>)], every: usize) -> B256 {
    let mut trie = RawValueTrie::default();
    for (index, (key, value)) in writes.iter().enumerate() {
        trie.set(B256::from_slice(key), Bytes::copy_from_slice(value));
        if index % every == 0 {
            trie.root();
        }
    }
    trie.root()
}

#[test]
fn ethereum_trie_tests_produce_the_expected_roots() {
    let is_test = |name: &str| name.contains("/TrieTests/") && name.ends_with(".json");
    let Some(files) = test_suite_archives::stream_suite_files("ethereum-tests.tar.zst", is_test)
    else {
        return;
    };
    let files: Vec<_> = files.collect();
    assert!(!files.is_empty(), "the pack has TrieTests");
    let mut by_definition = 0;
    let mut through_arena = 0;
    for (name, content) in files {
        let tests: BTreeMap<String, Value> = serde_json::from_slice(&content).unwrap();
        for (test_name, test) in tests {
            // trietestnextprev asks for neighbours of keys, which a state trie does not offer.
            let Some(root) = test["root"].as_str() else { continue };
            let root: B256 = root.parse().unwrap();
            let mut writes = writes(&test);
            if name.to_lowercase().contains("secure") {
                for (key, _) in &mut writes {
                    *key = keccak256(&key).to_vec();
                }
            }
            let values: BTreeMap<Vec<u8>, Vec<u8>> = writes.iter().cloned().collect();
            assert_eq!(reference_root(&values), root, "{name} {test_name} by definition");
            by_definition += 1;
            if writes.iter().all(|(key, _)| key.len() == 32) {
                assert_eq!(arena_root(&writes, 1), root, "{name} {test_name}, root each time");
                assert_eq!(arena_root(&writes, usize::MAX), root, "{name} {test_name}");
                through_arena += 1;
            }
        }
    }
    println!("{by_definition} roots by definition, {through_arena} of them through the arena");
    assert!(through_arena >= 14, "secure tests and those of 32-byte keys: {through_arena}");
}
