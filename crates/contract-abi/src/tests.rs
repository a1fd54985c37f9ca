//! Tests of reading artifacts, recognising contracts, and decoding.

mod deployments;

use super::{
    deployed_contract::DeployedContract, entry::AbiEntry, well_known::WELL_KNOWN_ENTRIES, *,
};
use alloy_primitives::{Address, B256, Bytes, Selector, U256, hex, keccak256};
use serde_json::{Value, json};
use std::{collections::BTreeSet, sync::Arc};

const FIRST: Address = Address::repeat_byte(0x11);
const SECOND: Address = Address::repeat_byte(0x22);

/// Returns an ABI entry for parameters such as `address indexed to`.
fn entry(kind: &str, name: &str, inputs: &[&str]) -> Value {
    let input = |text: &&str| {
        let words: Vec<_> = text.split(' ').collect();
        json!({ "type": words[0], "indexed": words.len() == 3, "name": words[words.len() - 1] })
    };
    json!({ "type": kind, "name": name, "inputs": inputs.iter().map(input).collect::<Vec<_>>() })
}

fn artifact(name: &str, code: &str, abi: &[Value]) -> Arc<ContractArtifact> {
    let json = json!({ "abi": abi, "deployedBytecode": { "object": code, "linkReferences": {} } });
    let file_name = format!("{name}.0.8.30.json");
    Arc::new(ContractArtifact::from_json(&file_name, &json.to_string()).unwrap().unwrap())
}

/// Returns a contract of chain 7.
fn contract(address: Address, code: &str) -> DeployedContract {
    DeployedContract { chain_id: 7, address, code: code.parse().unwrap(), ..Default::default() }
}

/// Returns solc's metadata, with a hash of the sources that repeats one byte.
fn metadata(byte: &str) -> String {
    format!("a16469706673{}002a", byte.repeat(36))
}

/// Returns the names of these deployments, and of all selectors.
fn names_of(artifacts: &[Arc<ContractArtifact>], deployed: &[(Address, &str)]) -> ContractNames {
    let entries = artifacts.iter().flat_map(|artifact| &artifact.abi);
    let selectors: BTreeSet<_> =
        entries.map(|it| Selector::from_slice(&it.selector()[..4])).collect();
    let contracts: Vec<_> =
        deployed.iter().map(|(address, code)| contract(*address, code)).collect();
    ContractCatalog::new(artifacts.to_vec()).names(&contracts, &selectors)
}

fn words(values: &[u64]) -> Vec<u8> {
    values.iter().flat_map(|value| U256::from(*value).to_be_bytes::<32>()).collect()
}

fn with_selector(signature: &str, values: &[u64]) -> Vec<u8> {
    [&keccak256(signature)[..4], &words(values)].concat()
}

fn topics(signature: &str, values: &[u64]) -> Vec<B256> {
    let indexed = values.iter().map(|value| B256::from(U256::from(*value)));
    [keccak256(signature)].into_iter().chain(indexed).collect()
}

#[test]
fn well_known_signatures_have_the_selectors_that_the_page_lists() {
    let list = include_str!("../../rpc/ui/names.js");
    let listed = list.lines().filter_map(|line| hex::decode(line.split_once(' ')?.0).ok());
    let listed: Vec<_> = listed.filter(|selector| selector.len() == 4).collect();
    let computed: Vec<_> = WELL_KNOWN_ENTRIES.iter().map(|it| it.selector[..4].to_vec()).collect();
    assert!(listed.len() > 150);
    assert_eq!(computed, listed);
}

#[test]
fn contract_is_recognised_by_its_metadata_or_else_by_its_code() {
    let code = |immutable: &str, library: &str, end: &str| {
        format!("7f{}73{library}{end}", immutable.repeat(32))
    };
    let vyper_metadata = "a165767970657283000307000b";
    let (unlinked, linked) = (format!("__${}$__", "a".repeat(34)), "12".repeat(20));
    let artifacts = [
        artifact("Vault", &code("00", &unlinked, &format!("00{}", metadata("01"))), &[]),
        artifact("Bare", &code("00", &unlinked, "5b5b"), &[]),
        artifact("Left", &format!("6001{}", metadata("02")), &[]),
        artifact("Right", &format!("6001{}", metadata("03")), &[]),
        artifact("Constant", &code("07", &linked, "5b00"), &[]),
        artifact("Twin", &format!("6002{}", metadata("04")), &[]),
        artifact("OtherTwin", &format!("6002{}", metadata("04")), &[]),
        artifact("Vyper", &"5b".repeat(40), &[]),
        artifact("OldVyper", &format!("{}{vyper_metadata}", "5f".repeat(40)), &[]),
    ];
    for (deployed, expected) in [
        (code("ff", &linked, &format!("00{}", metadata("01"))), Some("Vault")),
        (code("ff", &linked, &format!("00{}", metadata("09"))), Some("Vault")),
        (code("ff", &linked, "5b5b"), Some("Bare")),
        (code("ff", &linked, "5b5f"), None),
        (format!("6001{}", metadata("03")), Some("Right")),
        (format!("6001{}", metadata("09")), None),
        (code("07", &linked, "5b00"), Some("Constant")),
        (code("08", &linked, "5b00"), None),
        ("00".to_owned(), None),
        (format!("6002{}", metadata("04")), None),
        ("5b".repeat(40) + &"ee".repeat(64), Some("Vyper")),
        ("5b".repeat(40) + &"ee".repeat(63), None),
        ("5a".repeat(40) + &"ee".repeat(64), None),
        ("5f".repeat(40) + vyper_metadata + &"ee".repeat(32), Some("OldVyper")),
    ] {
        let names = names_of(&artifacts, &[(FIRST, &deployed)]);
        assert_eq!(names.contracts.get(&FIRST).map(String::as_str), expected, "{deployed}");
    }
}

