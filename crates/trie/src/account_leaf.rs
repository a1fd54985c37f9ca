//! The leaves of the account trie, and the side table that holds their rarely used fields.

use crate::{
    TrieError, TrieNodeSource,
    leaf::{TrieLeaf, encode_uint},
    logical_clock::TrieLogicalTime,
    node_loader::{FlatStateLeaf, LoadedSubtrie, TrieLoader},
    node_rlp,
    node_source::KeyPrefixRange,
    storage_trie::StorageTrie,
    stored_branch_node::{SubtrieLeafCount, TrieBranchTableUpdate},
};
use alloy_primitives::{B256, KECCAK256_EMPTY, U256};
use alloy_trie::EMPTY_ROOT_HASH;
use blockraft_primitives::Account;

/// An account's leaf in the state trie. Rarely used fields are stored in a side table, so that a
/// leaf fits in one cache line.
#[derive(Clone, Debug, Default)]
#[repr(align(64))]
pub(crate) struct AccountLeaf {
    pub(crate) key: B256,
    nonce: u64,
    /// The low 128 bits of the balance.
    balance_low: [u64; 2],
    extra_index: AccountSideTableIndex,
}

/// One-based index into the table that holds the rarely used fields of a subtrie's account leaves.
/// Zero means none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AccountSideTableIndex(u32);

/// The extra fields of an account that has code, storage, or a balance of at least 2^128 wei.
#[derive(Clone, Debug)]
pub(crate) struct AccountExtraFields {
    code_hash: B256,
    balance_high: [u64; 2],
    pub(crate) storage: Option<Box<StorageTrie>>,
    /// The logical time of the account's last change in the trie.
    changed_at: TrieLogicalTime,
    /// The storage root as of the last hashing.
    pub(crate) storage_root: B256,
    /// Whether `storage_root` must be recomputed.
    pub(crate) storage_dirty: bool,
}

impl Default for AccountExtraFields {
    fn default() -> Self {
        Self {
            code_hash: KECCAK256_EMPTY,
            balance_high: [0; 2],
            storage: None,
            changed_at: TrieLogicalTime::ZERO,
            storage_root: EMPTY_ROOT_HASH,
            storage_dirty: false,
        }
    }
}

/// The rarely used fields of one subtrie's accounts, stored apart from their leaves.
#[derive(Clone, Debug, Default)]
pub(crate) struct AccountSideTable {
    entries: Vec<AccountExtraFields>,
    free_indices: Vec<AccountSideTableIndex>,
    /// The indices of the accounts whose storage root must be recomputed. May contain duplicates.
    pub(crate) dirty_indices: Vec<AccountSideTableIndex>,
}

impl AccountSideTable {
    pub(crate) fn get(&self, index: AccountSideTableIndex) -> Option<&AccountExtraFields> {
        (index.0 != 0).then(|| &self.entries[index.0 as usize - 1])
    }

    pub(crate) fn get_mut(
        &mut self,
        index: AccountSideTableIndex,
    ) -> Option<&mut AccountExtraFields> {
        (index.0 != 0).then(|| &mut self.entries[index.0 as usize - 1])
    }

    fn allocate(&mut self) -> AccountSideTableIndex {
        self.free_indices.pop().unwrap_or_else(|| {
            crate::arena::reserve_by_eighth(&mut self.entries, 1);
            self.entries.push(AccountExtraFields::default());
            AccountSideTableIndex(self.entries.len() as u32)
        })
    }

    fn remove(&mut self, index: AccountSideTableIndex) {
        if let Some(extra) = self.get_mut(index) {
            *extra = AccountExtraFields::default();
            self.free_indices.push(index);
        }
    }

