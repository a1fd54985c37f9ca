//! Starts a chain from a state dump: geth's `dump` in both its forms, or the lines of reth's
//! `init-state`.

use super::{ClusterGenesis, ClusterOptions, GenesisAllocation, GenesisError, parser};
use crate::text_encoding::decoding_text_reader;
use alloy_consensus::Header;
use alloy_genesis::{Genesis, GenesisAccount};
use alloy_primitives::{Address, B256, Bytes, U256, keccak256};
use serde::{
    Deserialize, Deserializer,
    de::{Error as _, MapAccess, Visitor},
};
use serde_json::value::RawValue;
use std::{
    collections::BTreeMap,
    fmt,
    io::{BufReader, Read},
};

/// A top-level JSON object of a state dump: one account, all accounts, or only the root. Roots and
/// hashes are computed, not read.
#[derive(Default, Deserialize)]
#[serde(default)]
struct StateDumpObject {
    address: Option<Address>,
    /// The keccak256 hash of the dumped account's address.
    key: Option<String>,
    balance: Option<StateDumpNumber>,
    nonce: Option<StateDumpNumber>,
    code: Option<Bytes>,
    storage: Option<StateDumpStorage>,
    accounts: Option<StateDumpAccounts>,
    /// The state dump, if it is wrapped in a JSON-RPC response.
    result: Option<Box<Self>>,
}

struct StateDumpNumber(U256);

/// A state dump's map of all accounts, packed as it is read.
struct StateDumpAccounts(GenesisAllocation);

struct StateDumpStorage(BTreeMap<B256, B256>);

impl ClusterGenesis {
    /// Returns a genesis with this chain config whose first block is `header`, and whose state
    /// comes from the dump.
    pub fn with_state_dump(
        self,
        header: &Header,
        mut dump: impl Read,
    ) -> Result<Self, GenesisError> {
        let accounts = read_state_dump(&mut dump)?;
        let mut genesis = Genesis {
            number: Some(header.number),
            timestamp: header.timestamp,
            gas_limit: header.gas_limit,
            ..self.genesis
        };
        // The total difficulty of the earlier blocks is not known, so it cannot tell that the chain
        // has merged.
        let config = &mut genesis.config;
        if header.difficulty.is_zero()
            && config.terminal_total_difficulty.is_some_and(|total| !total.is_zero())
        {
            config.merge_netsplit_block.get_or_insert(header.number);
        }
        let options =
            ClusterOptions { first_header: Some(alloy_rlp::encode(header).into()), ..self.options };
        config.extra_fields.insert_value("blockraft".to_owned(), options)?;
        Self::from_parts(genesis, accounts.state_root(), accounts)
    }
}

/// Decodes the header of a chain's first block, and verifies that it has `state_root`.
pub(super) fn decode_first_header(rlp: &[u8], state_root: B256) -> Result<Header, GenesisError> {
    let header: Header = alloy_rlp::decode_exact(rlp).map_err(GenesisError::InvalidFirstHeader)?;
    let number = header.number;
    let expected = header.state_root;
    if state_root == expected {
        Ok(header)
    } else {
        Err(GenesisError::StateRootMismatch { number, got: state_root, expected })
    }
}

/// Reads the accounts of a JSON state dump. It is not generic, so the parser is compiled and
/// optimised once, in this crate.
fn read_state_dump(dump: &mut dyn Read) -> Result<GenesisAllocation, GenesisError> {
    let text = BufReader::new(decoding_text_reader(dump).map_err(parser::genesis_error_from_io)?);
    let mut allocation = GenesisAllocation::default();
    let mut has_accounts = false;
    for object in serde_json::Deserializer::from_reader(text).into_iter::<StateDumpObject>() {
        let mut object = object.map_err(GenesisError::InvalidStateDump)?;
        if let Some(result) = object.result.take() {
            object = *result;
        }
        has_accounts |=
            object.accounts.is_some() || object.balance.is_some() || object.address.is_some();
        if let Some(StateDumpAccounts(accounts)) = object.accounts.take() {
            allocation = accounts;
        } else if object.balance.is_some() || object.address.is_some() {
            object.insert_into(&mut allocation).map_err(|problem| {
                GenesisError::InvalidStateDump(serde_json::Error::custom(problem))
            })?;
        }
    }
    let problem = "no accounts found: expected the output of `geth dump`, or the lines of reth's `init-state`";
    has_accounts
        .then_some(allocation)
        .ok_or_else(|| GenesisError::InvalidStateDump(serde_json::Error::custom(problem)))
}

impl StateDumpObject {
    fn insert_into(self, accounts: &mut GenesisAllocation) -> Result<(), &'static str> {
        // Before 1.12, geth omits the zero address although it has the preimage.
        let is_zero = || {
            self.key.as_deref().and_then(parser::parse_hex_word) == Some(keccak256(Address::ZERO))
        };
        let address = self.address.or_else(|| is_zero().then_some(Address::ZERO)).ok_or(
            "an account has no address: geth records addresses only with --cache.preimages",
        )?;
        let nonce = self.nonce.map(|StateDumpNumber(nonce)| nonce.try_into()).transpose();
        let account = GenesisAccount {
            nonce: nonce.map_err(|_| "an account nonce does not fit in 64 bits")?,
            balance: self.balance.map_or(U256::ZERO, |StateDumpNumber(balance)| balance),
            code: self.code,
            storage: self.storage.map(|StateDumpStorage(slots)| slots),
            ..GenesisAccount::default()
        };
        accounts.insert(address, account);
        Ok(())
    }
}

