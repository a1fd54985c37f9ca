//! Blobs of the pool, for consensus clients that have only seen their hashes.

use super::hardfork::EngineHardfork;
use crate::{context::RpcApi, error::RpcResult};
use alloy_consensus::TxEnvelope;
use alloy_eips::{
    eip4844::{BlobAndProofV1, BlobAndProofV2, BlobCellsAndProofsV1},
    eip7594::{BlobCellMask, BlobTransactionSidecarVariant},
};
use alloy_primitives::B256;
use blockraft_api::EngineApiError;
use blockraft_primitives::limits::ENGINE_BLOBS_COUNT_MAX;

/// `engine_getBlobsV1`: returns blobs with pre-Osaka proofs in request order, with `null` for each
/// that is not in the pool.
pub(super) fn get_blobs_v1(
    api: &RpcApi,
    hashes: &[B256],
) -> RpcResult<Vec<Option<BlobAndProofV1>>> {
    check_blob_count(hashes)?;
    let hardfork = EngineHardfork::active_at(&api.chain_spec(), api.store.head().timestamp);
    if hardfork >= EngineHardfork::Osaka {
        let detail = format!(
            "getBlobsV1 is not supported under {hardfork}: use a later version of the method"
        );
        return Err(EngineApiError::UnsupportedHardfork(detail).into());
    }
    let mut found = vec![None; hashes.len()];
    for_each_pooled_sidecar(api, |sidecar| {
        if let BlobTransactionSidecarVariant::Eip4844(sidecar) = sidecar {
            for (index, blob) in sidecar.match_versioned_hashes(hashes) {
                found[index] = Some(blob);
            }
        }
    });
    Ok(found)
}

/// `engine_getBlobsV2`: returns all requested blobs with their cell proofs, or `null` if any is
/// missing.
pub(super) fn get_blobs_v2(
    api: &RpcApi,
    hashes: &[B256],
) -> RpcResult<Option<Vec<BlobAndProofV2>>> {
    Ok(get_blobs_v3(api, hashes)?.into_iter().collect())
}

/// `engine_getBlobsV3`: returns blobs with cell proofs in request order, with `null` for each that
/// is not in the pool.
pub(super) fn get_blobs_v3(
    api: &RpcApi,
    hashes: &[B256],
) -> RpcResult<Vec<Option<BlobAndProofV2>>> {
    check_blob_count(hashes)?;
    let mut found = vec![None; hashes.len()];
    for_each_pooled_sidecar(api, |sidecar| {
        if let BlobTransactionSidecarVariant::Eip7594(sidecar) = sidecar {
            for (index, blob) in sidecar.match_versioned_hashes(hashes) {
                found[index] = Some(blob);
            }
        }
    });
    Ok(found)
}

/// `engine_getBlobsV4`: returns the cells selected by `cells` and their proofs in request order,
/// with `null` for each blob that is not in the pool.
pub(super) fn get_blobs_v4(
    api: &RpcApi,
    hashes: &[B256],
    cells: BlobCellMask,
) -> RpcResult<Vec<Option<BlobCellsAndProofsV1>>> {
    check_blob_count(hashes)?;
    let mut found = vec![None; hashes.len()];
    let mut failure = None;
    for_each_pooled_sidecar(api, |sidecar| {
        let BlobTransactionSidecarVariant::Eip7594(sidecar) = sidecar else { return };
        for (hash, found) in hashes.iter().zip(&mut found).filter(|(_, found)| found.is_none()) {
            let Some(index) = sidecar.versioned_hash_index(hash) else { continue };
            match sidecar.blob_cells_and_proofs(index, cells) {
                Ok(blob) => *found = blob,
                Err(error) => failure = Some(error.to_string()),
            }
        }
    });
    match failure {
        None => Ok(found),
        Some(detail) => Err(EngineApiError::Internal(detail).into()),
    }
}

fn check_blob_count(hashes: &[B256]) -> Result<(), EngineApiError> {
    if hashes.len() > ENGINE_BLOBS_COUNT_MAX {
        let count = hashes.len();
        let max = ENGINE_BLOBS_COUNT_MAX;
        return Err(EngineApiError::RequestTooLarge(format!(
            "{count} blobs were requested, but at most {max} are allowed"
        )));
    }
    Ok(())
}

fn for_each_pooled_sidecar(api: &RpcApi, mut visit: impl FnMut(&BlobTransactionSidecarVariant)) {
    for record in api.pool.read().records() {
        if let TxEnvelope::Eip4844(tx) = record.transaction.inner()
            && let Some(sidecar) = tx.tx().sidecar()
        {
            visit(sidecar);
        }
    }
}
