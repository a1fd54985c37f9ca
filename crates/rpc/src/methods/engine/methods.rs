//! The methods of the `engine` namespace.

use super::{
    blobs, bodies,
    payload::{PayloadParam, decode_access_list, encode_payload},
    reth,
    rules::{Fork, PayloadExtras, check_attributes, check_get_payload, check_new_payload},
};
use crate::{
    config::EngineConfig,
    context::api::Api,
    error::{RpcError, RpcResult},
    methods::{
        declaration::{ENGINE_COMMAND, ENGINE_READ},
        module::{Module, Run},
        params::{Deferred, Ignored},
    },
};
use alloy_eips::eip7594::BlobCellMask;
use alloy_primitives::{B128, B256, Bytes};
use alloy_rpc_types_engine::{
    ForkchoiceState, ForkchoiceUpdated, PayloadAttributes, PayloadId, PayloadStatus,
    PayloadStatusEnum,
};
use blockraft_api::{EngineCall, EngineError, EngineReply, Quantity};
use blockraft_primitives::{PayloadRequest, SealedBlock, limits::ENGINE_ANSWER_WAIT_MS};
use serde::Serialize;
use serde_json::{Value, json, value::RawValue};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::mpsc,
    time::{Instant, timeout_at},
};

/// The result of `engine_exchangeCapabilities`.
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

/// The channel to the node's engine task.
#[derive(Clone)]
pub(super) struct Engine(mpsc::Sender<EngineCall>);

/// The result of `engine_getClientVersionV1`.
#[derive(Clone)]
struct ClientVersion(Value);

/// The payload, its blobs' versioned hashes, the parent's beacon block root, and the execution
/// requests.
type NewPayloadParams = (PayloadParam, Option<Vec<B256>>, Option<B256>, Option<Vec<Bytes>>);

/// Adds the methods of the namespace.
pub(crate) fn register(module: &mut Module, config: &EngineConfig) {
    module.provide(Engine(config.calls.clone()));
    // The specification asks for two letters that no other client has.
    module.provide(ClientVersion(json!([{
        "code": "BR",
        "name": "BlockRaFT",
        "version": concat!("v", env!("CARGO_PKG_VERSION")),
        "commit": config.commit,
    }])));
    register_methods(module);
}

/// Adds the methods without the services that they use.
pub(crate) fn register_methods(module: &mut Module) {
    module.add(Run::Inline, "engine_exchangeCapabilities", ENGINE_READ, |_, _: (Vec<String>,)| {
        Ok(CAPABILITIES)
    });
    module.add_with(
        Run::Inline,
        "engine_getClientVersionV1",
        ENGINE_READ,
        |version: &ClientVersion, _, _: (Ignored,)| Ok(version.0.clone()),
    );
    register_chain(module);
    module.add(Run::Read, "engine_getBlobsV1", ENGINE_READ, |api, (hashes,): (Vec<B256>,)| {
        blobs::v1(api, &hashes)
    });
    module.add(Run::Read, "engine_getBlobsV2", ENGINE_READ, |api, (hashes,): (Vec<B256>,)| {
        blobs::v2(api, &hashes)
    });
    module.add(Run::Read, "engine_getBlobsV3", ENGINE_READ, |api, (hashes,): (Vec<B256>,)| {
        blobs::v3(api, &hashes)
    });
    module.add(
        Run::Read,
        "engine_getBlobsV4",
        ENGINE_READ,
        |api, (hashes, cells): (Vec<B256>, B128)| blobs::v4(api, &hashes, BlobCellMask::new(cells)),
    );
    let names = ["engine_getPayloadBodiesByHashV1", "engine_getPayloadBodiesByRangeV1"];
    register_bodies(module, names, bodies::v1);
    let names = ["engine_getPayloadBodiesByHashV2", "engine_getPayloadBodiesByRangeV2"];
    register_bodies(module, names, bodies::v2);
}

