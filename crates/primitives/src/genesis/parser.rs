//! Parses genesis files as leniently as geth: keys are case-insensitive, and numbers may be JSON
//! numbers or strings, decimal or hexadecimal. Other clients' keys are ignored in accounts and kept
//! in `config`, where they are diagnosed later.

use super::{
    GenesisAllocation, GenesisError, NON_NUMERIC_OPTION_KEYS, NUMERIC_OPTION_KEYS, POA_RULES_KEY,
};
use crate::{
    chain_spec::{SCHEDULABLE_HARDFORK_KEYS, blob_hardfork_names},
    text_encoding::decoding_text_reader,
};
use alloy_genesis::{Genesis, GenesisAccount};
use alloy_primitives::{Address, B256, U256, hex};
use serde::{
    Deserialize, Deserializer,
    de::{DeserializeSeed, Error as _, IgnoredAny, MapAccess, Visitor},
};
use serde_json::{Value, value::RawValue};
use std::{
    borrow::Cow,
    collections::BTreeMap,
    io::{self, BufReader, Read},
};

const TOP_LEVEL_KEYS: &[&str] =
    &["config", "extraData", "gasUsed", "mixHash", "coinbase", "parentHash"];
const NUMERIC_TOP_LEVEL_KEYS: &[&str] = &[
    "nonce",
    "timestamp",
    "gasLimit",
    "difficulty",
    "number",
    "baseFeePerGas",
    "excessBlobGas",
    "blobGasUsed",
    "slotNumber",
];
const CONFIG_KEYS: &[&str] = &[
    "terminalTotalDifficultyPassed",
    "daoForkSupport",
    "ethash",
    "clique",
    "depositContractAddress",
    "blobSchedule",
    "blockraft",
];
const NUMERIC_CONFIG_KEYS: &[&str] =
    &["chainId", "daoForkBlock", "mergeNetsplitBlock", "bogotaTime", "terminalTotalDifficulty"];
const NUMERIC_BLOB_KEYS: &[&str] = &["target", "max", "baseFeeUpdateFraction"];
const ACCOUNT_KEYS: &[&str] = &["balance", "nonce", "code", "storage", "secretKey"];
const ADDRESS_DIGIT_COUNT: usize = 40;

/// Whether the genesis parser reads or skips the accounts in `alloc`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AllocParseMode {
    Read,
    Skip,
}

/// The content of a user's genesis file.
pub(super) struct UserGenesisFile {
    pub(super) genesis: Genesis,
    pub(super) accounts: GenesisAllocation,
    /// `config.clique`, of which alloy's type keeps only geth's keys.
    pub(super) clique: Option<Value>,
    /// The keys of `alloc` with fewer than 40 digits, and the addresses that they were read as.
    pub(super) short_addresses: Vec<(String, Address)>,
}

/// Reads a user's genesis file.
pub(super) fn parse_user_genesis(bytes: &mut dyn Read) -> Result<UserGenesisFile, GenesisError> {
    let file = GenesisFileVisitor::read(
        &mut decoding_text_reader(bytes).map_err(genesis_error_from_io)?,
        AllocParseMode::Read,
    )?;
    let mut top = serde_json::Map::new();
    let other_fields = file.other_fields.iter().map(|(key, raw)| (key.clone(), &**raw)).collect();
    for (key, raw) in
        normalize_key_case(other_fields, "", &[TOP_LEVEL_KEYS, NUMERIC_TOP_LEVEL_KEYS])?
    {
        match &*key {
            "config" => drop(top.insert(key.into_owned(), parse_config(raw)?)),
            _ => insert_normalized(&mut top, key, raw, "", &[NUMERIC_TOP_LEVEL_KEYS])?,
        }
    }
    for missing in ["config", "gasLimit"] {
        if !top.contains_key(missing) {
            return Err(GenesisError::MissingKey { key: missing });
        }
    }
    let clique = top["config"].get("clique").cloned();
    Ok(UserGenesisFile {
        genesis: serde_json::from_value(Value::Object(top))?,
        accounts: file.allocation,
        clique,
        short_addresses: file.short_addresses,
    })
}

/// Parses a genesis as it is stored in a data directory. Also returns whether it records the rules
/// of a proof-of-authority chain.
pub(super) fn parse_stored_genesis(
    text: &mut dyn Read,
    alloc_mode: AllocParseMode,
) -> Result<(Genesis, GenesisAllocation, bool), GenesisError> {
    let GenesisFileVisitor { other_fields, allocation, .. } = GenesisFileVisitor::read(
        &mut decoding_text_reader(text).map_err(genesis_error_from_io)?,
        alloc_mode,
    )?;
    let has_poa_rules = other_fields.iter().any(|(key, _)| key == POA_RULES_KEY);
    let other_fields = serde_json::to_string(&BTreeMap::from_iter(other_fields))?;
    Ok((serde_json::from_str(&other_fields)?, allocation, has_poa_rules))
}

