//! Tests that a cluster's folder founds no development chain, and keeps its secrets.

use super::{Workplace, init_line};
use alloy_primitives::{address, keccak256};
use alloy_signer_local::PrivateKeySigner;
use serde_json::{Value, json};
use std::{
    fs::{self, Permissions},
    os::unix::fs::{MetadataExt, PermissionsExt},
};

#[test]
fn development_genesis_founds_a_cluster_only_with_the_flag() {
    let derived = address!("0x8626f6940E2eb28930eFb4CeF49B2d1F2C9C1199");
    let besu = address!("0xfe3b557e8fb62b89f4916b721be55ceb828dbd73");
    let seed = [b"blockraft stress".as_slice(), &9999_u64.to_be_bytes()].concat();
    let stress = PrivateKeySigner::from_bytes(&keccak256(seed)).unwrap().address();
    let balance = json!({ "balance": "0x1" });
    for (parent, key, value, cause) in [
        ("/config/blockraft", "development".to_owned(), json!(true), "blockraft.development`"),
        ("/config/blockraft", "feeRecipient".to_owned(), json!(derived), "pays fees to"),
        ("/config/blockraft", "senders".to_owned(), json!([derived]), "has an allowlist with"),
        ("/alloc", derived.to_string(), balance.clone(), "the genesis funds"),
        ("/alloc", besu.to_string(), balance.clone(), "the genesis funds"),
        ("/alloc", stress.to_string(), balance, "the genesis funds"),
    ] {
        let place = Workplace::new();
        let mut genesis: Value = serde_json::from_str(&place.read("genesis.json")).unwrap();
        genesis.pointer_mut(parent).unwrap()[key] = value;
        fs::write(place.path("genesis.json"), genesis.to_string()).unwrap();

        place.refuse(&init_line(""), cause);
        place.succeed(&init_line("--development"));
        assert_eq!(place.changes_of(&init_line("")), [""; 0], "{cause}");
    }
}

#[test]
fn settings_are_private_and_no_difference_shows_their_values() {
    let place = Workplace::with_cluster();
    place.succeed("cluster add --dir prod --balancer lb=192.0.2.9");
    let mode = |name: &str| place.path(name).metadata().unwrap().mode() & 0o777;
    let edits = [
        ("prod/node1/node.toml", "admin-key = \"SECRET\"\n#test-key = 'SECRET'\n"),
        ("prod/node1/forward.env", "BLOCKRAFT_KEY=SECRET\n"),
        ("prod/lb/haproxy.cfg", "  stats auth admin:SECRET\n"),
    ];
    for (name, edit) in edits {
        assert_eq!(mode(name), 0o600, "{name}");
        place.append(name, edit);
        fs::set_permissions(place.path(name), Permissions::from_mode(0o644)).unwrap();
    }

    let renewal = place.succeed("cluster renew --dir prod");
    let (_, refusal) = place.run("cluster remove --dir prod node3");
    assert!(renewal.contains("cluster.toml: admin-key"), "{renewal}");
    assert!(refusal.contains("edited:    line "), "{refusal}");
    for text in [renewal, refusal] {
        assert!(!text.contains("SECRET"), "{text}");
    }
    for (name, _) in edits {
        assert_eq!(mode(name), 0o600, "{name}");
    }
}