/// Adds the methods that the node's engine task carries out.
fn register_chain(module: &mut Module) {
    reth::register(module);
    for (version, name) in versions("engine_newPayloadV") {
        module.add_async_with(name, ENGINE_COMMAND, move |api, engine, params| {
            new_payload(api, engine, version, params)
        });
    }
    for (version, name) in versions("engine_forkchoiceUpdatedV") {
        let update =
            move |api, engine: Engine, params| forkchoice_updated(api, engine, version, params);
        if version < 4 {
            module.add_async_with(name, ENGINE_COMMAND, update);
        } else {
            // This node keeps no columns of blobs, so the consensus client's custody changes
            // nothing.
            module.add_async_with(
                name,
                ENGINE_COMMAND,
                move |api, engine, (state, attributes, _): (_, _, Option<B128>)| {
                    update(api, engine, (state, attributes))
                },
            );
        }
    }
    for (version, name) in versions("engine_getPayloadV") {
        module.add_async_with(name, ENGINE_READ, move |api, engine, params| {
            get_payload(api, engine, version, params)
        });
    }
}

/// Adds both methods that return bodies in one form.
fn register_bodies<T: Serialize + 'static>(
    module: &mut Module,
    [by_hash, by_range]: [&'static str; 2],
    body: fn(&Api, &SealedBlock) -> RpcResult<T>,
) {
    module.add(Run::Read, by_hash, ENGINE_READ, move |api, (hashes,): (Vec<B256>,)| {
        bodies::by_hash(api, &hashes, body)
    });
    module.add(
        Run::Read,
        by_range,
        ENGINE_READ,
        move |api, (start, count): (Quantity, Quantity)| {
            bodies::by_range(api, start.0, count.0, body)
        },
    );
}

/// Returns the versions of a method, counted from 1, with their names.
fn versions(prefix: &'static str) -> impl Iterator<Item = (u8, &'static str)> {
    (1..).zip(CAPABILITIES.into_iter().filter(move |name| name.starts_with(prefix)))
}

async fn new_payload(
    api: Arc<Api>,
    engine: Engine,
    version: u8,
    params: Deferred<NewPayloadParams>,
) -> RpcResult<PayloadStatus> {
    let reader = api.clone();
    // Megabytes of transactions are decoded and hashed: not on the async threads.
    let decoded = api.workers.read(move || {
        let (payload, versioned_hashes, beacon_root, requests) = params.parse()?;
        let beside = PayloadExtras { versioned_hashes, beacon_root, requests };
        let fork = Fork::at(&reader.spec(), payload.timestamp);
        check_new_payload(version, fork, &payload, &beside)?;
        let access_list = decode_access_list(payload.block_access_list.as_ref());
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

/// The head moves first: invalid attributes do not undo that.
async fn forkchoice_updated(
    api: Arc<Api>,
    engine: Engine,
    version: u8,
    (state, attributes): (ForkchoiceState, Option<PayloadAttributes>),
) -> RpcResult<ForkchoiceUpdated> {
    let spec = api.spec();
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

async fn get_payload(
    api: Arc<Api>,
    engine: Engine,
    version: u8,
    (id,): (PayloadId,),
) -> RpcResult<Box<RawValue>> {
    let built = engine.ask(|reply| EngineCall::GetPayload { id, reply }).await?;
    let fork = Fork::at(&api.spec(), built.block.header.timestamp);
    check_get_payload(version, fork)?;
    encode_payload(&built, version, fork).map_err(RpcError::internal)
}

impl Engine {
    /// Sends a call to the node and waits for the result. A call that is queued for too long is
    /// cancelled and never starts. Once started, a payload's execution has no timeout.
    pub(super) async fn ask<T>(
        &self,
        call: impl FnOnce(EngineReply<T>) -> EngineCall,
    ) -> RpcResult<T> {
        let stopping = || EngineError::Unavailable("the node is shutting down".to_owned());
        let deadline = Instant::now() + Duration::from_millis(ENGINE_ANSWER_WAIT_MS);
        let (reply, has_started, answer) = EngineReply::new(deadline);
        let started = async {
            self.0.send(call(reply)).await.map_err(|_| stopping())?;
            has_started.await.map_err(|_| stopping())
        };
        let late = || EngineError::Unavailable("earlier calls are not done yet".to_owned());
        timeout_at(deadline, started).await.unwrap_or_else(|_| Err(late()))?;
        Ok(answer.await.map_err(|_| stopping())??)
    }
}
