//! The leaves of the account trie, and the side table that holds their rarely used fields.

use crate::{
    TrieError, TrieSource, encode,
    leaf::{Leaf, encode_uint},
    load::{FlatLeaf, Loader, Piece},
    record::{RecordUpdate, Weight},
    source::Span,
    storage_trie::StorageTrie,
    tick::Tick,
};
use alloy_primitives::{B256, KECCAK256_EMPTY, U256};
use alloy_trie::EMPTY_ROOT_HASH;
use blockraft_primitives::Account;

/// An account leaf. Rarely used fields are stored in a side table, so that a leaf fits in one cache
/// line.
#[derive(Clone, Debug, Default)]
#[repr(align(64))]
pub(crate) struct AccountLeaf {
    pub(crate) key: B256,
    nonce: u64,
    /// The low 128 bits of the balance.
    balance_low: [u64; 2],
    extra: ExtraIndex,
}

/// One-based index of an account's extra fields in its subtrie's side table. Zero means none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ExtraIndex(u32);

/// The extra fields of an account that has code, storage, or a balance of at least 2^128 wei.
#[derive(Clone, Debug)]
pub(crate) struct AccountExtra {
    code_hash: B256,
    balance_high: [u64; 2],
    pub(crate) storage: Option<Box<StorageTrie>>,
    /// The tick of the account's last change.
    changed: Tick,
    /// The storage root as of the last hashing.
    pub(crate) storage_root: B256,
    /// Whether `storage_root` must be recomputed.
    pub(crate) storage_dirty: bool,
}

impl Default for AccountExtra {
    fn default() -> Self {
        Self {
            code_hash: KECCAK256_EMPTY,
            balance_high: [0; 2],
            storage: None,
            changed: Tick::ZERO,
            storage_root: EMPTY_ROOT_HASH,
            storage_dirty: false,
        }
    }
}

/// The side table of extra account fields for one subtrie.
#[derive(Clone, Debug, Default)]
pub(crate) struct Extras {
    items: Vec<AccountExtra>,
    free: Vec<ExtraIndex>,
    /// Entries whose storage root must be recomputed. May contain duplicates.
    pub(crate) dirty: Vec<ExtraIndex>,
}

impl Extras {
    pub(crate) fn get(&self, index: ExtraIndex) -> Option<&AccountExtra> {
        (index.0 != 0).then(|| &self.items[index.0 as usize - 1])
    }

    pub(crate) fn get_mut(&mut self, index: ExtraIndex) -> Option<&mut AccountExtra> {
        (index.0 != 0).then(|| &mut self.items[index.0 as usize - 1])
    }

    fn insert(&mut self) -> ExtraIndex {
        self.free.pop().unwrap_or_else(|| {
            crate::arena::reserve(&mut self.items, 1);
            self.items.push(AccountExtra::default());
            ExtraIndex(self.items.len() as u32)
        })
    }

    fn remove(&mut self, index: ExtraIndex) {
        if let Some(extra) = self.get_mut(index) {
            *extra = AccountExtra::default();
            self.free.push(index);
        }
    }

    pub(crate) fn storages_mut(&mut self) -> impl Iterator<Item = &mut StorageTrie> {
        self.items.iter_mut().filter_map(|extra| extra.storage.as_deref_mut())
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.items.capacity() * size_of::<AccountExtra>()
            + (self.free.capacity() + self.dirty.capacity()) * size_of::<ExtraIndex>()
            + self
                .items
                .iter()
                .filter_map(|extra| extra.storage.as_deref())
                .map(StorageTrie::memory_bytes)
                .sum::<usize>()
    }
}

impl AccountLeaf {
    pub(crate) fn new(key: B256) -> Self {
        Self { key, ..Default::default() }
    }

    pub(crate) fn account(&self, side_table: &Extras) -> Account {
        let extra = side_table.get(self.extra);
        let [high_0, high_1] = extra.map_or([0; 2], |e| e.balance_high);
        Account {
            nonce: self.nonce,
            balance: U256::from_limbs([self.balance_low[0], self.balance_low[1], high_0, high_1]),
            code_hash: extra.map_or(KECCAK256_EMPTY, |e| e.code_hash),
        }
    }

    /// Sets nonce, balance and code hash, and leaves the storage unchanged.
    pub(crate) fn set_account(&mut self, account: &Account, side_table: &mut Extras) {
        let [low_0, low_1, high_0, high_1] = *account.balance.as_limbs();
        self.nonce = account.nonce;
        self.balance_low = [low_0, low_1];
        if self.extra == ExtraIndex(0) && (account.has_code() || (high_0 | high_1) != 0) {
            self.extra = side_table.insert();
        }
        if let Some(extra) = side_table.get_mut(self.extra) {
            extra.code_hash = account.code_hash;
            extra.balance_high = [high_0, high_1];
        }
    }

