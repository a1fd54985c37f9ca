//! The chain's MDBX environment, which holds the blocks, their index, the transaction pool and the
//! applied log position.
//!
//! New blocks are written to a table, in the MDBX transaction that advances the position. A
//! background task seals them into segment files and index runs (`maintenance.rs`), and `blocks.rs`
//! reads them from either location.

mod base_values;
mod block_chunks;
mod block_index;
pub(crate) mod block_location_catalog;
pub(crate) mod block_logs;
pub(crate) mod block_record;
pub(crate) mod block_search;
pub(crate) mod block_search_order;
pub(crate) mod blocks;
pub(crate) mod body_encoding;
pub(crate) mod development_record;
mod immutable_file;
mod index_keys;
mod index_merge;
pub(crate) mod maintenance;
mod maintenance_state;
pub(crate) mod partial_block_read;
pub(crate) mod recent_blocks;
pub(crate) mod repair;
mod segment_file;
mod segment_hard_links;
pub(crate) mod size_bounded_cache;
mod sorted_index_file;
mod zero_copy_rlp;

use crate::{
    EncodedBlockRecord, StorageError, StoreOptions,
    chain::{blocks::BlockStore, development_record::DevelopmentPartReader},
    mdbx::env::{MdbxEnv, MdbxWriteTx},
    tables::{CHAIN_META, CHAIN_TABLES, FORMAT_VERSION, POOL},
    types::TxPoolRecordUpdate,
};
use alloy_consensus::{Header, Sealed};
use alloy_primitives::B256;
use blockraft_primitives::{
    AppliedLogPosition, CommittedBlock, DevelopmentChainState, FinalityHashes,
    PoolTransactionRecord, StoredClusterSettings,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use signet_libmdbx::SyncMode;
use std::{path::Path, sync::Arc};

const CHAIN_META_KEY: &[u8] = b"state";
const SETTINGS_KEY: &[u8] = b"settings";
const FINALITY_KEY: &[u8] = b"finality";

/// The chain's open database: its MDBX environment and the block files beside it.
#[derive(Debug)]
pub(crate) struct ChainDatabase {
    env: Arc<MdbxEnv>,
    pub(crate) blocks: Arc<BlockStore>,
    /// The state machine's current safe and finalized blocks. They are persisted with the next
    /// write.
    pub(crate) finality: Mutex<FinalityHashes>,
    development_parts: Arc<DevelopmentPartReader>,
}

/// The chain's persisted metadata and position. Its encoding begins with the format version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChainMeta {
    /// Hash of block 0.
    pub(crate) genesis: B256,
    /// Number of state shards in this data directory.
    pub(crate) shards: u8,
    /// Number and hash of the last block.
    pub(crate) head: (u64, B256),
    /// The log position that the state machine has applied. The stored pool belongs to this
    /// position.
    pub(crate) applied: AppliedLogPosition,
}

impl ChainDatabase {
    pub(crate) fn open(path: &Path, options: StoreOptions) -> Result<Self, StorageError> {
        let sync = if options.is_durable { SyncMode::Durable } else { SyncMode::UtterlyNoSync };
        let env = MdbxEnv::open(path, CHAIN_TABLES, sync, options.map_bytes_max);
        let env = Arc::new(env.map_err(StorageError::into_unrepairable)?);
        let finality = read_finality(&env)?;
        let blocks = BlockStore::open(env.clone())?;
        let development_parts = Arc::new(DevelopmentPartReader::new(&env));
        Ok(Self {
            env,
            blocks: Arc::new(blocks),
            finality: Mutex::new(finality),
            development_parts,
        })
    }

    pub(crate) fn env(&self) -> &MdbxEnv {
        &self.env
    }

    /// Reads the chain's metadata, or returns `None` if it was never written.
    pub(crate) fn read_meta(&self) -> Result<Option<ChainMeta>, StorageError> {
        let tx = self.env.begin_read()?;
        let Some(bytes) = tx.get(CHAIN_META, CHAIN_META_KEY)? else { return Ok(None) };
        ChainMeta::decode(&bytes, &format!("{} meta", self.env.path().display())).map(Some)
    }

    /// Reads the replicated settings that log entries have changed. Returns the default if none are
    /// stored.
    pub(crate) fn read_settings(&self) -> Result<StoredClusterSettings, StorageError> {
        let tx = self.env.begin_read()?;
        let Some(bytes) = tx.get(CHAIN_META, SETTINGS_KEY)? else {
            return Ok(StoredClusterSettings::default());
        };
        decode_settings(&bytes)
    }

