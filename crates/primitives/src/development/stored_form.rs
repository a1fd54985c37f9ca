//! The encoding of a development chain's state on disk, in backups and in state transfers.
//!
//! Every test method rewrites the *record*. Large, immutable values are therefore *parts*, which
//! the record names by their hashes. Blocks and snapshots share them. Decoding a record reads no
//! edits and no pool from its parts.

use super::{
    AccountEdit, DevChainStateEdits, DevelopmentChainState, DevelopmentControls,
    DevelopmentSnapshot, InitialDevChainSettings, LoadLease, LoadedBlockRanges,
    stored_parts::{
        DevelopmentPartSource, EditsHandle, PoolHandle, StoredAccountEdits, ValueLocation,
        corrupt_part_error,
    },
};
use crate::{
    LogEntryDecodeError, StateDiff, StateReadError, decode_state_diff, decode_stored_transactions,
    encode_state_diff, encode_stored_transactions,
};
use alloy_primitives::{B256, Bytes, keccak256};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    sync::Arc,
};

/// Maximum size of the edits of one block or snapshot in the record itself.
const INLINE_EDIT_BYTES_MAX: usize = 256;
/// Maximum total size of the snapshots' pools in the record itself. Further pools are parts, with
/// which release 0.9.0 cannot open the database.
const INLINE_POOL_BYTES_MAX: usize = 1 << 20;

/// A development chain's state as the database holds it.
#[derive(Debug, Default)]
pub struct DevelopmentStateRecord {
    /// The encoded state without its parts.
    pub bytes: Vec<u8>,
    /// The parts that the record names, by their hashes.
    pub parts: BTreeMap<B256, DevelopmentStatePart>,
    evictable_edits: Vec<(EditsHandle, StoredAccountEdits)>,
    evictable_pools: Vec<(PoolHandle, B256)>,
}

/// A large value of a development chain's state, which is written only once.
#[derive(Debug)]
pub enum DevelopmentStatePart {
    /// A layer of the edits on top of a block.
    EditLayer(Arc<StateDiff>),
    /// Account changes that wait for their loaded block.
    StagedAccounts(Arc<[AccountEdit]>),
    /// An encoded layer of edits, or the encoded pool of a snapshot.
    Encoded(Bytes),
    /// A part that is not in memory, with its hash and its source.
    Stored(B256, Arc<dyn DevelopmentPartSource>),
}

impl DevelopmentStatePart {
    /// Returns the bytes that a [`DevelopmentPartSource`] stores.
    pub fn encode(&self) -> Result<Bytes, StateReadError> {
        match self {
            Self::EditLayer(diff) => Ok(encode_state_diff(diff)),
            Self::StagedAccounts(edits) => Ok(to_json(&&**edits).into()),
            Self::Encoded(bytes) => Ok(bytes.clone()),
            Self::Stored(hash, source) => source.read_part(hash),
        }
    }
}

impl DevelopmentChainState {
    /// Encodes the whole state, including its parts. Release 0.9.0 can decode the result.
    pub fn to_bytes(&self) -> Result<Vec<u8>, StateReadError> {
        let (mut stored, DevelopmentStateRecord { mut parts, .. }) = self.to_stored();
        let mut pool_hashes = BTreeSet::new();
        for snapshot in &mut stored.moments {
            if let Some(hash) = snapshot.pool_part.take() {
                snapshot.transactions = parts[&hash].encode()?;
                pool_hashes.insert(hash);
            }
        }
        parts.retain(|hash, _| !pool_hashes.contains(hash));
        encode_with_parts(stored, &parts)
    }

    /// Encodes the state with only those parts that are in memory. [`Self::parts_missing_from`]
    /// lists the others.
    pub fn to_bytes_without_stored_parts(&self) -> Result<Vec<u8>, StateReadError> {
        let (stored, DevelopmentStateRecord { mut parts, .. }) = self.to_stored();
        parts.retain(|_, part| !matches!(part, DevelopmentStatePart::Stored(..)));
        encode_with_parts(stored, &parts)
    }

