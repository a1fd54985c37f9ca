//! A saved state that is read piece by piece.
//!
//! One pass over the JSON keeps the accounts, and the position of each block and transaction
//! outcome. These may be in any order, and are read again when the chain takes them.

use super::state_dump_format::{
    SavedAccount, SavedBlock, SavedForkOrigin, SavedHead, SavedLoadedRange,
};
use alloy_consensus::Header;
use alloy_eips::eip7840::BlobParams;
use alloy_primitives::{Address, B256, U64, U256};
use blockraft_primitives::{
    AccountEdit, ForkBaseValue, JsonKeyPath, LoadedBlockRange, LoadedBlockRanges, StateDumpBlock,
    parse_json,
};
use serde::{
    Deserialize, Deserializer,
    de::{
        DeserializeOwned, DeserializeSeed, Error as _, IgnoredAny, MapAccess, SeqAccess, Visitor,
    },
};
use serde_json::value::RawValue;
use std::{
    cell::Cell,
    collections::BTreeMap,
    fmt,
    io::{self, BufReader, Read, Seek, SeekFrom},
    ops::Range,
};

/// The size of the read buffer for indexing a state dump's JSON.
const READ_BUFFER_BYTES: usize = 1 << 20;
const GENESIS_ADVICE: &str = "accounts from `vm.dumpState` or a file of allocs belong under \
    `alloc` in a genesis file, for --genesis (or anvil's --init)";

/// A seekable reader of a state dump's JSON.
trait SeekableJsonSource: Read + Seek + Send + Sync {}

impl<T: Read + Seek + Send + Sync> SeekableJsonSource for T {}

/// A state dump in anvil's format, indexed and ready to be loaded. Its memory grows with the
/// accounts, and by some bytes for each transaction.
pub struct IndexedStateDump {
    source: Box<dyn SeekableJsonSource>,
    pub(super) index: StateDumpIndex,
}

/// The accounts of a state dump, and the byte ranges of its blocks and transaction receipts in the
/// JSON.
#[derive(Default)]
pub(super) struct StateDumpIndex {
    pub(super) head: Option<SavedHead>,
    pub(super) best_block_number: Option<U64>,
    pub(super) accounts: BTreeMap<Address, SavedAccount<U256>>,
    pub(super) fork: Option<SavedForkOrigin>,
    pub(super) base_values: Vec<ForkBaseValue>,
    /// The byte range of each block in the JSON, by block number.
    pub(super) block_ranges: BTreeMap<u64, Range<u64>>,
    block_timestamps: BTreeMap<u64, u64>,
    /// The byte range of each transaction outcome in the JSON, by block number and transaction
    /// index.
    pub(super) outcome_ranges: BTreeMap<(u64, usize), Range<u64>>,
    /// Whether the state dump has history that cannot be loaded: anvil's earlier states, records of
    /// an unknown form, or transactions without an outcome.
    pub(super) has_unloadable_history: bool,
    /// The edits on top of blocks at which the saved chain had itself loaded a state.
    pub(super) loaded_edits: BTreeMap<u64, Vec<AccountEdit>>,
    /// The blocks that the saved chain had itself loaded without their states.
    loaded_blocks: LoadedBlockRanges,
    /// Whether the writer saves the account changes of blocks. anvil does not.
    has_block_changes: bool,
    /// The blocks that have used gas, and come without account changes.
    blocks_without_changes: Vec<u64>,
    /// The lowest saved block that has a parent. In the dump of a fork, it follows the base.
    pub(super) first_child_block: Option<u64>,
    genesis_timestamp: Option<u64>,
    earliest_timestamp: Option<u64>,
    /// The most blob gas that one block of the state dump has used.
    blob_gas_max: u64,
    has_excess_blob_gas: bool,
}

impl IndexedStateDump {
    /// Indexes a state dump, whose UTF-8 JSON begins at the source's position. Blocking.
    pub fn read(mut source: impl Read + Seek + Send + Sync + 'static) -> io::Result<Self> {
        let position = Cell::new(source.stream_position()?);
        let index = build_index(&mut source, &position)?;
        Ok(Self { source: Box::new(source), index })
    }

    /// Returns the number of the forked upstream block, if the state was saved from a fork.
    pub fn forked_block(&self) -> Option<u64> {
        self.index.fork.map(|fork| fork.number)
    }

