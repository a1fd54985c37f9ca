//! Packs a transaction's reads and writes into one contiguous buffer.

use super::{PackedReadWriteSet, TxGasReservation, read_kind, write_kind};
use crate::rwset::{BalanceDelta, StateRead, TxWriteSet};
use alloy_primitives::{Address, B256, KECCAK256_EMPTY, U256};
use blockraft_primitives::{Account, AccountChange, AccountDiff, SlotChange};
use std::mem::{replace, take};

/// Packs the read and write sets of a block's transactions.
#[derive(Debug)]
pub(crate) struct ReadWriteSetPacker {
    fee_recipient: Address,
    /// Scratch buffer, reused between transactions.
    buffer: Vec<u8>,
}

impl ReadWriteSetPacker {
    pub(crate) fn new(fee_recipient: Address) -> Self {
        Self { fee_recipient, buffer: Vec::new() }
    }

    /// Packs one transaction's reads and writes. `intra_block_reads` are the indices of the reads
    /// that returned a value written earlier in the block, ascending. Every written slot was read.
    /// Moves the changes of accounts out of `writes`.
    pub(crate) fn pack(
        &mut self,
        reservation: TxGasReservation,
        reads: &[StateRead],
        intra_block_reads: &[u32],
        writes: &mut TxWriteSet,
    ) -> PackedReadWriteSet {
        self.buffer.clear();
        self.buffer.extend_from_slice(&reservation.gas_limit.to_le_bytes());
        self.buffer.extend_from_slice(&reservation.blob_gas.to_le_bytes());
        let tip = take_tip(self.fee_recipient, &mut writes.balance_deltas);
        self.buffer.extend_from_slice(&tip.to_le_bytes());
        normalize_writes(writes);
        let mut intra_block_reads = intra_block_reads.iter().copied().peekable();
        // The previous read, and the position of its account among the writes.
        let mut last = None::<&StateRead>;
        let mut position = None;
        // Written slots that are not packed yet.
        let mut unpacked_slot_count: usize =
            writes.accounts.iter().map(|write| written_slots_unless_wiped(write).len()).sum();
        for (index, read) in (0_u32..).zip(reads) {
            let flag = intra_block_reads.next_if_eq(&index).map_or(0, |_| read_kind::FROM_BLOCK);
            let address = read.address();
            let is_new_account = last.replace(read).is_none_or(|last| last.address() != address);
            if is_new_account {
                position = find_position(&address, &writes.accounts, |write| &write.address);
            }
            let StateRead::Slot(_, slot, value) = read else {
                self.pack_account(
                    address,
                    Some(read),
                    flag,
                    &take_account_write(position, address, writes),
                );
                continue;
            };
            if is_new_account {
                self.pack_account(address, None, 0, &take_account_write(position, address, writes));
            }
            let storage = position.map_or(&[][..], |found_position| {
                written_slots_unless_wiped(&writes.accounts[found_position])
            });
            let slot_position = find_position(slot, storage, |change| &change.slot);
            unpacked_slot_count -= usize::from(slot_position.is_some());
            self.pack_slot(
                *slot,
                *value,
                flag,
                slot_position.map(|found_position| storage[found_position].value),
            );
        }
        assert!(unpacked_slot_count == 0, "a slot is read before it is written");
        self.pack_wiped_accounts(writes);
        for BalanceDelta { address, wei } in
            writes.balance_deltas.iter().filter(|d| !d.wei.is_zero())
        {
            self.pack_account(
                *address,
                None,
                0,
                &AccountWrite { balance_delta: *wei, ..AccountWrite::default() },
            );
        }
        PackedReadWriteSet(self.buffer.as_slice().into())
    }

    /// Packs the accounts whose storage was cleared. They come last, because the transaction's
    /// reads of them must be validated first.
    fn pack_wiped_accounts(&mut self, writes: &mut TxWriteSet) {
        for position in 0..writes.accounts.len() {
            let AccountDiff { address, ref mut storage_wiped, .. } = writes.accounts[position];
            if take(storage_wiped) {
                let write = take_account_write(Some(position), address, writes);
                self.pack_account(address, None, 0, &AccountWrite { storage_wiped: true, ..write });
                for change in &writes.accounts[position].storage {
                    self.pack_slot(change.slot, U256::ZERO, 0, Some(change.value));
                }
            }
        }
    }

