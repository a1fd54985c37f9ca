//! The state-reading interface for the crates below storage, and its in-memory implementations.

use crate::{Account, AccountChange, AccountDiff, StateDiff};
use alloy_primitives::{
    Address, B256, Bytes, U256, keccak256,
    map::{AddressMap, B256Map, HashMap, U256Map, U256Set},
};
use std::{ops::Deref, sync::Arc};

/// A failure to read the state. It is never an EVM outcome.
#[derive(Debug, thiserror::Error)]
pub enum StateReadError {
    /// The state of the requested block was pruned.
    #[error("historical state of block {requested} is not available, the oldest is {oldest}")]
    Pruned {
        /// The number of the requested block.
        requested: u64,
        /// The oldest block that can be read.
        oldest: u64,
    },
    /// The block with this number does not exist yet.
    #[error("header not found")]
    UnknownBlock(u64),
    /// The database failed. This error stops the node.
    #[error("cannot read the state: {0}")]
    Database(String),
    /// A state value could not be fetched from the remote chain that this one was forked from.
    /// Never fatal: the read may succeed later.
    #[error("{0}")]
    Remote(String),
    /// The stored data is corrupt.
    #[error(
        "state database is corrupt at {location}: {problem} (for recovery steps, see \
         docs/operate/failures.md)"
    )]
    Corrupt {
        /// The table and key of the corrupt record.
        location: String,
        /// A description of the corruption.
        problem: String,
    },
}

/// Read access to the state at one block, possibly with changes on top. Implemented by the stored
/// view, by layers over it, and by the in-memory state of tests.
pub trait StateReader: Send + Sync {
    /// Returns the account at this address, or `None` if it does not exist.
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError>;
    /// Returns [`Self::account`] for each address. A stored state reads many accounts faster
    /// together.
    fn accounts(&self, addresses: &[Address]) -> Result<Vec<Option<Account>>, StateReadError> {
        addresses.iter().map(|address| self.account(*address)).collect()
    }
    /// Returns the value of a storage slot; zero if it is not set.
    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError>;
    /// Returns whether an account has a slot that is not zero. That forbids creating a contract at
    /// its address (EIP-7610).
    fn has_storage(&self, address: Address) -> Result<bool, StateReadError> {
        self.has_storage_except(address, &U256Set::default())
    }
    /// Like [`Self::has_storage`], but ignores the slots that later changes have `cleared`.
    fn has_storage_except(
        &self,
        address: Address,
        cleared: &U256Set,
    ) -> Result<bool, StateReadError>;
    /// Returns the contract code with this hash.
    fn code(&self, code_hash: B256) -> Result<Bytes, StateReadError>;
    /// Returns the hash of an ancestor block (BLOCKHASH); zero if there is none.
    fn block_hash(&self, number: u64) -> Result<B256, StateReadError>;
}

/// Returns the account of each address: from `known` if it has a value at that position, and
/// otherwise from one call of `read`.
pub fn read_uncached_accounts(
    addresses: &[Address],
    known: Vec<Option<Option<Account>>>,
    read: impl FnOnce(&[Address]) -> Result<Vec<Option<Account>>, StateReadError>,
) -> Result<Vec<Option<Account>>, StateReadError> {
    let missing = addresses.iter().zip(&known).filter(|(_, known)| known.is_none());
    let mut read = read(&missing.map(|(address, _)| *address).collect::<Vec<_>>())?.into_iter();
    let account = |known: Option<_>| known.or_else(|| read.next()).expect("each address was read");
    Ok(known.into_iter().map(account).collect())
}

/// A reference or a smart pointer reads the state that it points to.
impl<P: Deref<Target: StateReader> + Send + Sync> StateReader for P {
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError> {
        (**self).account(address)
    }
    fn accounts(&self, addresses: &[Address]) -> Result<Vec<Option<Account>>, StateReadError> {
        (**self).accounts(addresses)
    }
    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError> {
        (**self).storage(address, slot)
    }
    fn has_storage_except(
        &self,
        address: Address,
        cleared: &U256Set,
    ) -> Result<bool, StateReadError> {
        (**self).has_storage_except(address, cleared)
    }
    fn code(&self, code_hash: B256) -> Result<Bytes, StateReadError> {
        (**self).code(code_hash)
    }
    fn block_hash(&self, number: u64) -> Result<B256, StateReadError> {
        (**self).block_hash(number)
    }
}

