//! Stores the state that test methods have set: a small record, and parts that are written once.

use super::ChainDatabase;
use crate::{StorageError, mdbx::env::MdbxWriteTx, tables::CHAIN_META};
use alloy_primitives::{B256, Bytes};
use blockraft_primitives::DevelopmentChainState;
use std::collections::{BTreeMap, BTreeSet};

const RECORD_KEY: &[u8] = b"development";
/// The key of the list of the parts' hashes, and the prefix of each part's key.
const PARTS_KEY: &[u8] = b"development-parts";

impl ChainDatabase {
    /// Reads the state that test RPC methods have set, which is empty on a production chain.
    pub(crate) fn read_development(&self) -> Result<DevelopmentChainState, StorageError> {
        let tx = self.env.begin_read()?;
        let Some(record) = tx.get(CHAIN_META, RECORD_KEY)? else {
            return Ok(DevelopmentChainState::default());
        };

        let mut parts = BTreeMap::new();
        for hash in decode_hashes(&tx.get(CHAIN_META, PARTS_KEY)?.unwrap_or_default()) {
            if let Some(part) = tx.get(CHAIN_META, &part_key(&hash))? {
                parts.insert(hash, Bytes::copy_from_slice(&part));
            }
        }
        DevelopmentChainState::from_record(&record, parts)
            .map_err(|error| StorageError::corrupt("development", error.to_string()))
    }
}

/// Writes the record and its new parts, and deletes the parts that it no longer names.
pub(super) fn write_development(
    tx: &MdbxWriteTx<'_>,
    development: Option<&DevelopmentChainState>,
) -> Result<(), StorageError> {
    let Some(record) = development.map(DevelopmentChainState::to_record) else { return Ok(()) };
    tx.put(CHAIN_META, RECORD_KEY, &record.bytes)?;

    let mut unused = decode_hashes(&tx.get(CHAIN_META, PARTS_KEY)?.unwrap_or_default());
    if unused.iter().eq(record.parts.keys()) {
        return Ok(());
    }
    for (hash, part) in &record.parts {
        if !unused.remove(hash) {
            tx.put(CHAIN_META, &part_key(hash), &part.encode())?;
        }
    }
    for hash in &unused {
        tx.delete(CHAIN_META, &part_key(hash))?;
    }

    let hashes: Vec<u8> = record.parts.keys().flat_map(|hash| hash.0).collect();
    tx.put(CHAIN_META, PARTS_KEY, &hashes)
}

fn decode_hashes(list: &[u8]) -> BTreeSet<B256> {
    list.as_chunks::<32>().0.iter().map(B256::from).collect()
}

fn part_key(hash: &B256) -> Vec<u8> {
    [PARTS_KEY, hash.as_slice()].concat()
}
