//! The compact log encoding of batches and blocks, which omits repeated and derivable data.
//!
//! Each sender is written once per batch. A block lists runs of transaction ids. A receipt takes
//! one byte if it equals the previous one and has no logs. Repeated addresses and topics are
//! back-references.

use super::{AdmitBatch, BlockEntry, DropReason, DroppedTransaction, EntryError, decode_envelope};
use crate::{
    Account, AccountChange, AccountDiff, AdmissionId, Receipt, SlotChange, StateDiff,
    compact::{Reader, Writer},
    limits::{BLOCK_LOG_BYTES_MAX, BLOCK_TX_COUNT_MAX},
    with_raw_hash,
};
use alloy_consensus::{Eip658Value, Header, transaction::Recovered};
use alloy_eips::eip2718::Encodable2718;
use alloy_primitives::{Address, B256, Bytes, KECCAK256_EMPTY, Log, LogData, map::AddressMap};
use alloy_rlp::{Decodable, Encodable};
use blockraft_keccak::hash_all;
use std::sync::Arc;

/// The number of transactions that are hashed in one call. A chunk of this size is hashed on the
/// calling thread.
const HASH_CHUNK_LEN: usize = 256;

// The first byte of a receipt holds its status, whether it used as much gas as the previous one,
// and its log count.
const STATUS_MASK: u8 = 0b11;
const STATUS_FAILED: u8 = 0;
const STATUS_SUCCEEDED: u8 = 1;
/// The status of a receipt before Byzantium, which is followed by a state root.
const STATUS_ROOT: u8 = 2;
const SAME_GAS: u8 = 1 << 2;
const LOG_COUNT_SHIFT: u32 = 3;
/// The log count which means that the actual count follows separately.
const LOGS_MANY: u8 = 31;

// The first byte of an account diff holds the kind of change and three flags.
const CHANGE_MASK: u8 = 0b11;
const UNCHANGED: u8 = 0;
const DELETED: u8 = 1;
const SET: u8 = 2;
const SET_WITH_CODE: u8 = 3;
const WIPED: u8 = 1 << 2;
const HAS_STORAGE: u8 = 1 << 3;
const HAS_NONCE: u8 = 1 << 4;
const CHANGE_BITS: u8 = 0b1_1111;

/// Encodes a batch of transactions, with each sender's address only once.
pub(super) fn put_batch(batch: &AdmitBatch, out: &mut Writer) {
    let mut sender_indexes = AddressMap::<u64>::default();
    out.count(batch.transactions.len());
    for tx in &batch.transactions {
        let next_index = sender_indexes.len() as u64;
        let sender_index = *sender_indexes.entry(tx.signer()).or_insert(next_index);
        out.integer(sender_index);
        if sender_index == next_index {
            out.raw(tx.signer().as_slice());
        }
        out.count(tx.encode_2718_len());
        tx.encode_2718(out.buffer());
    }
}

/// Decodes the output of [`put_batch`].
pub(super) fn take_batch(input: &mut Reader<'_>) -> Result<AdmitBatch, EntryError> {
    let count = input.count()?;
    let mut senders = Vec::new();
    let mut encoded = Vec::with_capacity(count);
    for _ in 0..count {
        let sender_index = input.integer()?;
        if sender_index == senders.len() as u64 {
            senders.push(Address::from_slice(input.raw(20)?));
        }
        let sender =
            usize::try_from(sender_index).ok().and_then(|sender_index| senders.get(sender_index));
        let sender = *sender.ok_or(EntryError::Malformed("sender"))?;
        encoded.push((sender, input.bytes()?));
    }
    // Hashing here uses SIMD lanes, and keeps the work out of the pool's lock.
    let mut transactions = Vec::with_capacity(count);
    for encoded in encoded.chunks(HASH_CHUNK_LEN) {
        let hashes = hash_all(encoded, |(_, raw), out| out.extend_from_slice(raw));
        for ((sender, raw), hash) in encoded.iter().zip(hashes) {
            let tx = with_raw_hash(decode_envelope(raw)?, hash);
            transactions.push(Arc::new(Recovered::new_unchecked(tx, *sender)));
        }
    }
    Ok(AdmitBatch { transactions })
}

/// Encodes a block entry, except for its block access list.
pub(super) fn put_block(block: &BlockEntry, out: &mut Writer) {
    block.header.encode(out.buffer());
    out.integer(block.pool_index);
    put_ids(&block.transactions, out);
    out.count(block.dropped.len());
    for dropped in &block.dropped {
        out.integer(dropped.id.0);
        out.byte(dropped.reason as u8);
    }
    put_diff(&block.diff, out);
    put_receipts(&block.receipts, out);
    out.bytes(&block.subtrie_roots);
}