    /// Returns the hashes of the parts that an encoded state names and does not contain.
    pub fn parts_missing_from(bytes: &[u8]) -> Result<BTreeSet<B256>, LogEntryDecodeError> {
        let stored = StoredDevelopmentChainState::decode(bytes)?;
        let mut named = BTreeSet::from_iter(stored.staged);
        named.extend(stored.moments.iter().filter_map(|snapshot| snapshot.pool_part));
        let snapshot_edits = stored.moments.into_iter().filter_map(|snapshot| snapshot.edits);
        for edits in stored.edits.into_values().chain(snapshot_edits) {
            named.extend(edits.into_layers().parts);
        }
        named.retain(|hash| !stored.parts.contains_key(hash));
        Ok(named)
    }

    /// Decodes the output of [`Self::to_bytes`] or [`Self::to_bytes_without_stored_parts`]. Reading
    /// a value whose part the bytes lack is an error.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, LogEntryDecodeError> {
        Self::decode(bytes, None)
    }

    /// Encodes the state without its parts.
    pub fn to_record(&self) -> DevelopmentStateRecord {
        let (stored, record) = self.to_stored();
        DevelopmentStateRecord { bytes: to_json(&stored), ..record }
    }

    /// Decodes a record, or the bytes of a position. `source` has the parts that these lack.
    pub fn from_record(
        bytes: &[u8],
        source: Arc<dyn DevelopmentPartSource>,
    ) -> Result<Self, LogEntryDecodeError> {
        Self::decode(bytes, Some(source))
    }

    /// Drops the values that `source` has just stored with this state's `record` from memory,
    /// except for the edits on top of block `head`. The source must keep a part until it stores a
    /// later state that does not name it.
    pub fn evict_stored_values(
        &self,
        record: DevelopmentStateRecord,
        head: u64,
        source: Arc<dyn DevelopmentPartSource>,
    ) {
        let head_edits = self.edits.get(head);
        for (edits, stored) in record.evictable_edits {
            if head_edits.is_none_or(|head_edits| !head_edits.is_same(&edits)) {
                edits.evict(stored, source.clone());
            }
        }
        for (pool, hash) in record.evictable_pools {
            pool.evict(hash, source.clone());
        }
    }

    fn decode(
        bytes: &[u8],
        others: Option<Arc<dyn DevelopmentPartSource>>,
    ) -> Result<Self, LogEntryDecodeError> {
        let mut stored = StoredDevelopmentChainState::decode(bytes)?;
        let parts = std::mem::take(&mut stored.parts);
        for (hash, part) in &parts {
            if !stored.staged.contains(hash) && keccak256(part) != *hash {
                return Err(malformed(format!("the part {hash} does not match its hash")));
            }
        }

        match others {
            Some(source) if parts.is_empty() => Self::from_stored(stored, source),
            others => Self::from_stored(stored, Arc::new(InlineParts { parts, others })),
        }
    }

    fn from_stored(
        stored: StoredDevelopmentChainState,
        source: Arc<dyn DevelopmentPartSource>,
    ) -> Result<Self, LogEntryDecodeError> {
        let mut edits = Vec::new();
        for (number, block_edits) in stored.edits {
            edits.push((number, block_edits.into_handle(&source)?));
        }

        let mut snapshots = BTreeMap::new();
        for saved in stored.moments {
            let pool = match saved.pool_part {
                Some(hash) => PoolHandle::stored(hash, source.clone()),
                None => {
                    let pooled = decode_stored_transactions(&mut saved.transactions.as_ref())?;
                    PoolHandle::in_memory(Arc::new(pooled))
                }
            };
            let snapshot = DevelopmentSnapshot {
                head_block: saved.block,
                pool,
                edits: saved.edits.map(|edits| edits.into_handle(&source)).transpose()?,
                controls: saved.controls,
                time_ms: saved.time_ms,
            };
            snapshots.insert(saved.id, Arc::new(snapshot));
        }

        let mut staged_accounts = BTreeMap::new();
        for id in stored.staged {
            let part = source.read_staged_accounts(&id).map_err(malformed)?;
            let staged: Vec<AccountEdit> = serde_json::from_slice(&part).map_err(malformed)?;
            staged_accounts.insert(id, staged.into());
        }

        Ok(Self {
            last_change_log_index: stored.index,
            controls: stored.controls,
            edits: edits.into_iter().collect(),
            snapshots: Arc::new(snapshots),
            next_snapshot_id: stored.next_moment,
            oldest_unwindable_block: stored.oldest_block.unwrap_or(0),
            initial_controls: stored.start,
            reset_log_index: stored.reset_index.unwrap_or(0),
            loaded_blocks: stored.loaded_blocks,
            stores_parts: stored.stores_parts,
            load_lease: stored.load_lease,
            last_loaded_block: stored.last_loaded_block,
            staged_accounts,
        })
    }

    /// Returns the stored form, and a record that has its parts but no bytes.
    fn to_stored(&self) -> (StoredDevelopmentChainState, DevelopmentStateRecord) {
        let mut encoder = RecordEncoder { stores_parts: self.stores_parts, ..Default::default() };
        for (id, staged) in &self.staged_accounts {
            encoder.record.parts.insert(*id, DevelopmentStatePart::StagedAccounts(staged.clone()));
        }

        let mut edits = BTreeMap::new();
        for (number, block_edits) in self.edits.iter() {
            edits.insert(number, encoder.add_edits(&block_edits));
        }

        let mut moments = Vec::new();
        for (id, snapshot) in self.snapshots() {
            let (transactions, pool_part) = encoder.add_pool(&snapshot.pool);
            moments.push(StoredDevelopmentSnapshot {
                id,
                block: snapshot.head_block,
                transactions,
                pool_part,
                edits: snapshot.edits.as_ref().map(|edits| encoder.add_edits(edits)),
                controls: snapshot.controls.clone(),
                time_ms: snapshot.time_ms,
            });
        }

        let stored = StoredDevelopmentChainState {
            index: self.last_change_log_index,
            controls: self.controls.clone(),
            edits,
            moments,
            next_moment: self.next_snapshot_id,
            oldest_block: Some(self.oldest_unwindable_block).filter(|block| *block > 0),
            start: self.initial_controls.clone(),
            reset_index: Some(self.reset_log_index).filter(|index| *index > 0),
            loaded_blocks: self.loaded_blocks.clone(),
            stores_parts: self.stores_parts,
            load_lease: self.load_lease,
            last_loaded_block: self.last_loaded_block,
            staged: self.staged_accounts.keys().copied().collect(),
            parts: BTreeMap::new(),
        };
        (stored, encoder.record)
    }
}

