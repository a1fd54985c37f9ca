//! The cache of upstream values, with their encodings for the disk cache, memory and the Raft log.

use alloy_primitives::{
    Address, B256, Bytes, KECCAK256_EMPTY, U256, keccak256,
    map::{B256Map, HashMap},
};
use alloy_rlp::{Decodable, Encodable};
use blockraft_primitives::{Account, ForkBaseValue, StateReadError};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use std::fmt;

/// Identifies an account, storage slot or block hash to read from the upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum UpstreamStateKey {
    /// An account with its code.
    Account(Address),
    /// A storage slot.
    Slot(Address, U256),
    /// The hash of an upstream block before the one that the fork continues.
    BlockHash(u64),
}

impl fmt::Display for UpstreamStateKey {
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
pub enum FetchedUpstreamValue {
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
pub type LoggedBaseValueReader =
    Box<dyn Fn(&B256) -> Result<Option<Bytes>, StateReadError> + Send + Sync>;

/// The first byte of an encoded key. Values are logged and copied in the order of their keys, so an
/// account never lacks its code.
#[derive(Clone, Copy)]
enum BaseValueKeyPrefix {
    Code = 0,
    Account = 1,
    Slot = 2,
    BlockHash = 3,
    Response = 4,
}

impl BaseValueKeyPrefix {
    fn hashed_key(self, name: impl AsRef<[u8]>) -> B256 {
        let mut key = keccak256(name);
        key[0] = self as u8;
        key
    }
}

impl UpstreamStateKey {
    fn encode(&self) -> B256 {
        match self {
            Self::Account(address) => BaseValueKeyPrefix::Account.hashed_key(address),
            Self::Slot(address, slot) => {
                BaseValueKeyPrefix::Slot.hashed_key(address.concat_const::<32, 52>((*slot).into()))
            }
            Self::BlockHash(number) => {
                BaseValueKeyPrefix::BlockHash.hashed_key(number.to_be_bytes())
            }
        }
    }
}

/// Returns the marker that identifies the origin block of a log entry's values. It is encoded as a
/// response, which every release can store.
pub(crate) fn origin_block_tag(hash: B256) -> ForkBaseValue {
    let bytes = alloy_rlp::encode(format!("\"{hash}\"")).into();
    ForkBaseValue { key: BaseValueKeyPrefix::Response.hashed_key("origin"), bytes }
}

/// The cache of the values that a fork has fetched from its upstream, RLP-encoded.
pub(crate) struct UpstreamValueCache {
    /// The values in memory: all of them, or on a persistent fork those that are not yet in the
    /// log.
    memory: B256Map<Bytes>,
    read_logged: Option<LoggedBaseValueReader>,
    /// The name prefix of calls that fetch the origin block. Clients request that block first, so
    /// it is persisted like state.
    origin_call_prefix: String,
    /// The cached results of JSON-RPC calls other than state reads.
    responses: HashMap<String, Box<RawValue>>,
    pub(crate) response_bytes: usize,
}

impl UpstreamValueCache {
    pub(crate) fn new(origin_number: u64, read_logged: Option<LoggedBaseValueReader>) -> Self {
        Self {
            memory: B256Map::default(),
            read_logged,
            origin_call_prefix: format!("eth_getBlockByNumber[\"{origin_number:#x}\""),
            responses: HashMap::default(),
            response_bytes: 0,
        }
    }

    /// Caches a value fetched from the upstream, without overwriting a known value.
    pub(crate) fn insert(&mut self, record: FetchedUpstreamValue) {
        match record {
            FetchedUpstreamValue::Account(address, nonce, balance, code) => {
                let code_hash = if code.is_empty() { KECCAK256_EMPTY } else { keccak256(&code) };
                self.insert_if_absent(BaseValueKeyPrefix::Code.hashed_key(code_hash), &code);
                self.insert_if_absent(
                    UpstreamStateKey::Account(address).encode(),
                    &Account { nonce, balance, code_hash },
                );
            }
            FetchedUpstreamValue::Slot(address, slot, value) => {
                self.insert_if_absent(UpstreamStateKey::Slot(address, slot).encode(), &value)
            }
            FetchedUpstreamValue::BlockHash(number, hash) => {
                self.insert_if_absent(UpstreamStateKey::BlockHash(number).encode(), &hash)
            }
            FetchedUpstreamValue::Response(call, result) if self.is_origin_block_call(&call) => {
                self.insert_if_absent(BaseValueKeyPrefix::Response.hashed_key(call), &result.get());
            }
            FetchedUpstreamValue::Response(call, result) => {
                self.response_bytes += call.len() + result.get().len();
                self.responses.insert(call, result);
            }
        }
    }