#[test]
fn artifacts_of_each_tool_are_read_without_their_paths() {
    let abi = json!([
        entry("function", "f", &["uint256 a"]),
        entry("function", "ofLibrary", &["Set.Values a"]),
        entry("function", "huge", &["uint256[9999999999][] a"]),
        entry("constructor", "", &[]),
    ]);
    let expected = artifact("A", "0x6001", &[entry("function", "f", &["uint256 a"])]);
    for (file_name, json) in [
        (
            "B.json",
            json!({ "contractName": "A", "sourceName": "src/A.sol", "abi": abi, "deployedBytecode": "0x6001" }),
        ),
        ("A.json", json!({ "abi": abi, "evm": { "deployedBytecode": { "object": "6001" } } })),
    ] {
        let read = ContractArtifact::from_json(file_name, &json.to_string()).unwrap();
        assert_eq!(read.as_ref(), Some(&*expected));
    }
    let bare = ContractArtifact::from_json("A.abi.json", &abi.to_string()).unwrap().unwrap();
    assert_eq!(bare.abi, expected.abi);
    assert_eq!(ContractArtifact::from_json("a.json", r#"{"id":"1"}"#).unwrap(), None);
}

#[test]
fn library_functions_are_decoded_also_after_an_upload() {
    let side = json!({ "name": "side", "type": "Book.Side", "internalType": "enum Book.Side" });
    let token = json!({ "name": "token", "type": "Coin[]", "internalType": "contract Coin[]" });
    let order =
        json!({ "type": "tuple", "internalType": "struct Book.Order", "components": [side] });
    let abi = json!([{ "name": "f", "inputs": [order, token] }]);
    let listed = "f(Book.Order,Coin[])";
    let unlisted = "add(Book.Data storage,Book.Side[2])";
    let foundry = json!({ "abi": abi, "methodIdentifiers": { listed: "", unlisted: "" } });
    let code = format!("63{}", hex::encode(with_selector(listed, &[])));
    let hardhat = json!({ "abi": abi, "deployedBytecode": code });
    let no_library = json!({ "abi": abi });
    for (json, signature, expected) in [
        (&foundry, listed, "f((side: 1), token: [])"),
        (&foundry, unlisted, "add(slot: 1, [64, 0])"),
        (&hardhat, listed, "f((side: 1), token: [])"),
        (&no_library, "f((uint8),address[])", "f((side: 1), token: [])"),
    ] {
        let read = ContractArtifact::from_json("Book.json", &json.to_string()).unwrap().unwrap();
        let uploaded: ContractArtifact = serde_json::from_value(json!(read)).unwrap();
        assert_eq!(uploaded, read);
        let input = with_selector(signature, &[1, 64, 0]);
        let text = names_of(&[Arc::new(uploaded)], &[]).format_call(FIRST, &input);
        assert_eq!(text, format!("{FIRST}.{expected}"));
    }
}

#[test]
fn name_with_markup_control_characters_or_great_length_is_refused_briefly() {
    for name in ["<img src=x>", "a\u{1b}[2J", "a\u{202e}", "Token(0x11)", &"a".repeat(1 << 20)] {
        let component =
            json!({ "type": "tuple", "components": [{ "type": "bool", "name": name }] });
        for json in [
            json!({ "contractName": name, "abi": [] }),
            json!({ "abi": [{ "type": "error", "name": name }] }),
            json!({ "abi": [{ "name": "f", "outputs": [component] }] }),
        ] {
            let error = ContractArtifact::from_json("A.json", &json.to_string()).unwrap_err();
            let text = error.to_string();
            assert!(matches!(error, ArtifactError::InvalidName { .. }), "{text}");
            assert!(text.len() < 200 && text.is_ascii() && !text.contains('\u{1b}'), "{text}");
        }
    }
}

#[test]
fn only_the_canonical_encoding_is_decoded() {
    for (inputs, data, expected) in [
        (&["uint8 a", "bool b"][..], &[255, 1][..], Some("f(a: 255, b: true)")),
        (&["uint8 a"], &[256], None),
        (&["bool a"], &[2], None),
        (&["int8 a"], &[127], Some("f(a: 127)")),
        (&["int8 a"], &[128], None),
        (&["bytes4 a"], &[1], None),
        (&["uint256 a"], &[1, 2], None),
        (&["uint256 a"], &[], None),
        (&[], &[], Some("f()")),
        (&["uint8[] a", "string b"], &[64, 128, 1, 7, 0], Some(r#"f(a: [7], b: "")"#)),
        (&["uint8[2][] a"], &[32, 1, 3, 4], Some("f(a: [[3, 4]])")),
        (&["bytes a", "bytes b"], &[64, 64, 0], None),
        (&["bytes a"], &[32, 1, 1], None),
        (&["bytes[] a"], &[32, u64::MAX], None),
    ] {
        let abi: AbiEntry = serde_json::from_value(entry("function", "f", inputs)).unwrap();
        assert_eq!(abi.format_inputs(&words(data), false).as_deref(), expected, "{inputs:?}");
    }
}

#[test]
fn event_with_several_layouts_is_decoded_only_if_one_is_certain() {
    let left = entry("event", "Moved", &["uint256 indexed a", "uint256 b"]);
    let right = entry("event", "Moved", &["uint256 a", "uint256 indexed b"]);
    let artifacts = [artifact("Left", "6001", &[left]), artifact("Right", "6002", &[right])];
    for (deployed, expected) in [
        (&[(FIRST, "6001"), (SECOND, "6002")][..], "Moved(a: 1, b: 2)"),
        (&[(FIRST, "6002"), (SECOND, "6001")], "Moved(a: 2, b: 1)"),
        // The first contract is a proxy of the second.
        (&[(SECOND, "6002")], "Moved(a: 2, b: 1)"),
        (&[], "topics [0x"),
    ] {
        let topics = topics("Moved(uint256,uint256)", &[1]);
        let text = names_of(&artifacts, deployed).format_event(FIRST, &topics, &words(&[2]));
        assert!(text.starts_with(expected), "{text}");
    }

    let transfer = |indexed: &[u64], data: &[u64]| {
        let topics = topics("Transfer(address,address,uint256)", indexed);
        ContractNames::default().format_event(FIRST, &topics, &words(data))
    };
    assert!(transfer(&[1, 2], &[3]).ends_with("02, value: 3)"));
    assert!(transfer(&[1, 2, 3], &[]).ends_with("02, tokenId: 3)"));
    assert!(transfer(&[1, 2, 3], &[4]).starts_with("topics"));
}

#[test]
fn call_tree_names_a_custom_error_behind_a_proxy() {
    let abi = [
        entry("function", "pay", &["uint256 amount"]),
        entry("event", "Tried", &["string indexed note"]),
        entry("error", "TooMuch", &["uint256 wanted", "uint256 limit"]),
    ];
    let names = names_of(&[artifact("Vault", "6001", &abi)], &[(SECOND, "6001")]);
    let frame = |kind: &str, to: Address, calls: Value, logs: Value| {
        let input = Bytes::from(with_selector("pay(uint256)", &[9]));
        let output = Bytes::from(with_selector("TooMuch(uint256,uint256)", &[9, 5]));
        json!({
            "type": kind, "from": FIRST, "to": to, "gas": "0x9", "gasUsed": "0x7", "input": input,
            "output": output, "error": "execution reverted", "calls": calls, "logs": logs,
        })
    };
    let log = json!([{ "address": FIRST, "topics": topics("Tried(string)", &[0]), "data": "0x" }]);
    let inner = frame("DELEGATECALL", SECOND, json!([]), log);
    let trace = frame("CALL", FIRST, json!([inner]), json!([]));
    let trace: CallTrace = serde_json::from_value(trace).unwrap();

    let failure = "execution reverted: TooMuch(wanted: 9, limit: 5)";
    let expected = [
        format!("[7] {FIRST}.pay(amount: 9)"),
        format!("├─ [7] Vault({SECOND}).pay(amount: 9) [delegatecall]"),
        format!("│  ├─ emit Tried(note: hash {})", B256::ZERO),
        format!("│  └─ ← {failure}"),
        format!("└─ ← {failure}"),
    ];
    assert_eq!(trace.format_tree(&names), expected);
    assert_eq!(trace.format_failure(&names).as_deref(), Some(failure));
    let query = trace.name_query();
    assert_eq!((query.addresses.len(), query.selectors.len()), (2, 3));
}