/// Decides which values of a state are parts, and collects those.
#[derive(Default)]
struct RecordEncoder {
    stores_parts: bool,
    record: DevelopmentStateRecord,
    inline_pool_bytes: usize,
}

impl RecordEncoder {
    fn add_edits(&mut self, handle: &EditsHandle) -> StoredEdits {
        let mut stored = match handle.location() {
            ValueLocation::Memory(edits) if self.stores_parts => self.add_large_layers(&edits),
            ValueLocation::Memory(edits) => {
                return StoredEdits::Merged(encode_state_diff(&edits.merged_diff()));
            }
            ValueLocation::Stored(StoredAccountEdits { parts, rest: Some(diff), .. }, _)
                if parts.is_empty() && !self.stores_parts =>
            {
                return StoredEdits::Merged(diff);
            }
            ValueLocation::Stored(stored, source) => {
                for hash in &stored.parts {
                    let part = DevelopmentStatePart::Stored(*hash, source.clone());
                    self.record.parts.insert(*hash, part);
                }
                stored
            }
        };

        if let Some(rest) = stored.rest.take_if(|rest| rest.len() > INLINE_EDIT_BYTES_MAX) {
            stored.parts.push(self.add_encoded_part(rest));
        }
        self.record.evictable_edits.push((handle.clone(), stored.clone()));
        StoredEdits::Layers(stored)
    }

    fn add_large_layers(&mut self, edits: &DevChainStateEdits) -> StoredAccountEdits {
        let (large, rest) = edits.split_by_size();
        let mut parts = Vec::new();
        for (hash, layer) in large {
            parts.push(hash);
            self.record.parts.insert(hash, DevelopmentStatePart::EditLayer(layer));
        }
        let rest = rest.as_ref().map(encode_state_diff);
        StoredAccountEdits { parts, rest, has_loaded_accounts: edits.has_loaded_accounts }
    }

    /// Returns the encoded pool of a snapshot, or no bytes and the hash of its part.
    fn add_pool(&mut self, handle: &PoolHandle) -> (Bytes, Option<B256>) {
        let hash = match handle.location() {
            ValueLocation::Stored(hash, source) => {
                self.record.parts.insert(hash, DevelopmentStatePart::Stored(hash, source));
                hash
            }
            ValueLocation::Memory(transactions) => {
                let encoded = Bytes::from(encode_stored_transactions(&transactions));
                let fits = self.inline_pool_bytes + encoded.len() <= INLINE_POOL_BYTES_MAX;
                if fits || transactions.is_empty() || !self.stores_parts {
                    self.inline_pool_bytes += encoded.len();
                    return (encoded, None);
                }
                self.add_encoded_part(encoded)
            }
        };
        self.record.evictable_pools.push((handle.clone(), hash));
        (Bytes::new(), Some(hash))
    }

