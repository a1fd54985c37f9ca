//! The genesis allocation in packed form. An account with only a balance takes about 34 bytes, a
//! tenth of its size in alloy's map.

use crate::{Account, AccountChange, AccountDiff, SlotChange, StateDiff};
use alloy_genesis::GenesisAccount;
use alloy_primitives::{Address, B256, Bytes, KECCAK256_EMPTY, U256, keccak256};
use alloy_rlp::{Decodable, Encodable, RlpDecodable, RlpEncodable};
use alloy_trie::{HashBuilder, Nibbles, TrieAccount, root::storage_root_unhashed};
use std::{collections::BTreeMap, fmt, iter};

/// The target packed size of each chunk of genesis accounts from
/// [`GenesisAllocation::state_diff_chunks`], in bytes. A single partition may exceed it.
const CHUNK_BYTES: usize = 64 << 10;

/// The accounts of the genesis block, in packed form. They are unpacked one partition at a time.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct GenesisAllocation {
    /// Packed accounts keyed by the first byte of their hashed address, in insertion order.
    partitions: BTreeMap<u8, Vec<u8>>,
}

#[derive(RlpEncodable, RlpDecodable)]
struct PackedGenesisAccount {
    address: Address,
    nonce: u64,
    balance: U256,
    code: Bytes,
    storage: Vec<PackedStorageSlot>,
}

#[derive(RlpEncodable, RlpDecodable)]
struct PackedStorageSlot {
    slot: U256,
    value: U256,
}

impl GenesisAllocation {
    /// Adds an account. If an address occurs twice, the later entry wins, as in geth.
    pub(super) fn insert(&mut self, address: Address, account: GenesisAccount) {
        let slot = |(slot, value): (B256, B256)| PackedStorageSlot {
            slot: slot.into(),
            value: value.into(),
        };
        let record = PackedGenesisAccount {
            address,
            nonce: account.nonce.unwrap_or(0),
            balance: account.balance,
            code: account.code.unwrap_or_default(),
            storage: account.storage.into_iter().flatten().map(slot).collect(),
        };
        record.encode(self.partitions.entry(keccak256(address)[0]).or_default());
    }

    /// Returns the genesis account at this address. The lookup decodes its whole partition.
    pub fn get(&self, address: Address) -> Option<GenesisAccount> {
        let records = self.decode_partition(keccak256(address)[0]);
        records.filter(|record| record.address == address).last().map(GenesisAccount::from)
    }

    /// Returns all genesis accounts, ordered by the first byte of their hashed address and then by
    /// address.
    pub fn iter(&self) -> impl Iterator<Item = (Address, GenesisAccount)> {
        self.partitions.keys().flat_map(|partition| self.accounts_in_partition(*partition))
    }

    /// Returns the genesis accounts whose hashed address starts with the byte `partition`.
    pub(super) fn accounts_in_partition(&self, partition: u8) -> BTreeMap<Address, GenesisAccount> {
        self.decode_partition(partition).map(|record| (record.address, record.into())).collect()
    }

    /// Returns all genesis accounts as diffs on the empty state. Each diff covers whole partitions
    /// and is small relative to the allocation.
    pub fn state_diff_chunks(&self) -> impl Iterator<Item = StateDiff> {
        let bytes: usize = self.partitions.values().map(Vec::len).sum();
        let step = (256 / (1 + bytes / CHUNK_BYTES)).max(1);
        (0..=u8::MAX)
            .step_by(step)
            .map(move |first| self.state_diff_of_partitions((first..=u8::MAX).take(step)))
    }

    /// Returns the genesis accounts of these partitions (first bytes of hashed addresses) with
    /// their codes, as a diff on the empty state.
    pub(super) fn state_diff_of_partitions(
        &self,
        partitions: impl IntoIterator<Item = u8>,
    ) -> StateDiff {
        let mut accounts = Vec::new();
        let mut codes = BTreeMap::new();
        for (address, account) in partitions.into_iter().flat_map(|p| self.accounts_in_partition(p))
        {
            let fields = account_fields(&account);
            accounts.push(AccountDiff {
                address,
                change: AccountChange::Set(fields),
                storage_wiped: false,
                storage: nonzero_slots(&account).collect(),
            });
            codes.extend(account.code.map(|code| (fields.code_hash, code)));
        }
        accounts.sort_unstable_by_key(|account| account.address);
        StateDiff { accounts, codes: codes.into_values().collect() }
    }

