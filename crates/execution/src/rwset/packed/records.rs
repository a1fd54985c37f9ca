//! Reads a packed read/write set record by record. Values are decoded on demand, and most never
//! are: a location that the block has not written needs no comparison.

use super::{PackedReadWriteSet, TxGasReservation, read_kind, write_kind};
use crate::rwset::{StateRead, requires_serial_execution};
use alloy_primitives::{Address, B256, KECCAK256_EMPTY, U256};
use blockraft_primitives::{Account, AccountChange};

/// A transaction's read and write of one account or slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PackedStateAccess<'a> {
    Account(PackedAccountRecord<'a>),
    /// A storage slot of the account in the preceding account record.
    Slot(PackedSlotRecord<'a>),
}

/// A transaction's packed read and write of one account, without its storage slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PackedAccountRecord<'a> {
    /// The fixed-size start of the record: read kind, write kind, number of written slots
    /// (saturating at 255) and address.
    head: &'a [u8; ACCOUNT_HEAD_LEN],
    /// The values that were read, then those that were written.
    values: &'a [u8],
}

/// A transaction's packed read and write of one storage slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PackedSlotRecord<'a> {
    read_kind: u8,
    slot: &'a [u8; 32],
    /// The value that was read, then the final one if it was written.
    values: &'a [u8],
}

/// Length in bytes of a packed read/write set's header: gas limit, blob gas and tip.
const SET_HEADER_LEN: usize = 2 * 8 + 16;

/// Length of an account record's head: three bytes and an address.
const ACCOUNT_HEAD_LEN: usize = 3 + 20;

