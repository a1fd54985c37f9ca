//! Reasons for rejecting a transaction during execution.

use super::{database::DatabaseError, error::ExecutionError};
use alloy_consensus::Transaction as _;
use alloy_primitives::B256;
use blockraft_primitives::Transaction;
use revm::context_interface::result::{EVMError, InvalidTransaction};

/// The reason why a transaction was not executed. A rejected transaction changes nothing.
#[derive(Clone, Debug)]
pub(crate) enum Refusal {
    /// The transaction's gas limit exceeds the block's remaining gas.
    Gas { available: u64 },
    /// The transaction is invalid.
    Invalid(InvalidTransaction),
    /// The EVM returned an error that concerns neither the transaction's validity nor the database.
    Failed(String),
    /// The transaction exceeded its execution time limit.
    Overdue,
    /// The EVM panicked and must be recreated before it is used again.
    Panicked,
    /// The parent state could not be read, so the block must be aborted.
    State(DatabaseError),
}

impl From<EVMError<DatabaseError>> for Refusal {
    fn from(error: EVMError<DatabaseError>) -> Self {
        match error {
            EVMError::Transaction(error) => Self::Invalid(error),
            EVMError::Database(error) if error.is_overdue() => Self::Overdue,
            EVMError::Database(error) => Self::State(error),
            error => Self::Failed(error.to_string()),
        }
    }
}

impl Refusal {
    /// Converts the rejection into the error of an existing block, in which every transaction must
    /// be valid.
    pub(crate) fn of_given(self, index: usize, tx: &Transaction) -> ExecutionError {
        let hash: B256 = *tx.tx_hash();
        match self {
            Self::Gas { available } => {
                ExecutionError::GasLimit { index, hash, gas_limit: tx.gas_limit(), available }
            }
            Self::Invalid(error) => ExecutionError::Transaction { index, hash, error },
            Self::Failed(reason) => ExecutionError::Poison { index, hash, reason },
            Self::Overdue => {
                ExecutionError::Poison { index, hash, reason: DatabaseError::OVERDUE.to_string() }
            }
            Self::Panicked => ExecutionError::Poison { index, hash, reason: "panic".to_owned() },
            Self::State(error) => ExecutionError::State(error),
        }
    }
}
