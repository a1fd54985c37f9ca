//! Range reads of a shard's accounts and storage slots, at the latest or an earlier block.

use super::{Shard, hash_of, history::History};
use crate::{
    NamedAccount, NamedSlot, Prefetcher, StorageError,
    mdbx::{
        codec::{decode_account, decode_slot, slot_key},
        env::{ReadTx, Record},
        prefetch::Scan,
    },
    tables::{ACCOUNTS, CODES, REVERSE_DIFFS, STORAGE},
};
use alloy_primitives::{B256, Bytes, U256, map::B256Map};
use blockraft_primitives::{
    Account, AccountChange, AccountDiff, MemoryState, SlotChange, StateError,
};

/// A cursor over non-zero storage slots, in the order of their hashed keys.
pub(super) struct SlotWalk<'tx> {
    cursor: Scan<'tx>,
    history: Option<History<'tx>>,
    /// The next record, which may be a tombstone.
    next: Option<Record<'tx>>,
}

impl<'tx> SlotWalk<'tx> {
    /// Creates a cursor at the first slot at or after `from`. With `historical_block`, it returns
    /// the values after that block.
    pub(super) fn new(
        tx: &'tx ReadTx<'_>,
        from: &[u8],
        historical_block: Option<u64>,
        prefetcher: Option<&'tx Prefetcher>,
    ) -> Result<Self, StorageError> {
        let mut cursor = Scan::new(tx, STORAGE, prefetcher)?;
        let next = cursor.seek(from)?;
        let history = historical_block.map(|number| History::new(tx, number)).transpose()?;
        Ok(Self { cursor, history, next })
    }

    /// Advances the cursor to `account`, skipping earlier slots that the visitor did not consume.
    fn skip_to(&mut self, account: &B256) -> Result<(), StorageError> {
        if self.next.as_ref().is_some_and(|(key, _)| key[..] < account[..]) {
            self.next = self.cursor.seek(account.as_slice())?;
        }
        Ok(())
    }

    /// Returns the hashed key and the value of an account's next slot.
    pub(super) fn pop(&mut self, account: &B256) -> Result<Option<(B256, U256)>, StorageError> {
        Ok(self.pop_named(account)?.map(|slot| (slot.hash, slot.value)))
    }

    fn pop_named(&mut self, account: &B256) -> Result<Option<NamedSlot>, StorageError> {
        self.pop_up_to(account, &B256::repeat_byte(0xff))
    }

    /// Returns an account's next slot, unless the slot's hash is above `last`.
    fn pop_up_to(
        &mut self,
        account: &B256,
        last: &B256,
    ) -> Result<Option<NamedSlot>, StorageError> {
        let is_within = |key: &[u8]| {
            key.strip_prefix(account.as_slice()).is_some_and(|slot| slot <= last.as_slice())
        };
        while let Some((key, value)) = self.next.take_if(|(key, _)| is_within(key)) {
            self.next = self.cursor.next()?;
            let slot = hash_of(&key[32..], "storage")?;
            let flat = decode_slot(&value)?;
            let slot_value = match &mut self.history {
                Some(history) => history.slot(account, &slot, flat.value, flat.history_index)?,
                None => flat.value,
            };
            if !slot_value.is_zero() {
                return Ok(Some(NamedSlot { hash: slot, slot: flat.name, value: slot_value }));
            }
        }
        Ok(None)
    }
}

impl Shard {
    /// See [`crate::Store::slots_at`].
    pub(crate) fn slots_at(
        &self,
        account: &B256,
        from: &B256,
        number: u64,
        count_max: usize,
    ) -> Result<Vec<NamedSlot>, StateError> {
        let tx = self.env.read()?;
        let is_historical = self.needs_history(&tx, number)?;
        let mut walk =
            SlotWalk::new(&tx, &slot_key(account, from), is_historical.then_some(number), None)?;
        let mut slots = Vec::new();
        while slots.len() < count_max
            && let Some(slot) = walk.pop_named(account)?
        {
            slots.push(slot);
        }
        Ok(slots)
    }

    /// Adds this shard's part of [`crate::Store::accounts_at`].
    pub(crate) fn accounts_at(
        &self,
        from: &B256,
        number: u64,
        count_max: usize,
        found: &mut Vec<NamedAccount>,
    ) -> Result<(), StateError> {
        let tx = self.env.read()?;
        let historical_block = self.needs_history(&tx, number)?.then_some(number);
        let mut history = historical_block.map(|number| History::new(&tx, number)).transpose()?;
        let mut accounts = tx.cursor(ACCOUNTS)?;
        let mut next = accounts.seek(from.as_slice())?;
        while let Some((key, value)) = next.filter(|_| found.len() < count_max) {
            let hash = hash_of(&key, "accounts")?;
            let flat = decode_account(&value)?;
            let account = match &mut history {
                Some(history) => history.account(&hash, flat.value, flat.history_index)?,
                None => flat.value,
            };
            found.extend(account.map(|account| NamedAccount { hash, address: flat.name, account }));
            next = accounts.next()?;
        }
        Ok(())
    }