pub(super) fn genesis_error_from_io(error: io::Error) -> GenesisError {
    error.downcast().map_or_else(GenesisError::Io, GenesisError::Text)
}

fn parse_config(raw: &RawValue) -> Result<Value, GenesisError> {
    let mut config = serde_json::Map::new();
    let hardfork_keys = SCHEDULABLE_HARDFORK_KEYS.as_slice();
    for (key, raw) in parse_object_fields(
        raw.get(),
        "config.",
        &[CONFIG_KEYS, NUMERIC_CONFIG_KEYS, hardfork_keys],
    )? {
        match &*key {
            "blockraft" => drop(config.insert(key.into_owned(), parse_blockraft_section(raw)?)),
            "clique" if raw.get() != "null" => {
                drop(config.insert(key.into_owned(), parse_clique_section(raw)?))
            }
            "blobSchedule" if raw.get() != "null" => {
                config.insert(key.into_owned(), parse_blob_schedule(raw)?);
            }
            _ => insert_normalized(
                &mut config,
                key,
                raw,
                "config.",
                &[NUMERIC_CONFIG_KEYS, hardfork_keys],
            )?,
        }
    }
    if !config.contains_key("chainId") {
        return Err(GenesisError::MissingKey { key: "config.chainId" });
    }
    Ok(Value::Object(config))
}

fn parse_blockraft_section(raw: &RawValue) -> Result<Value, GenesisError> {
    let mut options = serde_json::Map::new();
    let path = "config.blockraft.";
    for (key, raw) in
        parse_object_fields(raw.get(), path, &[NON_NUMERIC_OPTION_KEYS, NUMERIC_OPTION_KEYS])?
    {
        insert_normalized(&mut options, key, raw, path, &[NUMERIC_OPTION_KEYS])?;
    }
    Ok(Value::Object(options))
}

/// Reads `config.clique`. geth's keys become numbers; other spellings stay as they are, because the
/// cluster id never covered them.
fn parse_clique_section(raw: &RawValue) -> Result<Value, GenesisError> {
    let mut section = serde_json::Map::new();
    let path = "config.clique.";
    for (key, raw) in parse_object_fields(raw.get(), path, &[])? {
        if raw.get() != "null" {
            insert_normalized(&mut section, key, raw, path, &[&["period", "epoch"]])?;
        }
    }
    Ok(Value::Object(section))
}

fn parse_blob_schedule(raw: &RawValue) -> Result<Value, GenesisError> {
    let mut schedule = serde_json::Map::new();
    let hardforks = parse_object_fields(
        raw.get(),
        "config.blobSchedule.",
        &[&Vec::from_iter(blob_hardfork_names())],
    )?;
    for (hardfork, raw) in hardforks.into_iter().filter(|(_, raw)| raw.get() != "null") {
        let mut limits = serde_json::Map::new();
        let path = format!("config.blobSchedule.{hardfork}.");
        for (key, raw) in parse_object_fields(raw.get(), &path, &[NUMERIC_BLOB_KEYS])? {
            insert_normalized(&mut limits, key, raw, &path, &[NUMERIC_BLOB_KEYS])?;
        }
        schedule.insert(hardfork.into_owned(), Value::Object(limits));
    }
    Ok(Value::Object(schedule))
}

/// Inserts a value from a genesis file into the JSON `object`. Numbers are normalised to the form
/// that the target types parse: a JSON number where it fits. For a known key, `null` is treated as
/// absent.
fn insert_normalized(
    object: &mut serde_json::Map<String, Value>,
    key: Cow<'static, str>,
    raw: &RawValue,
    path: &str,
    numeric_keys: &[&[&str]],
) -> Result<(), GenesisError> {
    if raw.get() == "null" && matches!(key, Cow::Borrowed(_)) {
        return Ok(());
    }
    let value = if numeric_keys.iter().any(|list| list.contains(&&*key)) {
        let number = parse_number(raw, || format!("{path}{key}"))?;
        match u64::try_from(number) {
            // alloy's type for the top-level fields accepts only strings.
            Ok(small) if !path.is_empty() => Value::from(small),
            _ => Value::from(format!("{number:#x}")),
        }
    } else {
        serde_json::from_str(raw.get())?
    };
    object.insert(key.into_owned(), value);
    Ok(())
}