    pub(crate) fn storages_mut(&mut self) -> impl Iterator<Item = &mut StorageTrie> {
        self.entries.iter_mut().filter_map(|extra| extra.storage.as_deref_mut())
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.entries.capacity() * size_of::<AccountExtraFields>()
            + (self.free_indices.capacity() + self.dirty_indices.capacity())
                * size_of::<AccountSideTableIndex>()
            + self
                .entries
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

    pub(crate) fn account(&self, side_table: &AccountSideTable) -> Account {
        let extra = side_table.get(self.extra_index);
        let [high_0, high_1] = extra.map_or([0; 2], |e| e.balance_high);
        Account {
            nonce: self.nonce,
            balance: U256::from_limbs([self.balance_low[0], self.balance_low[1], high_0, high_1]),
            code_hash: extra.map_or(KECCAK256_EMPTY, |e| e.code_hash),
        }
    }

    /// Sets nonce, balance and code hash, and leaves the storage unchanged.
    pub(crate) fn set_account(&mut self, account: &Account, side_table: &mut AccountSideTable) {
        let [low_0, low_1, high_0, high_1] = *account.balance.as_limbs();
        self.nonce = account.nonce;
        self.balance_low = [low_0, low_1];
        if self.extra_index == AccountSideTableIndex(0)
            && (account.has_code() || (high_0 | high_1) != 0)
        {
            self.extra_index = side_table.allocate();
        }
        if let Some(extra) = side_table.get_mut(self.extra_index) {
            extra.code_hash = account.code_hash;
            extra.balance_high = [high_0, high_1];
        }
    }

    /// Returns the account's storage trie for modification, creating it if needed, and marks its
    /// root dirty.
    pub(crate) fn storage_mut<'a>(
        &mut self,
        side_table: &'a mut AccountSideTable,
    ) -> &'a mut StorageTrie {
        if self.extra_index == AccountSideTableIndex(0) {
            self.extra_index = side_table.allocate();
        }
        self.mark_storage_dirty(side_table);
        let extra = side_table.get_mut(self.extra_index).expect("just inserted");
        extra.storage.get_or_insert_default()
    }

    /// Records the logical time of a change to the account or its storage.
    pub(crate) fn record_change(&self, side_table: &mut AccountSideTable, clock: TrieLogicalTime) {
        if let Some(extra) = self.extra_fields_mut(side_table) {
            extra.changed_at = clock;
        }
    }

    /// Sets the account's storage trie, which is already hashed to `root`.
    pub(crate) fn set_hashed_storage(
        &mut self,
        storage: StorageTrie,
        root: B256,
        side_table: &mut AccountSideTable,
    ) {
        if self.extra_index == AccountSideTableIndex(0) {
            self.extra_index = side_table.allocate();
        }
        let extra = side_table.get_mut(self.extra_index).expect("just inserted");
        extra.storage = Some(Box::new(storage));
        extra.storage_root = root;
    }

    /// Clears the account's storage trie. Returns whether there was any.
    pub(crate) fn wipe_storage(&mut self, side_table: &mut AccountSideTable) -> bool {
        let had_storage = self.has_storage(side_table);
        if had_storage {
            self.mark_storage_dirty(side_table);
            side_table.get_mut(self.extra_index).expect("has storage").storage = None;
        }
        had_storage
    }

    pub(crate) fn has_storage(&self, side_table: &AccountSideTable) -> bool {
        self.extra_fields(side_table).is_some_and(|e| e.storage.is_some())
    }

    /// Returns the storage trie without marking it dirty, for operations that do not change its
    /// root.
    pub(crate) fn clean_storage_mut<'a>(
        &self,
        side_table: &'a mut AccountSideTable,
    ) -> Option<&'a mut StorageTrie> {
        self.extra_fields_mut(side_table)?.storage.as_deref_mut()
    }

    pub(crate) fn extra_fields<'a>(
        &self,
        side_table: &'a AccountSideTable,
    ) -> Option<&'a AccountExtraFields> {
        side_table.get(self.extra_index)
    }

    fn extra_fields_mut<'a>(
        &self,
        side_table: &'a mut AccountSideTable,
    ) -> Option<&'a mut AccountExtraFields> {
        side_table.get_mut(self.extra_index)
    }

    /// Frees the entry that holds the account's rarely used fields. Call it before dropping the
    /// leaf.
    pub(crate) fn free_extra_fields(&mut self, side_table: &mut AccountSideTable) {
        side_table.remove(self.extra_index);
        self.extra_index = AccountSideTableIndex(0);
    }

    fn mark_storage_dirty(&self, side_table: &mut AccountSideTable) {
        let extra =
            side_table.get_mut(self.extra_index).expect("an account with storage has an extra");
        if !extra.storage_dirty {
            extra.storage_dirty = true;
            side_table.dirty_indices.push(self.extra_index);
        }
    }
}