    fn pack_account(
        &mut self,
        address: Address,
        read: Option<&StateRead>,
        flag: u8,
        write: &AccountWrite,
    ) {
        let AccountWrite { change, storage_wiped, balance_delta, slot_count } = write;
        let mut kind = match change {
            AccountChange::Unchanged => 0,
            AccountChange::Deleted => write_kind::DELETED,
            AccountChange::Set(present) if present.has_code() => write_kind::SET | write_kind::CODE,
            AccountChange::Set(_) => write_kind::SET,
        };
        kind |= if *storage_wiped { write_kind::STORAGE_WIPED } else { 0 };
        kind |= if balance_delta.is_zero() { 0 } else { write_kind::BALANCE_DELTA };
        let amount = match change {
            AccountChange::Set(account) => account.balance,
            _ => U256::ZERO,
        };
        let amounts = amount | *balance_delta | read.map_or(U256::ZERO, read_amount);
        let len = self.start_record(
            read.map_or(read_kind::NOT_READ, encode_read_kind) | flag,
            kind,
            amounts,
        );
        self.buffer.push(u8::try_from(*slot_count).unwrap_or(u8::MAX));
        self.buffer.extend_from_slice(address.as_slice());
        self.pack_read_values(read, len);
        if let AccountChange::Set(present) = change {
            self.pack_nonce_and_balance(present, len);
            self.pack_code_hash(present.code_hash);
        }
        if !balance_delta.is_zero() {
            self.pack_number(*balance_delta, len);
        }
    }

    fn pack_read_values(&mut self, read: Option<&StateRead>, len: usize) {
        match read {
            Some(StateRead::Account(_, Some(account))) => {
                self.pack_nonce_and_balance(account, len);
                self.pack_code_hash(account.code_hash);
            }
            Some(StateRead::Sender(_, account, upfront_cost)) => {
                self.pack_nonce_and_balance(account, len);
                self.pack_code_hash(account.code_hash);
                self.pack_number(*upfront_cost, len);
            }
            Some(StateRead::CodeAndMinBalance(_, code_hash, balance_min)) => {
                self.pack_number(*balance_min, len);
                self.pack_code_hash(*code_hash);
            }
            Some(StateRead::Codeless(_, Some(account))) => {
                self.pack_nonce_and_balance(account, len)
            }
            _ => {}
        }
    }

    /// Begins an account or slot record of a packed read/write set, and returns the byte length of
    /// its numbers. `numbers` is the bitwise OR of all of them.
    fn start_record(&mut self, read: u8, write: u8, numbers: U256) -> usize {
        let [_, _, third, fourth] = numbers.into_limbs();
        let (wide, len) = if third | fourth == 0 { (0, 16) } else { (read_kind::WIDE_NUMBERS, 32) };
        self.buffer.extend_from_slice(&[read | wide, write]);
        len
    }

    fn pack_slot(&mut self, slot: U256, value: U256, flag: u8, written: Option<U256>) {
        let write = written.map_or(0, |_| write_kind::SLOT);
        let len =
            self.start_record(read_kind::SLOT | flag, write, value | written.unwrap_or_default());
        self.buffer.extend_from_slice(&slot.to_le_bytes::<32>());
        self.pack_number(value, len);
        written.into_iter().for_each(|value| self.pack_number(value, len));
    }

    fn pack_nonce_and_balance(&mut self, account: &Account, len: usize) {
        self.buffer.extend_from_slice(&account.nonce.to_le_bytes());
        self.pack_number(account.balance, len);
    }

    fn pack_code_hash(&mut self, hash: B256) {
        if hash != KECCAK256_EMPTY {
            self.buffer.extend_from_slice(hash.as_slice());
        }
    }