/// A serde visitor for the outermost object of a genesis file. Accounts are packed as they are
/// read, so that the file is never in memory as a whole.
struct GenesisFileVisitor {
    alloc_mode: AllocParseMode,
    allocation: GenesisAllocation,
    short_addresses: Vec<(String, Address)>,
    /// All top-level fields of the genesis file except `alloc`.
    other_fields: Vec<(String, Box<RawValue>)>,
    /// The typed error that stopped parsing. It is kept here because serde's errors carry only
    /// text.
    parse_error: Option<GenesisError>,
}

impl GenesisFileVisitor {
    // Not generic, so the parser is compiled and optimised once, in this crate.
    fn read(text: &mut dyn Read, alloc_mode: AllocParseMode) -> Result<Self, GenesisError> {
        let mut top = Self {
            alloc_mode,
            allocation: GenesisAllocation::default(),
            short_addresses: Vec::new(),
            other_fields: Vec::new(),
            parse_error: None,
        };
        let mut json = serde_json::Deserializer::from_reader(BufReader::new(text));
        match json.deserialize_map(&mut top).and_then(|()| json.end()) {
            Ok(()) => Ok(top),
            Err(error) if error.is_io() => Err(genesis_error_from_io(error.into())),
            Err(error) => Err(top.parse_error.unwrap_or(GenesisError::Json(error))),
        }
    }
}

impl<'de> Visitor<'de> for &mut GenesisFileVisitor {
    type Value = ();

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let mut spelling = None;
        while let Some(key) = map.next_key::<String>()? {
            if !key.eq_ignore_ascii_case("alloc") {
                self.other_fields.push((key, map.next_value()?));
            } else if self.alloc_mode == AllocParseMode::Skip {
                map.next_value::<IgnoredAny>()?;
            } else {
                let allocation = map.next_value_seed(GenesisAllocVisitor {
                    parse_error: &mut self.parse_error,
                    short_addresses: &mut self.short_addresses,
                })?;
                if let Some(first) = spelling.replace(key.clone())
                    && first != key
                    && allocation != self.allocation
                {
                    self.parse_error = Some(GenesisError::DuplicateKey { first, second: key });
                    return Err(A::Error::custom("the genesis file has more than one `alloc` key"));
                }
                self.allocation = allocation;
            }
        }
        Ok(())
    }
}

/// A serde visitor that reads a genesis file's `alloc`, one account at a time.
struct GenesisAllocVisitor<'a> {
    /// Receives the error of an account that cannot be parsed.
    parse_error: &'a mut Option<GenesisError>,
    short_addresses: &'a mut Vec<(String, Address)>,
}

impl<'de> DeserializeSeed<'de> for GenesisAllocVisitor<'_> {
    type Value = GenesisAllocation;

    fn deserialize<D: Deserializer<'de>>(
        self,
        deserializer: D,
    ) -> Result<GenesisAllocation, D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for GenesisAllocVisitor<'_> {
    type Value = GenesisAllocation;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<GenesisAllocation, A::Error> {
        let mut accounts = GenesisAllocation::default();
        while let Some((key, raw)) = map.next_entry::<String, Box<RawValue>>()? {
            let (address, account) = parse_account(&key, &raw).map_err(|error| {
                *self.parse_error = Some(error);
                A::Error::custom("invalid account in `alloc`")
            })?;
            accounts.insert(address, account);
            if strip_0x(&key).len() < ADDRESS_DIGIT_COUNT {
                self.short_addresses.push((key, address));
            }
        }
        Ok(accounts)
    }
}

fn parse_account(address: &str, raw: &RawValue) -> Result<(Address, GenesisAccount), GenesisError> {
    let path = format!("alloc.{address}.");
    let invalid = |key: &str, raw: &RawValue| GenesisError::InvalidValue {
        key: format!("{path}{key}"),
        got: truncate_for_message(raw.get()),
    };
    let digits = strip_0x(address);
    let parsed = hex::decode_to_array(format!("0x{digits:0>ADDRESS_DIGIT_COUNT$}"))
        .ok()
        .filter(|_| !digits.is_empty())
        .map(Address::new)
        .ok_or_else(|| GenesisError::InvalidAddress { got: truncate_for_message(address) })?;
    let mut account = GenesisAccount::default();
    for (key, raw) in parse_object_fields(raw.get(), &path, &[ACCOUNT_KEYS])? {
        let key_path = || format!("{path}{key}");
        match &*key {
            _ if raw.get() == "null" => {}
            "balance" => account.balance = parse_number(raw, key_path)?,
            "nonce" => {
                let nonce = u64::try_from(parse_number(raw, key_path)?);
                account.nonce = Some(nonce.map_err(|_| invalid(&key, raw))?);
            }
            "code" => {
                let code = serde_json::from_str(raw.get());
                account.code = Some(code.map_err(|_| invalid(&key, raw))?);
            }
            "storage" => {
                let slots: BTreeMap<String, String> =
                    serde_json::from_str(raw.get()).map_err(|_| invalid(&key, raw))?;
                let slots = slots
                    .iter()
                    .map(|(slot, value)| Some((parse_hex_word(slot)?, parse_hex_word(value)?)));
                let slots: Option<_> = slots.collect();
                account.storage = Some(slots.ok_or_else(|| invalid(&key, raw))?);
            }
            // Ignore `secretKey` and other programs' extra keys, which do not affect the chain.
            _ => {}
        }
    }
    Ok((parsed, account))
}

