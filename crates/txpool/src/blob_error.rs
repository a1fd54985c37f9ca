//! Blob validation errors, with geth's messages.

use alloy_primitives::B256;
use serde::{Deserialize, Serialize};

/// The reason why a transaction's blobs are rejected (geth: `core/txpool/validation.go`).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum BlobError {
    /// The transaction has no blob sidecar.
    #[error("missing sidecar in blob transaction")]
    MissingSidecar,
    /// The sidecar has cell proofs (version 1, EIP-7594) before Osaka.
    #[error("unexpected sidecar version, want: {want}, got: {got}")]
    SidecarVersion {
        /// The sidecar version that the hardfork requires.
        want: u8,
        /// The sidecar's version.
        got: u8,
    },
    /// The blob fee cap is below the minimum blob gas price.
    #[error("transaction gas price below minimum: blob fee cap {fee_cap}, minimum needed {needed}")]
    FeeTooLow {
        /// The transaction's blob fee cap, in wei.
        fee_cap: u128,
        /// The minimum blob gas price, in wei.
        needed: u128,
    },
    /// The transaction has no blob hashes.
    #[error("blobless blob transaction")]
    NoBlobs,
    /// The transaction has more blobs than allowed (EIP-7594).
    #[error("too many blobs in transaction: have {have}, permitted {permitted}")]
    TooManyBlobs {
        /// The number of blobs in the transaction.
        have: u64,
        /// The maximum number of blobs per transaction.
        permitted: u64,
    },
    /// The number of blobs differs from the number of blob hashes.
    #[error("invalid number of {blobs} blobs compared to {hashes} blob hashes")]
    BlobCount {
        /// The number of blobs in the sidecar.
        blobs: u64,
        /// The number of blob hashes in the transaction.
        hashes: u64,
    },
    /// The number of commitments differs from the number of blob hashes.
    #[error("invalid number of {commitments} blob commitments compared to {hashes} blob hashes")]
    CommitmentCount {
        /// The number of commitments in the sidecar.
        commitments: u64,
        /// The number of blob hashes in the transaction.
        hashes: u64,
    },
    /// A commitment does not match its versioned hash.
    #[error("blob {index}: computed hash {computed:#x} mismatches transaction one {named:#x}")]
    Hash {
        /// Index of the blob.
        index: u64,
        /// The hash computed from the commitment.
        computed: B256,
        /// The hash in the transaction.
        named: B256,
    },
    /// The sidecar has the wrong number of proofs.
    #[error("invalid number of {got} blob proofs expected {expected}")]
    ProofCount {
        /// The number of proofs in the sidecar.
        got: u64,
        /// The required number of proofs: one per blob, or 128 per blob from Osaka on.
        expected: u64,
    },
    /// KZG verification of the blobs against their commitments failed.
    #[error("KZG verification error: {0}")]
    Kzg(String),
}
