//! Packs a transaction's reads and writes into one contiguous buffer.

use super::{GasReservation, ReadWriteSet, read_kind, write_kind};
use crate::rwset::{BalanceDelta, Read, Writes};
use alloy_primitives::{Address, B256, KECCAK256_EMPTY, U256};
use blockraft_primitives::{Account, AccountChange, AccountDiff, SlotChange};
use std::mem::{replace, take};

/// Packs the read and write sets of a block's transactions.
#[derive(Debug)]
pub(crate) struct Packer {
    fee_recipient: Address,
    /// Scratch buffer, reused between transactions.
    bytes: Vec<u8>,
}

impl Packer {
    pub(crate) fn new(fee_recipient: Address) -> Self {
        Self { fee_recipient, bytes: Vec::new() }
    }

    /// Packs one transaction's reads and writes. `intra_block_reads` are the indices of the reads
    /// that returned a value written earlier in the block, ascending. Every written slot was read.
    /// Moves the changes of accounts out of `writes`.
    pub(crate) fn pack(
        &mut self,
        reservation: GasReservation,
        reads: &[Read],
        intra_block_reads: &[u32],
        writes: &mut Writes,
    ) -> ReadWriteSet {
        self.bytes.clear();
        self.bytes.extend_from_slice(&reservation.gas_limit.to_le_bytes());
        self.bytes.extend_from_slice(&reservation.blob_gas.to_le_bytes());
        let tip = take_tip(self.fee_recipient, &mut writes.deltas);
        self.bytes.extend_from_slice(&tip.to_le_bytes());
        sort(writes);
        let mut intra_block_reads = intra_block_reads.iter().copied().peekable();
        // The previous read, and the position of its account among the writes.
        let mut last = None::<&Read>;
        let mut position = None;
        // Written slots that are not packed yet.
        let mut unpacked_slot_count: usize =
            writes.accounts.iter().map(|write| kept_slots(write).len()).sum();
        for (index, read) in (0_u32..).zip(reads) {
            let flag = intra_block_reads.next_if_eq(&index).map_or(0, |_| read_kind::FROM_BLOCK);
            let address = read.address();
            let is_new_account = last.replace(read).is_none_or(|last| last.address() != address);
            if is_new_account {
                position = position_of(&address, &writes.accounts, |write| &write.address);
            }
            let Read::Slot(_, slot, value) = read else {
                self.account(address, Some(read), flag, &take_write(position, address, writes));
                continue;
            };
            if is_new_account {
                self.account(address, None, 0, &take_write(position, address, writes));
            }
            let storage = position
                .map_or(&[][..], |found_position| kept_slots(&writes.accounts[found_position]));
            let slot_position = position_of(slot, storage, |change| &change.slot);
            unpacked_slot_count -= usize::from(slot_position.is_some());
            self.slot(
                *slot,
                *value,
                flag,
                slot_position.map(|found_position| storage[found_position].value),
            );
        }
        assert!(unpacked_slot_count == 0, "a slot is read before it is written");
        self.wiped_accounts(writes);
        for BalanceDelta { address, wei } in writes.deltas.iter().filter(|d| !d.wei.is_zero()) {
            self.account(*address, None, 0, &AccountWrite { wei: *wei, ..AccountWrite::default() });
        }
        ReadWriteSet(self.bytes.as_slice().into())
    }

    /// Packs the accounts whose storage was cleared. They come last, because the transaction's
    /// reads of them must be validated first.
    fn wiped_accounts(&mut self, writes: &mut Writes) {
        for position in 0..writes.accounts.len() {
            let AccountDiff { address, ref mut storage_wiped, .. } = writes.accounts[position];
            if take(storage_wiped) {
                let write = take_write(Some(position), address, writes);
                self.account(address, None, 0, &AccountWrite { storage_wiped: true, ..write });
                for change in &writes.accounts[position].storage {
                    self.slot(change.slot, U256::ZERO, 0, Some(change.value));
                }
            }
        }
    }

