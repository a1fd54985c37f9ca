//! The transaction request of calls and of methods that sign. Each field that geth defines is
//! obeyed or refused, and other keys are ignored.

use crate::{
    context::workers::CancelToken,
    error::{RpcError, RpcResult},
};
use alloy_eips::{
    eip4844::{Blob, BlobTransactionSidecar, Bytes48, deserialize_blobs},
    eip7594::{BlobTransactionSidecarEip7594, BlobTransactionSidecarVariant, CELLS_PER_EXT_BLOB},
    eip7702::SignedAuthorization,
};
use alloy_primitives::{Address, B256, Bytes, TxKind, U256};
use alloy_rpc_types_eth::{AccessList, TransactionInput, TransactionRequest};
use alloy_serde::quantity;
use blockraft_primitives::limits::BLOBS_PER_TX_MAX;
use blockraft_txpool::load_kzg_trusted_setup;
use serde::Deserialize;

/// A decoded transaction request. It is a separate type because alloy's own decoder drops blobs
/// that come without commitments and proofs.
///
/// Such blobs are kept in a sidecar without commitments, which [`Self::into_call_request`] or
/// `into_request_with_sidecar` completes.
#[derive(Clone, Debug, Deserialize)]
#[serde(try_from = "TransactionArgsJson")]
pub struct TransactionArgs(TransactionRequest);

impl From<TransactionRequest> for TransactionArgs {
    fn from(request: TransactionRequest) -> Self {
        Self(request)
    }
}

impl TransactionArgs {
    /// Returns the fields as the client has sent them.
    pub fn fields(&self) -> &TransactionRequest {
        &self.0
    }

    pub(crate) fn fields_mut(&mut self) -> &mut TransactionRequest {
        &mut self.0
    }

    /// Returns the request of a call, with the hashes of its blobs. Blocking.
    ///
    /// A call reads only the hashes. If the request has one for each blob, as viem's estimates do,
    /// no commitment is computed: the first one takes seconds.
    pub fn into_call_request(mut self, cancel: &CancelToken) -> RpcResult<TransactionRequest> {
        let hash_count = self.0.blob_versioned_hashes.as_ref().map(Vec::len);
        if let Some(BlobTransactionSidecarVariant::Eip4844(bare)) = &self.0.sidecar
            && bare.commitments.is_empty()
            && hash_count == Some(bare.blobs.len())
        {
            self.0.sidecar = None;
        }
        self.into_request_with_sidecar(cancel)
    }

    /// Returns the request with the commitments, proofs and hashes of its blobs. Blocking.
    pub(crate) fn into_request_with_sidecar(
        self,
        cancel: &CancelToken,
    ) -> RpcResult<TransactionRequest> {
        let mut request = self.0;
        if request.authorization_list.is_some() && request.has_eip4844_blob_data() {
            return Err(RpcError::server("both authorizationList and blobs specified"));
        }
        let sidecar = match request.sidecar.take() {
            None => return Ok(request),
            Some(BlobTransactionSidecarVariant::Eip4844(bare)) if bare.commitments.is_empty() => {
                compute_blob_sidecar(bare.blobs, cancel)?.into()
            }
            Some(sidecar) => sidecar,
        };
        let hashes: Vec<B256> = sidecar.versioned_hashes().collect();
        if request.blob_versioned_hashes.as_ref().is_some_and(|given| *given != hashes) {
            let text = "blob hash verification failed: blobVersionedHashes do not match the blobs";
            return Err(RpcError::server(text));
        }
        request.blob_versioned_hashes = Some(hashes);
        request.sidecar = Some(sidecar);
        Ok(request)
    }
}

fn compute_blob_sidecar(
    blobs: Vec<Blob>,
    cancel: &CancelToken,
) -> RpcResult<BlobTransactionSidecar> {
    if blobs.len() > BLOBS_PER_TX_MAX {
        return Err(RpcError::server(format!(
            "too many blobs in transaction (have={}, max={BLOBS_PER_TX_MAX})",
            blobs.len()
        )));
    }

    // The first load takes seconds, which must not count against the call's time limit.
    let setup = cancel.yield_during(load_kzg_trusted_setup);
    BlobTransactionSidecar::try_from_blobs_with_settings(blobs, setup)
        .map_err(|error| RpcError::server(format!("blobs: error computing commitment: {error}")))
}

