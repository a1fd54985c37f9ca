//! The compact encoding of a state diff, in block entries and in the records of test methods.

use crate::{
    Account, AccountChange, AccountDiff, LogEntryDecodeError, SlotChange, StateDiff,
    compact_codec::{CompactLogEntryDecoder, CompactLogEntryEncoder},
};
use alloy_primitives::{B256, Bytes, KECCAK256_EMPTY};

// The first byte of an account diff holds the kind of change and three flags.
const ACCOUNT_CHANGE_MASK: u8 = 0b11;
const ACCOUNT_UNCHANGED: u8 = 0;
const ACCOUNT_DELETED: u8 = 1;
const ACCOUNT_SET: u8 = 2;
const ACCOUNT_SET_WITH_CODE: u8 = 3;
const STORAGE_WIPED_FLAG: u8 = 1 << 2;
const HAS_STORAGE_FLAG: u8 = 1 << 3;
const HAS_NONCE_FLAG: u8 = 1 << 4;
const ACCOUNT_KNOWN_BITS: u8 = 0b1_1111;

/// The initial capacity of the output for each changed account.
const CAPACITY_PER_ACCOUNT_BYTES: usize = 64;

/// Encodes a state diff as in a block entry.
pub fn encode_state_diff(diff: &StateDiff) -> Bytes {
    let mut out =
        CompactLogEntryEncoder::with_capacity(CAPACITY_PER_ACCOUNT_BYTES * diff.accounts.len());
    write_state_diff(diff, &mut out);
    out.finish().into()
}

/// Decodes the output of [`encode_state_diff`].
pub fn decode_state_diff(bytes: &[u8]) -> Result<StateDiff, LogEntryDecodeError> {
    let mut input = CompactLogEntryDecoder::new(bytes);
    let diff = read_state_diff(&mut input)?;
    input.finish()?;
    Ok(diff)
}

pub(crate) fn write_state_diff(diff: &StateDiff, out: &mut CompactLogEntryEncoder) {
    out.write_count(diff.accounts.len());
    for account in &diff.accounts {
        out.write_address(&account.address);
        write_account_diff(account, out);
    }
    out.write_count(diff.codes.len());
    for code in &diff.codes {
        out.write_length_prefixed(code);
    }
}

fn write_account_diff(diff: &AccountDiff, out: &mut CompactLogEntryEncoder) {
    let (kind, account) = match &diff.change {
        AccountChange::Unchanged => (ACCOUNT_UNCHANGED, None),
        AccountChange::Deleted => (ACCOUNT_DELETED, None),
        AccountChange::Set(account) if account.has_code() => (ACCOUNT_SET_WITH_CODE, Some(account)),
        AccountChange::Set(account) => (ACCOUNT_SET, Some(account)),
    };
    let mut flags = kind;
    if diff.storage_wiped {
        flags |= STORAGE_WIPED_FLAG;
    }
    if !diff.storage.is_empty() {
        flags |= HAS_STORAGE_FLAG;
    }
    if account.is_some_and(|account| account.nonce != 0) {
        flags |= HAS_NONCE_FLAG;
    }
    out.write_byte(flags);
    if let Some(account) = account {
        if account.nonce != 0 {
            out.write_varint(account.nonce);
        }
        out.write_u256(account.balance);
        if account.has_code() {
            out.write_raw(account.code_hash.as_slice());
        }
    }
    if !diff.storage.is_empty() {
        out.write_count(diff.storage.len());
        for change in &diff.storage {
            out.write_u256(change.slot);
            out.write_u256(change.value);
        }
    }
}

pub(crate) fn read_state_diff(
    input: &mut CompactLogEntryDecoder<'_>,
) -> Result<StateDiff, LogEntryDecodeError> {
    let accounts = (0..input.read_count()?).map(|_| read_account_diff(input));
    let accounts = accounts.collect::<Result<_, _>>()?;
    let codes =
        (0..input.read_count()?).map(|_| Ok(Bytes::copy_from_slice(input.read_length_prefixed()?)));
    Ok(StateDiff { accounts, codes: codes.collect::<Result<_, LogEntryDecodeError>>()? })
}

fn read_account_diff(
    input: &mut CompactLogEntryDecoder<'_>,
) -> Result<AccountDiff, LogEntryDecodeError> {
    let address = input.read_address()?;
    let flags = input.read_byte()?;
    if flags & !ACCOUNT_KNOWN_BITS != 0 {
        return Err(LogEntryDecodeError::Malformed("invalid flags in an account change"));
    }
    let change = match flags & ACCOUNT_CHANGE_MASK {
        ACCOUNT_UNCHANGED => AccountChange::Unchanged,
        ACCOUNT_DELETED => AccountChange::Deleted,
        kind => {
            let nonce = if flags & HAS_NONCE_FLAG != 0 { input.read_varint()? } else { 0 };
            let balance = input.read_u256()?;
            let code_hash = match kind {
                ACCOUNT_SET_WITH_CODE => B256::from_slice(input.read_raw(32)?),
                _ => KECCAK256_EMPTY,
            };
            AccountChange::Set(Account { nonce, balance, code_hash })
        }
    };
    let slots = if flags & HAS_STORAGE_FLAG != 0 { input.read_count()? } else { 0 };
    let storage =
        (0..slots).map(|_| Ok(SlotChange { slot: input.read_u256()?, value: input.read_u256()? }));
    let storage = storage.collect::<Result<_, LogEntryDecodeError>>()?;
    Ok(AccountDiff { address, change, storage_wiped: flags & STORAGE_WIPED_FLAG != 0, storage })
}