/// A state diff indexed for lookups. It may be stacked on the index of earlier diffs, and then
/// reads as their merge.
#[derive(Debug, Default)]
pub struct StateDiffIndex {
    accounts: AddressMap<IndexedAccountDiff>,
    codes: B256Map<Bytes>,
    below: Option<Arc<Self>>,
}

#[derive(Debug)]
struct IndexedAccountDiff {
    change: AccountChange,
    storage_wiped: bool,
    storage: U256Map<U256>,
}

impl StateDiffIndex {
    /// Builds the lookup index of a state diff.
    pub fn new(diff: &StateDiff) -> Self {
        Self::stacked_on(None, diff)
    }

    /// Builds the lookup index of a state diff, stacked on the index `below` of earlier diffs. The
    /// cost depends only on the new diff.
    pub fn stacked_on(below: Option<Arc<Self>>, diff: &StateDiff) -> Self {
        Self::with_hashed_codes(below, &diff.accounts, diff.codes_by_hash())
    }

    /// Like [`Self::stacked_on`], for a diff whose code has been hashed.
    pub(crate) fn with_hashed_codes(
        below: Option<Arc<Self>>,
        accounts: &[AccountDiff],
        codes: B256Map<Bytes>,
    ) -> Self {
        let accounts = accounts
            .iter()
            .map(|a| {
                let layer = IndexedAccountDiff {
                    change: a.change,
                    storage_wiped: a.storage_wiped || a.change == AccountChange::Deleted,
                    storage: a.storage.iter().map(|s| (s.slot, s.value)).collect(),
                };
                (a.address, layer)
            })
            .collect();
        Self { accounts, codes, below }
    }

    /// Returns the code of the newest diff, by its hash.
    pub(crate) const fn newest_codes(&self) -> &B256Map<Bytes> {
        &self.codes
    }

    /// Returns this state diff index and the earlier ones that it is stacked on, the newest first.
    fn newest_first(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |index| index.below.as_deref())
    }

    /// Returns the changes of an account, the newest first.
    fn account_changes(&self, address: &Address) -> impl Iterator<Item = &IndexedAccountDiff> {
        self.newest_first().filter_map(move |index| index.accounts.get(address))
    }

    /// Returns the account after this diff; the outer `None` means that the diff does not change
    /// it.
    pub fn account(&self, address: &Address) -> Option<Option<Account>> {
        self.account_changes(address).find_map(|layer| match layer.change {
            AccountChange::Unchanged => None,
            AccountChange::Deleted => Some(None),
            AccountChange::Set(account) => Some(Some(account)),
        })
    }

    /// Returns the slot after this diff, or `None` if the diff does not change it.
    pub fn storage(&self, address: &Address, slot: &U256) -> Option<U256> {
        self.account_changes(address).find_map(|layer| match layer.storage.get(slot) {
            Some(value) => Some(*value),
            None if layer.storage_wiped => Some(U256::ZERO),
            None => None,
        })
    }

    /// Returns [`StateReader::has_storage_except`], or `None` if the diff does not determine it.
    /// The slots that the diff clears are added to `cleared`.
    pub fn has_storage_except(&self, address: &Address, cleared: &mut U256Set) -> Option<bool> {
        for layer in self.account_changes(address) {
            for (slot, value) in &layer.storage {
                if value.is_zero() {
                    cleared.insert(*slot);
                } else if !cleared.contains(slot) {
                    return Some(true);
                }
            }
            if layer.storage_wiped {
                return Some(false);
            }
        }
        None
    }

    /// Returns the code with this hash, if the diff added it.
    pub fn code(&self, code_hash: &B256) -> Option<&Bytes> {
        self.newest_first().find_map(|index| index.codes.get(code_hash))
    }
}

/// One block's indexed state changes, as a layer of a [`LayeredState`].
#[derive(Clone, Debug)]
pub struct BlockDiffLayer {
    /// The block's state changes, indexed for lookups.
    pub diff: Arc<StateDiffIndex>,
    /// Number and hash of the block.
    pub block: (u64, B256),
}