/// Fails if a transaction request combines fields that no transaction type has together. The texts
/// are geth's.
pub(crate) fn check_compatible_fields(
    request: &TransactionRequest,
    has_base_fee: bool,
) -> RpcResult<()> {
    let has_price = request.gas_price.is_some();
    let has_dynamic_fee = request.has_eip1559_fields();
    let conflict = if has_price && has_dynamic_fee {
        "both gasPrice and (maxFeePerGas or maxPriorityFeePerGas) specified"
    } else if has_price && request.authorization_list.is_some() {
        "both gasPrice and authorizationList specified"
    } else if has_price && request.has_eip4844_blob_data() {
        "both gasPrice and blobVersionedHashes specified"
    } else if has_dynamic_fee && !has_base_fee {
        "maxFeePerGas and maxPriorityFeePerGas are not valid before London is active"
    } else {
        return request.input.unique_input().map(drop).map_err(RpcError::server);
    };
    Err(RpcError::server(conflict))
}

/// The JSON form of a transaction request. It has no flattened part, so unknown keys are skipped
/// without a copy.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", expecting = "struct TransactionRequest")]
struct TransactionArgsJson {
    from: Option<Address>,
    to: Option<TxKind>,
    #[serde(default, with = "quantity::opt")]
    gas: Option<u64>,
    #[serde(default, with = "quantity::opt")]
    gas_price: Option<u128>,
    #[serde(default, with = "quantity::opt")]
    max_fee_per_gas: Option<u128>,
    #[serde(default, with = "quantity::opt")]
    max_priority_fee_per_gas: Option<u128>,
    #[serde(default, with = "quantity::opt")]
    max_fee_per_blob_gas: Option<u128>,
    value: Option<U256>,
    #[serde(default, with = "quantity::opt")]
    nonce: Option<u64>,
    data: Option<Bytes>,
    input: Option<Bytes>,
    access_list: Option<AccessList>,
    #[serde(default, with = "quantity::opt")]
    chain_id: Option<u64>,
    #[serde(default, rename = "type", with = "quantity::opt")]
    transaction_type: Option<u8>,
    blob_versioned_hashes: Option<Vec<B256>>,
    blobs: Option<JsonBlobList>,
    commitments: Option<Vec<Bytes48>>,
    proofs: Option<Vec<Bytes48>>,
    cell_proofs: Option<Vec<Bytes48>>,
    authorization_list: Option<Vec<SignedAuthorization>>,
}

#[derive(Deserialize)]
#[serde(transparent)]
struct JsonBlobList(#[serde(deserialize_with = "deserialize_blobs")] Vec<Blob>);

impl TryFrom<TransactionArgsJson> for TransactionArgs {
    type Error = &'static str;

    fn try_from(fields: TransactionArgsJson) -> Result<Self, Self::Error> {
        if fields.proofs.is_some() && fields.cell_proofs.is_some() {
            return Err("Both 'cellProofs' and 'proofs' cannot be present");
        }
        let sidecar = sidecar_from_parts(
            fields.blobs.map_or_else(Vec::new, |blobs| blobs.0),
            fields.commitments.unwrap_or_default(),
            fields.proofs.or(fields.cell_proofs).unwrap_or_default(),
        )?;
        Ok(Self(TransactionRequest {
            from: fields.from,
            to: fields.to,
            gas: fields.gas,
            gas_price: fields.gas_price,
            max_fee_per_gas: fields.max_fee_per_gas,
            max_priority_fee_per_gas: fields.max_priority_fee_per_gas,
            max_fee_per_blob_gas: fields.max_fee_per_blob_gas,
            value: fields.value,
            nonce: fields.nonce,
            input: TransactionInput { input: fields.input, data: fields.data },
            access_list: fields.access_list,
            chain_id: fields.chain_id,
            transaction_type: fields.transaction_type,
            blob_versioned_hashes: fields.blob_versioned_hashes,
            sidecar,
            authorization_list: fields.authorization_list,
        }))
    }
}

/// Returns the sidecar of a request. The number of proofs selects its version, as in geth.
fn sidecar_from_parts(
    blobs: Vec<Blob>,
    commitments: Vec<Bytes48>,
    proofs: Vec<Bytes48>,
) -> Result<Option<BlobTransactionSidecarVariant>, &'static str> {
    if commitments.is_empty() && !proofs.is_empty() {
        return Err("blob proofs provided while commitments were not");
    }
    if proofs.is_empty() && !commitments.is_empty() {
        return Err("blob commitments provided while proofs were not");
    }
    if !commitments.is_empty() && commitments.len() != blobs.len() {
        return Err("number of blobs and commitments mismatch");
    }
    if blobs.is_empty() {
        Ok(None)
    } else if proofs.len() == commitments.len() {
        Ok(Some(BlobTransactionSidecar { blobs, commitments, proofs }.into()))
    } else if proofs.len() == blobs.len() * CELLS_PER_EXT_BLOB {
        Ok(Some(BlobTransactionSidecarEip7594 { blobs, commitments, cell_proofs: proofs }.into()))
    } else {
        Err("number of blobs and proofs mismatch")
    }
}
