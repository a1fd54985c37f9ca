//! Requests, parts, and their bytes: postcard, then crc32c. Backups hold these bytes, so variants
//! and fields are only ever appended.

use crate::StorageError;
use alloy_primitives::B256;
use blockraft_primitives::{AppliedPosition, BaseValue};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The number and hash of a block.
pub type BlockId = (u64, B256);

/// A request for one part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// A [`Summary`].
    Summary,
    /// The hash of a block.
    Hash(u64),
    /// A [`StateRange`].
    State {
        /// The block whose state is read.
        base: BlockId,
        /// The start of the range.
        from: StateCursor,
    },
    /// A [`BlockRange`].
    Blocks {
        /// The first block.
        from: u64,
        /// Blocks above this one come with their diffs.
        base: u64,
        /// The last block that is wanted. The source's chain must contain it.
        last: BlockId,
    },
    /// The [`Position`] that the source has applied.
    Position,
    /// A [`BaseValueRange`] starting at this key. It is requested after the position, so that it
    /// covers the position's values.
    BaseValues(B256),
    /// The genesis. It is needed by a member that has missed the reset of a fork.
    Genesis,
}

/// A response, or a record of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Part {
    /// See [`Request::Summary`].
    Summary(Summary),
    /// See [`Request::Hash`]; `None` for a block that is not on the source's disk.
    Hash(Option<B256>),
    /// The first record of a backup.
    Plan(Plan),
    /// See [`Request::State`].
    State(StateRange),
    /// See [`Request::Blocks`].
    Blocks(BlockRange),
    /// See [`Request::Position`]. The last record of a backup.
    Position(Position),
    /// See [`Request::BaseValues`].
    BaseValues(BaseValueRange),
    /// See [`Request::Genesis`].
    Genesis {
        /// The genesis file.
        file: Bytes,
        /// Its block, by `BlockRecord::encode_all`.
        record: Bytes,
    },
}

/// The extent of the chain on a source's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// The hash of block 0.
    pub genesis: B256,
    /// The last block.
    pub head: u64,
    /// The oldest block whose state it has.
    pub oldest_state: u64,
    /// The first of its blocks after block 0.
    pub first_block: u64,
    /// Records of accounts and slots.
    pub keys: u64,
}

/// The extent of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The hash of block 0.
    pub genesis: B256,
    /// The block whose state is copied; the copy's history begins there.
    pub base: BlockId,
    /// The first block after block 0 that is copied.
    pub first_block: u64,
    /// An estimate of the accounts and slots, for progress.
    pub keys: u64,
    /// An estimate of the last block, for progress.
    pub head: u64,
}

/// A place in the state. Codes come first, then the accounts, each followed by its slots; all in
/// the order of their hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StateCursor {
    /// At a code hash.
    Code(B256),
    /// At a hashed address and a hashed slot.
    Account(B256, B256),
}

/// A range of the state at the base.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateRange {
    pub(crate) from: StateCursor,
    /// `None` after the last range.
    pub(crate) next: Option<StateCursor>,
    /// Accounts and slots in it.
    pub(crate) keys: u64,
    /// RLP of a `StateDiff` that sets them, in the order of hashes. It may have codes that came
    /// after the base.
    pub(crate) diff: Bytes,
}

/// Consecutive blocks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockRange {
    pub(crate) last: u64,
    /// `BlockRecord::encode_all`.
    pub(crate) records: Bytes,
    /// RLP of the `StateDiff` of each block above the base. The last one is that of `last`.
    pub(crate) diffs: Vec<Bytes>,
}

/// Base values of a fork, in the order of their keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaseValueRange {
    pub(crate) values: Vec<BaseValue>,
    /// `None` after the last range.
    pub(crate) next: Option<B256>,
}

/// The state machine apart from blocks and state, at one log index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The log index and the membership.
    pub applied: AppliedPosition,
    /// The last block.
    pub head: BlockId,
    /// Safe and finalized block.
    pub(crate) finality: (B256, B256),
    /// JSON of the `SettingsRecord`.
    pub(crate) settings: Bytes,
    /// `Development::to_bytes`.
    pub(crate) development: Bytes,
    /// `PoolRecord::encode` of each, by id.
    pub(crate) pool: Vec<Bytes>,
}

impl StateCursor {
    /// The start of the state.
    pub const START: Self = Self::Code(B256::ZERO);
}

impl Plan {
    /// A copy of all blocks that a source has, and of its state from `base` on.
    pub fn new(summary: &Summary, base: BlockId) -> Self {
        let Summary { genesis, first_block, keys, head, .. } = *summary;
        Self { genesis, base, first_block, keys, head }
    }
}

impl Request {
    /// The request for the first base values.
    pub const BASE_VALUES: Self = Self::BaseValues(B256::ZERO);

    /// The request for the range that follows `part`, the response to this one.
    pub fn after(&self, part: &Part) -> Option<Self> {
        match (*self, part) {
            (Self::State { base, .. }, Part::State(range)) => {
                range.next.map(|from| Self::State { base, from })
            }
            (Self::Blocks { base, last, .. }, Part::Blocks(range)) if range.last < last.0 => {
                Some(Self::Blocks { from: range.last + 1, base, last })
            }
            (Self::BaseValues(_), Part::BaseValues(range)) => range.next.map(Self::BaseValues),
            _ => None,
        }
    }
}

impl Part {
    /// The part's bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = postcard::to_stdvec(self).expect("numbers and bytes always serialise");
        bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
        bytes
    }

    /// Reads [`Self::encode`] back; `place` names the origin of the bytes.
    pub fn decode(bytes: &[u8], place: &str) -> Result<Self, StorageError> {
        match bytes.split_last_chunk() {
            Some((body, crc)) if crc32c::crc32c(body).to_be_bytes() == *crc => {
                postcard::from_bytes(body).map_err(|e| StorageError::corrupt(place, e.to_string()))
            }
            _ => {
                Err(StorageError::corrupt(place, "a transferred part does not match its checksum"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::hex;

    #[test]
    fn state_transfer_part_encoding_is_stable() {
        let hash = B256::repeat_byte(0xab);
        let bytes = Bytes::from_static(&[0xcd]);
        let plan = Plan { genesis: hash, base: (1, hash), first_block: 2, keys: 3, head: 4 };
        let from = StateCursor::Code(hash);
        let next = Some(StateCursor::Account(hash, hash));
        let position = Position {
            applied: AppliedPosition::default(),
            head: (7, hash),
            finality: (hash, hash),
            settings: bytes.clone(),
            development: bytes.clone(),
            pool: vec![bytes.clone()],
        };
        let blocks = BlockRange { last: 6, records: bytes.clone(), diffs: vec![bytes.clone()] };
        let values = vec![BaseValue { key: hash, bytes: bytes.clone().into() }];
        for (part, expected) in [
            (Part::BaseValues(BaseValueRange { values, next: Some(hash) }), "0601H01cd01H"),
            (Part::Genesis { file: bytes.clone(), record: bytes.clone() }, "0701cd01cd"),
            (Part::Plan(plan), "02H01H020304"),
            (Part::State(StateRange { from, next, keys: 5, diff: bytes }), "0300H0101HH0501cd"),
            (Part::Blocks(blocks), "040601cd0101cd"),
            (Part::Position(position), "0500000007HHH01cd01cd0101cd"),
        ] {
            let encoded = part.encode();
            let expected = expected.replace('H', &format!("20{}", "ab".repeat(32)));
            assert_eq!(hex::encode(&encoded[..encoded.len() - 4]), expected);
            assert_eq!(Part::decode(&encoded, "test").unwrap(), part);
        }
    }
}