/// Decodes the output of [`put_block`]. Neither function handles the block access list.
pub(super) fn take_block(input: &mut Reader<'_>) -> Result<BlockEntry, EntryError> {
    let header = Header::decode(input.buffer())?;
    let pool_index = input.integer()?;
    let transactions = take_ids(input)?;
    let dropped = (0..input.count()?).map(|_| {
        let id = AdmissionId(input.integer()?);
        Ok(DroppedTransaction { id, reason: drop_reason(input.byte()?)? })
    });
    let dropped = dropped.collect::<Result<_, EntryError>>()?;
    let diff = Arc::new(take_diff(input)?);
    let receipts = take_receipts(input)?;
    let subtrie_roots = Bytes::copy_from_slice(input.bytes()?);
    Ok(BlockEntry {
        header,
        transactions,
        dropped,
        receipts,
        diff,
        pool_index,
        subtrie_roots,
        access_list: None,
    })
}

fn drop_reason(code: u8) -> Result<DropReason, EntryError> {
    match code {
        1 => Ok(DropReason::Invalid),
        2 => Ok(DropReason::Poison),
        _ => Err(EntryError::Malformed("drop reason")),
    }
}

/// Writes the count of ids, then each run of consecutive ids as its offset from the previous run's
/// end and its length.
fn put_ids(ids: &[AdmissionId], out: &mut Writer) {
    out.count(ids.len());
    let mut end = 0;
    for run in ids.chunk_by(|a, b| a.0.checked_add(1) == Some(b.0)) {
        out.difference(end, run[0].0);
        out.count(run.len());
        end = run[run.len() - 1].0.wrapping_add(1);
    }
}

fn take_ids(input: &mut Reader<'_>) -> Result<Vec<AdmissionId>, EntryError> {
    let count = transaction_count(input)?;
    let mut ids = Vec::with_capacity(count);
    let mut end: u64 = 0;
    while ids.len() < count {
        let start = input.difference(end)?;
        let length = input.integer()?;
        let remaining = (count - ids.len()) as u64;
        let last = start.checked_add(length.wrapping_sub(1));
        let Some(last) = last.filter(|_| (1..=remaining).contains(&length)) else {
            return Err(EntryError::Malformed("transaction run"));
        };
        ids.extend((start..=last).map(AdmissionId));
        end = last.wrapping_add(1);
    }
    Ok(ids)
}

fn transaction_count(input: &mut Reader<'_>) -> Result<usize, EntryError> {
    let count = input.integer()?;
    if count > BLOCK_TX_COUNT_MAX as u64 {
        return Err(EntryError::Malformed("transaction count"));
    }
    Ok(count as usize)
}

pub(super) fn put_diff(diff: &StateDiff, out: &mut Writer) {
    out.count(diff.accounts.len());
    for account in &diff.accounts {
        out.address(&account.address);
        put_account(account, out);
    }
    out.count(diff.codes.len());
    for code in &diff.codes {
        out.bytes(code);
    }
}

fn put_account(diff: &AccountDiff, out: &mut Writer) {
    let (kind, account) = match &diff.change {
        AccountChange::Unchanged => (UNCHANGED, None),
        AccountChange::Deleted => (DELETED, None),
        AccountChange::Set(account) if account.has_code() => (SET_WITH_CODE, Some(account)),
        AccountChange::Set(account) => (SET, Some(account)),
    };
    let mut flags = kind;
    if diff.storage_wiped {
        flags |= WIPED;
    }
    if !diff.storage.is_empty() {
        flags |= HAS_STORAGE;
    }
    if account.is_some_and(|account| account.nonce != 0) {
        flags |= HAS_NONCE;
    }
    out.byte(flags);
    if let Some(account) = account {
        if account.nonce != 0 {
            out.integer(account.nonce);
        }
        out.number(account.balance);
        if account.has_code() {
            out.raw(account.code_hash.as_slice());
        }
    }
    if !diff.storage.is_empty() {
        out.count(diff.storage.len());
        for change in &diff.storage {
            out.number(change.slot);
            out.number(change.value);
        }
    }
}

pub(super) fn take_diff(input: &mut Reader<'_>) -> Result<StateDiff, EntryError> {
    let accounts = (0..input.count()?).map(|_| take_account(input));
    let accounts = accounts.collect::<Result<_, _>>()?;
    let codes = (0..input.count()?).map(|_| Ok(Bytes::copy_from_slice(input.bytes()?)));
    Ok(StateDiff { accounts, codes: codes.collect::<Result<_, EntryError>>()? })
}

