//! The methods of the `engine` namespace.

use super::{
    blobs, bodies,
    hardfork::Fork,
    payload::{PayloadExtras, PayloadParam, decode_access_list, encode_payload},
    reth,
    rules::{check_attributes, check_get_payload, check_new_payload},
    task_handle::Engine,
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
use blockraft_api::{EngineCall, Quantity};
use blockraft_primitives::{PayloadRequest, SealedBlock};
use serde::Serialize;
use serde_json::{Value, json, value::RawValue};
use std::sync::Arc;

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

/// The result of `engine_getClientVersionV1`.
#[derive(Clone)]
struct ClientVersion(Value);

/// The parameters of `engine_newPayload`: the payload, its blobs' versioned hashes, the parent's
/// beacon block root, and the execution requests.
type NewPayloadParams = (PayloadParam, Option<Vec<B256>>, Option<B256>, Option<Vec<Bytes>>);

/// Adds the Engine API's methods and the services that they use.
pub(crate) fn register(module: &mut Module, config: &EngineConfig) {
    module.provide(Engine(config.calls.clone()));
    // The specification requires a two-letter code that no other client uses.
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

/// Adds the methods that the node's engine task executes.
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
            // This node stores no blob columns, so the consensus client's custody columns are
            // ignored.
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

/// Adds the by-hash and by-range methods of one version of payload bodies.
fn register_bodies<T: Serialize + 'static>(
    module: &mut Module,
    [by_hash, by_range]: [&'static str; 2],
    to_body: fn(&Api, &SealedBlock) -> RpcResult<T>,
) {
    module.add(Run::Read, by_hash, ENGINE_READ, move |api, (hashes,): (Vec<B256>,)| {
        bodies::by_hash(api, &hashes, to_body)
    });
    module.add(
        Run::Read,
        by_range,
        ENGINE_READ,
        move |api, (start, count): (Quantity, Quantity)| {
            bodies::by_range(api, start.0, count.0, to_body)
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
    // Decoding and hashing megabytes of transactions must not block the async threads.
    let decoded = api.workers.read(move || {
        let (payload, versioned_hashes, beacon_root, requests) = params.parse()?;
        let extra_params = PayloadExtras { versioned_hashes, beacon_root, requests };
        let hardfork = Fork::at(&reader.spec(), payload.timestamp);
        check_new_payload(version, hardfork, &payload, &extra_params)?;
        let access_list = decode_access_list(payload.block_access_list.as_ref());
        Ok(access_list.and_then(|list| Ok((payload.into_block(extra_params)?, list))))
    });
    let (hash, block, access_list) = match decoded.await? {
        Ok(((hash, block), access_list)) => (hash, Box::new(block), access_list),
        Err(error) => {
            let validation_error = error.to_string();
            let status = PayloadStatusEnum::Invalid { validation_error };
            return Ok(PayloadStatus::from_status(status));
        }
    };
    engine
        .ask(|responder| EngineCall::NewPayload { hash, block, access_list, reply: responder })
        .await
}

/// Serves `engine_forkchoiceUpdated`. The head is updated even if the payload attributes are
/// invalid.
async fn forkchoice_updated(
    api: Arc<Api>,
    engine: Engine,
    version: u8,
    (state, attributes): (ForkchoiceState, Option<PayloadAttributes>),
) -> RpcResult<ForkchoiceUpdated> {
    let spec = api.spec();
    let attributes_check = attributes.as_ref().map_or(Ok(()), |attributes| {
        check_attributes(version, Fork::at(&spec, attributes.timestamp), attributes)
    });
    let build = attributes.filter(|_| attributes_check.is_ok()).map(|attributes| {
        Box::new(PayloadRequest {
            timestamp: attributes.timestamp,
            prev_randao: attributes.prev_randao,
            fee_recipient: attributes.suggested_fee_recipient,
            withdrawals: attributes.withdrawals,
            parent_beacon_block_root: attributes.parent_beacon_block_root,
            slot_number: attributes.slot_number,
            target_gas_limit: attributes.target_gas_limit,
        })
    });
    let updated =
        engine.ask(|responder| EngineCall::Forkchoice { state, build, reply: responder }).await?;
    if updated.is_valid() {
        attributes_check?;
    }
    Ok(updated)
}

async fn get_payload(
    api: Arc<Api>,
    engine: Engine,
    version: u8,
    (id,): (PayloadId,),
) -> RpcResult<Box<RawValue>> {
    let built = engine.ask(|responder| EngineCall::GetPayload { id, reply: responder }).await?;
    let hardfork = Fork::at(&api.spec(), built.block.header.timestamp);
    check_get_payload(version, hardfork)?;
    encode_payload(&built, version, hardfork).map_err(RpcError::internal)
}
