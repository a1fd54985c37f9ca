//! The requests and parts of a state transfer, and their encoding: postcard, followed by a crc32c.
//! Backups hold these bytes, so variants and fields are only ever appended.

use crate::StorageError;
use alloy_primitives::B256;
use blockraft_primitives::{AppliedLogPosition, DevelopmentChainState, ForkBaseValue};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The number and hash of a block.
pub type BlockNumberAndHash = (u64, B256);

/// A request for one part of a state transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StateTransferRequest {
    /// Requests a [`DonorChainSummary`] of the blocks and states that the source has.
    Summary,
    /// Requests the hash of the block with this number.
    Hash(u64),
    /// Requests a range of the state at a block, as a [`EncodedStateRange`].
    State {
        /// The block whose state is read.
        base: BlockNumberAndHash,
        /// The start of the range.
        from: StateKeyCursor,
    },
    /// Requests consecutive blocks, as a [`EncodedBlockRange`].
    Blocks {
        /// The first requested block.
        from: u64,
        /// The base block: blocks above it are sent with their state diffs.
        base: u64,
        /// The last requested block. The source's chain must contain it.
        last: BlockNumberAndHash,
    },
    /// Requests the source's current [`StateMachineMetadata`]: its applied log index, pool and
    /// settings.
    Position,
    /// Requests the values that a fork has read from its upstream, as a [`ForkBaseValueRange`]
    /// starting at this key. It is requested after the position, so that it covers the position's
    /// values.
    BaseValues(B256),
    /// Requests the genesis. It is needed by a member that has missed the reset of a fork.
    Genesis,
    /// Requests the position as [`Self::Position`] does, but a large development state comes
    /// without its parts. Release 0.9.0 does not know this request or the next.
    PagedPosition,
    /// Requests the parts of the development state in the order of their hashes, from this one on.
    DevelopmentParts(B256),
}

/// One piece of a state transfer: the response to a [`StateTransferRequest`], or a record in a
/// backup file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StateTransferPart {
    /// The ranges of blocks and states that the source has.
    Summary(DonorChainSummary),
    /// The hash of the requested block, or `None` if it is not on the source's disk.
    Hash(Option<B256>),
    /// The base block and range of blocks that a backup covers. It is the backup's first record.
    Plan(StateTransferPlan),
    /// A range of the state at the base block, whose full state the transfer copies.
    State(EncodedStateRange),
    /// Consecutive blocks, with the diffs of those above the base block.
    Blocks(EncodedBlockRange),
    /// The source's applied log index, pool and settings. It is the last record of a backup.
    Position(StateMachineMetadata),
    /// A range of the values that a fork has read from its upstream.
    BaseValues(ForkBaseValueRange),
    /// The source's genesis file and genesis block.
    Genesis {
        /// The genesis file.
        file: Bytes,
        /// The genesis block, encoded by `EncodedBlockRecord::encode_all`.
        record: Bytes,
    },
    /// A file that accompanies the chain. Only backups have it, before their position.
    Attachment(BackupAttachment),
    /// Parts of the development state, such as the edits of old blocks, which a position names by
    /// the hashes of their bytes. In a backup they precede the position.
    DevelopmentParts(Vec<alloy_primitives::Bytes>),
}

/// A file that a backup carries beside the chain, such as the names of a devnet's contracts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupAttachment {
    /// The kind of content, which only the commands interpret.
    pub kind: String,
    /// The content of the file.
    pub content: Bytes,
}

/// The ranges of blocks and states that a state transfer's source has on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DonorChainSummary {
    /// The hash of block 0.
    pub genesis: B256,
    /// The number of the source's last persisted block.
    pub head: u64,
    /// The oldest block whose state the source has.
    pub oldest_state: u64,
    /// The first block after the genesis block that the source has.
    pub first_block: u64,
    /// The number of account and slot records in the source's state.
    pub keys: u64,
}

/// The base block and the range of blocks that a state transfer or backup copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateTransferPlan {
    /// The hash of block 0.
    pub genesis: B256,
    /// The block whose state is copied; the copy's history begins there.
    pub base: BlockNumberAndHash,
    /// The first block after block 0 that is copied.
    pub first_block: u64,
    /// The estimated number of accounts and slots to copy, for progress reports.
    pub keys: u64,
    /// The estimated number of the last block to copy, for progress reports.
    pub head: u64,
}

/// A position in the key order in which the state is transferred. Codes come first, then the
/// accounts, each followed by its slots; all in the order of their hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StateKeyCursor {
    /// A position among the bytecodes, given by a code hash.
    Code(B256),
    /// A position among the accounts, given by a hashed address and a hashed slot.
    Account(B256, B256),
}

/// An encoded range of the codes, accounts and slots at the base block.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncodedStateRange {
    pub(crate) from: StateKeyCursor,
    /// The start of the next range, or `None` if this is the last.
    pub(crate) next: Option<StateKeyCursor>,
    /// The number of accounts and slots in the range.
    pub(crate) keys: u64,
    /// RLP of a `StateDiff` that sets the range's keys, in hash order. It may include codes that
    /// were deployed after the base block.
    pub(crate) diff: Bytes,
}

/// Consecutive encoded blocks, with the state diffs of those above the base block.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncodedBlockRange {
    pub(crate) last: u64,
    /// The blocks, encoded by `EncodedBlockRecord::encode_all`.
    pub(crate) records: Bytes,
    /// RLP of the `StateDiff` of each block above the base. The last one is that of `last`.
    pub(crate) diffs: Vec<Bytes>,
}

