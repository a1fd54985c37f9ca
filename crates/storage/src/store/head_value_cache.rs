//! The accounts and slots that calls have read since the head block last changed. Most calls read
//! the same few of a popular contract, and each read of MDBX hashes its key and searches a tree.

use crate::state::shard::SlotValueSpan;
use alloy_consensus::{Header, Sealed};
use alloy_primitives::{Address, U256, map::HashMap};
use blockraft_primitives::{Account, StateReadError};
use parking_lot::{Mutex, RwLock};
use std::{hash::Hash, sync::Arc};

/// The number of accounts, and of slots, at which their cache is emptied. The three caches take
/// 3 MiB then.
const CACHED_VALUE_COUNT_MAX: usize = 7_000;

/// Holds the cache of the current head.
#[derive(Debug, Default)]
pub(crate) struct HeadValueCache(Mutex<Option<Arc<BlockValues>>>);

/// Stored values of the chain that ends with one block.
#[derive(Debug)]
pub(super) struct BlockValues {
    /// The block, which is compared by address: after an unwind, the same one may return.
    head: Arc<Sealed<Header>>,
    accounts: ValueMap<Address, Option<Account>>,
    slots: ValueMap<(Address, U256), SlotValueSpan>,
    /// Values at earlier blocks. Each serves every block up to the slot's next change.
    earlier_slots: ValueMap<(Address, U256), SlotValueSpan>,
}

#[derive(Debug)]
struct ValueMap<K, V>(RwLock<HashMap<K, V>>);

impl HeadValueCache {
    /// Returns the values of a head, and drops those of any other.
    pub(super) fn values_at(&self, head: Arc<Sealed<Header>>) -> Arc<BlockValues> {
        let mut current = self.0.lock();
        current.take_if(|values| !Arc::ptr_eq(&values.head, &head));
        let empty = || BlockValues {
            head,
            accounts: ValueMap::new(),
            slots: ValueMap::new(),
            earlier_slots: ValueMap::new(),
        };
        current.get_or_insert_with(|| Arc::new(empty())).clone()
    }
}

impl BlockValues {
    /// Returns an account after block `number`, from the cache or else from `load`.
    pub(super) fn account(
        &self,
        address: Address,
        number: u64,
        load: impl FnOnce() -> Result<Option<Account>, StateReadError>,
    ) -> Result<Option<Account>, StateReadError> {
        if number == self.head.number {
            self.accounts.get_or_load(address, |_| true, load)
        } else {
            load()
        }
    }

    /// Returns a slot after block `number`, from the cache or else from `load`.
    pub(super) fn slot(
        &self,
        address: Address,
        slot: U256,
        number: u64,
        load: impl FnOnce() -> Result<SlotValueSpan, StateReadError>,
    ) -> Result<SlotValueSpan, StateReadError> {
        let slots = if number == self.head.number { &self.slots } else { &self.earlier_slots };
        slots.get_or_load((address, slot), |span| (span.first..=span.last).contains(&number), load)
    }
}

impl<K: Eq + Hash, V: Copy> ValueMap<K, V> {
    fn new() -> Self {
        Self(RwLock::default())
    }

    /// Returns a value from the cache if it is usable, or else from `load`. It never waits for
    /// another thread.
    fn get_or_load(
        &self,
        key: K,
        is_usable: impl FnOnce(&V) -> bool,
        load: impl FnOnce() -> Result<V, StateReadError>,
    ) -> Result<V, StateReadError> {
        if let Some(value) =
            self.0.try_read().and_then(|values| values.get(&key).copied()).filter(is_usable)
        {
            return Ok(value);
        }

        let value = load()?;
        if let Some(mut values) = self.0.try_write() {
            if values.len() == CACHED_VALUE_COUNT_MAX {
                values.clear();
            }
            values.insert(key, value);
        }
        Ok(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_map_retains_only_successful_reads_within_its_limit() {
        let map = ValueMap::<usize, usize>::new();
        let fail = || Err(StateReadError::UnknownBlock(1));
        for key in 0..=2 * CACHED_VALUE_COUNT_MAX {
            assert!(map.get_or_load(key, |_| true, fail).is_err());
            assert_eq!(map.get_or_load(key, |_| true, || Ok(key + 1)).unwrap(), key + 1);
            assert_eq!(map.get_or_load(key, |_| true, fail).unwrap(), key + 1);
            assert!(map.0.read().len() <= CACHED_VALUE_COUNT_MAX);
        }
    }

    #[test]
    fn value_map_loads_instead_of_waiting_for_its_lock() {
        let map = ValueMap::<usize, usize>::new();
        let _writer = map.0.write();
        assert_eq!(map.get_or_load(1, |_| true, || Ok(2)).unwrap(), 2);
    }
}
