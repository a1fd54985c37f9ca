//! Reverse diffs: the values of keys before a block, in chunks that can be searched one by one.
//!
//! ```text
//! chunk:    crc32c of block and records (4), records
//! owner:    0, hashed address (32); names the account of the slots that follow
//! account:  1, hashed address (32), length (2), history index, value
//! slot:     2, hashed slot (32), length (2), history index, value; of the last named account
//! ```
//! `history_index` is the data that
//! [`HistoryIndex::push`](crate::state::history_index::HistoryIndex::push) moves out of the
//! index. `value` is the value before the block: account RLP or a number, empty if there was none.
//! Accounts are sorted by key, and each precedes its slots. The keys of a block are therefore in
//! order, and so are its chunks, which are stored under their highest key.

use crate::{
    StorageError,
    mdbx::{
        codec::decode_u64,
        env::{MdbxReadTx, MdbxWriteTx, TableCursor},
    },
    state::history_index::skip_spilled_lists,
    tables::REVERSE_DIFFS,
};
use alloy_primitives::B256;
use signet_libmdbx::Ro;
use std::{borrow::Cow, collections::BTreeMap};

/// Maximum size in bytes of one chunk of a block's reverse state diff, chosen so that three chunks
/// fill a page.
const CHUNK_BYTES_MAX: usize = 1240;
const CRC_BYTES: usize = 4;
const RECORD_HEADER_BYTES: usize = 1 + 32 + 2;
/// The maximum number of blocks for which a [`ReverseDiffCursor`] keeps a position, at about 100
/// bytes each.
const CURSOR_POSITIONS_MAX: usize = 1 << 17;

const KIND_SLOT_OWNER: u8 = 0;
const KIND_ACCOUNT: u8 = 1;
const KIND_SLOT: u8 = 2;

/// Builds the reverse diffs (the previous values of changed keys) of a range of blocks. Keys must
/// be added in order.
#[derive(Debug)]
pub(crate) struct ReverseDiffBuilder {
    first_block: u64,
    blocks: Vec<ReverseDiffChunks>,
}

/// The concatenated chunks of one block's reverse diff.
#[derive(Debug, Default)]
struct ReverseDiffChunks {
    bytes: Vec<u8>,
    /// The highest key and the end offset of each finished chunk.
    finished: Vec<(HashedStateKey, usize)>,
    /// The highest key of the unfinished chunk, if there is one.
    last_key: Option<HashedStateKey>,
}

/// A state key: a hashed address, and a hashed slot if the key is a storage slot.
pub type HashedStateKey = (B256, Option<B256>);

/// The value of a key before a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReverseDiffRecord<'a> {
    /// The account or slot that the block changed.
    pub(crate) key: HashedStateKey,
    /// Lists of earlier blocks that changed the key, which overflowed from its history index into
    /// this block's reverse diff.
    pub(crate) spilled_lists: &'a [u8],
    /// The key's value before the block.
    pub(crate) value: &'a [u8],
}

impl ReverseDiffBuilder {
    /// Creates a builder for the reverse diffs of the blocks from `first` to `last`.
    pub(crate) fn new(first_block: u64, last: u64) -> Self {
        let count = (last + 1).saturating_sub(first_block) as usize;
        Self { first_block, blocks: (0..count).map(|_| ReverseDiffChunks::default()).collect() }
    }

    /// Records that block `number` changed `key`. `record` holds the lists moved out of the history
    /// index and the previous value.
    pub(crate) fn push(&mut self, number: u64, key: HashedStateKey, record: &[u8]) {
        let chunks = &mut self.blocks[(number - self.first_block) as usize];
        chunks.push(number, key, record);
    }

    /// Appends the encoded reverse diffs of all blocks to their MDBX table.
    pub(crate) fn append_to_table(mut self, tx: &MdbxWriteTx<'_>) -> Result<(), StorageError> {
        let mut table = tx.cursor(REVERSE_DIFFS)?;
        for (number, chunks) in (self.first_block..).zip(&mut self.blocks) {
            chunks.finish_chunk(number);
            let mut start = 0;
            for (key, end) in &chunks.finished {
                table.append(&chunk_key(number, key), &chunks.bytes[start..*end])?;
                start = *end;
            }
        }
        Ok(())
    }
}

