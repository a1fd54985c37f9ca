//! Validation of blob sidecars (EIP-4844): versioned hashes, commitments and proofs.
//!
//! Sidecars have one proof per blob before Osaka, and cell proofs (EIP-7594) from Osaka on. The
//! hardfork at the head decides which kind the pool holds. Blob proofs that arrive after Osaka are
//! converted, as in geth.

use crate::BlobError;
use alloy_consensus::{Signed, Transaction as _, TxEip4844Variant, TxEip4844WithSidecar};
use alloy_eips::{
    eip4844::{DATA_GAS_PER_BLOB, env_settings::KzgSettings, kzg_to_versioned_hash},
    eip7594::{BlobTransactionSidecarVariant, CELLS_PER_EXT_BLOB},
};
use alloy_primitives::{B256, U256};
use blockraft_primitives::limits::BLOBS_PER_TX_MAX;

/// The minimum blob gas price in wei (EIP-4844).
const BLOB_FEE_MIN: u128 = 1;

/// Loads the KZG trusted setup, which takes seconds the first time. Otherwise the first blob check
/// loads it.
pub fn load_kzg_trusted_setup() -> &'static KzgSettings {
    // Skip the precomputed tables for proof generation: they take 96 MiB and add 50% to the load
    // time.
    c_kzg::ethereum_kzg_settings(0)
}

/// Checks the blobs of a transaction, and returns it with the kind of proofs that the hardfork
/// requires. Its hash stays the same.
pub(super) fn verify_and_convert_sidecar(
    signed: Signed<TxEip4844Variant>,
    osaka: bool,
) -> Result<Signed<TxEip4844Variant>, BlobError> {
    check_sidecar(signed.tx(), osaka)?;
    let (mut tx, signature, hash) = signed.into_parts();
    if osaka && let TxEip4844Variant::TxEip4844WithSidecar(with_blobs) = tx {
        let sidecar =
            with_blobs.sidecar.try_convert_into_eip7594_with_settings(load_kzg_trusted_setup());
        let sidecar = sidecar.map_err(|error| BlobError::Kzg(error.to_string()))?;
        tx = TxEip4844WithSidecar { tx: with_blobs.tx, sidecar }.into();
    }
    Ok(Signed::new_unchecked(tx, signature, hash))
}

/// Checks a transaction's blobs in geth's order: the cheap checks first and the proofs last.
fn check_sidecar(tx: &TxEip4844Variant, osaka: bool) -> Result<(), BlobError> {
    let sidecar = tx.sidecar().ok_or(BlobError::MissingSidecar)?;
    if sidecar.is_eip7594() && !osaka {
        return Err(BlobError::SidecarVersion { want: 0, got: 1 });
    }
    let fee_cap = tx.max_fee_per_blob_gas().unwrap_or_default();
    if fee_cap < BLOB_FEE_MIN {
        return Err(BlobError::FeeTooLow { fee_cap, needed: BLOB_FEE_MIN });
    }
    let hashes = tx.blob_versioned_hashes().unwrap_or_default();
    check_sidecar_counts(sidecar, hashes.len() as u64)?;
    check_hashes_and_proof_count(sidecar, hashes)?;
    sidecar
        .validate(hashes, load_kzg_trusted_setup())
        .map_err(|error| BlobError::Kzg(error.to_string()))
}

/// Returns the maximum blob fee of a transaction, in wei.
pub(crate) fn max_blob_cost(blobs: usize, max_fee_per_blob_gas: u128) -> U256 {
    U256::from(blobs as u64 * DATA_GAS_PER_BLOB) * U256::from(max_fee_per_blob_gas)
}

/// Checks the number of blob hashes in a transaction.
pub(super) fn check_blob_count(hash_count: u64) -> Result<(), BlobError> {
    if hash_count == 0 {
        return Err(BlobError::NoBlobs);
    }
    let permitted = BLOBS_PER_TX_MAX as u64;
    if hash_count > permitted {
        return Err(BlobError::TooManyBlobs { have: hash_count, permitted });
    }
    Ok(())
}

fn check_sidecar_counts(
    sidecar: &BlobTransactionSidecarVariant,
    hash_count: u64,
) -> Result<(), BlobError> {
    check_blob_count(hash_count)?;
    let blobs = sidecar.blobs().len() as u64;
    if blobs != hash_count {
        return Err(BlobError::BlobCount { blobs, hashes: hash_count });
    }
    let commitments = sidecar.commitments().len() as u64;
    if commitments != hash_count {
        return Err(BlobError::CommitmentCount { commitments, hashes: hash_count });
    }
    Ok(())
}

fn check_hashes_and_proof_count(
    sidecar: &BlobTransactionSidecarVariant,
    hashes: &[B256],
) -> Result<(), BlobError> {
    for (index, (named, commitment)) in hashes.iter().zip(sidecar.commitments()).enumerate() {
        let computed = kzg_to_versioned_hash(commitment.as_slice());
        if computed != *named {
            return Err(BlobError::Hash { index: index as u64, computed, named: *named });
        }
    }
    let (got, expected) = match sidecar {
        BlobTransactionSidecarVariant::Eip4844(sidecar) => (sidecar.proofs.len(), hashes.len()),
        BlobTransactionSidecarVariant::Eip7594(sidecar) => {
            (sidecar.cell_proofs.len(), hashes.len() * CELLS_PER_EXT_BLOB)
        }
    };
    if got != expected {
        let got = got as u64;
        let expected = expected as u64;
        return Err(BlobError::ProofCount { got, expected });
    }
    Ok(())
}