    /// Returns the timestamp of the genesis block, if the state dump contains it.
    pub fn genesis_timestamp(&self) -> Option<u64> {
        self.index.genesis_timestamp
    }

    /// Returns the lowest timestamp of the saved blocks, if there are any.
    pub fn earliest_timestamp(&self) -> Option<u64> {
        self.index.earliest_timestamp
    }

    /// Returns whether the saved blocks were built with a lower blob gas target than that of
    /// `blobs`. A chain has no excess blob gas until one of its blocks has reached the target.
    pub fn has_lower_blob_target(&self, blobs: BlobParams) -> bool {
        let index = &self.index;
        let is_whole_chain = index.fork.is_none() && index.genesis_timestamp.is_some();
        is_whole_chain
            && index.has_excess_blob_gas
            && index.blob_gas_max < blobs.target_blob_gas_per_block()
    }

    /// Reads the header of a block; `None` if it is missing or unreadable. Blocking.
    pub(super) fn read_header(&mut self, number: u64) -> Option<Header> {
        let range = self.index.block_ranges.get(&number)?;
        read_record::<SavedBlock>(&mut *self.source, range).ok().map(|block| block.header)
    }

    /// Returns the timestamp of the first saved block from `number` on, or else of the saved head.
    pub(super) fn timestamp_from(&self, number: u64) -> u64 {
        let saved = self.index.block_ranges.range(number..).next();
        saved
            .map_or_else(|| self.index.timestamp(), |(block, _)| self.index.block_timestamps[block])
    }

    /// Reads a block from the state dump, and returns it with the number of its transactions.
    /// Blocking.
    pub(super) fn read_block(&mut self, number: u64) -> io::Result<(StateDumpBlock, usize)> {
        let source = &mut *self.source;
        let block: SavedBlock = read_record(source, &self.index.block_ranges[&number])?;
        let ranges = (0..block.transactions.len())
            .map_while(|index| self.index.outcome_ranges.get(&(number, index)));
        let outcomes =
            ranges.map(|range| read_record(source, range)).collect::<io::Result<Vec<_>>>()?;
        let count = outcomes.len();
        self.index.has_unloadable_history |= count < block.transactions.len();
        Ok((block.into_restored_block(outcomes), count))
    }
}

impl fmt::Debug for IndexedStateDump {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IndexedStateDump").finish_non_exhaustive()
    }
}

fn build_index(source: &mut dyn Read, position: &Cell<u64>) -> serde_json::Result<StateDumpIndex> {
    let reader = PositionTrackingReader {
        inner: BufReader::with_capacity(READ_BUFFER_BYTES, source),
        position,
    };
    let mut json = serde_json::Deserializer::from_reader(reader);
    let path = JsonKeyPath::default();
    let index = path.track(&mut json).deserialize_map(StateDumpVisitor(position));
    let index = index.map_err(|error| path.annotate(error))?;
    json.end().map(|()| index)
}

fn read_record<T: DeserializeOwned>(
    source: &mut dyn SeekableJsonSource,
    range: &Range<u64>,
) -> io::Result<T> {
    let mut json = vec![0; (range.end - range.start) as usize];
    source.seek(SeekFrom::Start(range.start))?;
    source.read_exact(&mut json)?;
    Ok(parse_json(str::from_utf8(&json).map_err(io::Error::other)?)?)
}

/// A reader that counts the bytes that the parser has taken.
struct PositionTrackingReader<'a, R> {
    inner: R,
    position: &'a Cell<u64>,
}

impl<R: Read> Read for PositionTrackingReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.inner.read(buffer)?;
        self.position.set(self.position.get() + len as u64);
        Ok(len)
    }
}

/// Visits the top-level JSON object of a state dump, and builds its index.
struct StateDumpVisitor<'a>(&'a Cell<u64>);

