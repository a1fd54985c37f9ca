//! Reasons for rejecting a transaction during execution.

use super::{database::DatabaseError, error::ExecutionError};
use alloy_consensus::Transaction as _;
use alloy_primitives::B256;
use blockraft_primitives::Transaction;
use revm::context_interface::result::{EVMError, InvalidTransaction};

/// The reason why a transaction was not executed. A rejected transaction changes nothing.
#[derive(Clone, Debug)]
pub(crate) enum TxRejection {
    /// The transaction's gas limit exceeds the block's remaining gas.
    BlockGasExceeded { available: u64 },
    /// The transaction is invalid.
    Invalid(InvalidTransaction),
    /// The EVM returned an error that concerns neither the transaction's validity nor the database.
    EvmFailure(String),
    /// The transaction exceeded its execution time limit.
    TimedOut,
    /// The EVM panicked and must be recreated before it is used again.
    Panicked,
    /// The parent state could not be read, so the block must be aborted.
    State(DatabaseError),
}

impl From<EVMError<DatabaseError>> for TxRejection {
    fn from(error: EVMError<DatabaseError>) -> Self {
        match error {
            EVMError::Transaction(error) => Self::Invalid(error),
            EVMError::Database(error) if error.is_tx_timeout() => Self::TimedOut,
            EVMError::Database(error) => Self::State(error),
            error => Self::EvmFailure(error.to_string()),
        }
    }
}

impl TxRejection {
    /// Converts the rejection into the error of an existing block, in which every transaction must
    /// be valid.
    pub(crate) fn into_execution_error(self, index: usize, tx: &Transaction) -> ExecutionError {
        let hash: B256 = *tx.tx_hash();
        match self {
            Self::BlockGasExceeded { available } => ExecutionError::BlockGasExceeded {
                index,
                hash,
                gas_limit: tx.gas_limit(),
                available,
            },
            Self::Invalid(error) => ExecutionError::Transaction { index, hash, error },
            Self::EvmFailure(reason) => ExecutionError::EvmFailure { index, hash, reason },
            Self::TimedOut => ExecutionError::EvmFailure {
                index,
                hash,
                reason: DatabaseError::TX_TIMEOUT.to_string(),
            },
            Self::Panicked => {
                ExecutionError::EvmFailure { index, hash, reason: "panic".to_owned() }
            }
            Self::State(error) => ExecutionError::State(error),
        }
    }
}