fn take_account(input: &mut Reader<'_>) -> Result<AccountDiff, EntryError> {
    let address = input.address()?;
    let flags = input.byte()?;
    if flags & !CHANGE_BITS != 0 {
        return Err(EntryError::Malformed("account change"));
    }
    let change = match flags & CHANGE_MASK {
        UNCHANGED => AccountChange::Unchanged,
        DELETED => AccountChange::Deleted,
        kind => {
            let nonce = if flags & HAS_NONCE != 0 { input.integer()? } else { 0 };
            let balance = input.number()?;
            let code_hash = match kind {
                SET_WITH_CODE => B256::from_slice(input.raw(32)?),
                _ => KECCAK256_EMPTY,
            };
            AccountChange::Set(Account { nonce, balance, code_hash })
        }
    };
    let slots = if flags & HAS_STORAGE != 0 { input.count()? } else { 0 };
    let storage =
        (0..slots).map(|_| Ok(SlotChange { slot: input.number()?, value: input.number()? }));
    let storage = storage.collect::<Result<_, EntryError>>()?;
    Ok(AccountDiff { address, change, storage_wiped: flags & WIPED != 0, storage })
}

fn put_receipts(receipts: &[Receipt], out: &mut Writer) {
    out.count(receipts.len());
    let mut cumulative = 0u64;
    let mut previous_gas = 0u64;
    for receipt in receipts {
        let gas = receipt.cumulative_gas_used.wrapping_sub(cumulative);
        cumulative = receipt.cumulative_gas_used;
        let mut flags = match receipt.status {
            Eip658Value::Eip658(false) => STATUS_FAILED,
            Eip658Value::Eip658(true) => STATUS_SUCCEEDED,
            Eip658Value::PostState(_) => STATUS_ROOT,
        };
        if gas == previous_gas {
            flags |= SAME_GAS;
        }
        let has_many_logs = receipt.logs.len() >= usize::from(LOGS_MANY);
        let logs = if has_many_logs { LOGS_MANY } else { receipt.logs.len() as u8 };
        out.byte(flags | logs << LOG_COUNT_SHIFT);
        if let Eip658Value::PostState(root) = &receipt.status {
            out.raw(root.as_slice());
        }
        if gas != previous_gas {
            out.integer(gas);
            previous_gas = gas;
        }
        if has_many_logs {
            out.count(receipt.logs.len());
        }
        for log in &receipt.logs {
            put_log(log, out);
        }
    }
}

/// Writes a log. Data that consists of whole words is written word by word, since most are small
/// numbers and addresses.
fn put_log(log: &Log, out: &mut Writer) {
    out.address(&log.address);
    out.count(log.data.topics().len());
    for topic in log.data.topics() {
        out.word(topic);
    }
    let data = &log.data.data;
    out.count(data.len());
    if data.len().is_multiple_of(32) {
        for word in data.chunks_exact(32) {
            out.word(&B256::from_slice(word));
        }
    } else {
        out.raw(data);
    }
}

fn take_receipts(input: &mut Reader<'_>) -> Result<Vec<Receipt>, EntryError> {
    let count = transaction_count(input)?;
    let mut receipts = Vec::with_capacity(count);
    let mut cumulative = 0u64;
    let mut gas = 0u64;
    let mut remaining_log_bytes = BLOCK_LOG_BYTES_MAX;
    for _ in 0..count {
        let flags = input.byte()?;
        let status = match flags & STATUS_MASK {
            STATUS_FAILED => Eip658Value::Eip658(false),
            STATUS_SUCCEEDED => Eip658Value::Eip658(true),
            STATUS_ROOT => Eip658Value::PostState(B256::from_slice(input.raw(32)?)),
            _ => return Err(EntryError::Malformed("receipt status")),
        };
        if flags & SAME_GAS == 0 {
            gas = input.integer()?;
        }
        cumulative = cumulative.wrapping_add(gas);
        let log_count = match flags >> LOG_COUNT_SHIFT {
            LOGS_MANY => input.count()?,
            logs => usize::from(logs),
        };
        let mut logs = Vec::with_capacity(log_count.min(usize::from(LOGS_MANY)));
        for _ in 0..log_count {
            logs.push(take_log(input, &mut remaining_log_bytes)?);
        }
        receipts.push(Receipt { status, cumulative_gas_used: cumulative, logs });
    }
    Ok(receipts)
}

fn take_log(input: &mut Reader<'_>, remaining_log_bytes: &mut usize) -> Result<Log, EntryError> {
    let address = input.address()?;
    let topic_count = input.count()?;
    let mut topics = Vec::with_capacity(topic_count);
    for _ in 0..topic_count {
        topics.push(input.word()?);
    }
    let length = usize::try_from(input.integer()?).unwrap_or(usize::MAX);
    let needed = length.saturating_add(32 * topics.len());
    *remaining_log_bytes =
        remaining_log_bytes.checked_sub(needed).ok_or(EntryError::Malformed("logs too long"))?;
    let data = if length.is_multiple_of(32) {
        // Each word takes at least one byte of the input.
        let mut data = Vec::with_capacity(length.min(32 * input.buffer().len()));
        for _ in 0..length / 32 {
            data.extend_from_slice(input.word()?.as_slice());
        }
        data.into()
    } else {
        Bytes::copy_from_slice(input.raw(length)?)
    };
    Ok(Log { address, data: LogData::new_unchecked(topics, data) })
}