    /// Atomically and durably appends blocks, applies the pool changes, stores any new settings and
    /// development state, and advances the position. `pool` is sorted by id and has one effect per
    /// id.
    pub(crate) fn write(
        &self,
        blocks: &[&CommittedBlock],
        pool: &[TxPoolRecordUpdate<'_>],
        settings: Option<&StoredClusterSettings>,
        development: Option<&DevelopmentChainState>,
        meta: &ChainMeta,
    ) -> Result<(), StorageError> {
        let record = development.map(DevelopmentChainState::to_record);
        let tx = self.env.begin_write()?;
        self.blocks.append(&tx, blocks)?;
        write_pool(&tx, pool)?;
        write_settings(&tx, settings)?;
        self.write_development(&tx, record.as_ref())?;
        self.write_meta(&tx, meta)?;
        fail::fail_point!("persist-chain-before-commit", |_| Err(StorageError::Injected {
            point: "persist-chain-before-commit"
        }));
        tx.commit()?;
        self.evict_development_values(development.zip(record), meta.head.0);
        Ok(())
    }

    /// Atomically and durably deletes the blocks above `meta`'s head, and stores the position.
    pub(crate) fn truncate(&self, meta: &ChainMeta) -> Result<(), StorageError> {
        self.truncate_and_write(&[], None, None, meta)
    }

    /// Does what [`Self::truncate`] and [`Self::write`] do, in one MDBX transaction.
    pub(crate) fn truncate_and_write(
        &self,
        pool: &[TxPoolRecordUpdate<'_>],
        settings: Option<&StoredClusterSettings>,
        development: Option<&DevelopmentChainState>,
        meta: &ChainMeta,
    ) -> Result<(), StorageError> {
        let record = development.map(DevelopmentChainState::to_record);
        self.blocks.truncate(meta.head.0, |tx| {
            write_pool(tx, pool)?;
            write_settings(tx, settings)?;
            self.write_development(tx, record.as_ref())?;
            self.write_meta(tx, meta)
        })?;
        self.evict_development_values(development.zip(record), meta.head.0);
        Ok(())
    }

    /// Durably appends blocks to a chain that is being built. The first block after the genesis
    /// block may have any number.
    pub(crate) fn append_records(
        &self,
        records: &[EncodedBlockRecord],
    ) -> Result<(), StorageError> {
        self.blocks.append_records(records)
    }

    /// Writes the chain metadata and finality. Finality may be newer than the position, because
    /// replaying the entries in between sets it again.
    fn write_meta(&self, tx: &MdbxWriteTx<'_>, meta: &ChainMeta) -> Result<(), StorageError> {
        let finality = *self.finality.lock();
        if finality != FinalityHashes::default() {
            tx.put(CHAIN_META, FINALITY_KEY, &[finality.safe.0, finality.finalized.0].concat())?;
        } else {
            // A download may have copied the value from a chain that is being abandoned.
            tx.delete(CHAIN_META, FINALITY_KEY)?;
        }
        tx.put(CHAIN_META, CHAIN_META_KEY, &meta.encode())
    }

    /// Reads the stored transaction pool, sorted by admission id.
    pub(crate) fn read_pool(&self) -> Result<Vec<PoolTransactionRecord>, StorageError> {
        let tx = self.env.begin_read()?;
        let mut table = tx.cursor(POOL)?;
        let mut records = Vec::new();
        let mut next = table.first()?;
        while let Some((_, value)) = next {
            let record = PoolTransactionRecord::decode(&value)
                .map_err(|error| StorageError::corrupt("pool", error.to_string()))?;
            records.push(record);
            next = table.next()?;
        }
        Ok(records)
    }

    pub(crate) fn header(&self, number: u64) -> Result<Option<Sealed<Header>>, StorageError> {
        self.blocks.header(number)
    }

    /// Returns a block's hash without decoding its header.
    pub(crate) fn block_hash(&self, number: u64) -> Result<Option<B256>, StorageError> {
        self.blocks.block_hash(number)
    }
}

/// Reads the safe and finalized blocks that a consensus client last set. Returns the default if
/// none are stored.
fn read_finality(env: &MdbxEnv) -> Result<FinalityHashes, StorageError> {
    let tx = env.begin_read()?;
    let Some(bytes) = tx.get(CHAIN_META, FINALITY_KEY)? else {
        return Ok(FinalityHashes::default());
    };
    match bytes.split_at_checked(32) {
        Some((safe, finalized)) if finalized.len() == 32 => Ok(FinalityHashes {
            safe: B256::from_slice(safe),
            finalized: B256::from_slice(finalized),
        }),
        _ => Err(StorageError::corrupt(
            "finality",
            "the record does not consist of two block hashes",
        )),
    }
}

fn write_settings(
    tx: &MdbxWriteTx<'_>,
    settings: Option<&StoredClusterSettings>,
) -> Result<(), StorageError> {
    let Some(settings) = settings else { return Ok(()) };
    let json = serde_json::to_vec(settings).expect("settings are plain data");
    tx.put(CHAIN_META, SETTINGS_KEY, &json)
}

fn write_pool(tx: &MdbxWriteTx<'_>, pool: &[TxPoolRecordUpdate<'_>]) -> Result<(), StorageError> {
    let mut table = tx.cursor(POOL)?;
    for (id, record) in pool {
        let key = id.0.to_be_bytes();
        match record {
            Some(record) => table.put(&key, &record.encode())?,
            None => drop(table.delete(&key)?),
        }
    }
    Ok(())
}

impl ChainMeta {
    /// Encodes the metadata for the disk and for a snapshot's header: the format version, followed
    /// by postcard.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = FORMAT_VERSION.to_be_bytes().to_vec();
        bytes.extend(postcard::to_vec(self).expect("numbers and bytes always serialise"));
        bytes
    }