impl<'a> PackedAccountRecord<'a> {
    #[inline]
    pub(crate) fn address(&self) -> &'a Address {
        self.head.last_chunk::<20>().expect("it is longer").into()
    }

    #[inline]
    fn read_kind(&self) -> u8 {
        self.head[0]
    }

    #[inline]
    fn write_kind(&self) -> u8 {
        self.head[1]
    }

    /// Number of written slots, at most 255.
    #[inline]
    pub(crate) fn written_slot_count(&self) -> usize {
        self.head[2].into()
    }

    /// Returns the encoded values that were read, and those that were written.
    #[inline]
    fn old_and_new_values(&self) -> (&'a [u8], &'a [u8]) {
        self.values.split_at(read_values_len(self.read_kind()))
    }

    /// Returns whether the account itself was read, not only its slots.
    #[inline]
    pub(crate) fn is_read(&self) -> bool {
        self.read_kind() & read_kind::KIND_MASK != read_kind::NOT_READ
    }

    /// Returns whether the record depends only on the account's value in the parent state.
    #[inline]
    pub(crate) fn is_parent_read(&self) -> bool {
        self.read_kind() & read_kind::KIND_MASK < read_kind::NO_STORAGE
            && !self.is_intra_block_read()
    }

    /// Whether the whole account was read and [needs serial execution](requires_serial_execution).
    #[inline]
    pub(crate) fn requires_serial_execution(&self) -> bool {
        // Numbers of 16 bytes are small enough, so few accounts have to be decoded.
        let may_require_serial = self.read_kind() & read_kind::WIDE_NUMBERS != 0
            || self.values.first_chunk() == Some(&[0; 24]);
        self.read_kind() & read_kind::KIND_MASK == read_kind::ACCOUNT
            && may_require_serial
            && self.decoded_requires_serial_execution()
    }

    #[cold]
    fn decoded_requires_serial_execution(&self) -> bool {
        requires_serial_execution(self.old_value())
    }

    #[inline]
    fn old_value(&self) -> Account {
        decode_account(self.values, self.read_kind(), self.read_kind() & read_kind::CODE != 0)
    }

    /// Returns whether the value read was written earlier in the block.
    #[inline]
    pub(crate) fn is_intra_block_read(&self) -> bool {
        self.read_kind() & read_kind::FROM_BLOCK != 0
    }

    /// Decodes the read, or returns `None` if the account itself was not read.
    pub(crate) fn read(&self) -> Option<StateRead> {
        let address = *self.address();
        Some(match self.read_kind() & read_kind::KIND_MASK {
            read_kind::ABSENT => StateRead::Account(address, None),
            read_kind::ACCOUNT if self.is_sender() => {
                let read = self.old_and_new_values().0;
                let upfront_cost =
                    decode_number(&read[read.len() - number_len(self.read_kind())..]);
                StateRead::Sender(address, self.old_value(), upfront_cost)
            }
            read_kind::ACCOUNT => StateRead::Account(address, Some(self.old_value())),
            read_kind::CODE_AND_MIN_BALANCE => {
                let read_values = self.old_and_new_values().0;
                let (balance_min, code_hash) = read_values.split_at(number_len(self.read_kind()));
                StateRead::CodeAndMinBalance(
                    address,
                    decode_code_hash(code_hash),
                    decode_number(balance_min),
                )
            }
            read_kind::CODELESS => StateRead::Codeless(address, None),
            read_kind::CODELESS_ACCOUNT => StateRead::Codeless(address, Some(self.old_value())),
            read_kind::NO_STORAGE => StateRead::HasStorage(address, false),
            read_kind::HAS_STORAGE => StateRead::HasStorage(address, true),
            _ => return None,
        })
    }

    /// Returns whether the record is a read of the transaction's sender ([`StateRead::Sender`]).
    #[inline]
    pub(crate) fn is_sender(&self) -> bool {
        self.read_kind() & read_kind::SENDER != 0
    }

    /// Returns the sender's account as speculative execution assumed it, to which the written value
    /// is relative, if the read is a [`StateRead::Sender`].
    #[inline]
    pub(crate) fn assumed_sender(&self) -> Option<Account> {
        self.is_sender().then(|| self.old_value())
    }

    /// Returns whether the read and write kinds are consistent: a sender's account is read and set,
    /// and keeps its storage.
    fn is_well_formed(&self) -> bool {
        !self.is_sender()
            || self.read_kind() & read_kind::KIND_MASK == read_kind::ACCOUNT
                && self.write_kind() & !(write_kind::CODE | write_kind::BALANCE_DELTA)
                    == write_kind::SET
    }

    /// Returns whether the record includes the parent state's account.
    #[inline]
    pub(crate) fn has_parent_account(&self) -> bool {
        self.read_kind() & read_kind::KIND_MASK == read_kind::CODELESS_ACCOUNT
    }

    /// Returns the parent state's account, if it was included for applying a balance delta.
    #[inline]
    pub(crate) fn parent_account(&self) -> Option<Account> {
        self.has_parent_account().then(|| self.old_value())
    }

    /// Returns whether the transaction set or deleted the account, or cleared its storage.
    #[inline]
    pub(crate) fn is_written(&self) -> bool {
        self.write_kind() & (write_kind::SET | write_kind::DELETED | write_kind::STORAGE_WIPED) != 0
    }

    /// Whether the account, its balance or one of its slots was changed.
    #[inline]
    pub(crate) fn is_account_or_storage_changed(&self) -> bool {
        self.is_account_changed() || self.written_slot_count() > 0
    }

    /// Whether the account or its balance was changed.
    #[inline]
    pub(crate) fn is_account_changed(&self) -> bool {
        self.write_kind() != 0
    }

    /// Returns whether the account has a balance delta but was neither set nor deleted.
    #[inline]
    pub(crate) fn has_only_balance_delta(&self) -> bool {
        self.write_kind() & (write_kind::BALANCE_DELTA | write_kind::SET | write_kind::DELETED)
            == write_kind::BALANCE_DELTA
    }

    /// Decodes the transaction's change to the account, without the balance delta.
    #[inline]
    pub(crate) fn change(&self) -> AccountChange {
        let kind = self.write_kind();
        if kind & write_kind::SET != 0 {
            let has_code = kind & write_kind::CODE != 0;
            AccountChange::Set(decode_account(
                self.old_and_new_values().1,
                self.read_kind(),
                has_code,
            ))
        } else if kind & write_kind::DELETED != 0 {
            AccountChange::Deleted
        } else {
            AccountChange::Unchanged
        }
    }

    /// Whether the storage was cleared before the slots that follow were written.
    #[inline]
    pub(crate) fn is_storage_wiped(&self) -> bool {
        self.write_kind() & write_kind::STORAGE_WIPED != 0
    }

    /// Returns the balance delta, modulo 2^256. It applies on top of the account's change.
    #[inline]
    pub(crate) fn balance_delta(&self) -> Option<U256> {
        let wei =
            || decode_number(&self.values[self.values.len() - number_len(self.read_kind())..]);
        (self.write_kind() & write_kind::BALANCE_DELTA != 0).then(wei)
    }
}