    /// Returns the account's storage trie for modification, creating it if needed, and marks its
    /// root dirty.
    pub(crate) fn storage_mut<'a>(&mut self, side_table: &'a mut Extras) -> &'a mut StorageTrie {
        if self.extra == ExtraIndex(0) {
            self.extra = side_table.insert();
        }
        self.mark_storage_dirty(side_table);
        let extra = side_table.get_mut(self.extra).expect("just inserted");
        extra.storage.get_or_insert_default()
    }

    /// Records the tick of a change to the account or its storage.
    pub(crate) fn touch(&self, side_table: &mut Extras, clock: Tick) {
        if let Some(extra) = self.extra_mut(side_table) {
            extra.changed = clock;
        }
    }

    /// Sets the account's storage trie, which is already hashed to `root`.
    pub(crate) fn set_clean_storage(
        &mut self,
        storage: StorageTrie,
        root: B256,
        side_table: &mut Extras,
    ) {
        if self.extra == ExtraIndex(0) {
            self.extra = side_table.insert();
        }
        let extra = side_table.get_mut(self.extra).expect("just inserted");
        extra.storage = Some(Box::new(storage));
        extra.storage_root = root;
    }

    /// Clears the storage. Returns whether there was any.
    pub(crate) fn wipe_storage(&mut self, side_table: &mut Extras) -> bool {
        let had_storage = self.has_storage(side_table);
        if had_storage {
            self.mark_storage_dirty(side_table);
            side_table.get_mut(self.extra).expect("has storage").storage = None;
        }
        had_storage
    }

    pub(crate) fn has_storage(&self, side_table: &Extras) -> bool {
        self.extra(side_table).is_some_and(|e| e.storage.is_some())
    }

    /// Returns the storage trie without marking it dirty, for operations that do not change its
    /// root.
    pub(crate) fn clean_storage_mut<'a>(
        &self,
        side_table: &'a mut Extras,
    ) -> Option<&'a mut StorageTrie> {
        self.extra_mut(side_table)?.storage.as_deref_mut()
    }

    pub(crate) fn extra<'a>(&self, side_table: &'a Extras) -> Option<&'a AccountExtra> {
        side_table.get(self.extra)
    }

    fn extra_mut<'a>(&self, side_table: &'a mut Extras) -> Option<&'a mut AccountExtra> {
        side_table.get_mut(self.extra)
    }

    /// Frees the account's side table entry. Call it before dropping the leaf.
    pub(crate) fn release(&mut self, side_table: &mut Extras) {
        side_table.remove(self.extra);
        self.extra = ExtraIndex(0);
    }

    fn mark_storage_dirty(&self, side_table: &mut Extras) {
        let extra = side_table.get_mut(self.extra).expect("an account with storage has an extra");
        if !extra.storage_dirty {
            extra.storage_dirty = true;
            side_table.dirty.push(self.extra);
        }
    }
}

impl Leaf for AccountLeaf {
    type SideTable = Extras;

    fn weight(&self, side_table: &mut Extras) -> Weight {
        Weight::ONE
            .plus(self.clean_storage_mut(side_table).map_or(Weight::ZERO, StorageTrie::weight))
    }

    fn last_change(&self, side_table: &Extras) -> Option<Tick> {
        self.extra(side_table).filter(|extra| extra.storage.is_some()).map(|extra| extra.changed)
    }

    fn storage_records(&self, side_table: &mut Extras, since: Tick, out: &mut RecordUpdate) {
        if let Some(storage) = self.clean_storage_mut(side_table) {
            storage.records(self.key, since, out);
        }
    }

    fn move_to(&self, from: &mut Extras, to: &mut Extras) -> Self {
        let mut leaf = self.clone();
        if let Some(extra) = from.get_mut(self.extra) {
            let extra = std::mem::take(extra);
            let is_dirty = extra.storage_dirty;
            leaf.extra = to.insert();
            *to.get_mut(leaf.extra).expect("just inserted") = extra;
            if is_dirty {
                to.dirty.push(leaf.extra);
            }
        }
        leaf
    }

    fn key(&self) -> &B256 {
        &self.key
    }

    fn encode_value(&self, side_table: &Extras, out: &mut Vec<u8>) {
        let root = side_table.get(self.extra).map_or(&EMPTY_ROOT_HASH, |extra| &extra.storage_root);
        encode_account(&self.account(side_table), root, out);
    }
}

impl FlatLeaf for AccountLeaf {
    /// The account, and whether it has storage.
    type Value = (Account, bool);

    fn read(
        source: &dyn TrieSource,
        span: &Span,
        visit: &mut dyn FnMut(B256, Self::Value) -> bool,
    ) -> Result<(), TrieError> {
        let mut visit = |key, account, has_storage| visit(key, (account, has_storage));
        source.accounts(span.key, span.last(), &mut visit)
    }

    fn load(
        key: B256,
        value: &Self::Value,
        side_table: &mut Extras,
        loader: &Loader<'_>,
        has_records: bool,
    ) -> Result<Self, TrieError> {
        let (account, has_storage) = value;
        let mut leaf = Self::new(key);
        leaf.set_account(account, side_table);
        if *has_storage {
            let Piece { trie, top, .. } = loader.load(&Span::storage(key), has_records)?;
            leaf.set_clean_storage(StorageTrie::loaded(trie), top.root_hash(), side_table);
            leaf.touch(side_table, loader.tick);
        }
        Ok(leaf)
    }
}

/// Writes an account as the trie stores it, overwriting `out`.
#[inline]
pub(crate) fn encode_account(account: &Account, storage_root: &B256, out: &mut Vec<u8>) {
    out.clear();
    // At least 66 bytes of hashes and at most 9 + 33 of numbers: a list with a two-byte header.
    out.extend_from_slice(&[0xf8, 0]);
    encode_uint(&U256::from(account.nonce), out);
    encode_uint(&account.balance, out);
    encode::string(storage_root.as_slice(), out);
    encode::string(account.code_hash.as_slice(), out);
    out[1] = (out.len() - 2) as u8;
}