    /// Decodes the output of [`Self::encode`]. `location` names the source of the bytes in errors.
    pub(crate) fn decode(bytes: &[u8], location: &str) -> Result<Self, StorageError> {
        let (version, state) = bytes
            .split_first_chunk()
            .ok_or_else(|| StorageError::corrupt(location, "value is too short"))?;
        let got = u32::from_be_bytes(*version);
        if got != FORMAT_VERSION {
            let location = location.to_owned();
            return Err(StorageError::UnsupportedVersion {
                location,
                got,
                expected: FORMAT_VERSION,
            });
        }
        postcard::from_bytes(state)
            .map_err(|error| StorageError::corrupt(location, error.to_string()))
    }
}

/// Decodes the stored settings, and distinguishes those of a later release from malformed ones.
fn decode_settings(bytes: &[u8]) -> Result<StoredClusterSettings, StorageError> {
    StoredClusterSettings::from_json(bytes).map_err(|error| {
        let problem = error.to_string();
        if error.is_data() {
            StorageError::UnknownSettings { problem }
        } else {
            StorageError::corrupt("settings", problem)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::hex;
    use blockraft_primitives::{PoolAdmissionId, RaftLogPosition};

    #[test]
    fn settings_of_a_later_release_are_not_called_corrupt() {
        let decode =
            |rest| decode_settings(format!(r#"{{"index":1,"changes":[],{rest}"#).as_bytes());
        assert!(decode(r#""version":"V6"}"#).is_ok());
        for later in [r#""version":"V99"}"#, r#""laterKey":1}"#] {
            assert!(matches!(decode(later), Err(StorageError::UnknownSettings { .. })), "{later}");
        }
        for damaged in [r#""vers"#, "\0\0"] {
            assert!(matches!(decode(damaged), Err(StorageError::Corrupt { .. })), "{damaged}");
        }
    }

    #[test]
    fn chain_metadata_encoding_is_stable() {
        let meta = ChainMeta {
            genesis: B256::repeat_byte(0x11),
            shards: 4,
            head: (300, B256::repeat_byte(0x22)),
            applied: AppliedLogPosition {
                position: Some(RaftLogPosition { term: 2, leader: 3, index: 400 }),
                membership: vec![0xaa, 0xbb],
                next_admission: PoolAdmissionId(5),
            },
        };
        let bytes = meta.encode();
        let genesis = "11".repeat(32);
        let head = "22".repeat(32);
        let expected = format!(
            "00000003{LENGTH_PREFIX}{genesis}04ac02{LENGTH_PREFIX}{head}0102039003{MEMBERSHIP}05"
        );
        assert_eq!(hex::encode(&bytes), expected);
        assert_eq!(ChainMeta::decode(&bytes, "test").unwrap(), meta);
        let newer = [&[0, 0, 0, 4], &bytes[4..]].concat();
        let result = ChainMeta::decode(&newer, "test");
        assert!(matches!(
            result,
            Err(StorageError::UnsupportedVersion { got: 4, expected: 3, .. })
        ));
    }

    /// The length prefix that postcard writes before a 32-byte hash.
    const LENGTH_PREFIX: &str = "20";
    const MEMBERSHIP: &str = "02aabb";
}
