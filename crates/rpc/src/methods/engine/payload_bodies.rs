//! Payload bodies, for consensus clients that store only payload headers.

use crate::{context::RpcApi, error::RpcResult};
use alloy_eips::eip2718::Encodable2718;
use alloy_primitives::B256;
use alloy_rpc_types_engine::{ExecutionPayloadBodyV1, ExecutionPayloadBodyV2};
use blockraft_api::EngineApiError;
use blockraft_primitives::{SealedBlock, limits::ENGINE_BODIES_COUNT_MAX};
use blockraft_storage::StorageError;

/// `engine_getPayloadBodiesByHash`: returns bodies in request order, with `null` for each unknown
/// block.
pub(super) fn bodies_by_hash<T>(
    api: &RpcApi,
    hashes: &[B256],
    to_body: fn(&RpcApi, &SealedBlock) -> RpcResult<T>,
) -> RpcResult<Vec<Option<T>>> {
    check_body_count(hashes.len() as u64)?;
    hashes
        .iter()
        .map(|hash| match api.store.block_number_by_hash(hash)? {
            Some(number) => body_by_number(api, number, to_body),
            None => Ok(None),
        })
        .collect()
}

/// `engine_getPayloadBodiesByRange`: returns the bodies of a range of blocks. The result ends at
/// the head, without trailing `null`s.
pub(super) fn bodies_by_range<T>(
    api: &RpcApi,
    start: u64,
    count: u64,
    to_body: fn(&RpcApi, &SealedBlock) -> RpcResult<T>,
) -> RpcResult<Vec<Option<T>>> {
    if start == 0 || count == 0 {
        let detail = format!("invalid start or count, start: {start} count: {count}");
        return Err(EngineApiError::InvalidParams(detail).into());
    }
    check_body_count(count)?;
    let last = (start.saturating_add(count - 1)).min(api.store.head_number());
    (start..=last).map(|number| body_by_number(api, number, to_body)).collect()
}

/// Returns a block's body; `None` for a pruned block, as the specification requires.
fn body_by_number<T>(
    api: &RpcApi,
    number: u64,
    to_body: fn(&RpcApi, &SealedBlock) -> RpcResult<T>,
) -> RpcResult<Option<T>> {
    match api.store.block(number) {
        Err(StorageError::BlockPruned { .. }) => Ok(None),
        block => block?.map(|block| to_body(api, &block)).transpose(),
    }
}

fn check_body_count(count: u64) -> Result<(), EngineApiError> {
    if count > ENGINE_BODIES_COUNT_MAX {
        let detail = format!(
            "{count} payload bodies were requested, but at most {ENGINE_BODIES_COUNT_MAX} are allowed"
        );
        return Err(EngineApiError::RequestTooLarge(detail));
    }
    Ok(())
}

/// Converts a block to a V1 payload body.
pub(super) fn payload_body_v1(
    _: &RpcApi,
    block: &SealedBlock,
) -> RpcResult<ExecutionPayloadBodyV1> {
    Ok(ExecutionPayloadBodyV1 {
        transactions: block.transactions.iter().map(|tx| tx.encoded_2718().into()).collect(),
        withdrawals: block.withdrawals.clone().map(|list| list.into_inner()),
    })
}

/// Converts a block to a V2 payload body, with its access list unless that is pruned.
pub(super) fn payload_body_v2(
    api: &RpcApi,
    block: &SealedBlock,
) -> RpcResult<ExecutionPayloadBodyV2> {
    let block_access_list = api.store.block_access_list(block.number())?;
    Ok(ExecutionPayloadBodyV2 { block_access_list, ..payload_body_v1(api, block)?.into() })
}