    fn account(&mut self, address: Address, read: Option<&Read>, flag: u8, write: &AccountWrite) {
        let AccountWrite { change, storage_wiped, wei, slot_count } = write;
        let mut kind = match change {
            AccountChange::Unchanged => 0,
            AccountChange::Deleted => write_kind::DELETED,
            AccountChange::Set(present) if present.has_code() => write_kind::SET | write_kind::CODE,
            AccountChange::Set(_) => write_kind::SET,
        };
        kind |= if *storage_wiped { write_kind::WIPED } else { 0 };
        kind |= if wei.is_zero() { 0 } else { write_kind::DELTA };
        let amount = match change {
            AccountChange::Set(account) => account.balance,
            _ => U256::ZERO,
        };
        let amounts = amount | *wei | read.map_or(U256::ZERO, amount_of);
        let len = self.begin(read.map_or(read_kind::NOTHING, kind_of) | flag, kind, amounts);
        self.bytes.push(u8::try_from(*slot_count).unwrap_or(u8::MAX));
        self.bytes.extend_from_slice(address.as_slice());
        self.read(read, len);
        if let AccountChange::Set(present) = change {
            self.nonce_and_balance(present, len);
            self.code_hash(present.code_hash);
        }
        if !wei.is_zero() {
            self.number(*wei, len);
        }
    }

    fn read(&mut self, read: Option<&Read>, len: usize) {
        match read {
            Some(Read::Account(_, Some(account))) => {
                self.nonce_and_balance(account, len);
                self.code_hash(account.code_hash);
            }
            Some(Read::Sender(_, account, upfront_cost)) => {
                self.nonce_and_balance(account, len);
                self.code_hash(account.code_hash);
                self.number(*upfront_cost, len);
            }
            Some(Read::Shape(_, code_hash, balance_min)) => {
                self.number(*balance_min, len);
                self.code_hash(*code_hash);
            }
            Some(Read::Codeless(_, Some(account))) => self.nonce_and_balance(account, len),
            _ => {}
        }
    }

    /// Begins a record and returns the byte length of its numbers. `numbers` is the bitwise OR of
    /// all of them.
    fn begin(&mut self, read: u8, write: u8, numbers: U256) -> usize {
        let [_, _, third, fourth] = numbers.into_limbs();
        let (wide, len) = if third | fourth == 0 { (0, 16) } else { (read_kind::WIDE, 32) };
        self.bytes.extend_from_slice(&[read | wide, write]);
        len
    }

    fn slot(&mut self, slot: U256, value: U256, flag: u8, written: Option<U256>) {
        let write = written.map_or(0, |_| write_kind::SLOT);
        let len = self.begin(read_kind::SLOT | flag, write, value | written.unwrap_or_default());
        self.bytes.extend_from_slice(&slot.to_le_bytes::<32>());
        self.number(value, len);
        written.into_iter().for_each(|value| self.number(value, len));
    }

    fn nonce_and_balance(&mut self, account: &Account, len: usize) {
        self.bytes.extend_from_slice(&account.nonce.to_le_bytes());
        self.number(account.balance, len);
    }

    fn code_hash(&mut self, hash: B256) {
        if hash != KECCAK256_EMPTY {
            self.bytes.extend_from_slice(hash.as_slice());
        }
    }

    fn number(&mut self, number: U256, len: usize) {
        self.bytes.extend_from_slice(&number.to_le_bytes::<32>()[..len]);
    }
}

/// Removes and returns the fee recipient's tip, which is the last balance delta. A tip of 2^128 wei
/// or more stays among the deltas.
fn take_tip(fee_recipient: Address, deltas: &mut Vec<BalanceDelta>) -> u128 {
    let is_tip =
        |last: &mut BalanceDelta| last.address == fee_recipient && last.wei.bit_len() <= 128;
    deltas.pop_if(is_tip).map_or(0, |tip| tip.wei.to())
}

/// Returns an account's written slots, or none if its storage was cleared.
fn kept_slots(write: &AccountDiff) -> &[SlotChange] {
    if write.storage_wiped { &[] } else { &write.storage }
}