impl PackedSlotRecord<'_> {
    #[inline]
    pub(crate) fn slot(&self) -> U256 {
        U256::from_le_bytes(*self.slot)
    }

    /// Returns the slot's value as the transaction read it.
    #[inline]
    pub(crate) fn old_value(&self) -> U256 {
        decode_number(&self.values[..number_len(self.read_kind)])
    }

    #[inline]
    fn is_written(&self) -> bool {
        self.values.len() > number_len(self.read_kind)
    }

    /// Returns the slot's final value, if the transaction wrote it.
    #[inline]
    pub(crate) fn new_value(&self) -> Option<U256> {
        self.is_written().then(|| decode_number(&self.values[number_len(self.read_kind)..]))
    }

    /// Returns whether the value read was written earlier in the block.
    #[inline]
    pub(crate) fn is_intra_block_read(&self) -> bool {
        self.read_kind & read_kind::FROM_BLOCK != 0
    }
}

/// Decodes nonce, balance and, if there is code, its hash.
#[inline]
fn decode_account(bytes: &[u8], read_kind: u8, has_code: bool) -> Account {
    let (nonce, rest) = bytes.split_first_chunk().expect(LENGTHS_CHECKED_ON_DECODE);
    let (balance, rest) = rest.split_at(number_len(read_kind));
    let code_hash = if has_code { decode_code_hash(rest) } else { KECCAK256_EMPTY };
    Account { nonce: u64::from_le_bytes(*nonce), balance: decode_number(balance), code_hash }
}

/// Decodes a little-endian number of 16 or 32 bytes. It is copied in halves to match later copies:
/// a load that is wider than the preceding store causes a store-forwarding stall.
#[inline]
fn decode_number(bytes: &[u8]) -> U256 {
    let mut number = [0; 32];
    match bytes.first_chunk::<32>() {
        Some(wide) => number = *wide,
        None => number[..16].copy_from_slice(bytes),
    }
    U256::from_le_bytes(number)
}

/// Returns the byte length of each number in a record of this read kind.
#[inline]
fn number_len(read_kind: u8) -> usize {
    if read_kind & read_kind::WIDE_NUMBERS == 0 { 16 } else { 32 }
}

/// Returns the byte length of the values read in an account record.
#[inline]
fn read_values_len(read_kind: u8) -> usize {
    READ_VALUES_LEN_BY_KIND[usize::from(read_kind)].into()
}

/// Returns the byte length of the values written in an account record.
#[inline]
fn written_values_len(write_kind: u8, read_kind: u8) -> usize {
    let lens = if read_kind & read_kind::WIDE_NUMBERS == 0 {
        &WRITTEN_VALUES_LEN_BY_KIND[0]
    } else {
        &WRITTEN_VALUES_LEN_BY_KIND[1]
    };
    lens[usize::from(write_kind)].into()
}

/// Length of the values read, by read kind. Lengths come from lookup tables because decoding is the
/// most frequent operation on records.
const READ_VALUES_LEN_BY_KIND: [u8; 256] = {
    let mut lens = [0; 256];
    let mut kind = 0;
    while kind < lens.len() {
        let number = if kind as u8 & read_kind::WIDE_NUMBERS == 0 { 16 } else { 32 };
        let code_hash = if kind as u8 & read_kind::CODE == 0 { 0 } else { 32 };
        let upfront_cost = if kind as u8 & read_kind::SENDER == 0 { 0 } else { number };
        lens[kind] = match kind as u8 & read_kind::KIND_MASK {
            read_kind::ACCOUNT => 8 + number + code_hash + upfront_cost,
            read_kind::CODE_AND_MIN_BALANCE => number + code_hash,
            read_kind::CODELESS_ACCOUNT => 8 + number,
            _ => 0,
        };
        kind += 1;
    }
    lens
};

/// Length of the values written, by write kind, for 16-byte and for 32-byte numbers.
const WRITTEN_VALUES_LEN_BY_KIND: [[u8; 256]; 2] =
    [written_values_len_table(16), written_values_len_table(32)];

