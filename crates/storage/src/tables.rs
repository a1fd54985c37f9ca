//! Every table on disk: its name, key, value, and why it is there.
//!
//! Numbers in keys are big-endian, so that key order is number order. `hashed` means keccak256.
//! A change of any of these bytes changes the directory's format, see `log/format_version.rs`.
//!
//! | environment | files | durability |
//! |---|---|---|
//! | log | `log/mdbx.dat` | holds only the directory's format; for the log, see `log/frame.rs` |
//! | chain | `chain/` | synced by `persist`, after the shards |
//! | state shards | `state-00/` .. | written unsynced, synced before the chain is |

use serde::Serialize;

/// The disk format version in the chain's `state` record and in each shard's marker, which
/// snapshots carry too.
pub(crate) const FORMAT_VERSION: u32 = 3;
/// The version in a shard's marker while the shard has a journal. It is written in the transaction
/// of the first chunk, so that releases which would read stale rows refuse the shard. The data
/// directory gets the same number beforehand.
pub(crate) const JOURNALLED_FORMAT_VERSION: u32 = 6;

/// The number of records and the size of one table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct TableStats {
    /// The table's name, as defined in this file.
    pub name: &'static str,
    /// The number of records in the table.
    pub entries: u64,
    /// The total size of the table's pages in bytes.
    pub bytes: u64,
}

/// The definition of a table in one of the MDBX environments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TableDefinition {
    /// The table's name in MDBX.
    pub(crate) name: &'static str,
    /// The table's position in its environment's list of tables.
    pub(crate) index: usize,
}

// The environment in the log's folder.

/// The Raft log of format 3, which is empty after the migration: `index (8)` ->
/// `crc32c of index and entry (4), entry`.
pub(crate) const LOG_ENTRIES: TableDefinition = TableDefinition { name: "entries", index: 0 };
/// The metadata in the log's folder: `version` -> the directory's format (4). In format 3 also the
/// log's marks: `vote`, `committed`, `purged`, `needed`.
pub(crate) const LOG_META: TableDefinition = TableDefinition { name: "meta", index: 1 };

/// The tables of the MDBX environment in the Raft log's folder.
pub(crate) const LOG_TABLES: &[TableDefinition] = &[LOG_ENTRIES, LOG_META];

// The chain. The first six tables are those of format 3, which only `migrate/` reads and then
// empties.

/// The headers of format 3: `block (8)` -> `hash (32), header RLP`.
pub(crate) const HEADERS: TableDefinition = TableDefinition { name: "headers", index: 0 };
/// The block bodies of format 3: `block (8)` -> the body, see `body_encoding.rs`.
pub(crate) const BODIES: TableDefinition = TableDefinition { name: "bodies", index: 1 };
/// The receipts of format 3: `block (8)` -> the output of `encode_stored_receipts`.
pub(crate) const RECEIPTS: TableDefinition = TableDefinition { name: "receipts", index: 2 };
/// The block hash index of format 3: `block hash (32)` -> `block (8)`.
pub(crate) const BLOCK_HASHES: TableDefinition = TableDefinition { name: "block_hashes", index: 3 };
/// The transaction index of format 3: `transaction hash (32)` -> `block (8), index (4)`.
pub(crate) const TRANSACTIONS: TableDefinition = TableDefinition { name: "transactions", index: 4 };
/// The event log index of format 3, which is never read:
/// `section (4), fingerprint (8), block within section (2)` -> nothing.
pub(crate) const LOG_INDEX: TableDefinition = TableDefinition { name: "log_index", index: 5 };
/// The replicated pool at the applied position: `admission id (8)` -> pool record.
pub(crate) const POOL: TableDefinition = TableDefinition { name: "pool", index: 6 };
/// The chain's metadata. `state` -> the chain's progress, see `chain::ChainMeta`. Written in the
/// same transaction as the data that it describes. `settings` -> the settings changed through the
/// log, as JSON (`StoredClusterSettings`); absent if there are none. `finality` ->
/// `safe (32), finalized (32)`: the blocks that a consensus client last set; absent if it set none.
/// `development` -> the development state (`Development`); absent on a production chain.
/// `development-parts` -> the hashes of its parts. `development-parts, hash (32)` -> a part.
pub(crate) const CHAIN_META: TableDefinition = TableDefinition { name: "meta", index: 7 };

/// The block access lists of recent blocks, from Amsterdam on: `block (8)` -> RLP.
pub(crate) const ACCESS_LISTS: TableDefinition = TableDefinition { name: "access_lists", index: 8 };

/// Block 0 and the blocks that are not in a segment yet: `block (8), part (1)` ->
/// `bytes, crc32c of key and bytes (4)`. The parts are:
/// 0. `hash (32), header RLP`. The hash is kept so that it is not computed again.
/// 1. The transactions with their senders, the ommers, and from Shanghai on the withdrawals. See
///    `body_encoding.rs`.
/// 2. The output of `encode_stored_receipts`; then the index keys (6 each) of the accounts
///    that only code has changed.
/// 3. All index keys of the block (6 each), from which the in-memory index is loaded at startup.
pub(crate) const BLOCKS: TableDefinition = TableDefinition { name: "blocks", index: 9 };
/// The catalog of the segment files in `chain/segments/`: `last block (8)` ->
/// `postcard of catalog::Listed, crc32c (4)`.
pub(crate) const SEGMENTS: TableDefinition = TableDefinition { name: "segment_list", index: 10 };
/// The metadata of block storage: `extent` -> the block ranges by location; `runs` -> the files of
/// the index; `head` -> a copy of the last header. Each with a checksum, see
/// `block_location_catalog.rs`.
pub(crate) const BLOCK_META: TableDefinition = TableDefinition { name: "block_meta", index: 11 };

