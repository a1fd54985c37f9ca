//! The public difficulty tests, when the fixtures are on this machine.

use crate::fixtures::read_json_files;
use alloy_consensus::Header;
use alloy_primitives::{B256, U256};
use blockraft_primitives::{ChainSpec, fixture_network_config};
use blockraft_validation::next_difficulty;
use serde_json::{Map, Value};

/// Checks the test cases of one file, and returns their number.
fn check_difficulty_file(file: &Map<String, Value>) -> usize {
    let tests = file.values().flat_map(|test| test.as_object().unwrap());
    let mut count = 0;
    for (hardfork, cases) in tests.filter(|(name, _)| *name != "_info") {
        let spec = ChainSpec::new(&fixture_network_config(hardfork, 1).unwrap()).unwrap();
        for (name, case) in cases.as_object().unwrap() {
            let number = |field: &str| -> U256 { case[field].as_str().unwrap().parse().unwrap() };
            let ommers = case.get("parentUncles").and_then(Value::as_str).unwrap_or("0x00");
            let empty = Header::default().ommers_hash;
            let has_ommers =
                !matches!(ommers, "0x00" | "0x0") && ommers.parse::<B256>().ok() != Some(empty);
            let parent = Header {
                number: number("currentBlockNumber").to::<u64>() - 1,
                timestamp: number("parentTimestamp").to(),
                difficulty: number("parentDifficulty"),
                ommers_hash: if has_ommers { B256::ZERO } else { empty },
                ..Default::default()
            };
            let got = next_difficulty(&spec, &parent, number("currentTimestamp").to());
            assert_eq!(got, number("currentDifficulty"), "{hardfork} {name}");
            count += 1;
        }
    }
    count
}

#[test]
fn ethereum_difficulty_tests_pass() {
    let files =
        read_json_files::<Map<String, Value>>("ethereum-tests.tar.zst", "*/DifficultyTests/*.json");
    let Some(files) = files else { return };
    let count: usize = files.map(|file| check_difficulty_file(&file)).sum();
    assert!(count > 15_000, "only {count} points were checked");
}
