//! Conversions between Engine API payloads and blocks.

use super::hardfork::EngineHardfork;
use alloy_consensus::{
    Block, BlockBody, EMPTY_OMMER_ROOT_HASH, Header, Transaction as _, TxEnvelope,
    proofs::{calculate_withdrawals_root, ordered_trie_root_encoded},
};
use alloy_eips::{
    eip2718::Decodable2718,
    eip4895::{Withdrawal, Withdrawals},
    eip7594::BlobTransactionSidecarVariant,
    eip7685::Requests,
    eip7928::BlockAccessList,
};
use alloy_primitives::{Address, B256, Bloom, Bytes, U256, keccak256};
use alloy_rpc_types_engine::{
    BlobsBundleV1, BlobsBundleV2, ExecutionPayloadEnvelopeV2, ExecutionPayloadEnvelopeV3,
    ExecutionPayloadEnvelopeV4, ExecutionPayloadEnvelopeV5, ExecutionPayloadEnvelopeV6,
    ExecutionPayloadFieldV2, ExecutionPayloadV1, ExecutionPayloadV2, ExecutionPayloadV3,
    ExecutionPayloadV4,
};
use blockraft_api::BuiltPayload;
use blockraft_primitives::ChainSpec;
use serde::Deserialize;
use serde_json::value::{RawValue, to_raw_value};

/// An execution payload of any version, as it is received. Its optional fields are checked later
/// against the method's version and the hardfork.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PayloadParam {
    pub(super) parent_hash: B256,
    pub(super) fee_recipient: Address,
    pub(super) state_root: B256,
    pub(super) receipts_root: B256,
    pub(super) logs_bloom: Bloom,
    pub(super) prev_randao: B256,
    #[serde(with = "alloy_serde::quantity")]
    pub(super) block_number: u64,
    #[serde(with = "alloy_serde::quantity")]
    pub(super) gas_limit: u64,
    #[serde(with = "alloy_serde::quantity")]
    pub(super) gas_used: u64,
    #[serde(with = "alloy_serde::quantity")]
    pub(super) timestamp: u64,
    pub(super) extra_data: Bytes,
    pub(super) base_fee_per_gas: U256,
    pub(super) block_hash: B256,
    pub(super) transactions: Vec<Bytes>,
    pub(super) withdrawals: Option<Vec<Withdrawal>>,
    #[serde(default, with = "alloy_serde::quantity::opt")]
    pub(super) blob_gas_used: Option<u64>,
    #[serde(default, with = "alloy_serde::quantity::opt")]
    pub(super) excess_blob_gas: Option<u64>,
    pub(super) block_access_list: Option<Bytes>,
    #[serde(default, with = "alloy_serde::quantity::opt")]
    pub(super) slot_number: Option<u64>,
}

/// The additional arguments of `engine_newPayload`, which Cancun and Prague introduced.
#[derive(Debug, Default)]
pub(super) struct NewPayloadExtraParams {
    pub(super) versioned_hashes: Option<Vec<B256>>,
    pub(super) beacon_root: Option<B256>,
    pub(super) requests: Option<Vec<Bytes>>,
}

/// Why a payload is invalid on any chain. No ancestor is at fault, so none is named.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum InvalidPayloadError {
    /// A transaction cannot be decoded.
    #[error("invalid transaction {index}: {problem}")]
    UndecodableTransaction {
        /// The transaction's index in the block.
        index: usize,
        /// The decoder's error.
        problem: String,
    },
    /// The block access list cannot be decoded.
    #[error("invalid block access list: {0}")]
    UndecodableAccessList(alloy_rlp::Error),
    /// The access list that accompanies a block's RLP does not match the header's hash.
    #[error("the block access list does not match the hash in the header")]
    AccessListHashMismatch,
    /// The body in a block's RLP does not match the roots in its header.
    #[error("the transactions, withdrawals or ommers do not match their root in the header")]
    BodyRootMismatch,
    /// The base fee is too large for a header.
    #[error("base fee {0} does not fit in 64 bits")]
    BaseFeeTooLarge(U256),
    /// The payload's hash is not that of its header.
    #[error("block hash mismatch: the payload has {got}, but its header hashes to {expected}")]
    BlockHashMismatch {
        /// The hash given in the payload.
        got: B256,
        /// The hash computed from the header.
        expected: B256,
    },
    /// The expected versioned hashes differ from those of the transactions.
    #[error("the expected blob versioned hashes do not match those of the payload's transactions")]
    VersionedHashesMismatch,
}