impl<'de> Visitor<'de> for StateDumpVisitor<'_> {
    type Value = StateDumpIndex;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a saved state")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<StateDumpIndex, A::Error> {
        let mut index = StateDumpIndex::default();
        let mut accounts = None;
        let mut has_allocation = false;
        while let Some(key) = fields.next_key::<String>()? {
            let mut records = |add_record| {
                fields.next_value_seed(RecordArrayVisitor {
                    index: &mut index,
                    position: self.0,
                    add_record,
                })
            };
            match key.as_str() {
                "blocks" => records(StateDumpIndex::add_block)?,
                "transactions" => records(StateDumpIndex::add_outcome)?,
                "accounts" if index.head.is_none() => {
                    let advise =
                        |error: A::Error| A::Error::custom(format!("{error}; {GENESIS_ADVICE}"));
                    accounts = Some(fields.next_value().map_err(advise)?);
                }
                "accounts" => accounts = Some(fields.next_value()?),
                "block" => index.head = fields.next_value()?,
                "best_block_number" => index.best_block_number = fields.next_value()?,
                "blockraft_fork" => index.fork = fields.next_value()?,
                "blockraft_base_values" => index.base_values = fields.next_value()?,
                "blockraft_loaded_blocks" => {
                    index.has_block_changes = true;
                    for range in fields.next_value::<Vec<SavedLoadedRange>>()? {
                        index.loaded_blocks.insert(range.blocks);
                        index.loaded_edits.insert(range.blocks.last, range.edits);
                    }
                }
                "historical_states" => {
                    let states: Option<Vec<IgnoredAny>> = fields.next_value()?;
                    index.has_unloadable_history |= states.is_some_and(|states| !states.is_empty());
                }
                _ => {
                    has_allocation |= key == "alloc" || key.parse::<Address>().is_ok();
                    fields.next_value::<IgnoredAny>()?;
                }
            }
        }

        if accounts.is_none() && has_allocation {
            return Err(A::Error::custom(format!(
                "{GENESIS_ADVICE}; this is no saved state: it ends without `accounts`"
            )));
        }
        index.accounts = accounts.ok_or_else(|| A::Error::missing_field("accounts"))?;
        Ok(index)
    }
}

type IndexStateDumpRecordFn = fn(&mut StateDumpIndex, &str, Range<u64>) -> serde_json::Result<()>;

/// Visits an array of objects, or `null`, and indexes each with its byte range.
struct RecordArrayVisitor<'a> {
    index: &'a mut StateDumpIndex,
    position: &'a Cell<u64>,
    add_record: IndexStateDumpRecordFn,
}

impl<'de> DeserializeSeed<'de> for RecordArrayVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for RecordArrayVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut records: A) -> Result<(), A::Error> {
        while let Some(json) = records.next_element::<Box<RawValue>>()? {
            // The parser does not read past the end of an object.
            let end = self.position.get();
            let added =
                (self.add_record)(self.index, json.get(), end - json.get().len() as u64..end);
            self.index.has_unloadable_history |= added.is_err();
        }
        Ok(())
    }
}

impl StateDumpIndex {
    /// Returns the number of the saved head; 0 if the dump has only accounts.
    pub(super) fn height(&self) -> u64 {
        self.head.as_ref().map_or(0, |head| self.best_block_number.unwrap_or(head.number).to())
    }

    /// Returns the timestamp of the saved head; 0 if the dump has only accounts.
    pub(super) fn timestamp(&self) -> u64 {
        self.head.as_ref().map_or(0, |head| head.timestamp.to())
    }

    /// Returns the blocks from `first` to `last` that lacked their states in the saved chain, or
    /// `None` if the dump does not have the changes of its blocks.
    pub(super) fn ranges_without_states(&self, first: u64, last: u64) -> Option<LoadedBlockRanges> {
        if !self.has_block_changes || self.has_unloadable_history {
            return None;
        }

        let mut ranges = LoadedBlockRanges::default();
        for saved in self.loaded_blocks.as_slice() {
            ranges.insert(LoadedBlockRange {
                first: saved.first.max(first),
                last: saved.last.min(last),
                ..*saved
            });
        }

        // Earlier releases saved loaded blocks without recording them.
        let unchanged = self.blocks_without_changes.iter().copied();
        let unrecorded =
            unchanged.filter(|block| *block >= first && ranges.containing(*block).is_none());
        if let Some(first) = unrecorded.min() {
            ranges.insert(LoadedBlockRange::with_edits(first, last));
        }
        Some(ranges)
    }