    /// Computes the state root of block 0.
    pub(super) fn state_root(&self) -> B256 {
        let mut trie = HashBuilder::default();
        for partition in self.partitions.keys() {
            let accounts = self.accounts_in_partition(*partition);
            let mut leaves: Vec<_> =
                accounts.iter().map(|(address, account)| (keccak256(address), account)).collect();
            leaves.sort_unstable_by_key(|(hash, _)| *hash);
            for (hash, account) in leaves {
                let Account { nonce, balance, code_hash } = account_fields(account);
                let slots = nonzero_slots(account).map(|slot| (B256::from(slot.slot), slot.value));
                let storage_root = storage_root_unhashed(slots);
                let leaf = TrieAccount { nonce, balance, storage_root, code_hash };
                trie.add_leaf(Nibbles::unpack(hash), &alloy_rlp::encode(leaf));
            }
        }
        trie.root()
    }

    fn decode_partition(&self, partition: u8) -> impl Iterator<Item = PackedGenesisAccount> {
        let mut rest = self.partitions.get(&partition).map_or(&[][..], Vec::as_slice);
        iter::from_fn(move || {
            (!rest.is_empty())
                .then(|| PackedGenesisAccount::decode(&mut rest).expect("`insert` wrote it"))
        })
    }
}

impl fmt::Debug for GenesisAllocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl From<PackedGenesisAccount> for GenesisAccount {
    fn from(
        PackedGenesisAccount { nonce, balance, code, storage, .. }: PackedGenesisAccount,
    ) -> Self {
        let slots = storage.iter().map(|slot| (slot.slot.into(), slot.value.into()));
        Self {
            nonce: (nonce != 0).then_some(nonce),
            balance,
            code: (!code.is_empty()).then_some(code),
            storage: (!storage.is_empty()).then(|| slots.collect()),
            ..Self::default()
        }
    }
}

fn account_fields(account: &GenesisAccount) -> Account {
    Account {
        nonce: account.nonce.unwrap_or(0),
        balance: account.balance,
        code_hash: account.code.as_ref().map_or(KECCAK256_EMPTY, keccak256),
    }
}

fn nonzero_slots(account: &GenesisAccount) -> impl Iterator<Item = SlotChange> {
    let slots = account.storage.iter().flatten().filter(|(_, value)| !value.is_zero());
    slots.map(|(slot, value)| SlotChange { slot: (*slot).into(), value: (*value).into() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_trie::root::state_root_ref_unhashed;

    #[test]
    fn packed_genesis_accounts_match_a_map_model() {
        let mut packed = GenesisAllocation::default();
        let mut map = BTreeMap::new();
        for number in 1..3000_u64 {
            let word = keccak256(number.to_be_bytes());
            let account = GenesisAccount {
                nonce: number.is_multiple_of(3).then_some(number),
                balance: U256::MAX >> (number % 257),
                code: number.is_multiple_of(5).then(|| vec![number as u8; 70].into()),
                storage: number
                    .is_multiple_of(7)
                    .then(|| [(word, word), (!word, B256::ZERO)].into()),
                ..GenesisAccount::default()
            };
            // The last thousand replace earlier ones.
            let address = Address::left_padding_from(&(number % 2000).to_be_bytes());
            packed.insert(address, account.clone());
            map.insert(address, account);
        }
        assert_eq!(packed.iter().count(), map.len());
        assert_eq!(packed.iter().collect::<BTreeMap<_, _>>(), map);
        assert!(
            map.iter().all(|(address, account)| packed.get(*address).as_ref() == Some(account))
        );
        assert_eq!(packed.get(Address::repeat_byte(1)), None);
        assert_eq!(packed.state_root(), state_root_ref_unhashed(&map));

        assert!(packed.state_diff_chunks().count() > 1);
        let mut accounts: Vec<_> =
            packed.state_diff_chunks().flat_map(|part| part.accounts).collect();
        accounts.sort_by_key(|account| account.address);
        assert_eq!(accounts, packed.state_diff_of_partitions(0..=u8::MAX).accounts);
    }
}
