//! The transaction pool, and the checks that admit a transaction to it.
//!
//! **Public API**: a gateway calls [`decode`] on raw transactions. Every member applies log entries
//! to its [`Pool`], from which the leader selects the transactions of a block. [`PoolError`] has
//! geth's text for each refusal.
//!
//! **Invariants**: the same entries give the same pool on every member, with any number of threads.
//! No hash map is iterated into output. Every queue has a limit from
//! [`limits`](blockraft_primitives::limits).

mod blob_error;
mod checks;
mod error;
mod intrinsic;
mod pool;
#[cfg(test)]
mod testing;

pub use blob_error::BlobError;
pub use checks::{
    AdmissionRules, SubmissionRules, UnpayableTransaction, check_raw_allowlists, check_unpayable,
    decode, hash_of, load_trusted_setup, parse, recover, rejects_high_s, unsigned_sender,
    with_sender,
};
pub use error::{PoolError, Refusal};
pub use intrinsic::{
    IntrinsicInput, IntrinsicRules, Recipient, amsterdam_gas, floor_gas, intrinsic_gas,
};
pub use pool::{
    AdmissionTimes, AdmitResult, Departure, IncludeError, IncludeResult, PendingNonces, Pool,
    PoolTask, PoolWorkers, PrecheckedBatch, Priority, SenderContent,
};