impl ReverseDiffChunks {
    fn push(&mut self, number: u64, key: HashedStateKey, record: &[u8]) {
        let start = self.finished.last().map_or(0, |(_, end)| *end);
        let size = self.bytes.len() - start + record.len() + 2 * RECORD_HEADER_BYTES;
        if self.last_key.is_some() && size > CHUNK_BYTES_MAX {
            self.finish_chunk(number);
        }
        if self.last_key.is_none() {
            self.bytes.extend_from_slice(&[0; CRC_BYTES]);
        }
        let (account, slot) = key;
        if slot.is_some() && self.last_key.is_none_or(|(last, _)| last != account) {
            self.bytes.push(KIND_SLOT_OWNER);
            self.bytes.extend_from_slice(account.as_slice());
        }
        let (kind, hashed) = slot.map_or((KIND_ACCOUNT, account), |slot| (KIND_SLOT, slot));
        self.bytes.push(kind);
        self.bytes.extend_from_slice(hashed.as_slice());
        let length = u16::try_from(record.len()).expect("a history index and a value are short");
        self.bytes.extend_from_slice(&length.to_be_bytes());
        self.bytes.extend_from_slice(record);
        self.last_key = Some(key);
    }

    fn finish_chunk(&mut self, number: u64) {
        let Some(last) = self.last_key.take() else { return };
        let start = self.finished.last().map_or(0, |(_, end)| *end);
        let crc = chunk_checksum(number, &self.bytes[start + CRC_BYTES..]);
        self.bytes[start..start + CRC_BYTES].copy_from_slice(&crc);
        self.finished.push((last, self.bytes.len()));
    }
}

/// Returns the table key of a block's chunk whose highest state key is `key`.
pub(crate) fn chunk_key(number: u64, key: &HashedStateKey) -> Vec<u8> {
    let mut bytes = [0; 8 + 64];
    let len = encode_chunk_key(number, key, &mut bytes);
    bytes[..len].to_vec()
}

fn encode_chunk_key(number: u64, key: &HashedStateKey, out: &mut [u8; 8 + 64]) -> usize {
    let (account, slot) = key;
    out[..8].copy_from_slice(&number.to_be_bytes());
    out[8..40].copy_from_slice(account.as_slice());
    let Some(slot) = slot else { return 40 };
    out[40..].copy_from_slice(slot.as_slice());
    72
}

/// Returns the block number at the start of a key of the reverse diffs or of the removed keys.
pub(crate) fn block_number_of_key(key: &[u8]) -> Result<u64, StorageError> {
    decode_u64("a key in the state history", key.get(..8).unwrap_or(key))
}

/// Looks up keys in the reverse diffs. It keeps its position in each block's diff, so lookups in
/// key order merge the diffs and seek only once for each chunk.
pub(crate) struct ReverseDiffCursor<'tx> {
    table: TableCursor<'tx, Ro>,
    /// For each block, the rest of a chunk from the record that was found last.
    positions: BTreeMap<u64, ReverseDiffChunkReader<'tx>>,
}

impl<'tx> ReverseDiffCursor<'tx> {
    pub(crate) fn new(tx: &'tx MdbxReadTx<'_>) -> Result<Self, StorageError> {
        Ok(Self { table: tx.cursor(REVERSE_DIFFS)?, positions: BTreeMap::new() })
    }

