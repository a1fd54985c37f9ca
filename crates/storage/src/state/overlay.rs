//! The state changes that are applied and not yet on disk, by key and block.
//!
//! A reader at block n looks here first: it uses the last change of its key at or below n. If there
//! is none, it opens an MDBX snapshot. Changes are dropped from here only after the MDBX commit
//! that holds them, so the snapshot has them. A reader needs no lock over both, and blocks may be
//! persisted in between.

use alloy_primitives::{
    Address, B256, Bytes, U256, keccak256,
    map::{AddressMap, B256Map, U256Map, U256Set},
};
use blockraft_primitives::{Account, AccountChange, StateDiff};
use parking_lot::RwLock;

/// The number of separately locked maps, so that inserting a block's changes does not block all
/// readers.
const LOCK_STRIPE_COUNT: usize = 16;

/// State changes that are applied and not yet on disk.
#[derive(Debug, Default)]
pub(crate) struct StateOverlay {
    stripes: [RwLock<AddressMap<AccountVersions>>; LOCK_STRIPE_COUNT],
    codes: RwLock<B256Map<(u64, Bytes)>>,
}

/// The versions of one account and its storage that are not yet on disk. Each list is in block
/// order.
#[derive(Debug, Default)]
struct AccountVersions {
    account: VersionedValue<Option<Account>>,
    /// The blocks that cleared the account's whole storage, before applying their own slot changes.
    storage_wipes: Vec<u64>,
    slots: U256Map<VersionedValue<U256>>,
}

/// The values of one key, each with its block. Most keys have only one, which needs no allocation.
#[derive(Debug, Default)]
struct VersionedValue<T> {
    last: Option<(u64, T)>,
    earlier: Vec<(u64, T)>,
}

impl StateOverlay {
    /// Adds a block's state changes to the in-memory overlay. Readers below that block do not see
    /// them.
    pub(crate) fn insert(&self, number: u64, diff: &StateDiff) {
        for code in &diff.codes {
            self.codes.write().insert(keccak256(code), (number, code.clone()));
        }
        for account in &diff.accounts {
            let mut stripe = self.stripe(&account.address).write();
            let versions = stripe.entry(account.address).or_default();
            match account.change {
                AccountChange::Unchanged => {}
                AccountChange::Deleted => versions.account.push((number, None)),
                AccountChange::Set(value) => versions.account.push((number, Some(value))),
            }
            if account.storage_wiped || account.change == AccountChange::Deleted {
                versions.storage_wipes.push(number);
            }
            for change in &account.storage {
                versions.slots.entry(change.slot).or_default().push((number, change.value));
            }
        }
    }

    /// Drops a block's changes and all older versions of the same keys. A wipe is dropped together
    /// with the slots that it cleared, because a remaining slot would be read as if it had never
    /// been wiped.
    pub(crate) fn evict(&self, number: u64, diff: &StateDiff) {
        if !diff.codes.is_empty() {
            self.codes.write().retain(|_, (added, _)| *added > number);
        }
        for account in &diff.accounts {
            let mut stripe = self.stripe(&account.address).write();
            let Some(versions) = stripe.get_mut(&account.address) else { continue };
            versions.account.retain(|(block, _)| *block > number);
            if versions.storage_wipes.iter().any(|block| *block <= number) {
                versions.storage_wipes.retain(|block| *block > number);
                versions.slots.retain(|_, values| {
                    values.retain(|(block, _)| *block > number);
                    !values.is_empty()
                });
            }
            for change in &account.storage {
                if let Some(values) = versions.slots.get_mut(&change.slot) {
                    values.retain(|(block, _)| *block > number);
                    if values.is_empty() {
                        versions.slots.remove(&change.slot);
                    }
                }
            }
            if versions.is_empty() {
                stripe.remove(&account.address);
            }
        }
    }

    /// Removes the changes of an unwound block. `new_head` is the last block that remains.
    pub(crate) fn unwind(&self, new_head: u64, diff: &StateDiff) {
        for account in &diff.accounts {
            let mut stripe = self.stripe(&account.address).write();
            let Some(versions) = stripe.get_mut(&account.address) else { continue };
            versions.account.retain(|(block, _)| *block <= new_head);
            versions.storage_wipes.retain(|block| *block <= new_head);
            for change in &account.storage {
                if let Some(values) = versions.slots.get_mut(&change.slot) {
                    values.retain(|(block, _)| *block <= new_head);
                    if values.is_empty() {
                        versions.slots.remove(&change.slot);
                    }
                }
            }
            if versions.is_empty() {
                stripe.remove(&account.address);
            }
        }
    }

    /// Returns the account after block `number`. The outer `None` means that the overlay has no
    /// entry.
    pub(crate) fn account(&self, address: &Address, number: u64) -> Option<Option<Account>> {
        let stripe = self.stripe(address).read();
        stripe.get(address)?.account.latest_at(number).map(|(_, account)| account)
    }