impl<'de> Deserialize<'de> for StateDumpNumber {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let raw = Box::<RawValue>::deserialize(deserializer)?;
        let invalid = |_| {
            D::Error::custom(format!("{} is not a number", parser::truncate_for_message(raw.get())))
        };
        parser::parse_number(&raw, String::new).map(Self).map_err(invalid)
    }
}

impl<'de> Deserialize<'de> for StateDumpAccounts {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(GenesisAllocation::default()))
    }
}

impl<'de> Visitor<'de> for StateDumpAccounts {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("accounts by address")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((address, mut object)) = map.next_entry::<String, StateDumpObject>()? {
            object.address = object.address.or_else(|| address.parse().ok());
            object.insert_into(&mut self.0).map_err(A::Error::custom)?;
        }
        Ok(self)
    }
}

impl<'de> Deserialize<'de> for StateDumpStorage {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(BTreeMap::new()))
    }
}

impl<'de> Visitor<'de> for StateDumpStorage {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("values by slot")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        let word = |text: &str| {
            parser::parse_hex_word(text).ok_or_else(|| {
                A::Error::custom(format!(
                    "{} is not a valid storage word",
                    parser::truncate_for_message(text)
                ))
            })
        };
        while let Some((slot, value)) = map.next_entry::<String, String>()? {
            self.0.insert(word(&slot)?, word(&value)?);
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACCOUNT_ADDRESS: &str = "0x00000000000000000000000000000000000000a1";
    const ACCOUNT_FIELDS: &str =
        r#""balance":"10","nonce":2,"root":"0x00","code":"0x60","storage":{"0x01":"2a"}"#;

    fn genesis_from_dump(dump: impl AsRef<[u8]>) -> Result<ClusterGenesis, GenesisError> {
        let file = format!(
            r#"{{"config":{{"chainId":1}},"gasLimit":1,"alloc":{{"{ACCOUNT_ADDRESS}":{{{ACCOUNT_FIELDS}}}}}}}"#
        );
        let rules = ClusterGenesis::from_file(file.as_bytes()).unwrap();
        let header = Header {
            number: 7,
            gas_used: 5,
            state_root: rules.header.state_root,
            ..Header::default()
        };
        let chain = rules.with_state_dump(&header, dump.as_ref())?;
        assert_eq!(chain.hash(), header.hash_slow());
        Ok(chain)
    }

    #[test]
    fn every_state_dump_format_yields_a_chain_starting_at_its_header() {
        let lines = format!(
            "{{\"root\":\"0x00\"}}\r\n{{{ACCOUNT_FIELDS},\"address\":\"{ACCOUNT_ADDRESS}\"}}\r\n"
        );
        let utf16 = format!("\u{feff}{lines}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        let whole =
            format!(r#"{{"root":"00","accounts":{{"{ACCOUNT_ADDRESS}":{{{ACCOUNT_FIELDS}}}}}}}"#);
        let in_hex = lines.replace(r#""10""#, r#""0xa""#).replace(":2,", r#":"0x2","#);
        let wrapped = format!(r#"{{"jsonrpc":"2.0","id":1,"result":{whole}}}"#);
        for dump in
            [lines, whole, wrapped, in_hex].map(String::into_bytes).into_iter().chain([utf16])
        {
            let chain = genesis_from_dump(dump).unwrap();
            let mut stored = Vec::new();
            chain.write_json(&mut stored).unwrap();
            assert_eq!(ClusterGenesis::from_file(&stored[..]).unwrap().hash(), chain.hash());
        }
    }

    #[test]
    fn state_dump_recognises_the_zero_address_by_its_hashed_key() {
        let root = |name: String| {
            read_state_dump(&mut format!("{{{ACCOUNT_FIELDS},{name}}}").as_bytes())
                .unwrap()
                .state_root()
        };
        let key = keccak256(Address::ZERO);
        assert_eq!(
            root(format!(r#""key":"{key}""#)),
            root(format!(r#""address":"{}""#, Address::ZERO))
        );
    }

    #[test]
    fn inconsistent_state_dump_is_rejected_with_the_cause() {
        for (dump, cause) in [
            (format!(r#"{{"balance":"10","address":"{ACCOUNT_ADDRESS}"}}"#), "have the state root"),
            (format!(r#"{{{ACCOUNT_FIELDS},"key":"0x00"}}"#), "has no address"),
            (
                format!(r#"{{"balance":"ten","address":"{ACCOUNT_ADDRESS}"}}"#),
                r#""ten" is not a number at line 1"#,
            ),
            (format!("{{}}\n{{{ACCOUNT_FIELDS}"), "at line 2"),
            (String::new(), "no accounts found"),
            (format!(r#"{{"{ACCOUNT_ADDRESS}":{{{ACCOUNT_FIELDS}}}}}"#), "no accounts found"),
        ] {
            let error = genesis_from_dump(dump).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