impl PayloadParam {
    /// Converts the payload to a block. Fails unless the block hash and the blobs' versioned hashes
    /// are the expected ones.
    pub(super) fn into_block(
        self,
        extra_params: NewPayloadExtraParams,
    ) -> Result<(B256, Block<TxEnvelope>), InvalidPayloadError> {
        let requests_hash = extra_params.requests.map(|list| Requests::new(list).requests_hash());
        self.into_block_with_requests_hash(
            extra_params.versioned_hashes,
            extra_params.beacon_root,
            requests_hash,
        )
    }

    /// Converts the payload like [`Self::into_block`], for a caller that may have only the hash of
    /// the requests.
    pub(super) fn into_block_with_requests_hash(
        self,
        versioned_hashes: Option<Vec<B256>>,
        parent_beacon_block_root: Option<B256>,
        requests_hash: Option<B256>,
    ) -> Result<(B256, Block<TxEnvelope>), InvalidPayloadError> {
        let transactions = decode_transactions(&self.transactions)?;
        let header = Header {
            parent_hash: self.parent_hash,
            ommers_hash: EMPTY_OMMER_ROOT_HASH,
            beneficiary: self.fee_recipient,
            state_root: self.state_root,
            transactions_root: ordered_trie_root_encoded(&self.transactions),
            receipts_root: self.receipts_root,
            logs_bloom: self.logs_bloom,
            number: self.block_number,
            gas_limit: self.gas_limit,
            gas_used: self.gas_used,
            timestamp: self.timestamp,
            extra_data: self.extra_data,
            mix_hash: self.prev_randao,
            base_fee_per_gas: Some(
                u64::try_from(self.base_fee_per_gas)
                    .map_err(|_| InvalidPayloadError::BaseFeeTooLarge(self.base_fee_per_gas))?,
            ),
            withdrawals_root: self.withdrawals.as_deref().map(calculate_withdrawals_root),
            blob_gas_used: self.blob_gas_used,
            excess_blob_gas: self.excess_blob_gas,
            parent_beacon_block_root,
            requests_hash,
            block_access_list_hash: self.block_access_list.map(keccak256),
            slot_number: self.slot_number,
            ..Header::default()
        };
        let hash = header.hash_slow();
        if hash != self.block_hash {
            let got = self.block_hash;
            let expected = hash;
            return Err(InvalidPayloadError::BlockHashMismatch { got, expected });
        }
        if let Some(expected) = versioned_hashes {
            let hashes = transactions.iter().filter_map(|tx| tx.blob_versioned_hashes()).flatten();
            if !hashes.eq(&expected) {
                return Err(InvalidPayloadError::VersionedHashesMismatch);
            }
        }
        let withdrawals = self.withdrawals.map(Withdrawals::new);
        let body = BlockBody { transactions, ommers: Vec::new(), withdrawals };
        Ok((hash, Block { header, body }))
    }
}

/// Decodes a block access list without validating its contents.
pub(super) fn decode_access_list(
    rlp: Option<&Bytes>,
) -> Result<Option<BlockAccessList>, InvalidPayloadError> {
    rlp.map(alloy_rlp::decode_exact).transpose().map_err(InvalidPayloadError::UndecodableAccessList)
}

fn decode_transactions(raw: &[Bytes]) -> Result<Vec<TxEnvelope>, InvalidPayloadError> {
    let decode = |(index, raw): (usize, &Bytes)| {
        if raw.is_empty() {
            let problem = "it is empty".to_owned();
            return Err(InvalidPayloadError::UndecodableTransaction { index, problem });
        }
        TxEnvelope::decode_2718_exact(raw).map_err(|error| {
            InvalidPayloadError::UndecodableTransaction { index, problem: error.to_string() }
        })
    };
    raw.iter().enumerate().map(decode).collect()
}

