//! The encoding of a development chain's state on disk, in backups and in state transfers.
//!
//! Every test method rewrites the *record*. Large, immutable values are therefore *parts*, which
//! the record names by their hashes. Blocks and snapshots share them.

use super::{
    AccountEdit, DevChainStateEdits, DevelopmentChainState, DevelopmentControls,
    DevelopmentSnapshot, InitialDevChainSettings, LoadLease, LoadedBlockRanges,
};
use crate::{
    LogEntryDecodeError, StateDiff, decode_state_diff, decode_stored_transactions,
    encode_state_diff, encode_stored_transactions,
};
use alloy_primitives::{B256, Bytes, keccak256};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, fmt::Display, sync::Arc};

/// A development chain's state as the database holds it.
#[derive(Debug)]
pub struct DevelopmentStateRecord {
    /// The encoded state without its parts.
    pub bytes: Vec<u8>,
    /// The parts that the record names, by their hashes.
    pub parts: BTreeMap<B256, DevelopmentStatePart>,
}

/// A large value of a development chain's state, which is written only once.
#[derive(Debug)]
pub enum DevelopmentStatePart {
    /// A layer of the edits on top of a block.
    EditLayer(Arc<StateDiff>),
    /// Account changes that wait for their loaded block.
    StagedAccounts(Arc<[AccountEdit]>),
}

impl DevelopmentStatePart {
    /// Encodes the part for [`DevelopmentChainState::from_record`].
    pub fn encode(&self) -> Bytes {
        match self {
            Self::EditLayer(diff) => encode_state_diff(diff),
            Self::StagedAccounts(edits) => to_json(&&**edits).into(),
        }
    }
}

impl DevelopmentChainState {
    /// Encodes the whole state, including its parts.
    pub fn to_bytes(&self) -> Vec<u8> {
        let (mut stored, parts) = self.to_stored();
        stored.parts = parts.into_iter().map(|(hash, part)| (hash, part.encode())).collect();
        to_json(&stored)
    }

