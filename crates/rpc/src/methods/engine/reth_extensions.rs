//! reth's variants of the Engine API, which benchmark harnesses call: a block as RLP or as
//! `ExecutionData`, and no versions.

use super::{
    engine_handle::EngineTaskHandle,
    payload::{InvalidPayloadError, PayloadParam, decode_access_list},
};
use crate::{
    context::RpcApi,
    error::{RpcError, RpcResult},
    methods::{
        method_metadata::ENGINE_COMMAND,
        params::{DeferredParams, RpcParam},
        registry::MethodRegistry,
    },
};
use alloy_consensus::{Block, TxEnvelope, proofs::calculate_transaction_root};
use alloy_eips::eip7928::BlockAccessList;
use alloy_primitives::{B256, Bytes, keccak256};
use alloy_rpc_types_engine::{
    ExecutionPayloadSidecar, ForkchoiceState, PayloadStatus, PayloadStatusEnum,
};
use blockraft_api::EngineApiCall;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tokio::time::Instant;

/// The block parameter of `reth_newPayload`: a block's RLP, with or without that of its access
/// list, or alloy's `ExecutionData`.
enum RethBlockParam {
    Rlp(Bytes),
    RlpWithBal { block: Bytes, bal: Option<Bytes> },
    ExecutionData { payload: Box<PayloadParam>, sidecar: ExecutionPayloadSidecar },
}

impl RpcParam for RethBlockParam {
    fn decode(index: usize, json: &str) -> RpcResult<Self> {
        #[derive(Deserialize)]
        struct BlockObject {
            block: Option<Bytes>,
            bal: Option<Bytes>,
            payload: Option<Box<PayloadParam>>,
            sidecar: Option<ExecutionPayloadSidecar>,
        }
        if !json.starts_with('{') {
            return RpcParam::decode(index, json).map(Self::Rlp);
        }
        match RpcParam::decode(index, json)? {
            BlockObject { block: Some(block), bal, .. } => Ok(Self::RlpWithBal { block, bal }),
            BlockObject { payload: Some(payload), sidecar: Some(sidecar), .. } => {
                Ok(Self::ExecutionData { payload, sidecar })
            }
            _ => Err(RpcError::invalid_argument(
                index,
                "expected an object with `block` and `bal`, or with `payload` and `sidecar`",
            )),
        }
    }
}

/// A decoded block with its hash and its access list, or the reason why it is invalid.
type DecodedBlockResult =
    Result<(B256, Block<TxEnvelope>, Option<BlockAccessList>), InvalidPayloadError>;

/// The parameters of `reth_newPayload`: the block, and whether to wait for persistence and for
/// caches. Both flags are irrelevant here: a block is reported valid only once it is in a
/// majority's log, and no cache is locked.
type RethNewPayloadParams = (RethBlockParam, Option<bool>, Option<bool>);

#[derive(Serialize)]
struct TimedPayloadStatus {
    #[serde(flatten)]
    status: PayloadStatus,
    latency_us: u64,
    persistence_wait_us: u64,
}

pub(super) fn register(module: &mut MethodRegistry) {
    module.add_async_with_service("reth_newPayload", ENGINE_COMMAND, new_payload);
    module.add_async_with_service(
        "reth_forkchoiceUpdated",
        ENGINE_COMMAND,
        |_, engine: EngineTaskHandle, (state,): (ForkchoiceState,)| async move {
            engine
                .request(|responder| EngineApiCall::ForkchoiceUpdated {
                    state,
                    payload_request: None,
                    responder,
                })
                .await
        },
    );
}

async fn new_payload(
    api: Arc<RpcApi>,
    engine: EngineTaskHandle,
    params: DeferredParams<RethNewPayloadParams>,
) -> RpcResult<TimedPayloadStatus> {
    let decoded = api.workers.run_read(move || match params.parse()?.0 {
        RethBlockParam::Rlp(block) => decode_rlp_block(&block, None),
        RethBlockParam::RlpWithBal { block, bal } => decode_rlp_block(&block, bal.as_ref()),
        RethBlockParam::ExecutionData { payload, sidecar } => {
            Ok(decode_payload(*payload, &sidecar))
        }
    });
    let decoded = decoded.await?;
    let started_at = Instant::now();
    let status = match decoded {
        Ok((hash, block, access_list)) => {
            let block = Box::new(block);
            engine
                .request(|responder| EngineApiCall::NewPayload {
                    hash,
                    block,
                    access_list,
                    responder,
                })
                .await?
        }
        Err(error) => PayloadStatus::from_status(PayloadStatusEnum::Invalid {
            validation_error: error.to_string(),
        }),
    };
    Ok(TimedPayloadStatus {
        status,
        latency_us: started_at.elapsed().as_micros() as u64,
        persistence_wait_us: 0,
    })
}

fn decode_rlp_block(rlp: &[u8], bal: Option<&Bytes>) -> RpcResult<DecodedBlockResult> {
    let block: Block<TxEnvelope> =
        alloy_rlp::decode_exact(rlp).map_err(|error| RpcError::invalid_argument(0, error))?;
    if bal.is_some_and(|bal| Some(keccak256(bal)) != block.header.block_access_list_hash) {
        return Ok(Err(InvalidPayloadError::AccessListHashMismatch));
    }
    Ok(decode_access_list(bal).and_then(|bal| {
        check_body_roots(&block)?;
        Ok((block.header.hash_slow(), block, bal))
    }))
}

fn decode_payload(payload: PayloadParam, sidecar: &ExecutionPayloadSidecar) -> DecodedBlockResult {
    let bal = decode_access_list(payload.block_access_list.as_ref())?;
    let (hash, block) = payload.into_block_with_requests_hash(
        sidecar.versioned_hashes().cloned(),
        sidecar.parent_beacon_block_root(),
        sidecar.requests_hash(),
    )?;
    Ok((hash, block, bal))
}

/// Checks that the body matches the header. A mismatching body must not reach the engine, which
/// would cache the hash of a possibly valid block as invalid.
fn check_body_roots(Block { header, body }: &Block<TxEnvelope>) -> Result<(), InvalidPayloadError> {
    let roots_match = calculate_transaction_root(&body.transactions) == header.transactions_root
        && body.calculate_withdrawals_root() == header.withdrawals_root
        && body.calculate_ommers_root() == header.ommers_hash;
    if roots_match { Ok(()) } else { Err(InvalidPayloadError::BodyRootMismatch) }
}
