//! Computes the diff that reverts the state to an earlier block.

use crate::{
    state::shard::{StateChangeScanItem, hash_address},
    store::database::GenerationDatabase,
};
use alloy_primitives::{Address, B256, U256, map::B256Map};
use blockraft_primitives::{AccountChange, AccountDiff, SlotChange, StateDiff, StateReadError};
use std::collections::{BTreeMap, BTreeSet};

/// A set of changed accounts, each with its changed slots.
#[derive(Debug, Default)]
struct ChangedStateKeys {
    accounts: BTreeMap<Address, BTreeSet<U256>>,
    /// Total number of accounts and slots.
    count: usize,
}

impl GenerationDatabase {
    /// Returns the earlier values of all keys that changed after a block: see
    /// [`crate::Store::reverse_diff_since`]. Collects the keys from memory and then from disk, so
    /// that a concurrent persist cannot hide one, and then reads their earlier values.
    pub(crate) fn reverse_diff_since(
        &self,
        number: u64,
        key_limit: usize,
    ) -> Result<StateDiff, StateReadError> {
        self.ensure_state_available(number)?;
        let queued: Vec<_> = self.live_state.read().unpersisted_steps.iter().cloned().collect();
        let mut keys = ChangedStateKeys::default();
        let mut wiped = B256Map::default();
        for block in queued.iter().filter_map(|step| step.block.as_ref()).rev() {
            if block.block.number() <= number {
                if wiped.is_empty() {
                    break;
                }
                // This block is not reverted, but a later wipe may have deleted its slots.
                keys.add_slots_of_wiped_accounts(&block.diff, &wiped);
                keys.ensure_within_limit(key_limit, number, number + 1)?;
                continue;
            }
            keys.add_diff(&block.diff);
            keys.ensure_within_limit(key_limit, number, block.block.number())?;
            for account in &block.diff.accounts {
                if account.storage_wiped || account.change == AccountChange::Deleted {
                    wiped.insert(hash_address(&account.address), account.address);
                }
            }
        }
        self.collect_persisted_keys(&mut keys, &wiped, number, key_limit)?;
        self.read_values_at(number, keys)
    }

    fn collect_persisted_keys(
        &self,
        keys: &mut ChangedStateKeys,
        wiped: &B256Map<Address>,
        number: u64,
        key_limit: usize,
    ) -> Result<(), StateReadError> {
        for (index, shard) in self.shards.iter().enumerate() {
            let mut wiped_here: Vec<B256> = wiped.keys().copied().collect();
            wiped_here.retain(|hashed| {
                crate::state::shard::shard_index_of(hashed, self.shards.len()) == index
            });
            wiped_here.sort_unstable();
            let mut limit_check = Ok(());
            shard.visit_changes_after(number, &wiped_here, &mut |item| {
                let reached = match item {
                    StateChangeScanItem::ExistingSlot(account, slot) => {
                        keys.add_slot(wiped[&account], slot);
                        // The wipe is in the newest blocks, so if it exceeds the limit, every older
                        // block does too.
                        self.live_state.read().head.number
                    }
                    StateChangeScanItem::Change(reached, address, slot) => {
                        match slot {
                            Some(slot) => keys.add_slot(address, slot),
                            None => keys.add_account(address),
                        }
                        reached
                    }
                };
                limit_check = keys.ensure_within_limit(key_limit, number, reached);
                limit_check.is_ok()
            })?;
            limit_check?;
        }
        Ok(())
    }

    fn read_values_at(
        &self,
        number: u64,
        keys: ChangedStateKeys,
    ) -> Result<StateDiff, StateReadError> {
        let mut accounts = Vec::with_capacity(keys.accounts.len());
        for (address, slots) in keys.accounts {
            let account = self.account(&address, number)?;
            let mut storage = Vec::with_capacity(slots.len());
            for slot in slots {
                storage
                    .push(SlotChange { slot, value: self.storage(&address, slot, number)?.value });
            }
            accounts.push(AccountDiff {
                address,
                change: account.map_or(AccountChange::Deleted, AccountChange::Set),
                storage_wiped: false,
                storage,
            });
        }
        Ok(StateDiff { accounts, codes: Vec::new() })
    }
}

impl ChangedStateKeys {
    fn add_diff(&mut self, diff: &StateDiff) {
        for account in &diff.accounts {
            self.add_account(account.address);
            for change in &account.storage {
                self.add_slot(account.address, change.slot);
            }
        }
    }

    fn add_slots_of_wiped_accounts(&mut self, diff: &StateDiff, wiped: &B256Map<Address>) {
        let accounts = diff.accounts.iter().filter(|account| !account.storage.is_empty());
        for account in
            accounts.filter(|candidate| wiped.contains_key(&hash_address(&candidate.address)))
        {
            for change in &account.storage {
                self.add_slot(account.address, change.slot);
            }
        }
    }

    fn add_account(&mut self, address: Address) {
        if let std::collections::btree_map::Entry::Vacant(entry) = self.accounts.entry(address) {
            entry.insert(BTreeSet::new());
            self.count += 1;
        }
    }

    fn add_slot(&mut self, address: Address, slot: U256) {
        self.add_account(address);
        let slots = self.accounts.get_mut(&address).expect("added above");
        self.count += usize::from(slots.insert(slot));
    }

    /// Reports the requested state as pruned if there are more than `limit` keys. `reached` is the
    /// oldest block whose changes were added: its state is out of reach, while that of later blocks
    /// may not be.
    fn ensure_within_limit(
        &self,
        limit: usize,
        requested: u64,
        reached: u64,
    ) -> Result<(), StateReadError> {
        if self.count > limit {
            return Err(StateReadError::Pruned { requested, oldest: reached });
        }
        Ok(())
    }
}
