//! Consensus errors.

use alloy_eips::eip7928::BlockAccessListValidationError;
use alloy_primitives::{Address, B256, U256};
use blockraft_primitives::{PoaEngine, PoaExtraDataError};

/// A violation of a consensus rule that can be checked without executing the block. `got` is the
/// block's value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConsensusError {
    /// The parent hash does not match the parent block.
    #[error("parent hash mismatch: the header has {got}, expected {expected}")]
    ParentHashMismatch {
        /// The parent hash in the invalid block's header.
        got: B256,
        /// The parent's hash.
        expected: B256,
    },
    /// The block number is not the parent's plus one.
    #[error("block number mismatch: the header has {got}, expected {expected}")]
    BlockNumberMismatch {
        /// The number in the invalid block's header.
        got: u64,
        /// The parent's block number plus one.
        expected: u64,
    },
    /// The timestamp does not advance from the parent's.
    #[error("timestamp {got} is not greater than the parent's timestamp {parent}")]
    TimestampTooEarly {
        /// The timestamp in the invalid block's header.
        got: u64,
        /// The parent's timestamp.
        parent: u64,
    },
    /// The extra data is longer than 32 bytes.
    #[error("the header's extra data has {got} bytes, but at most 32 are allowed")]
    ExtraDataTooLong {
        /// The length of the extra data.
        got: usize,
    },
    /// One of the first ten blocks of the DAO fork lacks the required extra data (EIP-779).
    #[error("extra data of a block at the DAO fork must be `dao-hard-fork`")]
    DaoExtraDataMissing,
    /// The gas limit is below 5000 or does not fit in 63 bits.
    #[error("gas limit {got} is out of range: it must be at least 5000 and below 2^63")]
    GasLimitOutOfRange {
        /// The gas limit in the invalid block's header.
        got: u64,
    },
    /// The gas limit differs from the parent's by 1/1024 or more.
    #[error("gas limit {got} differs too much from the parent's gas limit {parent}")]
    GasLimitChangeTooLarge {
        /// The gas limit in the invalid block's header.
        got: u64,
        /// The parent's gas limit, doubled at the London hardfork.
        parent: u64,
    },
    /// The gas used exceeds the gas limit.
    #[error("gas used {got} is above the gas limit {limit}")]
    GasUsedExceedsLimit {
        /// The header's gas used.
        got: u64,
        /// The header's gas limit.
        limit: u64,
    },
    /// The base fee does not follow from the parent (EIP-1559).
    #[error("base fee mismatch: the header has {got:?}, expected {expected:?}")]
    BaseFeeMismatch {
        /// The base fee in the invalid block's header.
        got: Option<u64>,
        /// The base fee computed from the parent; `None` before London.
        expected: Option<u64>,
    },
    /// The difficulty does not match the formula, or is not zero after the merge (EIP-3675).
    #[error("difficulty mismatch: the header has {got}, expected {expected}")]
    DifficultyMismatch {
        /// The difficulty in the invalid block's header.
        got: U256,
        /// The difficulty computed from the parent.
        expected: U256,
    },
    /// The difficulty is not one that the proof-of-authority engine uses.
    #[error("difficulty {got} is not valid under {engine}")]
    InvalidPoaDifficulty {
        /// The difficulty in the invalid block's header.
        got: U256,
        /// The proof-of-authority engine at the block's height.
        engine: PoaEngine,
    },
    /// The extra data of a proof-of-authority block is malformed.
    #[error(transparent)]
    InvalidPoaSeal(#[from] PoaExtraDataError),
    /// A proof-of-authority block has ommers.
    #[error("a proof-of-authority block must not have ommers")]
    OmmersInPoaBlock,
    /// A proof-of-authority block comes after the merge, or after the cluster has taken the chain
    /// over or built one of its blocks.
    #[error(
        "a proof-of-authority block is not allowed after the merge, or after this cluster has \
         taken over the chain"
    )]
    PoaBlockAfterTransition,
    /// The timestamp is in nanoseconds, as on GoQuorum's Raft chains.
    #[error(
        "timestamp {got} is in nanoseconds, as on a Raft chain of GoQuorum, whose blocks cannot be imported: start a new chain \
         whose `alloc` has the accounts of a state dump"
    )]
    TimestampInNanoseconds {
        /// The timestamp in the invalid block's header.
        got: u64,
    },
    /// The block contains a GoQuorum private transaction.
    #[error(
        "transaction {index} is a private transaction of GoQuorum (v is 37 or 38), which cannot be executed: start a new chain \
         whose `alloc` has the accounts of a state dump"
    )]
    PrivateTransaction {
        /// Index of the transaction in the block.
        index: usize,
    },
    /// The header's nonce is not zero after the merge (EIP-3675).
    #[error("the header's nonce must be zero after the merge")]
    NonceNotZero,
    /// The header has a field that its hardfork does not define, or lacks one that it requires.
    #[error("header field {field} is {}", if *.present { "not allowed in this hard fork" } else { "missing" })]
    HardforkFieldMismatch {
        /// The JSON name of the header field.
        field: &'static str,
        /// Whether the header has the field.
        present: bool,
    },
    /// The excess blob gas does not follow from the parent (EIP-4844, EIP-7918).
    #[error("excess blob gas mismatch: the header has {got}, expected {expected}")]
    ExcessBlobGasMismatch {
        /// The excess blob gas in the invalid block's header.
        got: u64,
        /// The excess blob gas computed from the parent.
        expected: u64,
    },
    /// The blob gas used exceeds the hardfork's maximum or is not a whole number of blobs
    /// (EIP-4844).
    #[error(
        "blob gas used {got} is invalid: it must be a multiple of the gas per blob, and at most {limit}"
    )]
    BlobGasOutOfRange {
        /// The blob gas used in the invalid block's header.
        got: u64,
        /// The hardfork's maximum blob gas per block.
        limit: u64,
    },
    /// The blob gas used differs from the sum over the transactions (EIP-4844).
    #[error("blob gas used mismatch: the header has {got}, expected {expected}")]
    BlobGasUsedMismatch {
        /// The blob gas used in the invalid block's header.
        got: u64,
        /// The sum of the transactions' blob gas.
        expected: u64,
    },
    /// Too many blobs in the block's transactions (EIP-4844).
    #[error("the transactions use {got} blob gas, but the maximum is {limit}")]
    TooManyBlobs {
        /// The blob gas of the transactions.
        got: u64,
        /// The hardfork's maximum blob gas per block.
        limit: u64,
    },
    /// The transactions root does not match the body.
    #[error("transactions root mismatch: the header has {got}, expected {expected}")]
    TransactionsRootMismatch {
        /// The transactions root in the invalid block's header.
        got: B256,
        /// The transactions root computed from the block body.
        expected: B256,
    },
    /// The withdrawals root does not match the body (EIP-4895).
    #[error("withdrawals root mismatch: the header has {got:?}, expected {expected:?}")]
    WithdrawalsRootMismatch {
        /// The withdrawals root in the invalid block's header.
        got: Option<B256>,
        /// The withdrawals root computed from the block body.
        expected: Option<B256>,
    },
    /// The ommers hash does not match the body.
    #[error("ommers hash mismatch: the header has {got}, expected {expected}")]
    OmmersHashMismatch {
        /// The ommers hash in the invalid block's header.
        got: B256,
        /// The ommers hash computed from the block body.
        expected: B256,
    },
    /// The block has ommers after the merge (EIP-3675).
    #[error("a block must not have ommers after the merge")]
    OmmersAfterMerge,
    /// The block has more than two ommers.
    #[error("the block has {got} ommers, but at most 2 are allowed")]
    TooManyOmmers {
        /// The number of ommers in the body.
        got: usize,
    },
    /// An ommer was already included, appears twice, or is an ancestor.
    #[error("ommer {hash} was already included")]
    DuplicateOmmer {
        /// The ommer's hash.
        hash: B256,
    },
    /// An ommer is not a child of a recent ancestor.
    #[error("ommer {hash} is not a sibling of a recent ancestor")]
    InvalidOmmerParent {
        /// The ommer's hash.
        hash: B256,
    },
    /// An ommer's header is invalid.
    #[error("ommer {hash}: {error}")]
    InvalidOmmerHeader {
        /// The ommer's hash.
        hash: B256,
        /// The rule that the ommer's header breaks.
        error: Box<Self>,
    },
    /// The block exceeds the RLP size limit (EIP-7934).
    #[error("the block has {got} bytes, but at most {limit} are allowed")]
    BlockTooLarge {
        /// The block's RLP size in bytes.
        got: usize,
        /// The maximum RLP size of a block in bytes.
        limit: usize,
    },
    /// A transaction in the block includes its blob sidecar (EIP-4844).
    #[error("transaction {index} includes its blob sidecar, which is not allowed in a block")]
    UnexpectedBlobSidecar {
        /// Index of the transaction in the block.
        index: usize,
    },
    /// A transaction's signature recovers to no address, or has a high `s` (EIP-2).
    #[error("transaction {index} has an invalid signature")]
    InvalidSignature {
        /// Index of the transaction in the block.
        index: usize,
    },
    /// A transaction has a replay-protected signature before EIP-155 is active.
    #[error("transaction {index} has EIP-155 replay protection, which is not active at this block")]
    ReplayProtectionBeforeEip155 {
        /// Index of the transaction in the block.
        index: usize,
    },
    /// The block access list is malformed (EIP-7928).
    #[error("{rule}")]
    InvalidBlockAccessList {
        /// The rule that the block access list breaks.
        rule: BlockAccessListValidationError,
    },
    /// A system contract that the active hardfork requires has no code (EIP-7002, EIP-7251).
    #[error("the system contract at {address} has no code, but the active hard fork requires it")]
    SystemContractMissing {
        /// The contract's address.
        address: Address,
    },
}