    /// Decodes the output of [`Self::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, LogEntryDecodeError> {
        Self::from_record(bytes, BTreeMap::new())
    }

    /// Encodes the state without its parts.
    pub fn to_record(&self) -> DevelopmentStateRecord {
        let (stored, parts) = self.to_stored();
        DevelopmentStateRecord { bytes: to_json(&stored), parts }
    }

    /// Decodes a record, given the encoded parts that are stored beside it.
    pub fn from_record(
        bytes: &[u8],
        mut parts: BTreeMap<B256, Bytes>,
    ) -> Result<Self, LogEntryDecodeError> {
        let stored: StoredDevelopmentChainState =
            serde_json::from_slice(bytes).map_err(malformed)?;
        parts.extend(stored.parts);
        let mut decoder = PartDecoder { parts, stacks: BTreeMap::new() };

        let mut edits = Vec::new();
        for (number, block_edits) in stored.edits {
            edits.push((number, decoder.edits(block_edits)?));
        }

        let mut snapshots = BTreeMap::new();
        for saved in stored.moments {
            let snapshot = DevelopmentSnapshot {
                head_block: saved.block,
                pool_transactions: decode_stored_transactions(&mut saved.transactions.as_ref())?,
                edits: saved.edits.map(|edits| decoder.edits(edits)).transpose()?,
                controls: saved.controls,
                time_ms: saved.time_ms,
            };
            snapshots.insert(saved.id, Arc::new(snapshot));
        }

        let mut staged_accounts = BTreeMap::new();
        for id in stored.staged {
            let staged: Vec<AccountEdit> =
                serde_json::from_slice(decoder.part(&id)?).map_err(malformed)?;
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

    fn to_stored(&self) -> (StoredDevelopmentChainState, BTreeMap<B256, DevelopmentStatePart>) {
        let mut parts = BTreeMap::new();
        for (id, staged) in &self.staged_accounts {
            parts.insert(*id, DevelopmentStatePart::StagedAccounts(staged.clone()));
        }

        let mut edits = BTreeMap::new();
        for (number, block_edits) in self.edits.iter() {
            edits.insert(number, self.store_edits(&block_edits, &mut parts));
        }

        let mut moments = Vec::new();
        for (id, snapshot) in self.snapshots() {
            moments.push(StoredDevelopmentSnapshot {
                id,
                block: snapshot.head_block,
                transactions: encode_stored_transactions(&snapshot.pool_transactions).into(),
                edits: snapshot.edits.as_ref().map(|edits| self.store_edits(edits, &mut parts)),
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
        (stored, parts)
    }

    /// Returns the stored form of edits, and adds their large layers to `parts`.
    fn store_edits(
        &self,
        edits: &DevChainStateEdits,
        parts: &mut BTreeMap<B256, DevelopmentStatePart>,
    ) -> StoredEdits {
        if !self.stores_parts {
            return StoredEdits::Merged(encode_state_diff(&edits.merged_diff()));
        }

        let (large, rest) = edits.split_by_size();
        let mut hashes = Vec::new();
        for (hash, layer) in large {
            hashes.push(hash);
            parts.insert(hash, DevelopmentStatePart::EditLayer(layer));
        }
        StoredEdits::Layers {
            parts: hashes,
            rest: rest.as_ref().map(encode_state_diff),
            has_loaded_accounts: edits.has_loaded_accounts,
        }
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

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct StoredDevelopmentSnapshot {
    id: u64,
    block: (u64, B256),
    transactions: Bytes,
    edits: Option<StoredEdits>,
    controls: DevelopmentControls,
    time_ms: i64,
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum StoredEdits {
    /// One encoded diff, below cluster version 8.
    Merged(Bytes),
    /// The hashes of the large layers, lowest first, and the encoded diff on top of them.
    #[serde(rename_all = "camelCase")]
    Layers {
        parts: Vec<B256>,
        rest: Option<Bytes>,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        has_loaded_accounts: bool,
    },
}

/// Decodes each stack of layers once, so that snapshots share its memory.
struct PartDecoder {
    parts: BTreeMap<B256, Bytes>,
    stacks: BTreeMap<Vec<B256>, Arc<DevChainStateEdits>>,
}

impl PartDecoder {
    fn part(&self, hash: &B256) -> Result<&Bytes, LogEntryDecodeError> {
        self.parts.get(hash).ok_or_else(|| malformed(format!("the part {hash} is missing")))
    }

    fn edits(&mut self, stored: StoredEdits) -> Result<DevChainStateEdits, LogEntryDecodeError> {
        let (hashes, rest, has_loaded_accounts) = match stored {
            StoredEdits::Merged(diff) => {
                let hash = keccak256(&diff);
                self.parts.insert(hash, diff);
                (vec![hash], None, false)
            }
            StoredEdits::Layers { parts, rest, has_loaded_accounts } => {
                (parts, rest, has_loaded_accounts)
            }
        };

        let mut below = None;
        for (top, hash) in hashes.iter().enumerate() {
            let key = &hashes[..=top];
            if !self.stacks.contains_key(key) {
                let stack =
                    DevChainStateEdits::stacked_on(below, decode_state_diff(self.part(hash)?)?);
                self.stacks.insert(key.to_vec(), Arc::new(stack));
            }
            below = self.stacks.get(key).cloned();
        }

        let mut edits = match rest {
            Some(diff) => DevChainStateEdits::stacked_on(below, decode_state_diff(&diff)?),
            None => {
                below.map(Arc::unwrap_or_clone).ok_or_else(|| malformed("edits have no layer"))?
            }
        };
        edits.has_loaded_accounts = has_loaded_accounts;
        Ok(edits)
    }
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("numbers and bytes always serialise")
}

fn malformed(problem: impl Display) -> LogEntryDecodeError {
    LogEntryDecodeError::MalformedDevelopmentCommand(problem.to_string())
}