/// Returns the largest amount of wei in a read: the balance that was read or required.
fn amount_of(read: &Read) -> U256 {
    match read {
        Read::Account(_, Some(account)) | Read::Codeless(_, Some(account)) => account.balance,
        Read::Sender(_, account, upfront_cost) => account.balance.max(*upfront_cost),
        Read::Shape(_, _, balance_min) => *balance_min,
        _ => U256::ZERO,
    }
}

fn kind_of(read: &Read) -> u8 {
    let with_code = |kind, has_code| if has_code { kind | read_kind::CODE } else { kind };
    match read {
        Read::Account(_, None) => read_kind::ABSENT,
        Read::Account(_, Some(account)) => with_code(read_kind::ACCOUNT, account.has_code()),
        Read::Sender(_, account, _) => {
            with_code(read_kind::ACCOUNT | read_kind::SENDER, account.has_code())
        }
        Read::Shape(_, code_hash, _) => with_code(read_kind::SHAPE, *code_hash != KECCAK256_EMPTY),
        Read::Codeless(_, None) => read_kind::CODELESS,
        Read::Codeless(_, Some(_)) => read_kind::CODELESS_ACCOUNT,
        Read::HasStorage(_, false) => read_kind::NO_STORAGE,
        Read::HasStorage(_, true) => read_kind::STORAGE,
        Read::Slot(..) => read_kind::SLOT,
    }
}

/// Maximum length of a list that is searched linearly. Longer lists are sorted.
const UNSORTED_LEN_MAX: usize = 8;

fn position_of<T, K: Ord>(key: &K, items: &[T], key_of: impl Fn(&T) -> &K) -> Option<usize> {
    if items.len() > UNSORTED_LEN_MAX {
        return items.binary_search_by(|item| key_of(item).cmp(key)).ok();
    }
    items.iter().position(|item| key_of(item) == key)
}

/// Sorts the lists that are binary-searched or packed in list order, so that a transaction packs to
/// the same bytes on every member. Merges the deltas of each balance.
fn sort(Writes { accounts, deltas, .. }: &mut Writes) {
    if accounts.len() > UNSORTED_LEN_MAX || accounts.iter().any(|account| account.storage_wiped) {
        accounts.sort_unstable_by_key(|account| account.address);
    }
    for AccountDiff { storage, storage_wiped, .. } in accounts {
        if storage.len() > UNSORTED_LEN_MAX || *storage_wiped {
            storage.sort_unstable_by_key(|change| change.slot);
        }
    }
    deltas.sort_unstable_by_key(|delta| delta.address);
    deltas.dedup_by(|BalanceDelta { address, wei }, kept| {
        let is_same = *address == kept.address;
        if is_same {
            kept.wei = kept.wei.wrapping_add(*wei);
        }
        is_same
    });
}

/// A transaction's write to one account.
struct AccountWrite {
    change: AccountChange,
    storage_wiped: bool,
    /// The balance delta in wei, modulo 2^256.
    wei: U256,
    /// Number of written slots.
    slot_count: usize,
}

impl Default for AccountWrite {
    fn default() -> Self {
        let change = AccountChange::Unchanged;
        Self { change, storage_wiped: false, wei: U256::ZERO, slot_count: 0 }
    }
}

/// Moves the change of an account out of `writes`, at `position`. Returns no change while its
/// storage is marked as cleared.
fn take_write(position: Option<usize>, address: Address, writes: &mut Writes) -> AccountWrite {
    let mut write = AccountWrite::default();
    if let Some(AccountDiff { change, storage_wiped, storage, .. }) =
        position.map(|position| &mut writes.accounts[position])
    {
        if *storage_wiped {
            return write;
        }
        write.slot_count = storage.len();
        write.change = replace(change, AccountChange::Unchanged);
    }
    if let Ok(found_position) = writes.deltas.binary_search_by_key(&address, |delta| delta.address)
    {
        write.wei = take(&mut writes.deltas[found_position].wei);
    }
    write
}