/// A fork's upstream values that were replicated through the log: `key (32)` ->
/// `bytes, crc32c of key and bytes (4)`. See `base_values.rs`.
pub(crate) const BASE_VALUES: TableDefinition = TableDefinition { name: "base_values", index: 12 };

/// The tables of the MDBX environment that holds the chain.
pub(crate) const CHAIN_TABLES: &[TableDefinition] = &[
    HEADERS,
    BODIES,
    RECEIPTS,
    BLOCK_HASHES,
    TRANSACTIONS,
    LOG_INDEX,
    POOL,
    CHAIN_META,
    ACCESS_LISTS,
    BLOCKS,
    SEGMENTS,
    BLOCK_META,
    BASE_VALUES,
];

// A state shard.

/// The accounts of the flat state: `hashed address (32)` ->
/// `address (20), account RLP, history index`. The address is kept for dumps and for reverse diffs;
/// storing it here is smaller than a table of its own. The history index says at which blocks the
/// key changed, see `history_index.rs`. A *tombstone* has `[0]` for the account: it was removed
/// within the history.
pub(crate) const ACCOUNTS: TableDefinition = TableDefinition { name: "accounts", index: 0 };
/// The storage slots of the flat state: `hashed address (32), hashed slot (32)` -> `length of slot
/// (1), slot, length of value (1), value, history index`, numbers without leading zeros. A
/// tombstone has the value zero.
pub(crate) const STORAGE: TableDefinition = TableDefinition { name: "storage", index: 1 };
/// Contract code: `code hash (32)` -> code. It is stored in the shard of its hash, because it is
/// looked up only by hash.
pub(crate) const CODES: TableDefinition = TableDefinition { name: "codes", index: 2 };
/// The values of keys before each block, in key order:
/// `block (8), highest key in the chunk (32 or 64)` -> `crc32c (4), records`. See
/// `reverse_diff.rs`. The table is only appended to and truncated at its ends. A key's history
/// index leads to the block; the chunk with the key in it is the first at or after block and key.
pub(crate) const REVERSE_DIFFS: TableDefinition =
    TableDefinition { name: "reverse_diffs", index: 3 };
/// The keys that each block removed: `block (8), key (32 or 64)` -> nothing. When the block is
/// pruned from the history, the key's tombstone is deleted too, unless the key has changed since.
pub(crate) const REMOVED_KEYS: TableDefinition = TableDefinition { name: "removals", index: 4 };
/// A shard's metadata: `marker` -> `version (4), shard (1), shards (1), block (8), block hash (32),
/// oldest (8)`, which gives the shard's latest block and the oldest block whose state it can still
/// serve. `journal` -> `postcard of JournalHeader, crc32c (4)`; absent while there is no journal.
pub(crate) const SHARD_META: TableDefinition = TableDefinition { name: "meta", index: 5 };

/// The upper levels of the state trie: a cache that is rebuilt when in doubt, see
/// `state/shard/trie_table.rs`. `path, one nibble a byte (2 to 127)` -> record of the trie crate.
/// The paths of a storage trie follow the 64 nibbles of its account. `0xfe, key (32 or 64)` ->
/// nothing: the records above this key are stale. `0xff, partition (1)` ->
/// `block (8), sum of the records' crc32c (4), crc32c (4)`: the partition's marker.
pub(crate) const TRIE_NODES: TableDefinition = TableDefinition { name: "trie", index: 6 };

/// The tables of the flat state, at the positions of their indices.
pub(crate) const FLAT_TABLES: [TableDefinition; 2] = [ACCOUNTS, STORAGE];
/// The journal of each flat table, with the changes that the table may lack, see
/// `state/shard/journal.rs`: `chunk number (8)` -> `round (8), rows, crc32c of key and bytes (4)`.
/// The rows are sorted, and packed as in `state/row_buffer.rs`. The sweep writes them to their
/// table in that round.
pub(crate) const JOURNALS: [TableDefinition; 2] = [
    TableDefinition { name: "account_journal", index: 7 },
    TableDefinition { name: "storage_journal", index: 8 },
];

/// The tables of a state shard in a snapshot file of format 3.
pub(crate) const PRIMARY_SHARD_TABLES: &[TableDefinition] =
    &[ACCOUNTS, STORAGE, CODES, REVERSE_DIFFS, REMOVED_KEYS, SHARD_META];

/// All tables of a state shard.
pub(crate) const ALL_SHARD_TABLES: &[TableDefinition] = &[
    ACCOUNTS,
    STORAGE,
    CODES,
    REVERSE_DIFFS,
    REMOVED_KEYS,
    SHARD_META,
    TRIE_NODES,
    JOURNALS[0],
    JOURNALS[1],
];