const fn written_values_len_table(number: u8) -> [u8; 256] {
    let mut lens = [0; 256];
    let mut kind = 0;
    while kind < lens.len() {
        let code_hash = if kind as u8 & write_kind::CODE == 0 { 0 } else { 32 };
        let account = if kind as u8 & write_kind::SET == 0 { 0 } else { 8 + number + code_hash };
        let delta = if kind as u8 & write_kind::BALANCE_DELTA == 0 { 0 } else { number };
        lens[kind] = account + delta;
        kind += 1;
    }
    lens
}

#[inline]
fn decode_code_hash(bytes: &[u8]) -> B256 {
    bytes.first_chunk().map_or(KECCAK256_EMPTY, |hash| B256::from(*hash))
}

const LENGTHS_CHECKED_ON_DECODE: &str = "lengths are checked when a set is decoded";

impl PackedReadWriteSet {
    /// Decodes a packed read/write set received from another member. Returns `None` if the bytes
    /// are malformed.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut records = ReadWriteSetCursor(bytes.get(SET_HEADER_LEN..)?);
        while !records.0.is_empty() {
            let account = records.next_account().filter(PackedAccountRecord::is_well_formed)?;
            while let Some(slot) = records.next_slot() {
                // A written slot must be reflected in its account's record.
                if slot.is_written() && !account.is_account_or_storage_changed() {
                    return None;
                }
            }
        }
        Some(Self(bytes.into()))
    }

    /// Returns the read/write set's account and slot records, in the order of the transaction's
    /// reads.
    #[inline]
    pub(crate) fn records(&self) -> ReadWriteSetCursor<'_> {
        ReadWriteSetCursor(&self.0[SET_HEADER_LEN..])
    }

    #[inline]
    fn header(&self) -> &[u8; SET_HEADER_LEN] {
        self.0.first_chunk().expect(LENGTHS_CHECKED_ON_DECODE)
    }

    #[inline]
    pub(crate) fn gas_reservation(&self) -> TxGasReservation {
        let number = |offset: usize| {
            u64::from_le_bytes(*self.header()[offset..].first_chunk().expect("it has two of them"))
        };
        TxGasReservation { gas_limit: number(0), blob_gas: number(8) }
    }

    /// Returns the tip that the fee recipient receives, in wei.
    #[inline]
    pub(crate) fn tip(&self) -> u128 {
        u128::from_le_bytes(*self.header().last_chunk().expect("it ends with it"))
    }
}

/// A cursor over the remaining records of a packed read/write set. Reading an account and then its
/// slots is faster than using the iterator.
pub(crate) struct ReadWriteSetCursor<'a>(&'a [u8]);

impl<'a> ReadWriteSetCursor<'a> {
    /// Consumes and returns the next record if it is an account record.
    #[inline]
    pub(crate) fn next_account(&mut self) -> Option<PackedAccountRecord<'a>> {
        let [read_kind, write_kind] = *self.0.first_chunk()?;
        if read_kind & read_kind::KIND_MASK >= read_kind::SLOT {
            return None;
        }
        let len = ACCOUNT_HEAD_LEN
            + read_values_len(read_kind)
            + written_values_len(write_kind, read_kind);
        let (record, rest) = self.0.split_at_checked(len)?;
        let (head, values) = record.split_first_chunk()?;
        self.0 = rest;
        Some(PackedAccountRecord { head, values })
    }

    /// Consumes and returns the next record if it is a slot record.
    #[inline]
    pub(crate) fn next_slot(&mut self) -> Option<PackedSlotRecord<'a>> {
        let [read_kind, write_kind] = *self.0.first_chunk()?;
        if read_kind & read_kind::KIND_MASK != read_kind::SLOT {
            return None;
        }
        let count = if write_kind & write_kind::SLOT == 0 { 1 } else { 2 };
        let (record, rest) = self.0.split_at_checked(2 + 32 + count * number_len(read_kind))?;
        let (slot, values) = record[2..].split_first_chunk()?;
        self.0 = rest;
        Some(PackedSlotRecord { read_kind, slot, values })
    }
}

impl<'a> Iterator for ReadWriteSetCursor<'a> {
    type Item = PackedStateAccess<'a>;

    fn next(&mut self) -> Option<PackedStateAccess<'a>> {
        let account = self.next_account().map(PackedStateAccess::Account);
        account.or_else(|| self.next_slot().map(PackedStateAccess::Slot))
    }
}