    /// Adds the accounts and slots after block `number` to `found`, from the hashed address and
    /// hashed slot in `start` on, and deducts their number from `key_budget`. Returns the next key,
    /// or `None` at the end of the shard.
    pub(crate) fn state_range(
        &self,
        number: u64,
        start: (B256, B256),
        key_budget: &mut usize,
        prefetcher: &Prefetcher,
        found: &mut Vec<AccountDiff>,
    ) -> Result<Option<(B256, B256)>, StateError> {
        let (from, from_slot) = start;
        let tx = self.env.read()?;
        let historical_block = self.needs_history(&tx, number)?.then_some(number);
        if historical_block.is_some() {
            prefetcher.load(&tx, REVERSE_DIFFS, &(number + 1).to_be_bytes());
        }
        let mut history = History::new(&tx, number)?;
        let mut slots =
            SlotWalk::new(&tx, &slot_key(&from, &from_slot), historical_block, Some(prefetcher))?;
        let mut accounts = Scan::new(&tx, ACCOUNTS, Some(prefetcher))?;
        let mut next = accounts.seek(from.as_slice())?;
        while let Some((key, value)) = next {
            next = accounts.next()?;
            let hash = hash_of(&key, "accounts")?;
            let flat = decode_account(&value)?;
            let Some(account) = history.account(&hash, flat.value, flat.history_index)? else {
                continue;
            };
            if *key_budget == 0 {
                return Ok(Some((hash, B256::ZERO)));
            }
            slots.skip_to(&hash)?;
            let mut storage = Vec::new();
            let mut rest = slots.pop_named(&hash)?;
            while let Some(NamedSlot { slot, value, .. }) =
                rest.take_if(|_| storage.len() < *key_budget)
            {
                storage.push(SlotChange { slot, value });
                rest = slots.pop_named(&hash)?;
            }
            *key_budget = key_budget.saturating_sub(1 + storage.len());
            let change = AccountChange::Set(account);
            found.push(AccountDiff { address: flat.name, change, storage_wiped: false, storage });
            if let Some(rest) = rest {
                return Ok(Some((hash, rest.hash)));
            }
        }
        Ok(None)
    }

    /// See [`crate::TrieStore::accounts`].
    pub(crate) fn accounts_between(
        &self,
        number: u64,
        from: &B256,
        to: &B256,
        prefetcher: Option<&Prefetcher>,
        visit: &mut dyn FnMut(B256, Account, bool) -> bool,
    ) -> Result<(), StateError> {
        let tx = self.env.read()?;
        let historical_block = self.needs_history(&tx, number)?.then_some(number);
        let mut history = historical_block.map(|number| History::new(&tx, number)).transpose()?;
        let mut slots = SlotWalk::new(&tx, from.as_slice(), historical_block, prefetcher)?;
        let mut accounts = Scan::new(&tx, ACCOUNTS, prefetcher)?;
        let mut next = accounts.seek(from.as_slice())?;
        while let Some((key, value)) = next.filter(|(key, _)| key[..] <= to[..]) {
            let hash = hash_of(&key, "accounts")?;
            let flat = decode_account(&value)?;
            let account = match &mut history {
                Some(history) => history.account(&hash, flat.value, flat.history_index)?,
                None => flat.value,
            };
            if let Some(account) = account {
                slots.skip_to(&hash)?;
                if !visit(hash, account, slots.pop(&hash)?.is_some()) {
                    break;
                }
            }
            next = accounts.next()?;
        }
        Ok(())
    }

    /// See [`crate::TrieStore::slots`].
    pub(crate) fn slots_between(
        &self,
        number: u64,
        account: &B256,
        from: &B256,
        to: &B256,
        prefetcher: Option<&Prefetcher>,
        visit: &mut dyn FnMut(B256, U256) -> bool,
    ) -> Result<(), StateError> {
        let tx = self.env.read()?;
        let historical_block = self.needs_history(&tx, number)?.then_some(number);
        let mut slots = SlotWalk::new(&tx, &slot_key(account, from), historical_block, prefetcher)?;
        while let Some(slot) = slots.pop_up_to(account, to)?
            && visit(slot.hash, slot.value)
        {}
        Ok(())
    }

    /// Adds all of the shard's accounts, slots and codes to `state`.
    pub(crate) fn dump(&self, state: &mut MemoryState) -> Result<(), StorageError> {
        let tx = self.env.read()?;
        let mut addresses = B256Map::default();
        let mut table = tx.cursor(ACCOUNTS)?;
        let mut next = table.first()?;
        while let Some((key, value)) = next {
            let flat = decode_account(&value)?;
            if let Some(account) = flat.value {
                addresses.insert(hash_of(&key, "accounts")?, flat.name);
                state.accounts.insert(flat.name, account);
            }
            next = table.next()?;
        }
        let mut table = tx.cursor(STORAGE)?;
        let mut next = table.first()?;
        while let Some((key, value)) = next {
            let flat = decode_slot(&value)?;
            let address = addresses.get(&hash_of(&key[..32], "storage")?);
            if let Some(address) = address.filter(|_| !flat.value.is_zero()) {
                state.storage.entry(*address).or_default().insert(flat.name, flat.value);
            }
            next = table.next()?;
        }
        let mut table = tx.cursor(CODES)?;
        let mut next = table.first()?;
        while let Some((key, code)) = next {
            state.codes.insert(hash_of(&key, "codes")?, Bytes::copy_from_slice(&code));
            next = table.next()?;
        }
        Ok(())
    }
}
