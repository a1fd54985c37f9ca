//! Errors of executing and building blocks.

use super::database::DatabaseError;
use alloy_consensus::Header;
use alloy_evm::block::BlockExecutionError;
use alloy_primitives::{B256, Bloom};
use revm::context_interface::result::InvalidTransaction;

/// The reason why a block is invalid or could not be built.
#[derive(Debug, thiserror::Error)]
pub enum ExecutionError {
    /// The parent state could not be read. The block may be valid.
    #[error(transparent)]
    State(#[from] DatabaseError),
    /// A transaction of an existing block is invalid at its position.
    #[error("transaction {index} ({hash}) is invalid: {error}")]
    Transaction {
        /// Index of the transaction in the block.
        index: usize,
        /// Transaction hash.
        hash: B256,
        /// The validity rule that the transaction violates.
        error: InvalidTransaction,
    },
    /// A transaction's gas limit exceeds the block's remaining gas.
    #[error(
        "transaction {index} ({hash}) does not fit into the block: its gas limit is {gas_limit}, \
         and only {available} gas is left"
    )]
    BlockGasExceeded {
        /// Index of the transaction in the block.
        index: usize,
        /// Transaction hash.
        hash: B256,
        /// The transaction's gas limit.
        gas_limit: u64,
        /// The block's remaining gas before the transaction.
        available: u64,
    },
    /// The EVM itself failed on a transaction of an existing block.
    #[error("the EVM failed unexpectedly on transaction {index} ({hash}): {reason}")]
    EvmFailure {
        /// Index of the transaction in the block.
        index: usize,
        /// Transaction hash.
        hash: B256,
        /// The EVM's error, or "panic".
        reason: String,
    },
    /// A system call failed, or a deposit log is invalid under the hardfork's rules.
    #[error("block processing failed: {0}")]
    SystemCall(#[source] BlockExecutionError),
    /// A header field differs from the result of execution.
    #[error("block {number}: {mismatch}")]
    Header {
        /// Block height.
        number: u64,
        /// The first header field that differs from the result of execution.
        mismatch: HeaderMismatch,
    },
    /// The block access list exceeds its limit of one account or slot per 2,000 gas of the block's
    /// gas limit (EIP-7928).
    #[error("the block access list has {got} accounts and slots, but at most {limit} are allowed")]
    AccessListTooLarge {
        /// Number of accounts and slots that the block loads.
        got: u64,
        /// The maximum number of accounts and slots that the block's gas limit allows.
        limit: u64,
    },
    /// The new block's timestamp is before its parent's.
    #[error("timestamp {got} is earlier than the parent's timestamp {parent}")]
    TimestampBeforeParent {
        /// The new block's timestamp.
        got: u64,
        /// The parent block's timestamp.
        parent: u64,
    },
    /// The extra data is longer than 32 bytes.
    #[error("the header's extra data has {got} bytes, but at most 32 are allowed")]
    ExtraDataTooLong {
        /// The length of the extra data.
        got: usize,
    },
}

/// A header field that differs from the result of execution.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeaderMismatch {
    /// The gas used differs from the sum over the transactions.
    #[error("gas used mismatch: the header has {got}, expected {expected}")]
    GasUsed {
        /// The value in the block header.
        got: u64,
        /// The value that execution computed.
        expected: u64,
    },
    /// The header's receipts root differs from the computed one.
    #[error("receipts root mismatch: the header has {got}, expected {expected}")]
    ReceiptsRoot {
        /// The value in the block header.
        got: B256,
        /// The value that execution computed.
        expected: B256,
    },
    /// The header's logs bloom differs from the computed one.
    #[error("logs bloom mismatch: the header has {got}, expected {expected}")]
    LogsBloom {
        /// The value in the block header.
        got: Box<Bloom>,
        /// The value that execution computed.
        expected: Box<Bloom>,
    },
    /// The header's blob gas used differs from the computed one (EIP-4844). It is absent before
    /// Cancun.
    #[error("blob gas used mismatch: the header has {got:?}, expected {expected:?}")]
    BlobGasUsed {
        /// The value in the block header.
        got: Option<u64>,
        /// The value that execution computed.
        expected: Option<u64>,
    },
    /// The header's requests hash differs from the computed one (EIP-7685). It is absent before
    /// Prague.
    #[error("requests hash mismatch: the header has {got:?}, expected {expected:?}")]
    RequestsHash {
        /// The value in the block header.
        got: Option<B256>,
        /// The value that execution computed.
        expected: Option<B256>,
    },
    /// The header's block access list hash differs from the computed one (EIP-7928). It is absent
    /// before Amsterdam.
    #[error("block access list hash mismatch: the header has {got:?}, expected {expected:?}")]
    AccessListHash {
        /// The value in the block header.
        got: Option<B256>,
        /// The value that execution computed.
        expected: Option<B256>,
    },
}

impl HeaderMismatch {
    pub(crate) fn into_execution_error(self, header: &Header) -> ExecutionError {
        ExecutionError::Header { number: header.number, mismatch: self }
    }
}