impl TrieLeaf for AccountLeaf {
    type SideTable = AccountSideTable;

    fn weight(&self, side_table: &mut AccountSideTable) -> SubtrieLeafCount {
        SubtrieLeafCount::ONE.saturating_add(
            self.clean_storage_mut(side_table).map_or(SubtrieLeafCount::ZERO, StorageTrie::weight),
        )
    }

    fn last_change(&self, side_table: &AccountSideTable) -> Option<TrieLogicalTime> {
        self.extra_fields(side_table)
            .filter(|extra| extra.storage.is_some())
            .map(|extra| extra.changed_at)
    }

    fn collect_storage_records(
        &self,
        side_table: &mut AccountSideTable,
        since: TrieLogicalTime,
        out: &mut TrieBranchTableUpdate,
    ) {
        if let Some(storage) = self.clean_storage_mut(side_table) {
            storage.collect_records(self.key, since, out);
        }
    }

    fn move_to(&self, from: &mut AccountSideTable, to: &mut AccountSideTable) -> Self {
        let mut leaf = self.clone();
        if let Some(extra) = from.get_mut(self.extra_index) {
            let extra = std::mem::take(extra);
            let is_dirty = extra.storage_dirty;
            leaf.extra_index = to.allocate();
            *to.get_mut(leaf.extra_index).expect("just inserted") = extra;
            if is_dirty {
                to.dirty_indices.push(leaf.extra_index);
            }
        }
        leaf
    }

    fn key(&self) -> &B256 {
        &self.key
    }

    fn encode_value(&self, side_table: &AccountSideTable, out: &mut Vec<u8>) {
        let root =
            side_table.get(self.extra_index).map_or(&EMPTY_ROOT_HASH, |extra| &extra.storage_root);
        encode_account(&self.account(side_table), root, out);
    }
}

impl FlatStateLeaf for AccountLeaf {
    /// The account, and whether it has storage.
    type Value = (Account, bool);

    fn visit_range(
        source: &dyn TrieNodeSource,
        span: &KeyPrefixRange,
        visit: &mut dyn FnMut(B256, Self::Value) -> bool,
    ) -> Result<(), TrieError> {
        let mut visit = |key, account, has_storage| visit(key, (account, has_storage));
        source.visit_accounts(span.first_key, span.last_key(), &mut visit)
    }

    fn from_flat_state(
        key: B256,
        value: &Self::Value,
        side_table: &mut AccountSideTable,
        loader: &TrieLoader<'_>,
        has_records: bool,
    ) -> Result<Self, TrieError> {
        let (account, has_storage) = value;
        let mut leaf = Self::new(key);
        leaf.set_account(account, side_table);
        if *has_storage {
            let LoadedSubtrie { trie, top, .. } =
                loader.load(&KeyPrefixRange::storage(key), has_records)?;
            leaf.set_hashed_storage(StorageTrie::from_loaded(trie), top.root_hash(), side_table);
            leaf.record_change(side_table, loader.tick);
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
    node_rlp::encode_string(storage_root.as_slice(), out);
    node_rlp::encode_string(account.code_hash.as_slice(), out);
    out[1] = (out.len() - 2) as u8;
}
