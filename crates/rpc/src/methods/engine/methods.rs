//! The methods of the `engine` namespace.

use super::{
    EngineCall, EngineConfig, EngineError, blobs, bodies,
    payload::PayloadParam,
    rules::{Fork, PayloadExtras, check_attributes, check_get_payload, check_new_payload},
};
use crate::{
    context::api::Api,
    error::{INTERNAL, RpcError, RpcResult},
    methods::{
        args::Args,
        registry::{Methods, RpcModule, add},
    },
};
use alloy_eips::eip7594::BlobCellMask;
use alloy_primitives::{B128, B256};
use alloy_rpc_types_engine::{
    ForkchoiceState, ForkchoiceUpdated, PayloadAttributes, PayloadId, PayloadStatus,
    PayloadStatusEnum,
};
use blockraft_primitives::{PayloadRequest, SealedBlock, limits::ENGINE_ANSWER_WAIT_MS};
use serde::Serialize;
use serde_json::{json, value::RawValue};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::mpsc,
    time::{Instant, timeout_at},
};

/// The answer to `engine_exchangeCapabilities`.
const CAPABILITIES: [&str; 24] = [
    "engine_forkchoiceUpdatedV1",
    "engine_forkchoiceUpdatedV2",
    "engine_forkchoiceUpdatedV3",
    "engine_forkchoiceUpdatedV4",
    "engine_getBlobsV1",
    "engine_getBlobsV2",
    "engine_getBlobsV3",
    "engine_getBlobsV4",
    "engine_getClientVersionV1",
    "engine_getPayloadBodiesByHashV1",
    "engine_getPayloadBodiesByHashV2",
    "engine_getPayloadBodiesByRangeV1",
    "engine_getPayloadBodiesByRangeV2",
    "engine_getPayloadV1",
    "engine_getPayloadV2",
    "engine_getPayloadV3",
    "engine_getPayloadV4",
    "engine_getPayloadV5",
    "engine_getPayloadV6",
    "engine_newPayloadV1",
    "engine_newPayloadV2",
    "engine_newPayloadV3",
    "engine_newPayloadV4",
    "engine_newPayloadV5",
];

/// The services that the methods use.
pub(crate) struct EngineApi {
    api: Arc<Api>,
    calls: mpsc::Sender<EngineCall>,
    /// Of the source that the node was built from, `0x` and eight digits.
    commit: String,
}

/// The methods of the namespace.
pub(crate) fn register(api: Arc<Api>, config: &EngineConfig) -> Methods {
    let mut module = RpcModule::new(Arc::new(EngineApi {
        api,
        calls: config.calls.clone(),
        commit: config.commit.clone(),
    }));
    add(&mut module, "engine_exchangeCapabilities", 1, |_, args| async move {
        args.required::<Vec<String>>(0)?;
        Ok(CAPABILITIES)
    });
    add(&mut module, "engine_getClientVersionV1", 1, |engine: Arc<EngineApi>, _| async move {
        // The specification asks for two letters that no other client has.
        Ok(json!([{
            "code": "BR",
            "name": "BlockRaFT",
            "version": concat!("v", env!("CARGO_PKG_VERSION")),
            "commit": engine.commit,
        }]))
    });
    for (version, name) in with_versions([
        "engine_newPayloadV1",
        "engine_newPayloadV2",
        "engine_newPayloadV3",
        "engine_newPayloadV4",
        "engine_newPayloadV5",
    ]) {
        add(&mut module, name, 4, move |engine, args| new_payload(engine, args, version));
    }
    for (version, name) in with_versions([
        "engine_forkchoiceUpdatedV1",
        "engine_forkchoiceUpdatedV2",
        "engine_forkchoiceUpdatedV3",
        "engine_forkchoiceUpdatedV4",
    ]) {
        let count = if version < 4 { 2 } else { 3 };
        add(&mut module, name, count, move |engine, args| {
            forkchoice_updated(engine, args, version)
        });
    }
    for (version, name) in with_versions([
        "engine_getPayloadV1",
        "engine_getPayloadV2",
        "engine_getPayloadV3",
        "engine_getPayloadV4",
        "engine_getPayloadV5",
        "engine_getPayloadV6",
    ]) {
        add(&mut module, name, 1, move |engine, args| get_payload(engine, args, version));
    }
    add(&mut module, "engine_getBlobsV1", 1, |engine, args| async move {
        let hashes: Vec<B256> = args.required(0)?;
        let api = engine.api.clone();
        engine.api.workers.read(move || blobs::v1(&api, &hashes)).await
    });
    add(&mut module, "engine_getBlobsV2", 1, |engine, args| async move {
        let hashes: Vec<B256> = args.required(0)?;
        let api = engine.api.clone();
        engine.api.workers.read(move || blobs::v2(&api, &hashes)).await
    });
    add(&mut module, "engine_getBlobsV3", 1, |engine, args| async move {
        let hashes: Vec<B256> = args.required(0)?;
        let api = engine.api.clone();
        engine.api.workers.read(move || blobs::v3(&api, &hashes)).await
    });
    add(&mut module, "engine_getBlobsV4", 2, |engine, args| async move {
        let (hashes, cells): (Vec<B256>, B128) = (args.required(0)?, args.required(1)?);
        let api = engine.api.clone();
        engine.api.workers.read(move || blobs::v4(&api, &hashes, BlobCellMask::new(cells))).await
    });
    add_bodies(
        &mut module,
        ["engine_getPayloadBodiesByHashV1", "engine_getPayloadBodiesByRangeV1"],
        bodies::v1,
    );
    add_bodies(
        &mut module,
        ["engine_getPayloadBodiesByHashV2", "engine_getPayloadBodiesByRangeV2"],
        bodies::v2,
    );
    module.into_methods()
}

