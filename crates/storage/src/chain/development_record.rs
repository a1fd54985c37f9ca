//! Stores the state that test methods have set: a small record, and parts that are written once.
//!
//! Parts stay on disk, and are read through a cache when a request or an unwind needs them.

use super::{ChainDatabase, size_bounded_cache::BoundedCache};
use crate::{
    StorageError,
    mdbx::env::{MdbxEnv, MdbxWriteTx},
    tables::CHAIN_META,
};
use alloy_primitives::{B256, Bytes, keccak256};
use blockraft_primitives::{
    DevChainStateEdits, DevelopmentChainState, DevelopmentPartSource, DevelopmentStateRecord,
    StateReadError, StoredAccountEdits, limits::DEVELOPMENT_EDIT_CACHE_BYTES_MAX,
};
use std::{
    collections::BTreeSet,
    fmt::Display,
    sync::{Arc, Weak},
};

const RECORD_KEY: &[u8] = b"development";
/// The key of the list of the parts' hashes, and the prefix of each part's key.
const PARTS_KEY: &[u8] = b"development-parts";

/// Reads the parts of one database. The states that refer to it do not keep that database open.
#[derive(Debug)]
pub(super) struct DevelopmentPartReader {
    env: Weak<MdbxEnv>,
    edits: BoundedCache<StoredAccountEdits, DevChainStateEdits>,
    /// Each [`DevelopmentPartHold`] has a clone.
    holds: Arc<()>,
}

/// Keeps the parts that later states no longer name, so that a copy can still fetch those of its
/// position. The first write of the state after the last hold deletes them.
#[derive(Debug)]
pub(crate) struct DevelopmentPartHold {
    _hold: Arc<()>,
}

impl DevelopmentPartReader {
    pub(super) fn new(env: &Arc<MdbxEnv>) -> Self {
        let edits = BoundedCache::within_budget(DEVELOPMENT_EDIT_CACHE_BYTES_MAX);
        Self { env: Arc::downgrade(env), edits, holds: Arc::default() }
    }

    /// Returns a part whose key is the hash of its bytes, or `None` if the database lacks it.
    fn read_verified(&self, hash: &B256) -> Result<Option<Bytes>, StorageError> {
        match self.read_unverified(hash)? {
            Some(part) if keccak256(&part) != *hash => {
                Err(corrupt_error(format!("the part {hash} does not match its hash")))
            }
            part => Ok(part),
        }
    }

    fn read_unverified(&self, hash: &B256) -> Result<Option<Bytes>, StorageError> {
        let Some(env) = self.env.upgrade() else { return Ok(None) };
        let tx = env.begin_read()?;
        Ok(tx.get(CHAIN_META, &part_key(hash))?.map(|part| Bytes::copy_from_slice(&part)))
    }
}

impl DevelopmentPartSource for DevelopmentPartReader {
    fn read_part(&self, hash: &B256) -> Result<Bytes, StateReadError> {
        self.read_verified(hash)?.ok_or_else(|| removed_part_error(hash))
    }

    fn read_staged_accounts(&self, id: &B256) -> Result<Bytes, StateReadError> {
        self.read_unverified(id)?.ok_or_else(|| removed_part_error(id))
    }

    fn read_edits(
        &self,
        stored: &StoredAccountEdits,
    ) -> Result<Arc<DevChainStateEdits>, StateReadError> {
        self.edits.get_or_load(stored.clone(), || {
            let edits = stored.decode(self)?;
            let bytes = edits.memory_bytes();
            Ok((edits, bytes))
        })
    }
}

impl ChainDatabase {
    /// Reads the state that test RPC methods have set, which is empty on a production chain. Its
    /// large values stay on disk.
    pub(crate) fn read_development(&self) -> Result<DevelopmentChainState, StorageError> {
        let tx = self.env.begin_read()?;
        let Some(record) = tx.get(CHAIN_META, RECORD_KEY)?.map(|record| record.into_owned()) else {
            return Ok(DevelopmentChainState::default());
        };
        drop(tx);
        self.decode_development(&record)
    }

    /// Decodes a state. This database has the parts that `bytes` lack.
    pub(crate) fn decode_development(
        &self,
        bytes: &[u8],
    ) -> Result<DevelopmentChainState, StorageError> {
        let missing = DevelopmentChainState::parts_missing_from(bytes).map_err(corrupt_error)?;
        if let Some(hash) = missing.difference(&self.development_part_hashes()?).next() {
            return Err(corrupt_error(format!("the part {hash} is missing")));
        }
        DevelopmentChainState::from_record(bytes, self.development_parts.clone())
            .map_err(corrupt_error)
    }

