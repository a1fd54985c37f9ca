//! The transaction pool, and the checks that admit a transaction to it.
//!
//! **Public API**: a gateway calls [`decode_raw_transaction`] on raw transactions. Every member
//! applies log entries to its [`TransactionPool`], from which the leader selects the transactions
//! of a block. [`PoolError`] has geth's text for each refusal.
//!
//! **Invariants**: the same entries give the same pool on every member.
//! No hash map is iterated into output. Every queue has a limit from
//! [`limits`](blockraft_primitives::limits).

mod blob_error;
mod error;
mod intrinsic_gas;
mod pool;
mod stateless_validation;
#[cfg(test)]
mod testing;

pub use blob_error::BlobError;
pub use error::{PoolError, TxBatchRefusal};
pub use intrinsic_gas::{
    IntrinsicGasInput, IntrinsicGasRules, TxRecipientKind, amsterdam_intrinsic_and_floor_gas,
    calldata_floor_gas, intrinsic_gas,
};
pub use pool::{
    BlockInclusionError, CandidateTxOrder, InFlightNonces, PoolAdmissionResult,
    PoolBlockInclusionResult, PoolExpiryTracker, PoolRemovalReason, PrecheckedTxBatch,
    SenderPoolContent, TransactionPool,
};
pub use stateless_validation::{
    LocalTxSubmissionRules, TxAdmissionRules, UnpayableTransaction, allowed_impersonated_sender,
    check_allowlists, check_raw_tx_allowlists, decode_raw_transaction, finish_sender_recovery,
    load_kzg_trusted_setup, parse_raw_transaction, raw_transaction_hash, recover_transaction,
    rejects_high_s, validate_unpayable_transaction,
};