    /// Returns the record of a key in the reverse diff of block `number`.
    pub(crate) fn find(
        &mut self,
        number: u64,
        key: &HashedStateKey,
    ) -> Result<ReverseDiffRecord<'tx>, StorageError> {
        if let Some(records) = self.positions.get_mut(&number)
            && let Ok(Some(found)) = records.advance_to(key)
        {
            return Ok(found);
        }
        let missing = || {
            let (account, slot) = key;
            let slot = slot.map(|slot| format!(" slot {slot}")).unwrap_or_default();
            corrupt_diff_error(number, &format!("it has no entry for {account}{slot}"))
        };
        let mut seek_key = [0; 8 + 64];
        let len = encode_chunk_key(number, key, &mut seek_key);
        let (found_key, chunk) = self.table.seek(&seek_key[..len])?.ok_or_else(missing)?;
        if found_key.get(..8) != Some(&seek_key[..8]) {
            return Err(missing());
        }
        let Cow::Borrowed(chunk) = chunk else { unreachable!("a read transaction copies nothing") };
        let mut records = ReverseDiffChunkReader::new_unverified(number, chunk)?;
        let found = records.advance_to(key)?.ok_or_else(missing)?;
        if self.positions.len() == CURSOR_POSITIONS_MAX {
            self.positions.clear();
        }
        self.positions.insert(number, records);
        Ok(found)
    }
}

/// Iterates over the records in one chunk of a reverse diff.
#[derive(Clone)]
pub(crate) struct ReverseDiffChunkReader<'a> {
    block_number: u64,
    rest: &'a [u8],
    account: Option<B256>,
}

impl<'a> ReverseDiffChunkReader<'a> {
    /// Opens a chunk of a reverse diff without verifying its checksum. See [`Self::new_verified`].
    pub(crate) fn new_unverified(block_number: u64, chunk: &'a [u8]) -> Result<Self, StorageError> {
        let (_, rest) = chunk
            .split_at_checked(CRC_BYTES)
            .ok_or_else(|| corrupt_diff_error(block_number, "a chunk is too short"))?;
        Ok(Self { block_number, rest, account: None })
    }

    /// Opens a chunk of a reverse diff and verifies its checksum.
    pub(crate) fn new_verified(number: u64, chunk: &'a [u8]) -> Result<Self, StorageError> {
        let records = Self::new_unverified(number, chunk)?;
        if chunk[..CRC_BYTES] != chunk_checksum(number, records.rest) {
            return Err(corrupt_diff_error(number, "a chunk does not match its checksum"));
        }
        Ok(records)
    }

    /// Skips the records before `key`, and returns that of `key` without consuming it.
    fn advance_to(
        &mut self,
        key: &HashedStateKey,
    ) -> Result<Option<ReverseDiffRecord<'a>>, StorageError> {
        loop {
            let mut ahead = self.clone();
            match ahead.next()? {
                Some(record) if record.key == *key => return Ok(Some(record)),
                Some(record) if record.key < *key => *self = ahead,
                _ => return Ok(None),
            }
        }
    }

    /// Decodes the next record, or returns `None` at the end of the chunk.
    pub(crate) fn next(&mut self) -> Result<Option<ReverseDiffRecord<'a>>, StorageError> {
        loop {
            let Some((&kind, rest)) = self.rest.split_first() else { return Ok(None) };
            let too_short = || corrupt_diff_error(self.block_number, "a record is too short");
            let (hashed, rest) = rest.split_first_chunk::<32>().ok_or_else(too_short)?;
            let hashed = B256::from(*hashed);
            if kind != KIND_SLOT {
                self.account = Some(hashed);
            }
            if kind == KIND_SLOT_OWNER {
                self.rest = rest;
                continue;
            }
            let account = self.account.filter(|_| kind == KIND_ACCOUNT || kind == KIND_SLOT);
            let account = account.ok_or_else(|| {
                corrupt_diff_error(self.block_number, "a record has an invalid type")
            })?;
            let (length, rest) = rest.split_first_chunk().ok_or_else(too_short)?;
            let length = usize::from(u16::from_be_bytes(*length));
            let (record, rest) = rest.split_at_checked(length).ok_or_else(too_short)?;
            self.rest = rest;
            let value = skip_spilled_lists(record)?;
            let spilled_lists = &record[..record.len() - value.len()];
            let key = (account, (kind == KIND_SLOT).then_some(hashed));
            return Ok(Some(ReverseDiffRecord { key, spilled_lists, value }));
        }
    }
}