    /// Returns [`Self::account`] for each address. Without a lock between them, the lookups' cache
    /// misses overlap.
    pub(crate) fn accounts(
        &self,
        addresses: &[Address],
        number: u64,
    ) -> Vec<Option<Option<Account>>> {
        let stripes = self.stripes.each_ref().map(RwLock::read);
        let account = |address: &Address| {
            let versions = stripes[stripe_index(address)].get(address)?;
            versions.account.latest_at(number).map(|(_, account)| account)
        };
        addresses.iter().map(account).collect()
    }

    /// Returns the slot after block `number`, or `None` if the overlay has no entry.
    pub(crate) fn storage(&self, address: &Address, slot: &U256, number: u64) -> Option<U256> {
        let stripe = self.stripe(address).read();
        let versions = stripe.get(address)?;
        let written = versions.slots.get(slot).and_then(|values| values.latest_at(number));
        let wiped = versions.storage_wipes.iter().rev().find(|block| **block <= number);
        match (written, wiped) {
            (Some((block, _)), Some(wiped)) if block < *wiped => Some(U256::ZERO),
            (Some((_, value)), _) => Some(value),
            (None, Some(_)) => Some(U256::ZERO),
            (None, None) => None,
        }
    }

    /// Returns whether the account has a non-zero slot outside `cleared` after block `number`, or
    /// `None` if the overlay cannot determine it. The slots that it has cleared are added to those.
    pub(crate) fn has_storage_except(
        &self,
        address: &Address,
        cleared: &mut U256Set,
        number: u64,
    ) -> Option<bool> {
        let stripe = self.stripe(address).read();
        let versions = stripe.get(address)?;
        let wiped = versions.storage_wipes.iter().rev().find(|block| **block <= number);
        for (slot, values) in &versions.slots {
            let Some((block, value)) = values.latest_at(number) else { continue };
            if value.is_zero() {
                cleared.insert(*slot);
            } else if wiped.is_none_or(|wiped| block >= *wiped) && !cleared.contains(slot) {
                return Some(true);
            }
        }
        wiped.map(|_| false)
    }

    /// Returns the contract code with this hash, if the overlay has it.
    pub(crate) fn code(&self, hash: &B256) -> Option<Bytes> {
        self.codes.read().get(hash).map(|(_, code)| code.clone())
    }

    fn stripe(&self, address: &Address) -> &RwLock<AddressMap<AccountVersions>> {
        &self.stripes[stripe_index(address)]
    }
}

impl AccountVersions {
    fn is_empty(&self) -> bool {
        self.account.is_empty() && self.storage_wipes.is_empty() && self.slots.is_empty()
    }
}

impl<T: Copy> VersionedValue<T> {
    fn push(&mut self, value: (u64, T)) {
        self.earlier.extend(self.last.replace(value));
    }

    fn retain(&mut self, is_retained: impl Fn(&(u64, T)) -> bool) {
        self.earlier.retain(&is_retained);
        self.last = self.last.filter(is_retained).or_else(|| self.earlier.pop());
    }

    fn is_empty(&self) -> bool {
        self.last.is_none()
    }

    /// Returns a state key's latest value at or below block `number`.
    fn latest_at(&self, number: u64) -> Option<(u64, T)> {
        self.last
            .iter()
            .chain(self.earlier.iter().rev())
            .find(|(block, _)| *block <= number)
            .copied()
    }
}

fn stripe_index(address: &Address) -> usize {
    usize::from(address[19]) % LOCK_STRIPE_COUNT
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_primitives::{AccountDiff, SlotChange};

    const CONTRACT: Address = Address::repeat_byte(1);
    const SLOT: U256 = U256::ZERO;

    fn diff(change: AccountChange, wiped: bool, values: &[U256]) -> StateDiff {
        let storage = values.iter().map(|value| SlotChange { slot: SLOT, value: *value }).collect();
        let account = AccountDiff { address: CONTRACT, change, storage_wiped: wiped, storage };
        StateDiff { accounts: vec![account], codes: Vec::new() }
    }

    /// A persist evicts its blocks one at a time, and readers may run in between.
    #[test]
    fn wiped_slot_never_reappears_during_overlay_eviction() {
        let blocks = [
            (1, diff(AccountChange::Set(Account::default()), false, &[])),
            (2, diff(AccountChange::Unchanged, false, &[U256::MAX])),
            (3, diff(AccountChange::Unchanged, true, &[])),
        ];
        let overlay = StateOverlay::default();
        for (number, diff) in &blocks {
            overlay.insert(*number, diff);
        }
        assert_eq!(overlay.storage(&CONTRACT, &SLOT, 3), Some(U256::ZERO));
        for (number, diff) in &blocks {
            overlay.evict(3, diff);
            assert_eq!(overlay.storage(&CONTRACT, &SLOT, 3), None, "block {number} let go");
            let has_storage = overlay.has_storage_except(&CONTRACT, &mut U256Set::default(), 3);
            assert_eq!(has_storage, None, "block {number} let go");
        }
    }
}