/// Adds both methods that give bodies in one form.
fn add_bodies<T: Serialize + Clone + Send + Sync + 'static>(
    module: &mut RpcModule<EngineApi>,
    names: [&'static str; 2],
    body: fn(&Api, &SealedBlock) -> RpcResult<T>,
) {
    let [by_hash, by_range] = names;
    add(module, by_hash, 1, move |engine: Arc<EngineApi>, args| async move {
        let hashes: Vec<B256> = args.required(0)?;
        let api = engine.api.clone();
        engine.api.workers.read(move || bodies::by_hash(&api, &hashes, body)).await
    });
    add(module, by_range, 2, move |engine: Arc<EngineApi>, args| async move {
        let (start, count) = (args.quantity(0)?, args.quantity(1)?);
        let api = engine.api.clone();
        engine.api.workers.read(move || bodies::by_range(&api, start, count, body)).await
    });
}

/// Method names with their versions, counted from 1.
fn with_versions<const N: usize>(
    names: [&'static str; N],
) -> impl Iterator<Item = (u8, &'static str)> {
    (1..).zip(names)
}

async fn new_payload(engine: Arc<EngineApi>, args: Args, version: u8) -> RpcResult<PayloadStatus> {
    let api = engine.api.clone();
    // Megabytes of transactions are decoded and hashed: not on the async threads.
    let decoded = engine.api.workers.read(move || {
        let payload: PayloadParam = args.required(0)?;
        let beside = PayloadExtras {
            versioned_hashes: args.optional(1)?,
            beacon_root: args.optional(2)?,
            requests: args.optional(3)?,
        };
        let fork = Fork::at(&api.spec(), payload.timestamp);
        check_new_payload(version, fork, &payload, &beside)?;
        let access_list = payload.decode_access_list();
        Ok(access_list.and_then(|list| Ok((payload.into_block(beside)?, list))))
    });
    let (hash, block, access_list) = match decoded.await? {
        Ok(((hash, block), access_list)) => (hash, Box::new(block), access_list),
        Err(error) => {
            let validation_error = error.to_string();
            let status = PayloadStatusEnum::Invalid { validation_error };
            return Ok(PayloadStatus::from_status(status));
        }
    };
    engine.ask(|reply| EngineCall::NewPayload { hash, block, access_list, reply }).await
}

/// The head moves first: attributes that are wrong do not take that back.
async fn forkchoice_updated(
    engine: Arc<EngineApi>,
    args: Args,
    version: u8,
) -> RpcResult<ForkchoiceUpdated> {
    let state: ForkchoiceState = args.required(0)?;
    let attributes: Option<PayloadAttributes> = args.optional(1)?;
    if version >= 4 {
        // This node keeps no columns of blobs: what the consensus client keeps changes nothing here.
        args.optional::<B128>(2)?;
    }
    let spec = engine.api.spec();
    let checked = attributes.as_ref().map_or(Ok(()), |attributes| {
        check_attributes(version, Fork::at(&spec, attributes.timestamp), attributes)
    });
    let build = attributes.filter(|_| checked.is_ok()).map(|a| {
        Box::new(PayloadRequest {
            timestamp: a.timestamp,
            prev_randao: a.prev_randao,
            fee_recipient: a.suggested_fee_recipient,
            withdrawals: a.withdrawals,
            parent_beacon_block_root: a.parent_beacon_block_root,
            slot_number: a.slot_number,
            target_gas_limit: a.target_gas_limit,
        })
    });
    let updated = engine.ask(|reply| EngineCall::Forkchoice { state, build, reply }).await?;
    if updated.is_valid() {
        checked?;
    }
    Ok(updated)
}

async fn get_payload(engine: Arc<EngineApi>, args: Args, version: u8) -> RpcResult<Box<RawValue>> {
    let id: PayloadId = args.required(0)?;
    let built = engine.ask(|reply| EngineCall::GetPayload { id, reply }).await?;
    let fork = Fork::at(&engine.api.spec(), built.block.header.timestamp);
    check_get_payload(version, fork)?;
    built.answer(version, fork).map_err(|error| RpcError::new(INTERNAL, error.to_string()))
}

impl EngineApi {
    /// Hands a call to the node and waits for its answer. One that others hold up for too long is given up: the node does not
    /// begin it any more. Once begun, a payload may take as long as its execution does.
    async fn ask<T>(&self, call: impl FnOnce(super::EngineReply<T>) -> EngineCall) -> RpcResult<T> {
        let stopping = || EngineError::Unavailable("the node is shutting down".to_owned());
        let deadline = Instant::now() + Duration::from_millis(ENGINE_ANSWER_WAIT_MS);
        let (reply, has_turn, answer) = super::EngineReply::new(deadline);
        let turn = async {
            self.calls.send(call(reply)).await.map_err(|_| stopping())?;
            has_turn.await.map_err(|_| stopping())
        };
        let late = || EngineError::Unavailable("earlier calls are not done yet".to_owned());
        timeout_at(deadline, turn).await.unwrap_or_else(|_| Err(late()))?;
        Ok(answer.await.map_err(|_| stopping())??)
    }
}