fn chunk_checksum(number: u64, records: &[u8]) -> [u8; CRC_BYTES] {
    crc32c::crc32c_append(crc32c::crc32c(&number.to_be_bytes()), records).to_be_bytes()
}

fn corrupt_diff_error(number: u64, problem: &str) -> StorageError {
    StorageError::corrupt(format!("the state history of block {number}"), problem)
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::hex;

    fn key(account: u8, slot: Option<u8>) -> HashedStateKey {
        (B256::repeat_byte(account), slot.map(B256::repeat_byte))
    }

    #[test]
    fn reverse_diff_chunk_encoding_is_stable() {
        let mut diffs = ReverseDiffBuilder::new(7, 8);
        diffs.push(7, key(1, None), &[0, 0xaa]);
        diffs.push(7, key(1, Some(2)), &[0, 0xbb]);
        diffs.push(7, key(3, Some(4)), &[0]);
        let chunks = &mut diffs.blocks[0];
        chunks.finish_chunk(7);
        let one = "01".repeat(32);
        let two = "02".repeat(32);
        let three = "03".repeat(32);
        let four = "04".repeat(32);
        let records = format!("01{one}000200aa02{two}000200bb00{three}02{four}000100");
        let crc = hex::encode(chunk_checksum(7, &hex::decode(&records).unwrap()));
        assert_eq!(crc, "6d11e844");
        assert_eq!(hex::encode(&chunks.bytes), format!("{crc}{records}"));
        assert_eq!(chunks.finished, [(key(3, Some(4)), chunks.bytes.len())]);
        let expected = format!("0000000000000007{three}{four}");
        assert_eq!(hex::encode(chunk_key(7, &key(3, Some(4)))), expected);
        assert_eq!(block_number_of_key(&chunk_key(7, &key(3, None))).unwrap(), 7);

        let mut read = ReverseDiffChunkReader::new_verified(7, &chunks.bytes).unwrap();
        for (key, value) in
            [(key(1, None), &[0xaa][..]), (key(1, Some(2)), &[0xbb]), (key(3, Some(4)), &[])]
        {
            let expected = ReverseDiffRecord { key, spilled_lists: &[0], value };
            assert_eq!(read.next().unwrap(), Some(expected));
        }
        assert_eq!(read.next().unwrap(), None);
        assert!(ReverseDiffChunkReader::new_verified(8, &chunks.bytes).is_err());
    }

    #[test]
    fn changeset_split_inside_an_accounts_storage_repeats_the_account_in_the_next_chunk() {
        let mut diffs = ReverseDiffBuilder::new(1, 1);
        let keys: Vec<HashedStateKey> = (0..60).map(|slot| key(9, Some(slot))).collect();
        for key in &keys {
            diffs.push(1, *key, &[0, 1, 2, 3]);
        }
        let chunks = &mut diffs.blocks[0];
        chunks.finish_chunk(1);
        assert!(chunks.finished.len() > 1);
        let mut start = 0;
        let mut read = Vec::new();
        for (last, end) in &chunks.finished {
            assert!(end - start <= CHUNK_BYTES_MAX);
            let mut records =
                ReverseDiffChunkReader::new_verified(1, &chunks.bytes[start..*end]).unwrap();
            while let Some(previous) = records.next().unwrap() {
                read.push(previous.key);
            }
            assert_eq!(read.last(), Some(last));
            start = *end;
        }
        assert_eq!(read, keys);
    }

    #[test]
    fn corrupt_changeset_chunks_return_errors_without_panicking() {
        let one = "01".repeat(32);
        let long = "00000000";
        for bytes in [
            "",
            "000000",
            &format!("{long}02{one}000100"),
            &format!("{long}01{one}"),
            &format!("{long}01{one}0005"),
            &format!("{long}01{one}00020100"),
            &format!("{long}07{one}000100"),
        ] {
            let bytes = hex::decode(bytes).unwrap();
            let read = ReverseDiffChunkReader::new_unverified(1, &bytes)
                .and_then(|mut records| records.next());
            assert!(matches!(read, Err(StorageError::Corrupt { .. })), "{read:?}");
        }
    }
}
