//! Range reads of a shard's accounts and storage slots, at the latest or an earlier block.

use super::{
    StateShard,
    history::StateHistoryReader,
    parse_hashed_key,
    snapshot::{MergingCursor, ShardSnapshot},
};
use crate::{
    AccountWithPreimage, PagePrefetcher, SlotWithPreimage, StorageError,
    mdbx::{
        codec::{decode_account, decode_slot, slot_key},
        env::TableRecord,
    },
    tables::{ACCOUNTS, CODES, REVERSE_DIFFS, STORAGE},
};
use alloy_primitives::{B256, Bytes, U256, map::B256Map};
use blockraft_primitives::{
    Account, AccountChange, AccountDiff, MemoryState, SlotChange, StateReadError,
};

/// A cursor over non-zero storage slots, in the order of their hashed keys.
pub(super) struct StorageSlotCursor<'tx> {
    cursor: MergingCursor<'tx>,
    history: Option<StateHistoryReader<'tx>>,
    /// The next record, which may be a tombstone.
    next: Option<TableRecord<'tx>>,
}

impl<'tx> StorageSlotCursor<'tx> {
    /// Creates a cursor at the first slot at or after `from`. With `historical_block`, it returns
    /// the values after that block.
    pub(super) fn new(
        snapshot: &'tx ShardSnapshot<'_>,
        from: &[u8],
        historical_block: Option<u64>,
        prefetcher: Option<&'tx PagePrefetcher>,
    ) -> Result<Self, StorageError> {
        let mut cursor = snapshot.cursor(STORAGE, prefetcher)?;
        let next = cursor.seek(from)?;
        let history = historical_block
            .map(|number| StateHistoryReader::new(&snapshot.tx, number))
            .transpose()?;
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
    pub(super) fn next_slot(
        &mut self,
        account: &B256,
    ) -> Result<Option<(B256, U256)>, StorageError> {
        Ok(self.next_slot_with_preimage(account)?.map(|slot| (slot.hash, slot.value)))
    }

    fn next_slot_with_preimage(
        &mut self,
        account: &B256,
    ) -> Result<Option<SlotWithPreimage>, StorageError> {
        self.next_slot_up_to(account, &B256::repeat_byte(0xff))
    }

    /// Returns an account's next slot, unless the slot's hash is above `last`.
    fn next_slot_up_to(
        &mut self,
        account: &B256,
        last: &B256,
    ) -> Result<Option<SlotWithPreimage>, StorageError> {
        let is_within = |key: &[u8]| {
            key.strip_prefix(account.as_slice()).is_some_and(|slot| slot <= last.as_slice())
        };
        while let Some((key, value)) = self.next.take_if(|(key, _)| is_within(key)) {
            self.next = self.cursor.next()?;
            let slot = parse_hashed_key(&key[32..], "storage")?;
            let flat = decode_slot(&value)?;
            let slot_value = match &mut self.history {
                Some(history) => history.slot(account, &slot, flat.value, flat.history_index)?,
                None => flat.value,
            };
            if !slot_value.is_zero() {
                return Ok(Some(SlotWithPreimage {
                    hash: slot,
                    slot: flat.preimage,
                    value: slot_value,
                }));
            }
        }
        Ok(None)
    }
}

impl StateShard {
    /// Returns a range of an account's storage slots at a block. See [`crate::Store::slots_at`].
    pub(crate) fn slots_at(
        &self,
        account: &B256,
        from: &B256,
        number: u64,
        count_max: usize,
    ) -> Result<Vec<SlotWithPreimage>, StateReadError> {
        let snapshot = self.snapshot()?;
        let is_historical = snapshot.needs_history(number)?;
        let mut walk = StorageSlotCursor::new(
            &snapshot,
            &slot_key(account, from),
            is_historical.then_some(number),
            None,
        )?;
        let mut slots = Vec::new();
        while slots.len() < count_max
            && let Some(slot) = walk.next_slot_with_preimage(account)?
        {
            slots.push(slot);
        }
        Ok(slots)
    }

    /// Collects a range of this shard's accounts at a block, for [`crate::Store::accounts_at`].
    pub(crate) fn accounts_at(
        &self,
        from: &B256,
        number: u64,
        count_max: usize,
        found: &mut Vec<AccountWithPreimage>,
    ) -> Result<(), StateReadError> {
        let snapshot = self.snapshot()?;
        let historical_block = snapshot.needs_history(number)?.then_some(number);
        let mut history = historical_block
            .map(|number| StateHistoryReader::new(&snapshot.tx, number))
            .transpose()?;
        let mut accounts = snapshot.cursor(ACCOUNTS, None)?;
        let mut next = accounts.seek(from.as_slice())?;
        while let Some((key, value)) = next.filter(|_| found.len() < count_max) {
            let hash = parse_hashed_key(&key, "accounts")?;
            let flat = decode_account(&value)?;
            let account = match &mut history {
                Some(history) => history.account(&hash, flat.value, flat.history_index)?,
                None => flat.value,
            };
            found.extend(account.map(|account| AccountWithPreimage {
                hash,
                address: flat.preimage,
                account,
            }));
            next = accounts.next()?;
        }
        Ok(())
    }