    /// Adds values that [`Self::in_memory_values`] returned.
    pub(crate) fn extend(&mut self, values: Vec<ForkBaseValue>) {
        self.memory.extend(values.into_iter().map(|value| (value.key, value.bytes)));
    }

    /// Adds values read from a file, in key order, without overwriting known ones. Fails with the
    /// key of the first unreadable value.
    pub(crate) fn restore(&mut self, values: Vec<ForkBaseValue>) -> Result<(), B256> {
        for ForkBaseValue { key, bytes } in values {
            if !self.is_well_formed(key, &bytes) {
                return Err(key);
            }
            if !matches!(self.get_encoded(key), Ok(Some(_))) {
                self.memory.insert(key, bytes);
            }
        }
        Ok(())
    }

    fn is_well_formed(&self, key: B256, bytes: &[u8]) -> bool {
        use alloy_rlp::decode_exact;
        let kinds = [
            BaseValueKeyPrefix::Code,
            BaseValueKeyPrefix::Account,
            BaseValueKeyPrefix::Slot,
            BaseValueKeyPrefix::BlockHash,
            BaseValueKeyPrefix::Response,
        ];
        match kinds.into_iter().find(|kind| *kind as u8 == key[0]) {
            Some(BaseValueKeyPrefix::Code) => decode_exact::<Bytes>(bytes)
                .is_ok_and(|code| BaseValueKeyPrefix::Code.hashed_key(keccak256(code)) == key),
            Some(BaseValueKeyPrefix::Account) => decode_exact::<Account>(bytes)
                .is_ok_and(|account| matches!(self.code(account.code_hash), Ok(Some(_)))),
            Some(BaseValueKeyPrefix::Slot) => decode_exact::<U256>(bytes).is_ok(),
            Some(BaseValueKeyPrefix::BlockHash) => decode_exact::<B256>(bytes).is_ok(),
            Some(BaseValueKeyPrefix::Response) => decode_exact::<String>(bytes).is_ok(),
            None => false,
        }
    }

    /// Returns the values in memory, in the order of their keys.
    pub(crate) fn in_memory_values(&self) -> Vec<ForkBaseValue> {
        let value =
            |(key, bytes): (&B256, &Bytes)| ForkBaseValue { key: *key, bytes: bytes.clone() };
        let mut values: Vec<_> = self.memory.iter().map(value).collect();
        values.sort_unstable_by_key(|value| value.key);
        values
    }

    /// Evicts the upstream values that are in the Raft log from memory. Returns the number of
    /// values that conflict with the logged ones.
    pub(crate) fn evict_logged(&mut self) -> usize {
        let Some(logged) = &self.read_logged else { return 0 };
        let mut conflicts = 0;
        self.memory.retain(|key, fetched| {
            let Ok(Some(logged_value)) = logged(key) else { return true };
            // Responses never conflict, because clients serialise the same block differently.
            conflicts += usize::from(
                logged_value != *fetched && key[0] != BaseValueKeyPrefix::Response as u8,
            );
            false
        });
        conflicts
    }

    /// Returns an account: `None` if it has not been fetched, and `Some(None)` if it does not
    /// exist.
    pub(crate) fn account(
        &self,
        address: Address,
    ) -> Result<Option<Option<Account>>, StateReadError> {
        let cached: Option<Account> = self.get(UpstreamStateKey::Account(address).encode())?;
        Ok(cached.map(|account| (!account.is_empty()).then_some(account)))
    }

    /// Returns a slot if it and its account are known. An account that does not exist has no
    /// storage.
    pub(crate) fn slot(
        &self,
        address: Address,
        slot: U256,
    ) -> Result<Option<U256>, StateReadError> {
        match self.account(address)? {
            None => Ok(None),
            Some(None) => Ok(Some(U256::ZERO)),
            Some(Some(_)) => self.get(UpstreamStateKey::Slot(address, slot).encode()),
        }
    }

    pub(crate) fn block_hash(&self, number: u64) -> Result<Option<B256>, StateReadError> {
        self.get(UpstreamStateKey::BlockHash(number).encode())
    }

    pub(crate) fn code(&self, hash: B256) -> Result<Option<Bytes>, StateReadError> {
        self.get(BaseValueKeyPrefix::Code.hashed_key(hash))
    }

    pub(crate) fn response(&self, call: &str) -> Option<Box<RawValue>> {
        if self.is_origin_block_call(call) {
            RawValue::from_string(self.get(BaseValueKeyPrefix::Response.hashed_key(call)).ok()??)
                .ok()
        } else {
            self.responses.get(call).cloned()
        }
    }