/// Encodes a payload as the result of the newest `engine_getPayload` version of its hardfork.
pub(crate) fn encode_payload_in_newest_version(
    payload: &BuiltPayload,
    spec: &ChainSpec,
) -> serde_json::Result<Box<RawValue>> {
    let hardfork = EngineHardfork::active_at(spec, payload.block.header.timestamp);
    let version = match hardfork {
        EngineHardfork::Paris | EngineHardfork::Shanghai => 2,
        EngineHardfork::Cancun => 3,
        EngineHardfork::Prague => 4,
        EngineHardfork::Osaka => 5,
        EngineHardfork::Amsterdam => 6,
    };
    encode_payload(payload, version, hardfork)
}

/// Encodes the result of `engine_getPayloadV<version>`. That version must support `hardfork`.
pub(super) fn encode_payload(
    built: &BuiltPayload,
    version: u8,
    hardfork: EngineHardfork,
) -> serde_json::Result<Box<RawValue>> {
    let hash = built.hash;
    let block = &built.block;
    let v3 = || ExecutionPayloadEnvelopeV3 {
        execution_payload: ExecutionPayloadV3::from_block_unchecked(hash, block),
        block_value: built.block_value,
        blobs_bundle: blobs_bundle_v1(built),
        should_override_builder: false,
    };
    match version {
        1 => to_raw_value(&ExecutionPayloadV1::from_block_unchecked(hash, block)),
        2 => to_raw_value(&ExecutionPayloadEnvelopeV2 {
            execution_payload: if hardfork >= EngineHardfork::Shanghai {
                let payload = ExecutionPayloadV2::from_block_unchecked(hash, block);
                ExecutionPayloadFieldV2::V2(payload)
            } else {
                let payload = ExecutionPayloadV1::from_block_unchecked(hash, block);
                ExecutionPayloadFieldV2::V1(payload)
            },
            block_value: built.block_value,
        }),
        3 => to_raw_value(&v3()),
        4 => to_raw_value(&ExecutionPayloadEnvelopeV4 {
            envelope_inner: v3(),
            execution_requests: built.requests.clone(),
        }),
        5 => to_raw_value(&ExecutionPayloadEnvelopeV5 {
            execution_payload: ExecutionPayloadV3::from_block_unchecked(hash, block),
            block_value: built.block_value,
            blobs_bundle: blobs_bundle_v2(built),
            should_override_builder: false,
            execution_requests: built.requests.clone(),
        }),
        _ => to_raw_value(&ExecutionPayloadEnvelopeV6 {
            execution_payload: ExecutionPayloadV4 {
                payload_inner: ExecutionPayloadV3::from_block_unchecked(hash, block),
                block_access_list: built.access_list.clone().unwrap_or_default(),
                slot_number: block.header.slot_number.unwrap_or_default(),
            },
            block_value: built.block_value,
            blobs_bundle: blobs_bundle_v2(built),
            should_override_builder: false,
            execution_requests: built.requests.clone(),
        }),
    }
}

/// Returns the blobs with one proof each (EIP-4844). The builder takes no other sidecars before
/// Osaka.
fn blobs_bundle_v1(built: &BuiltPayload) -> BlobsBundleV1 {
    let sidecars = built.blob_sidecars.iter().filter_map(BlobTransactionSidecarVariant::as_eip4844);
    BlobsBundleV1::new(sidecars.cloned())
}

/// Returns the blobs with a proof for each cell (EIP-7594). The builder takes no other sidecars
/// from Osaka on.
fn blobs_bundle_v2(built: &BuiltPayload) -> BlobsBundleV2 {
    let sidecars = built.blob_sidecars.iter().filter_map(BlobTransactionSidecarVariant::as_eip7594);
    BlobsBundleV2::new(sidecars.cloned())
}