    /// Adds the accounts and slots after block `number` to `found`, from the hashed address and
    /// hashed slot in `start` on, and deducts their number from `key_budget`. Returns the next key,
    /// or `None` at the end of the shard.
    pub(crate) fn read_state_range(
        &self,
        number: u64,
        start: (B256, B256),
        key_budget: &mut usize,
        prefetcher: &PagePrefetcher,
        found: &mut Vec<AccountDiff>,
    ) -> Result<Option<(B256, B256)>, StateReadError> {
        let (from, from_slot) = start;
        let snapshot = self.snapshot()?;
        let historical_block = snapshot.needs_history(number)?.then_some(number);
        if historical_block.is_some() {
            prefetcher.prefetch_from(&snapshot.tx, REVERSE_DIFFS, &(number + 1).to_be_bytes());
        }
        let mut history = StateHistoryReader::new(&snapshot.tx, number)?;
        let mut slots = StorageSlotCursor::new(
            &snapshot,
            &slot_key(&from, &from_slot),
            historical_block,
            Some(prefetcher),
        )?;
        let mut accounts = snapshot.cursor(ACCOUNTS, Some(prefetcher))?;
        let mut next = accounts.seek(from.as_slice())?;
        while let Some((key, value)) = next {
            next = accounts.next()?;
            let hash = parse_hashed_key(&key, "accounts")?;
            let flat = decode_account(&value)?;
            let Some(account) = history.account(&hash, flat.value, flat.history_index)? else {
                continue;
            };
            if *key_budget == 0 {
                return Ok(Some((hash, B256::ZERO)));
            }
            slots.skip_to(&hash)?;
            let mut storage = Vec::new();
            let mut rest = slots.next_slot_with_preimage(&hash)?;
            while let Some(SlotWithPreimage { slot, value, .. }) =
                rest.take_if(|_| storage.len() < *key_budget)
            {
                storage.push(SlotChange { slot, value });
                rest = slots.next_slot_with_preimage(&hash)?;
            }
            *key_budget = key_budget.saturating_sub(1 + storage.len());
            let change = AccountChange::Set(account);
            found.push(AccountDiff {
                address: flat.preimage,
                change,
                storage_wiped: false,
                storage,
            });
            if let Some(rest) = rest {
                return Ok(Some((hash, rest.hash)));
            }
        }
        Ok(None)
    }

    /// Visits the accounts in a range of hashed addresses. See
    /// [`crate::TrieStore::visit_accounts`].
    pub(crate) fn visit_account_range(
        &self,
        number: u64,
        from: &B256,
        to: &B256,
        prefetcher: Option<&PagePrefetcher>,
        visit: &mut dyn FnMut(B256, Account, bool) -> bool,
    ) -> Result<(), StateReadError> {
        let snapshot = self.snapshot()?;
        let historical_block = snapshot.needs_history(number)?.then_some(number);
        let mut history = historical_block
            .map(|number| StateHistoryReader::new(&snapshot.tx, number))
            .transpose()?;
        let mut slots =
            StorageSlotCursor::new(&snapshot, from.as_slice(), historical_block, prefetcher)?;
        let mut accounts = snapshot.cursor(ACCOUNTS, prefetcher)?;
        let mut next = accounts.seek(from.as_slice())?;
        while let Some((key, value)) = next.filter(|(key, _)| key[..] <= to[..]) {
            let hash = parse_hashed_key(&key, "accounts")?;
            let flat = decode_account(&value)?;
            let account = match &mut history {
                Some(history) => history.account(&hash, flat.value, flat.history_index)?,
                None => flat.value,
            };
            if let Some(account) = account {
                slots.skip_to(&hash)?;
                if !visit(hash, account, slots.next_slot(&hash)?.is_some()) {
                    break;
                }
            }
            next = accounts.next()?;
        }
        Ok(())
    }

    /// Visits an account's slots in a range of hashed keys. See [`crate::TrieStore::visit_slots`].
    pub(crate) fn visit_slot_range(
        &self,
        number: u64,
        account: &B256,
        from: &B256,
        to: &B256,
        prefetcher: Option<&PagePrefetcher>,
        visit: &mut dyn FnMut(B256, U256) -> bool,
    ) -> Result<(), StateReadError> {
        let snapshot = self.snapshot()?;
        let historical_block = snapshot.needs_history(number)?.then_some(number);
        let mut slots = StorageSlotCursor::new(
            &snapshot,
            &slot_key(account, from),
            historical_block,
            prefetcher,
        )?;
        while let Some(slot) = slots.next_slot_up_to(account, to)?
            && visit(slot.hash, slot.value)
        {}
        Ok(())
    }

    /// Adds all of the shard's accounts, slots and codes to `state`.
    pub(crate) fn dump_state(&self, state: &mut MemoryState) -> Result<(), StorageError> {
        let snapshot = self.snapshot()?;
        let mut addresses = B256Map::default();
        let mut table = snapshot.cursor(ACCOUNTS, None)?;
        let mut next = table.first()?;
        while let Some((key, value)) = next {
            let flat = decode_account(&value)?;
            if let Some(account) = flat.value {
                addresses.insert(parse_hashed_key(&key, "accounts")?, flat.preimage);
                state.accounts.insert(flat.preimage, account);
            }
            next = table.next()?;
        }
        let mut table = snapshot.cursor(STORAGE, None)?;
        let mut next = table.first()?;
        while let Some((key, value)) = next {
            let flat = decode_slot(&value)?;
            let address = addresses.get(&parse_hashed_key(&key[..32], "storage")?);
            if let Some(address) = address.filter(|_| !flat.value.is_zero()) {
                state.storage.entry(*address).or_default().insert(flat.preimage, flat.value);
            }
            next = table.next()?;
        }
        let mut table = snapshot.cursor(CODES, None)?;
        let mut next = table.first()?;
        while let Some((key, code)) = next {
            state.codes.insert(parse_hashed_key(&key, "codes")?, Bytes::copy_from_slice(&code));
            next = table.next()?;
        }
        Ok(())
    }
}