/// A state with uncommitted blocks on top. Block b+1 executes on it while block b is being
/// replicated.
#[derive(Clone, Debug)]
pub struct LayeredState<S> {
    /// The state underneath the layers.
    pub base: S,
    /// The blocks' changes, in block order.
    pub layers: Vec<BlockDiffLayer>,
}

impl<S> LayeredState<S> {
    fn find_in_layers<T>(&self, mut read: impl FnMut(&StateDiffIndex) -> Option<T>) -> Option<T> {
        self.layers.iter().rev().find_map(|layer| read(&layer.diff))
    }
}

impl<S: StateReader> StateReader for LayeredState<S> {
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError> {
        let known = self.find_in_layers(|diff| diff.account(&address));
        known.map_or_else(|| self.base.account(address), Ok)
    }
    fn accounts(&self, addresses: &[Address]) -> Result<Vec<Option<Account>>, StateReadError> {
        let known =
            addresses.iter().map(|address| self.find_in_layers(|diff| diff.account(address)));
        read_uncached_accounts(addresses, known.collect(), |missing| self.base.accounts(missing))
    }
    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError> {
        let known = self.find_in_layers(|diff| diff.storage(&address, &slot));
        known.map_or_else(|| self.base.storage(address, slot), Ok)
    }
    fn has_storage_except(
        &self,
        address: Address,
        cleared: &U256Set,
    ) -> Result<bool, StateReadError> {
        let mut cleared = cleared.clone();
        let known = self.find_in_layers(|diff| diff.has_storage_except(&address, &mut cleared));
        known.map_or_else(|| self.base.has_storage_except(address, &cleared), Ok)
    }
    fn code(&self, code_hash: B256) -> Result<Bytes, StateReadError> {
        let known = self.find_in_layers(|diff| diff.code(&code_hash).cloned());
        known.map_or_else(|| self.base.code(code_hash), Ok)
    }
    fn block_hash(&self, number: u64) -> Result<B256, StateReadError> {
        let known = self.layers.iter().find(|layer| layer.block.0 == number);
        known.map_or_else(|| self.base.block_hash(number), |layer| Ok(layer.block.1))
    }
}

/// A complete state in memory, for oracles and tests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryState {
    /// The existing accounts, by address.
    pub accounts: AddressMap<Account>,
    /// The non-zero storage slots, by account.
    pub storage: AddressMap<U256Map<U256>>,
    /// Contract code, by code hash.
    pub codes: B256Map<Bytes>,
    /// Hashes of known blocks.
    pub block_hashes: HashMap<u64, B256>,
}

impl MemoryState {
    /// Applies a state diff in place.
    pub fn apply(&mut self, diff: &StateDiff) {
        for code in &diff.codes {
            self.codes.insert(keccak256(code), code.clone());
        }
        for account in &diff.accounts {
            match account.change {
                AccountChange::Unchanged => {}
                AccountChange::Deleted => {
                    self.accounts.remove(&account.address);
                }
                AccountChange::Set(value) => {
                    self.accounts.insert(account.address, value);
                }
            }
            if account.storage_wiped || account.change == AccountChange::Deleted {
                self.storage.remove(&account.address);
            }
            if account.storage.is_empty() {
                continue;
            }
            let slots = self.storage.entry(account.address).or_default();
            for change in &account.storage {
                if change.value.is_zero() {
                    slots.remove(&change.slot);
                } else {
                    slots.insert(change.slot, change.value);
                }
            }
            if slots.is_empty() {
                self.storage.remove(&account.address);
            }
        }
    }
}

impl StateReader for MemoryState {
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError> {
        Ok(self.accounts.get(&address).copied())
    }
    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError> {
        Ok(self.storage.get(&address).and_then(|s| s.get(&slot)).copied().unwrap_or_default())
    }
    fn has_storage_except(
        &self,
        address: Address,
        cleared: &U256Set,
    ) -> Result<bool, StateReadError> {
        Ok(self
            .storage
            .get(&address)
            .is_some_and(|slots| slots.keys().any(|slot| !cleared.contains(slot))))
    }
    fn code(&self, code_hash: B256) -> Result<Bytes, StateReadError> {
        Ok(self.codes.get(&code_hash).cloned().unwrap_or_default())
    }
    fn block_hash(&self, number: u64) -> Result<B256, StateReadError> {
        Ok(self.block_hashes.get(&number).copied().unwrap_or_default())
    }
}