    pub(crate) fn is_origin_block_call(&self, call: &str) -> bool {
        call.starts_with(&self.origin_call_prefix)
    }

    pub(crate) fn contains(&self, key: &UpstreamStateKey) -> bool {
        let is_of_no_account = || matches!(key, UpstreamStateKey::Slot(address, _) if matches!(self.account(*address), Ok(Some(None))));
        matches!(self.get_encoded(key.encode()), Ok(Some(_))) || is_of_no_account()
    }

    pub(crate) fn is_in_memory(&self, key: &B256) -> bool {
        self.memory.contains_key(key)
    }

    pub(crate) fn in_memory_count(&self) -> usize {
        self.memory.len()
    }

    fn insert_if_absent(&mut self, key: B256, value: &impl Encodable) {
        self.memory.entry(key).or_insert_with(|| alloy_rlp::encode(value).into());
    }

    /// Looks up a value, preferring the log's because it is identical on every member.
    fn get_encoded(&self, key: B256) -> Result<Option<Bytes>, StateReadError> {
        let logged = self.read_logged.as_ref().map_or(Ok(None), |logged| logged(&key))?;
        Ok(logged.or_else(|| self.memory.get(&key).cloned()))
    }

    fn get<T: Decodable>(&self, key: B256) -> Result<Option<T>, StateReadError> {
        let malformed = |error| {
            StateReadError::Database(format!(
                "the stored value of the forked chain for {key} is malformed: {error}"
            ))
        };
        self.get_encoded(key)?
            .map(|bytes| alloy_rlp::decode_exact(bytes).map_err(malformed))
            .transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::hex;

    const ADDRESS: Address = Address::repeat_byte(1);

    fn account(balance: u64) -> FetchedUpstreamValue {
        FetchedUpstreamValue::Account(ADDRESS, 1, U256::from(balance), Bytes::from_static(&[0x60]))
    }

    #[test]
    fn encoding_of_state_fetched_from_the_fork_upstream_is_stable() {
        let mut values = UpstreamValueCache::new(2, None);
        let block = RawValue::from_string("{}".to_owned()).unwrap();
        values.insert(FetchedUpstreamValue::Response(
            r#"eth_getBlockByNumber["0x2",false]"#.to_owned(),
            block,
        ));
        values.insert(FetchedUpstreamValue::BlockHash(1, B256::ZERO));
        values.insert(FetchedUpstreamValue::Slot(ADDRESS, U256::ONE, U256::from(0x100)));
        values.insert(account(2));
        let short = |value: &ForkBaseValue| {
            format!("{:.8} {:.10}", hex::encode(value.key), hex::encode(&value.bytes))
        };
        let encoded: Vec<_> = values.in_memory_values().iter().map(short).collect();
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
        let mut saved = UpstreamValueCache::new(0, None);
        saved.insert(account(5));
        saved.insert(FetchedUpstreamValue::Slot(ADDRESS, U256::ONE, U256::from(7)));
        saved.insert(FetchedUpstreamValue::BlockHash(1, B256::ZERO));
        let saved = saved.in_memory_values();
        for (at, value) in saved.iter().enumerate() {
            let mut damaged = saved.clone();
            damaged[at].bytes = [&value.bytes[..], &[0]].concat().into();
            assert_eq!(UpstreamValueCache::new(0, None).restore(damaged), Err(value.key));
        }
        let without_code = saved[1..].to_vec();
        assert_eq!(UpstreamValueCache::new(0, None).restore(without_code), Err(saved[1].key));

        let mut values = UpstreamValueCache::new(0, None);
        values.insert(account(6));
        values.restore(saved).unwrap();
        assert_eq!(values.account(ADDRESS).unwrap().flatten().unwrap().balance, U256::from(6));
        assert_eq!(values.slot(ADDRESS, U256::ONE).unwrap(), Some(U256::from(7)));
    }

    #[test]
    fn fork_state_from_the_raft_log_takes_precedence_over_a_later_upstream_fetch() {
        let mut logged = UpstreamValueCache::new(0, None);
        logged.insert(account(5));
        let mut values =
            UpstreamValueCache::new(0, Some(Box::new(move |key| logged.get_encoded(*key))));
        values.insert(account(6));
        values.insert(FetchedUpstreamValue::Slot(ADDRESS, U256::ONE, U256::ONE));
        assert_eq!(values.account(ADDRESS).unwrap().unwrap().unwrap().balance, U256::from(5));
        assert_eq!((values.evict_logged(), values.in_memory_count()), (1, 1));
        assert_eq!(values.slot(ADDRESS, U256::ONE).unwrap(), Some(U256::ONE));
    }
}