    /// Suspends the deletion of parts until the result is dropped.
    pub(crate) fn hold_development_parts(&self) -> DevelopmentPartHold {
        DevelopmentPartHold { _hold: self.development_parts.holds.clone() }
    }

    /// Returns whether the stored parts have more than `bytes_max` bytes together.
    pub(crate) fn development_parts_exceed(&self, bytes_max: usize) -> Result<bool, StorageError> {
        let hashes = self.development_part_hashes()?;
        let tx = self.env.begin_read()?;
        let mut bytes = 0;
        for hash in hashes {
            bytes += tx.get(CHAIN_META, &part_key(&hash))?.map_or(0, |part| part.len());
            if bytes > bytes_max {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the parts from the key `from` on, in key order, about `bytes_max` bytes in total.
    /// The caller verifies them.
    pub(crate) fn development_parts_from(
        &self,
        from: &B256,
        bytes_max: usize,
    ) -> Result<Vec<Bytes>, StorageError> {
        let mut parts = Vec::new();
        let mut bytes = 0;
        for hash in self.development_part_hashes()?.range(*from..) {
            if bytes >= bytes_max {
                break;
            }
            if let Some(part) = self.development_parts.read_unverified(hash)? {
                bytes += part.len();
                parts.push(part);
            }
        }
        Ok(parts)
    }

    /// Returns whether the database has an intact copy of a part.
    pub(crate) fn has_development_part(&self, hash: &B256) -> bool {
        matches!(self.development_parts.read_verified(hash), Ok(Some(_)))
    }

    /// Durably stores downloaded parts under their hashes, before the record that names them.
    pub(crate) fn add_development_parts(&self, parts: &[Bytes]) -> Result<(), StorageError> {
        let tx = self.env.begin_write()?;
        let mut hashes = decode_hashes(&tx.get(CHAIN_META, PARTS_KEY)?.unwrap_or_default());
        for part in parts {
            let hash = keccak256(part);
            tx.put(CHAIN_META, &part_key(&hash), part)?;
            hashes.insert(hash);
        }
        write_hashes(&tx, &hashes)?;
        tx.commit()
    }

    /// Writes the record and its new parts, and deletes the parts that it no longer names.
    pub(super) fn write_development(
        &self,
        tx: &MdbxWriteTx<'_>,
        record: Option<&DevelopmentStateRecord>,
    ) -> Result<(), StorageError> {
        let Some(record) = record else { return Ok(()) };
        tx.put(CHAIN_META, RECORD_KEY, &record.bytes)?;

        let mut hashes = decode_hashes(&tx.get(CHAIN_META, PARTS_KEY)?.unwrap_or_default());
        if hashes.iter().eq(record.parts.keys()) {
            return Ok(());
        }
        for (hash, part) in &record.parts {
            if hashes.insert(*hash) {
                tx.put(CHAIN_META, &part_key(hash), &part.encode().map_err(corrupt_error)?)?;
            }
        }

        let is_held = Arc::strong_count(&self.development_parts.holds) > 1;
        for hash in hashes.extract_if(.., |hash| !is_held && !record.parts.contains_key(hash)) {
            tx.delete(CHAIN_META, &part_key(&hash))?;
        }
        write_hashes(tx, &hashes)
    }

    /// Frees the memory of a state's large values, once its record is committed.
    pub(super) fn evict_development_values(
        &self,
        written: Option<(&DevelopmentChainState, DevelopmentStateRecord)>,
        head: u64,
    ) {
        if let Some((development, record)) = written {
            development.evict_stored_values(record, head, self.development_parts.clone());
        }
    }

    fn development_part_hashes(&self) -> Result<BTreeSet<B256>, StorageError> {
        let tx = self.env.begin_read()?;
        Ok(decode_hashes(&tx.get(CHAIN_META, PARTS_KEY)?.unwrap_or_default()))
    }
}

fn write_hashes(tx: &MdbxWriteTx<'_>, hashes: &BTreeSet<B256>) -> Result<(), StorageError> {
    let list: Vec<u8> = hashes.iter().flat_map(|hash| hash.0).collect();
    tx.put(CHAIN_META, PARTS_KEY, &list)
}

fn decode_hashes(list: &[u8]) -> BTreeSet<B256> {
    list.as_chunks::<32>().0.iter().map(B256::from).collect()
}

fn part_key(hash: &B256) -> Vec<u8> {
    [PARTS_KEY, hash.as_slice()].concat()
}

/// Returns the error of a reader whose state has been replaced since it began.
fn removed_part_error(hash: &B256) -> StateReadError {
    StateReadError::Database(format!(
        "the changes of test methods {hash} are no longer stored, as after a revert during the \
         request: try again"
    ))
}

fn corrupt_error(problem: impl Display) -> StorageError {
    StorageError::corrupt("development", problem.to_string())
}