/// A range of the values that a fork has read from its upstream, in the order of their keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForkBaseValueRange {
    pub(crate) values: Vec<ForkBaseValue>,
    /// The first key of the next range, or `None` if this is the last.
    pub(crate) next: Option<B256>,
}

/// The state machine's data other than blocks and accounts, at one log index: its head, finality,
/// settings and pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateMachineMetadata {
    /// The last applied log entry and the Raft membership.
    pub applied: AppliedLogPosition,
    /// The number and hash of the head block.
    pub head: BlockNumberAndHash,
    /// The hashes of the safe and the finalized block.
    pub(crate) finality: (B256, B256),
    /// The cluster's replicated settings, as JSON.
    pub(crate) settings: Bytes,
    /// The state set by test RPC methods (such as `anvil_*`), encoded by
    /// `DevelopmentChainState::to_bytes`, or without its stored parts.
    pub(crate) development: Bytes,
    /// The pool's transactions, sorted by id and each encoded by `PoolTransactionRecord::encode`.
    pub(crate) pool: Vec<Bytes>,
}

impl StateMachineMetadata {
    /// Returns the hashes of the development state's parts that this position does not contain.
    pub(crate) fn separate_development_parts(&self) -> Result<BTreeSet<B256>, StorageError> {
        DevelopmentChainState::parts_missing_from(&self.development)
            .map_err(|error| StorageError::corrupt("the Raft log position", error.to_string()))
    }
}

impl StateKeyCursor {
    /// The cursor at the first key of the state.
    pub const START: Self = Self::Code(B256::ZERO);
}

impl StateTransferPlan {
    /// Plans a copy of all blocks that a source has, and of its state from `base` on.
    pub fn new(summary: &DonorChainSummary, base: BlockNumberAndHash) -> Self {
        let DonorChainSummary { genesis, first_block, keys, head, .. } = *summary;
        Self { genesis, base, first_block, keys, head }
    }
}

impl StateTransferRequest {
    /// The request for the first range of the values that a fork has read from its upstream.
    pub const FIRST_BASE_VALUES: Self = Self::BaseValues(B256::ZERO);

    /// Returns the request for the next range, given the response `part` to this request. Returns
    /// `None` after the last range.
    pub fn next_request(&self, part: &StateTransferPart) -> Option<Self> {
        match (*self, part) {
            (Self::State { base, .. }, StateTransferPart::State(range)) => {
                range.next.map(|from| Self::State { base, from })
            }
            (Self::Blocks { base, last, .. }, StateTransferPart::Blocks(range))
                if range.last < last.0 =>
            {
                Some(Self::Blocks { from: range.last + 1, base, last })
            }
            (Self::BaseValues(_), StateTransferPart::BaseValues(range)) => {
                range.next.map(Self::BaseValues)
            }
            _ => None,
        }
    }
}

impl StateTransferPart {
    /// Serialises this piece of a state transfer and appends its checksum.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = postcard::to_vec(self).expect("numbers and bytes always serialise");
        bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
        bytes
    }

    /// Verifies the checksum and deserialises a part. `place` names the origin of the bytes in
    /// errors.
    pub fn decode(bytes: &[u8], place: &str) -> Result<Self, StorageError> {
        match bytes.split_last_chunk() {
            Some((body, crc)) if crc32c::crc32c(body).to_be_bytes() == *crc => {
                postcard::from_bytes(body)
                    .map_err(|error| StorageError::corrupt(place, error.to_string()))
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
        let plan =
            StateTransferPlan { genesis: hash, base: (1, hash), first_block: 2, keys: 3, head: 4 };
        let from = StateKeyCursor::Code(hash);
        let next = Some(StateKeyCursor::Account(hash, hash));
        let position = StateMachineMetadata {
            applied: AppliedLogPosition::default(),
            head: (7, hash),
            finality: (hash, hash),
            settings: bytes.clone(),
            development: bytes.clone(),
            pool: vec![bytes.clone()],
        };
        let blocks =
            EncodedBlockRange { last: 6, records: bytes.clone(), diffs: vec![bytes.clone()] };
        let values = vec![ForkBaseValue { key: hash, bytes: bytes.clone().into() }];
        for (part, expected) in [
            (
                StateTransferPart::BaseValues(ForkBaseValueRange { values, next: Some(hash) }),
                "0601H01cd01H",
            ),
            (
                StateTransferPart::Genesis { file: bytes.clone(), record: bytes.clone() },
                "0701cd01cd",
            ),
            (
                StateTransferPart::Attachment(BackupAttachment {
                    kind: "a".to_owned(),
                    content: bytes.clone(),
                }),
                "08016101cd",
            ),
            (StateTransferPart::DevelopmentParts(vec![bytes.clone().into()]), "090101cd"),
            (StateTransferPart::Plan(plan), "02H01H020304"),
            (
                StateTransferPart::State(EncodedStateRange { from, next, keys: 5, diff: bytes }),
                "0300H0101HH0501cd",
            ),
            (StateTransferPart::Blocks(blocks), "040601cd0101cd"),
            (StateTransferPart::Position(position), "0500000007HHH01cd01cd0101cd"),
        ] {
            let encoded = part.encode();
            let expected = expected.replace('H', &format!("20{}", "ab".repeat(32)));
            assert_eq!(hex::encode(&encoded[..encoded.len() - 4]), expected);
            assert_eq!(StateTransferPart::decode(&encoded, "test").unwrap(), part);
        }
    }
}