/// Parses up to 32 bytes of hexadecimal, with or without `0x`.
pub(super) fn parse_hex_word(text: &str) -> Option<B256> {
    let digits = strip_0x(text);
    let word = U256::from_str_radix(digits, 16).ok()?;
    (digits.len() <= 64 && digits.bytes().all(|byte| byte.is_ascii_hexdigit())).then(|| word.into())
}

fn strip_0x(text: &str) -> &str {
    text.strip_prefix("0x").or_else(|| text.strip_prefix("0X")).unwrap_or(text)
}

/// Parses a JSON number, or a string in decimal or with a `0x` prefix.
pub(super) fn parse_number(raw: &RawValue, key: impl Fn() -> String) -> Result<U256, GenesisError> {
    let invalid =
        || GenesisError::InvalidValue { key: key(), got: truncate_for_message(raw.get()) };
    let text: String = match raw.get().as_bytes().first() {
        Some(b'"') => serde_json::from_str(raw.get())?,
        _ => raw.get().to_owned(),
    };
    let digits = strip_0x(&text);
    let radix = if digits.len() < text.len() { 16 } else { 10 };
    if text.is_empty() {
        return Ok(U256::ZERO);
    }
    if digits.is_empty() || !digits.chars().all(|digit| digit.is_digit(radix)) {
        return Err(invalid());
    }
    U256::from_str_radix(digits, u64::from(radix)).map_err(|_| invalid())
}

pub(super) fn truncate_for_message(text: &str) -> String {
    const CHARS_MAX: usize = 60;
    match text.char_indices().nth(CHARS_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

/// Parses the fields of a JSON object in order. Keys that match one in `known` case-insensitively
/// get its spelling; the others keep theirs.
fn parse_object_fields<'a>(
    text: &'a str,
    path: &str,
    known: &[&[&'static str]],
) -> Result<Vec<(Cow<'static, str>, &'a RawValue)>, GenesisError> {
    let RawJsonFields(fields) = serde_json::from_str(text)?;
    normalize_key_case(fields, path, known)
}

fn normalize_key_case<'a>(
    fields: Vec<(String, &'a RawValue)>,
    path: &str,
    known: &[&[&'static str]],
) -> Result<Vec<(Cow<'static, str>, &'a RawValue)>, GenesisError> {
    let mut values = BTreeMap::<&str, (String, &str)>::new();
    let mut normalized = Vec::with_capacity(fields.len());
    for (spelling, raw) in fields {
        let is_same_key = |name: &&&'static str| name.eq_ignore_ascii_case(&spelling);
        let Some(&name) = known.iter().copied().flatten().find(is_same_key) else {
            normalized.push((Cow::Owned(spelling), raw));
            continue;
        };
        normalized.push((Cow::Borrowed(name), raw));
        let previous = values.insert(name, (spelling.clone(), raw.get()));
        let differs =
            |(previous, value): &(String, &str)| *previous != spelling && *value != raw.get();
        if let Some((previous, _)) = previous.filter(differs) {
            let first = format!("{path}{previous}");
            let second = format!("{path}{spelling}");
            return Err(GenesisError::DuplicateKey { first, second });
        }
    }
    Ok(normalized)
}

/// The unparsed fields of a JSON object in their original order, including duplicates.
struct RawJsonFields<'a>(Vec<(String, &'a RawValue)>);

impl<'de> Deserialize<'de> for RawJsonFields<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct RawJsonFieldsVisitor;
        impl<'de> Visitor<'de> for RawJsonFieldsVisitor {
            type Value = RawJsonFields<'de>;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
                let mut fields = Vec::new();
                while let Some(field) = map.next_entry()? {
                    fields.push(field);
                }
                Ok(RawJsonFields(fields))
            }
        }
        deserializer.deserialize_map(RawJsonFieldsVisitor)
    }
}