    fn add_encoded_part(&mut self, encoded: Bytes) -> B256 {
        let hash = keccak256(&encoded);
        self.record.parts.insert(hash, DevelopmentStatePart::Encoded(encoded));
        hash
    }
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct StoredDevelopmentChainState {
    index: u64,
    controls: DevelopmentControls,
    edits: BTreeMap<u64, StoredEdits>,
    moments: Vec<StoredDevelopmentSnapshot>,
    next_moment: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    oldest_block: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    start: Option<InitialDevChainSettings>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    reset_index: Option<u64>,
    #[serde(default, skip_serializing_if = "LoadedBlockRanges::is_empty")]
    loaded_blocks: LoadedBlockRanges,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    stores_parts: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    load_lease: Option<LoadLease>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    last_loaded_block: Option<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    staged: Vec<B256>,
    /// The encoded parts, unless they are stored beside the record.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    parts: BTreeMap<B256, Bytes>,
}

impl StoredDevelopmentChainState {
    fn decode(bytes: &[u8]) -> Result<Self, LogEntryDecodeError> {
        serde_json::from_slice(bytes).map_err(malformed)
    }
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct StoredDevelopmentSnapshot {
    id: u64,
    block: (u64, B256),
    /// The encoded pool, unless it is a part.
    transactions: Bytes,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pool_part: Option<B256>,
    edits: Option<StoredEdits>,
    controls: DevelopmentControls,
    time_ms: i64,
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum StoredEdits {
    /// One encoded diff, below cluster version 8.
    Merged(Bytes),
    Layers(StoredAccountEdits),
}

impl StoredEdits {
    fn into_layers(self) -> StoredAccountEdits {
        match self {
            Self::Merged(diff) => StoredAccountEdits {
                parts: Vec::new(),
                rest: Some(diff),
                has_loaded_accounts: false,
            },
            Self::Layers(stored) => stored,
        }
    }

    /// Checks the bytes that the record has of these edits, and keeps them encoded.
    fn into_handle(
        self,
        source: &Arc<dyn DevelopmentPartSource>,
    ) -> Result<EditsHandle, LogEntryDecodeError> {
        let stored = self.into_layers();
        match &stored.rest {
            Some(diff) => drop(decode_state_diff(diff)?),
            None if stored.parts.is_empty() => return Err(malformed("edits have no layer")),
            None => {}
        }
        Ok(EditsHandle::stored(stored, source.clone()))
    }
}

/// The parts that an encoded state contains, and the source of any others.
#[derive(Debug)]
struct InlineParts {
    parts: BTreeMap<B256, Bytes>,
    others: Option<Arc<dyn DevelopmentPartSource>>,
}

impl DevelopmentPartSource for InlineParts {
    fn read_part(&self, hash: &B256) -> Result<Bytes, StateReadError> {
        match (self.parts.get(hash), &self.others) {
            (Some(part), _) => Ok(part.clone()),
            (None, Some(others)) => others.read_part(hash),
            (None, None) => Err(corrupt_part_error(format!("the part {hash} is missing"))),
        }
    }

    fn read_staged_accounts(&self, id: &B256) -> Result<Bytes, StateReadError> {
        self.read_part(id)
    }

    fn read_edits(
        &self,
        stored: &StoredAccountEdits,
    ) -> Result<Arc<DevChainStateEdits>, StateReadError> {
        stored.decode(self).map(Arc::new)
    }
}

fn encode_with_parts(
    mut stored: StoredDevelopmentChainState,
    parts: &BTreeMap<B256, DevelopmentStatePart>,
) -> Result<Vec<u8>, StateReadError> {
    for (hash, part) in parts {
        stored.parts.insert(*hash, part.encode()?);
    }
    Ok(to_json(&stored))
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("numbers and bytes always serialise")
}

fn malformed(problem: impl Display) -> LogEntryDecodeError {
    LogEntryDecodeError::MalformedDevelopmentCommand(problem.to_string())
}
