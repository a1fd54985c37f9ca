//! The cache of upstream values, with their encodings for the disk cache, memory and the Raft log.

use alloy_primitives::{
    Address, B256, Bytes, KECCAK256_EMPTY, U256, keccak256,
    map::{B256Map, HashMap},
};
use alloy_rlp::{Decodable, Encodable, RlpDecodable, RlpEncodable};
use blockraft_primitives::{Account, BaseValue, StateError};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use std::fmt;

/// Identifies an account, storage slot or block hash to read from the upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Key {
    /// An account with its code.
    Account(Address),
    /// A storage slot.
    Slot(Address, U256),
    /// The hash of a block before the origin.
    BlockHash(u64),
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Account(address) => write!(f, "account {address}"),
            Self::Slot(address, slot) => write!(f, "slot {slot:#x} of {address}"),
            Self::BlockHash(number) => write!(f, "the hash of block {number}"),
        }
    }
}

/// An immutable value returned by the upstream.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Record {
    /// An account's address, nonce, balance and code.
    Account(Address, u64, U256, Bytes),
    /// A storage slot's account address, index and value.
    Slot(Address, U256, U256),
    /// A block's number and hash.
    BlockHash(u64, B256),
    /// A JSON-RPC call's method and parameters, and its result.
    Response(String, Box<RawValue>),
}

/// A callback that reads a key's encoded value from the applied Raft log.
pub type LoggedValues = Box<dyn Fn(&B256) -> Result<Option<Bytes>, StateError> + Send + Sync>;

/// The first byte of an encoded key. Values are logged and copied in the order of their keys, so an
/// account never lacks its code.
#[derive(Clone, Copy)]
enum Kind {
    Code = 0,
    Account = 1,
    Slot = 2,
    BlockHash = 3,
    Response = 4,
}

impl Kind {
    fn key(self, name: impl AsRef<[u8]>) -> B256 {
        let mut key = keccak256(name);
        key[0] = self as u8;
        key
    }
}

impl Key {
    fn encode(&self) -> B256 {
        match self {
            Self::Account(address) => Kind::Account.key(address),
            Self::Slot(address, slot) => {
                Kind::Slot.key(address.concat_const::<32, 52>((*slot).into()))
            }
            Self::BlockHash(number) => Kind::BlockHash.key(number.to_be_bytes()),
        }
    }
}

/// Returns the marker that identifies the origin block of a log entry's values. It is encoded as a
/// response, which every release can store.
pub(crate) fn origin_tag(hash: B256) -> BaseValue {
    let bytes = alloy_rlp::encode(format!("\"{hash}\"")).into();
    BaseValue { key: Kind::Response.key("origin"), bytes }
}

#[derive(RlpEncodable, RlpDecodable)]
struct EncodedAccount {
    nonce: u64,
    balance: U256,
    code_hash: B256,
}

/// The known upstream values, RLP-encoded.
pub(crate) struct Values {
    /// The values in memory: all of them, or on a persistent fork those that are not yet in the
    /// log.
    memory: B256Map<Bytes>,
    logged: Option<LoggedValues>,
    /// The name prefix of calls that fetch the origin block. Clients request that block first, so
    /// it is persisted like state.
    origin_call: String,
    /// The results of other calls.
    responses: HashMap<String, Box<RawValue>>,
    pub(crate) response_bytes: usize,
}

impl Values {
    pub(crate) fn new(origin_number: u64, logged: Option<LoggedValues>) -> Self {
        Self {
            memory: B256Map::default(),
            logged,
            origin_call: format!("eth_getBlockByNumber[\"{origin_number:#x}\""),
            responses: HashMap::default(),
            response_bytes: 0,
        }
    }

    /// Adds a record, without overwriting a known value.
    pub(crate) fn insert(&mut self, record: Record) {
        match record {
            Record::Account(address, nonce, balance, code) => {
                let code_hash = if code.is_empty() { KECCAK256_EMPTY } else { keccak256(&code) };
                self.put(Kind::Code.key(code_hash), &code);
                self.put(
                    Key::Account(address).encode(),
                    &EncodedAccount { nonce, balance, code_hash },
                );
            }
            Record::Slot(address, slot, value) => {
                self.put(Key::Slot(address, slot).encode(), &value)
            }
            Record::BlockHash(number, hash) => self.put(Key::BlockHash(number).encode(), &hash),
            Record::Response(call, result) if self.is_for_origin(&call) => {
                self.put(Kind::Response.key(call), &result.get());
            }
            Record::Response(call, result) => {
                self.response_bytes += call.len() + result.get().len();
                self.responses.insert(call, result);
            }
        }
    }