    fn pack_number(&mut self, number: U256, len: usize) {
        self.buffer.extend_from_slice(&number.to_le_bytes::<32>()[..len]);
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
fn written_slots_unless_wiped(write: &AccountDiff) -> &[SlotChange] {
    if write.storage_wiped { &[] } else { &write.storage }
}

/// Returns the largest amount of wei in a read: the balance that was read or required.
fn read_amount(read: &StateRead) -> U256 {
    match read {
        StateRead::Account(_, Some(account)) | StateRead::Codeless(_, Some(account)) => {
            account.balance
        }
        StateRead::Sender(_, account, upfront_cost) => account.balance.max(*upfront_cost),
        StateRead::CodeAndMinBalance(_, _, balance_min) => *balance_min,
        _ => U256::ZERO,
    }
}

fn encode_read_kind(read: &StateRead) -> u8 {
    let with_code = |kind, has_code| if has_code { kind | read_kind::CODE } else { kind };
    match read {
        StateRead::Account(_, None) => read_kind::ABSENT,
        StateRead::Account(_, Some(account)) => with_code(read_kind::ACCOUNT, account.has_code()),
        StateRead::Sender(_, account, _) => {
            with_code(read_kind::ACCOUNT | read_kind::SENDER, account.has_code())
        }
        StateRead::CodeAndMinBalance(_, code_hash, _) => {
            with_code(read_kind::CODE_AND_MIN_BALANCE, *code_hash != KECCAK256_EMPTY)
        }
        StateRead::Codeless(_, None) => read_kind::CODELESS,
        StateRead::Codeless(_, Some(_)) => read_kind::CODELESS_ACCOUNT,
        StateRead::HasStorage(_, false) => read_kind::NO_STORAGE,
        StateRead::HasStorage(_, true) => read_kind::HAS_STORAGE,
        StateRead::Slot(..) => read_kind::SLOT,
    }
}

/// Maximum length of a transaction's list of writes that is searched linearly. Longer lists are
/// sorted.
const UNSORTED_LEN_MAX: usize = 8;

fn find_position<T, K: Ord>(key: &K, items: &[T], key_of: impl Fn(&T) -> &K) -> Option<usize> {
    if items.len() > UNSORTED_LEN_MAX {
        return items.binary_search_by(|item| key_of(item).cmp(key)).ok();
    }
    items.iter().position(|item| key_of(item) == key)
}

/// Sorts the lists that are binary-searched or packed in list order, so that a transaction packs to
/// the same bytes on every member. Merges the deltas of each balance.
fn normalize_writes(TxWriteSet { accounts, balance_deltas, .. }: &mut TxWriteSet) {
    if accounts.len() > UNSORTED_LEN_MAX || accounts.iter().any(|account| account.storage_wiped) {
        accounts.sort_unstable_by_key(|account| account.address);
    }
    for AccountDiff { storage, storage_wiped, .. } in accounts {
        if storage.len() > UNSORTED_LEN_MAX || *storage_wiped {
            storage.sort_unstable_by_key(|change| change.slot);
        }
    }
    balance_deltas.sort_unstable_by_key(|delta| delta.address);
    balance_deltas.dedup_by(|BalanceDelta { address, wei }, kept| {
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
    balance_delta: U256,
    /// Number of written slots.
    slot_count: usize,
}

impl Default for AccountWrite {
    fn default() -> Self {
        let change = AccountChange::Unchanged;
        Self { change, storage_wiped: false, balance_delta: U256::ZERO, slot_count: 0 }
    }
}

/// Moves the change of an account out of `writes`, at `position`. Returns no change while its
/// storage is marked as cleared.
fn take_account_write(
    position: Option<usize>,
    address: Address,
    writes: &mut TxWriteSet,
) -> AccountWrite {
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
    if let Ok(found_position) =
        writes.balance_deltas.binary_search_by_key(&address, |delta| delta.address)
    {
        write.balance_delta = take(&mut writes.balance_deltas[found_position].wei);
    }
    write
}
