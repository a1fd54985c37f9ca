//! Tests of the tools' deployment records, and of the names that they give.

use super::*;
use std::io;

const CREATION: B256 = B256::repeat_byte(0xcc);

/// Reads the first of the files, which are in one directory.
fn read(dir_name: &str, files: &[(&str, String)]) -> Vec<Result<ContractArtifact, ArtifactError>> {
    let read_sibling = |path: &str| {
        let file = files.iter().find(|(name, _)| *name == path);
        file.map(|(_, text)| text.clone()).ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))
    };
    let (name, text) = &files[0];
    ContractProjectFile { name, dir_name, text, read_sibling: &read_sibling }.contracts()
}

/// Returns hardhat-deploy's record of a contract, without a transaction.
fn record(name: &str, address: Address, code: &str, abi: &[Value]) -> Arc<ContractArtifact> {
    let json = json!({ "address": address, "abi": abi, "deployedBytecode": code });
    Arc::new(read("team", &[(&format!("{name}.json"), json.to_string())]).remove(0).unwrap())
}

fn name_of(artifacts: &[Arc<ContractArtifact>], contract: &DeployedContract) -> Option<String> {
    ContractCatalog::new(artifacts.to_vec()).identify(contract).name()
}

/// Returns the files in which each tool records `Usd` at the first address of chain 7.
fn files_of_each_tool() -> [Vec<(&'static str, String)>; 5] {
    let broadcast = json!({ "chain": 7, "commit": "secret", "transactions": [
        { "hash": CREATION, "transactionType": "CREATE2", "contractName": "Usd", "contractAddress": FIRST, "arguments": ["secret"] },
        { "hash": CREATION, "transactionType": "CALL", "contractName": "Called", "contractAddress": SECOND },
        { "hash": null, "transactionType": "CREATE", "contractName": "Unsent", "contractAddress": SECOND },
    ] });
    let compiled = json!({ "contractName": "Coin", "abi": [], "deployedBytecode": "0x6001", "sourceName": "secret" });
    let deployed = |key: &str, value: Value| {
        let mut json = compiled.clone();
        json["address"] = json!(FIRST);
        json[key] = value;
        ("Usd.json", json.to_string())
    };
    let journal = [
        json!({ "type": "DEPLOYMENT_INITIALIZE", "chainId": 7 }),
        json!({ "type": "TRANSACTION_SEND", "futureId": "M#Usd" }),
        json!({ "type": "TRANSACTION_CONFIRM", "futureId": "M#Usd", "hash": CREATION }),
    ];
    [
        vec![("run-latest.json", broadcast.to_string())],
        vec![("run.json", json!({ "deployments": [broadcast] }).to_string())],
        vec![deployed("transactionHash", json!(CREATION)), (".chainId", "7\r\n".into())],
        vec![
            deployed("transaction", json!({ "hash": CREATION })),
            (".chain", r#"{"chainId":"7"}"#.into()),
        ],
        vec![
            ("deployed_addresses.json", json!({ "M#Usd": FIRST, "M#Alias": FIRST }).to_string()),
            ("journal.jsonl", journal.map(|line| format!("\n{line}")).concat()),
            ("artifacts/M#Usd.json", compiled.to_string()),
        ],
    ]
}

#[test]
fn record_of_each_tool_names_only_its_address_and_creation() {
    for files in files_of_each_tool() {
        let records: Vec<_> = read("any", &files).into_iter().map(Result::unwrap).collect();
        let upload = json!(records);
        assert!(!upload.to_string().contains("secret") && upload[0]["code"].is_null(), "{upload}");
        let uploaded: Vec<ContractArtifact> = serde_json::from_value(upload).unwrap();
        let uploaded: Vec<_> = uploaded.into_iter().map(Arc::new).collect();

        for (address, chain_id, hash, expected) in [
            (FIRST, 7, CREATION, Some("Usd")),
            (SECOND, 7, CREATION, None),
            (FIRST, 8, CREATION, Some("Usd")),
            (FIRST, 8, B256::ZERO, None),
            (FIRST, 7, B256::ZERO, None),
        ] {
            let creation_hashes = [hash].into();
            let deployed =
                DeployedContract { chain_id, creation_hashes, ..contract(address, "6001") };
            assert_eq!(name_of(&uploaded, &deployed).as_deref(), expected, "{files:?}");
        }
    }
}

#[test]
fn damage_in_any_file_of_a_record_is_one_error() {
    for files in files_of_each_tool() {
        for index in 0..files.len() {
            let mut damaged = files.clone();
            damaged[index].1.push('{');
            assert!(matches!(read("any", &damaged)[..], [Err(_)]), "{damaged:?}");
        }
    }

    let addresses = json!({ "M#<b>": FIRST, "M#Good": SECOND }).to_string();
    let contracts = read("chain-8", &[("deployed_addresses.json", addresses)]);
    assert!(matches!(&contracts[..], [Err(_), Ok(good)] if good.is_of_another_chain(7)));
}

#[test]
fn hashes_that_forge_has_shuffled_follow_the_receipts() {
    let hash = B256::repeat_byte;
    let sent = |byte| json!({ "hash": hash(byte), "transactionType": "CREATE", "contractAddress": FIRST, "transaction": { "from": SECOND } });
    let receipt = |byte, block: &str, index: &str| json!({ "transactionHash": hash(byte), "from": SECOND, "blockNumber": block, "transactionIndex": index });
    let json = json!({
        "transactions": [sent(2), sent(3), sent(1)],
        "receipts": [receipt(3, "0x10", "0x0"), receipt(2, "0x9", "0x1"), receipt(1, "0x9", "0x0")],
    });
    let records = read("7", &[("run-1.json", json.to_string())]).into_iter();
    let hashes: Vec<_> =
        records.filter_map(|it| it.unwrap().deployment?.transaction_hash).collect();
    assert_eq!(hashes, [1, 2, 3].map(hash));
}

#[test]
fn record_without_a_transaction_is_checked_by_its_code_and_against_other_records() {
    let build = |byte| format!("63{}{}", hex::encode(with_selector("f()", &[])), metadata(byte));
    let code = build("01");
    let named = |name| record(name, FIRST, &code, &[]);
    let with_function = |name| record("Usd", FIRST, "", &[entry("function", name, &[])]);
    let compiled = artifact("Coin", &code, &[]);
    for (artifacts, expected) in [
        (vec![record("Dai", SECOND, &code, &[]), named("Usd")], Some("Usd")),
        (vec![record("Dai", SECOND, &code, &[]), compiled.clone()], Some("Coin")),
        (vec![compiled.clone(), named("Usd.e")], Some("Usd_e")),
        (vec![compiled, named("Dai"), named("Usd")], None),
        (vec![named("Usd_Proxy"), named("Usd")], Some("Usd")),
        (vec![record("Dai", FIRST, &build("02"), &[]), named("Usd")], Some("Usd")),
        (vec![with_function("f")], Some("Usd")),
        (vec![with_function("g")], None),
        (vec![record("Usd", FIRST, "", &[])], None),
    ] {
        let name = name_of(&artifacts, &contract(FIRST, &code));
        assert_eq!(name.as_deref(), expected, "{artifacts:?}");
    }
}

#[test]
fn proxy_without_a_record_is_named_by_its_implementation() {
    let code = format!("363d3d373d3d3d363d73{SECOND:x}5af43d82803e903d91602b57fd5bf3");
    let mut proxy = contract(FIRST, &code);
    proxy.implementation = proxy.clone_target().map(|target| Box::new(contract(target, "6001")));
    let compiled = artifact("Coin", "6001", &[]);
    for (artifacts, expected) in [
        (vec![artifact("Proxy", &code, &[])], "Proxy"),
        (vec![artifact("Proxy", &code, &[]), compiled.clone()], "Coin"),
        (vec![record("Dai", SECOND, "6001", &[]), compiled.clone()], "Coin"),
        (vec![record("Dai", SECOND, "6001", &[])], "Dai proxy"),
        (vec![record("Usd", FIRST, "6001", &[]), compiled], "Usd"),
    ] {
        assert_eq!(name_of(&artifacts, &proxy).as_deref(), Some(expected));
    }
}