    /// Adds values that [`Self::in_memory`] returned.
    pub(crate) fn extend(&mut self, values: Vec<BaseValue>) {
        self.memory.extend(values.into_iter().map(|value| (value.key, value.bytes)));
    }

    /// Adds values read from a file, in key order, without overwriting known ones. Fails with the
    /// key of the first unreadable value.
    pub(crate) fn restore(&mut self, values: Vec<BaseValue>) -> Result<(), B256> {
        for BaseValue { key, bytes } in values {
            if !self.is_readable(key, &bytes) {
                return Err(key);
            }
            if !matches!(self.bytes(key), Ok(Some(_))) {
                self.memory.insert(key, bytes);
            }
        }
        Ok(())
    }

    fn is_readable(&self, key: B256, bytes: &[u8]) -> bool {
        use alloy_rlp::decode_exact;
        let kinds = [Kind::Code, Kind::Account, Kind::Slot, Kind::BlockHash, Kind::Response];
        match kinds.into_iter().find(|kind| *kind as u8 == key[0]) {
            Some(Kind::Code) => decode_exact::<Bytes>(bytes)
                .is_ok_and(|code| Kind::Code.key(keccak256(code)) == key),
            Some(Kind::Account) => decode_exact::<EncodedAccount>(bytes)
                .is_ok_and(|account| matches!(self.code(account.code_hash), Ok(Some(_)))),
            Some(Kind::Slot) => decode_exact::<U256>(bytes).is_ok(),
            Some(Kind::BlockHash) => decode_exact::<B256>(bytes).is_ok(),
            Some(Kind::Response) => decode_exact::<String>(bytes).is_ok(),
            None => false,
        }
    }

    /// Returns the values in memory, in the order of their keys.
    pub(crate) fn in_memory(&self) -> Vec<BaseValue> {
        let value = |(key, bytes): (&B256, &Bytes)| BaseValue { key: *key, bytes: bytes.clone() };
        let mut values: Vec<_> = self.memory.iter().map(value).collect();
        values.sort_unstable_by_key(|value| value.key);
        values
    }

    /// Evicts logged values from memory. Returns the number of values that conflict with the logged
    /// ones.
    pub(crate) fn evict_logged(&mut self) -> usize {
        let Some(logged) = &self.logged else { return 0 };
        let mut conflicts = 0;
        self.memory.retain(|key, fetched| {
            let Ok(Some(logged_value)) = logged(key) else { return true };
            // Responses never conflict, because clients serialise the same block differently.
            conflicts += usize::from(logged_value != *fetched && key[0] != Kind::Response as u8);
            false
        });
        conflicts
    }

    /// Returns an account: `None` if it has not been fetched, and `Some(None)` if it does not
    /// exist.
    pub(crate) fn account(&self, address: Address) -> Result<Option<Option<Account>>, StateError> {
        Ok(self.get(Key::Account(address).encode())?.map(
            |EncodedAccount { nonce, balance, code_hash }| {
                Some(Account { nonce, balance, code_hash }).filter(|account| !account.is_empty())
            },
        ))
    }

    /// Returns a slot if it and its account are known. An account that does not exist has no
    /// storage.
    pub(crate) fn slot(&self, address: Address, slot: U256) -> Result<Option<U256>, StateError> {
        match self.account(address)? {
            None => Ok(None),
            Some(None) => Ok(Some(U256::ZERO)),
            Some(Some(_)) => self.get(Key::Slot(address, slot).encode()),
        }
    }

    pub(crate) fn block_hash(&self, number: u64) -> Result<Option<B256>, StateError> {
        self.get(Key::BlockHash(number).encode())
    }

    pub(crate) fn code(&self, hash: B256) -> Result<Option<Bytes>, StateError> {
        self.get(Kind::Code.key(hash))
    }

    pub(crate) fn response(&self, call: &str) -> Option<Box<RawValue>> {
        if self.is_for_origin(call) {
            RawValue::from_string(self.get(Kind::Response.key(call)).ok()??).ok()
        } else {
            self.responses.get(call).cloned()
        }
    }

