//! The accounts whose private keys development tools and their manuals publish.

use crate::accounts::{DEV_DERIVATION_PATH, DEV_MNEMONIC, DevAccount, derive_accounts};
use alloy_primitives::{Address, B256, U256, address, keccak256};
use std::collections::BTreeSet;

/// The published phrases, each with the number of its accounts that are listed. Tools fund the
/// first 10 or 20.
const MNEMONICS: [(&str, u32); 5] = [
    (DEV_MNEMONIC, 1000),
    // Truffle and Ganache.
    ("candy maple cake sugar pudding cream honey rich smooth crumble sweet treat", 100),
    // `ganache --deterministic`.
    ("myth like bonus scare over problem client lizard pioneer submit female collect", 100),
    // The Ethereum package of Kurtosis.
    (
        "giant issue aisle success illegal bike spike question tent bar rely arctic volcano long \
         crawl hungry vocal artwork sniff fantasy very lucky have athlete",
        100,
    ),
    // BIP-39's phrase for an entropy of zero.
    (
        "abandon abandon abandon abandon abandon abandon abandon abandon abandon abandon abandon \
         about",
        100,
    ),
];

/// The accounts of keys that are published singly.
const SINGLE_ACCOUNTS: [Address; 13] = [
    // Besu's `dev.json` and its manual.
    address!("0xfe3b557e8fb62b89f4916b721be55ceb828dbd73"),
    address!("0x627306090abab3a6e1400e9345bc60c78a8bef57"),
    address!("0xf17f52151ebef6c7334fad080c5704d77216b732"),
    // The three members of the Quorum quickstart.
    address!("0x13a52aab892e1322e8b52506276363d4754c122e"),
    address!("0xe090a28b8a9d0a69ec259cb745036d5d1030e3ea"),
    address!("0x401bdfcd9221cd790e7cd66eece303ed4d4b53b1"),
    // geth's tests, and the two senders of Ethereum's execution tests.
    address!("0x71562b71999873db5b286df957af199ec94617f7"),
    address!("0xa94f5374fce5edbc8e2a8697c15331677e6ebf0b"),
    address!("0x8a0a19589531694250d570040a0c4b74576919b8"),
    // The development chains of OpenEthereum, Prysm, Arbitrum Nitro and Avalanche.
    address!("0x00a329c0648769a73afac7f9381e08fb43dbea72"),
    address!("0x123463a4b065722e99115d6c222f267d9cabb524"),
    address!("0x3f1eae7d46d88f08fc2f8ed27fcb2ab183eb2d0e"),
    address!("0x8db97c7cece249c2b98bdc0226cc4c2a57bf52fc"),
];

/// The highest of the listed keys that are small numbers. eth-tester funds the keys 1 to 10.
const SMALL_KEY_MAX: u64 = 100;
/// The number of further accounts in `genesis/stress-10k.json`.
const STRESS_ACCOUNT_COUNT: u64 = 10_000;

/// Returns the addresses of the published keys. Deriving them takes about a second.
pub(crate) fn published_addresses() -> anyhow::Result<BTreeSet<Address>> {
    let mut accounts = Vec::new();
    for (mnemonic, count) in MNEMONICS {
        accounts.extend(derive_accounts(mnemonic, DEV_DERIVATION_PATH, count)?);
    }
    for key in 1..=SMALL_KEY_MAX {
        accounts.push(DevAccount::from_key(B256::from(U256::from(key)))?);
    }
    for index in 0..STRESS_ACCOUNT_COUNT {
        let seed = [b"blockraft stress".as_slice(), &index.to_be_bytes()].concat();
        accounts.push(DevAccount::from_key(keccak256(seed))?);
    }
    Ok(accounts.iter().map(|account| account.address).chain(SINGLE_ACCOUNTS).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accounts_that_other_tools_print_are_published() {
        let published = published_addresses().unwrap();
        for (source, address) in [
            ("Besu", address!("0xfe3b557e8fb62b89f4916b721be55ceb828dbd73")),
            ("Truffle's third", address!("0xc5fdf4076b8f3a5357c5e395ab970b5b54098fef")),
            ("Ganache", address!("0x90f8bf6a479f320ead074411a4b0e7944ea8c9c1")),
            ("Kurtosis's first", address!("0x8943545177806ed17b9f23f0a21ee5948ecaa776")),
            ("Kurtosis's last", address!("0xaff0ca253b97e54440965855cec0a8a2e2399896")),
            ("BIP-39", address!("0x9858effd232b4033e47d90003d41ec34ecaeda94")),
            ("eth-tester", address!("0x7e5f4552091a69125d5dfcb7b8c2659029395bdf")),
        ] {
            assert!(published.contains(&address), "{source}");
        }
    }
}