    fn add_block(&mut self, json: &str, range: Range<u64>) -> serde_json::Result<()> {
        #[derive(Deserialize)]
        struct SavedBlockSummary {
            header: SavedHeaderSummary,
            blockraft_changes: Option<IgnoredAny>,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct SavedHeaderSummary {
            number: U64,
            parent_hash: B256,
            timestamp: U64,
            gas_used: Option<U64>,
            blob_gas_used: Option<U64>,
            excess_blob_gas: Option<U64>,
        }
        let SavedBlockSummary { header, blockraft_changes } = serde_json::from_str(json)?;
        if blockraft_changes.is_some() {
            self.has_block_changes = true;
        } else if header.gas_used.is_some_and(|gas| !gas.is_zero()) {
            self.blocks_without_changes.push(header.number.to());
        }

        let timestamp: u64 = header.timestamp.to();
        self.earliest_timestamp = Some(timestamp.min(self.earliest_timestamp.unwrap_or(u64::MAX)));
        if header.parent_hash.is_zero() {
            self.genesis_timestamp.get_or_insert(timestamp);
        } else {
            let number: u64 = header.number.to();
            self.first_child_block = Some(number.min(self.first_child_block.unwrap_or(u64::MAX)));
        }
        self.blob_gas_max = self.blob_gas_max.max(header.blob_gas_used.unwrap_or_default().to());
        self.has_excess_blob_gas |= header.excess_blob_gas.is_some_and(|gas| !gas.is_zero());
        self.block_timestamps.insert(header.number.to(), timestamp);
        self.block_ranges.insert(header.number.to(), range);
        Ok(())
    }

    fn add_outcome(&mut self, json: &str, range: Range<u64>) -> serde_json::Result<()> {
        #[derive(Deserialize)]
        struct SavedOutcomeKey {
            block_number: u64,
            info: SavedTxIndex,
        }
        #[derive(Deserialize)]
        struct SavedTxIndex {
            transaction_index: usize,
        }
        let SavedOutcomeKey { block_number, info } = serde_json::from_str(json)?;
        self.outcome_ranges.insert((block_number, info.transaction_index), range);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_eips::eip4844::DATA_GAS_PER_BLOB;
    use serde_json::json;

    #[test]
    fn state_file_records_are_indexed_in_any_order_and_layout() {
        let header = |number| Header { number, timestamp: 7, ..Header::default() };
        let block = |number| json!({ "header": header(number), "transactions": [] });
        let state =
            json!({ "blocks": [block(2), 5, block(1)], "transactions": null, "accounts": {} });
        for text in [format!("{state}"), format!("{state:#}\n")] {
            let mut source = io::Cursor::new(format!("BOM{text}"));
            source.set_position(3);
            let mut state = IndexedStateDump::read(source).unwrap();
            assert_eq!(
                (state.genesis_timestamp(), state.index.has_unloadable_history),
                (Some(7), true)
            );
            for number in [1, 2] {
                assert_eq!(state.read_block(number).unwrap().0.header, header(number));
            }
        }
    }

    #[test]
    fn excess_blob_gas_shows_the_target_of_a_saved_chain() {
        let old = BlobParams::osaka();
        let new = BlobParams::bpo2();
        for (limits, blob_count, expected) in [(old, 9, true), (old, 5, false), (new, 21, false)] {
            let used = blob_count * DATA_GAS_PER_BLOB;
            let excess = limits.next_block_excess_blob_gas_osaka(0, used, 0);
            let headers = [
                Header { blob_gas_used: Some(used), ..Header::default() },
                Header { number: 1, excess_blob_gas: Some(excess), ..Header::default() },
            ];
            let blocks = headers.map(|header| json!({ "header": header }));
            let text = json!({ "blocks": blocks, "accounts": {} }).to_string();
            let state = IndexedStateDump::read(io::Cursor::new(text)).unwrap();
            assert_eq!(state.has_lower_blob_target(new), expected, "{blob_count} blobs");
            assert!(!state.has_lower_blob_target(limits));
        }
    }

    #[test]
    fn corrupt_state_file_is_rejected() {
        for text in ["", "{}", r#"{"accounts": {}, "blocks": [{"#, r#"{"accounts": {}} x"#] {
            assert!(IndexedStateDump::read(io::Cursor::new(text)).is_err(), "{text}");
        }
    }
}