    pub(crate) fn is_for_origin(&self, call: &str) -> bool {
        call.starts_with(&self.origin_call)
    }

    pub(crate) fn has(&self, key: &Key) -> bool {
        let is_of_no_account = || matches!(key, Key::Slot(address, _) if matches!(self.account(*address), Ok(Some(None))));
        matches!(self.bytes(key.encode()), Ok(Some(_))) || is_of_no_account()
    }

    pub(crate) fn is_in_memory(&self, key: &B256) -> bool {
        self.memory.contains_key(key)
    }

    pub(crate) fn count(&self) -> usize {
        self.memory.len()
    }

    fn put(&mut self, key: B256, value: &impl Encodable) {
        self.memory.entry(key).or_insert_with(|| alloy_rlp::encode(value).into());
    }

    /// Looks up a value, preferring the log's because it is identical on every member.
    fn bytes(&self, key: B256) -> Result<Option<Bytes>, StateError> {
        let logged = self.logged.as_ref().map_or(Ok(None), |logged| logged(&key))?;
        Ok(logged.or_else(|| self.memory.get(&key).cloned()))
    }

    fn get<T: Decodable>(&self, key: B256) -> Result<Option<T>, StateError> {
        let malformed = |error| StateError::Database(format!("base value {key}: {error}"));
        self.bytes(key)?.map(|bytes| alloy_rlp::decode_exact(bytes).map_err(malformed)).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::hex;

    const ADDRESS: Address = Address::repeat_byte(1);

    fn account(balance: u64) -> Record {
        Record::Account(ADDRESS, 1, U256::from(balance), Bytes::from_static(&[0x60]))
    }

    #[test]
    fn encoding_of_state_fetched_from_the_fork_upstream_is_stable() {
        let mut values = Values::new(2, None);
        let block = RawValue::from_string("{}".to_owned()).unwrap();
        values.insert(Record::Response(r#"eth_getBlockByNumber["0x2",false]"#.to_owned(), block));
        values.insert(Record::BlockHash(1, B256::ZERO));
        values.insert(Record::Slot(ADDRESS, U256::ONE, U256::from(0x100)));
        values.insert(account(2));
        let short = |value: &BaseValue| {
            format!("{:.8} {:.10}", hex::encode(value.key), hex::encode(&value.bytes))
        };
        let encoded: Vec<_> = values.in_memory().iter().map(short).collect();
        let frozen = [
            "009aa204 60",
            "01654a4d e30102a015",
            "024f521a 820100",
            "0331fc15 a000000000",
            "04768ad7 827b7d",
        ];
        assert_eq!(encoded, frozen);
    }

    #[test]
    fn restored_fork_state_is_validated_and_never_overwrites_existing_values() {
        let mut saved = Values::new(0, None);
        saved.insert(account(5));
        saved.insert(Record::Slot(ADDRESS, U256::ONE, U256::from(7)));
        saved.insert(Record::BlockHash(1, B256::ZERO));
        let saved = saved.in_memory();
        for (at, value) in saved.iter().enumerate() {
            let mut damaged = saved.clone();
            damaged[at].bytes = [&value.bytes[..], &[0]].concat().into();
            assert_eq!(Values::new(0, None).restore(damaged), Err(value.key));
        }
        let without_code = saved[1..].to_vec();
        assert_eq!(Values::new(0, None).restore(without_code), Err(saved[1].key));

        let mut values = Values::new(0, None);
        values.insert(account(6));
        values.restore(saved).unwrap();
        assert_eq!(values.account(ADDRESS).unwrap().flatten().unwrap().balance, U256::from(6));
        assert_eq!(values.slot(ADDRESS, U256::ONE).unwrap(), Some(U256::from(7)));
    }

    #[test]
    fn fork_state_from_the_raft_log_takes_precedence_over_a_later_upstream_fetch() {
        let mut logged = Values::new(0, None);
        logged.insert(account(5));
        let mut values = Values::new(0, Some(Box::new(move |key| logged.bytes(*key))));
        values.insert(account(6));
        values.insert(Record::Slot(ADDRESS, U256::ONE, U256::ONE));
        assert_eq!(values.account(ADDRESS).unwrap().unwrap().unwrap().balance, U256::from(5));
        assert_eq!((values.evict_logged(), values.count()), (1, 1));
        assert_eq!(values.slot(ADDRESS, U256::ONE).unwrap(), Some(U256::ONE));
    }
}
