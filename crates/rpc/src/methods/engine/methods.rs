//! The methods of the `engine` namespace.

use super::{
    blobs,
    engine_handle::EngineTaskHandle,
    hardfork::EngineHardfork,
    payload::{NewPayloadExtraParams, PayloadParam, decode_access_list, encode_payload},
    payload_bodies, reth_extensions,
    version_rules::{check_get_payload, check_new_payload, check_payload_attributes},
};
use crate::{
    context::{RpcApi, config::EngineApiServerConfig},
    error::{RpcError, RpcResult},
    methods::{
        method_metadata::{ENGINE_COMMAND, ENGINE_READ},
        params::{DeferredParams, IgnoredParam},
        registry::{MethodRegistry, RpcMethodThreadPolicy},
    },
};
use alloy_eips::eip7594::BlobCellMask;
use alloy_primitives::{B128, B256, Bytes};
use alloy_rpc_types_engine::{
    ForkchoiceState, ForkchoiceUpdated, PayloadAttributes, PayloadId, PayloadStatus,
    PayloadStatusEnum,
};
use blockraft_api::{EngineApiCall, Quantity};
use blockraft_primitives::{PayloadBuildAttributes, SealedBlock};
use serde::Serialize;
use serde_json::{Value, json, value::RawValue};
use std::sync::Arc;

/// The result of `engine_exchangeCapabilities`.
const ENGINE_CAPABILITIES: [&str; 24] = [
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

/// Registers the Engine API's methods and the node services that they use.
pub(crate) fn register(module: &mut MethodRegistry, config: &EngineApiServerConfig) {
    module.provide_service(EngineTaskHandle(config.call_sender.clone()));
    // The specification requires a two-letter code that no other client uses.
    module.provide_service(ClientVersion(json!([{
        "code": "BR",
        "name": "BlockRaFT",
        "version": concat!("v", env!("CARGO_PKG_VERSION")),
        "commit": config.git_commit,
    }])));
    register_methods(module);
}

/// Registers the Engine API's methods without the node services that they use.
pub(crate) fn register_methods(module: &mut MethodRegistry) {
    module.add(
        RpcMethodThreadPolicy::Inline,
        "engine_exchangeCapabilities",
        ENGINE_READ,
        |_, _: (Vec<String>,)| Ok(ENGINE_CAPABILITIES),
    );
    module.add_with_service(
        RpcMethodThreadPolicy::Inline,
        "engine_getClientVersionV1",
        ENGINE_READ,
        |version: &ClientVersion, _, _: (IgnoredParam,)| Ok(version.0.clone()),
    );
    register_engine_task_methods(module);
    module.add(
        RpcMethodThreadPolicy::Read,
        "engine_getBlobsV1",
        ENGINE_READ,
        |api, (hashes,): (Vec<B256>,)| blobs::get_blobs_v1(api, &hashes),
    );
    module.add(
        RpcMethodThreadPolicy::Read,
        "engine_getBlobsV2",
        ENGINE_READ,
        |api, (hashes,): (Vec<B256>,)| blobs::get_blobs_v2(api, &hashes),
    );
    module.add(
        RpcMethodThreadPolicy::Read,
        "engine_getBlobsV3",
        ENGINE_READ,
        |api, (hashes,): (Vec<B256>,)| blobs::get_blobs_v3(api, &hashes),
    );
    module.add(
        RpcMethodThreadPolicy::Read,
        "engine_getBlobsV4",
        ENGINE_READ,
        |api, (hashes, cells): (Vec<B256>, B128)| {
            blobs::get_blobs_v4(api, &hashes, BlobCellMask::new(cells))
        },
    );
    let names = ["engine_getPayloadBodiesByHashV1", "engine_getPayloadBodiesByRangeV1"];
    register_body_methods(module, names, payload_bodies::payload_body_v1);
    let names = ["engine_getPayloadBodiesByHashV2", "engine_getPayloadBodiesByRangeV2"];
    register_body_methods(module, names, payload_bodies::payload_body_v2);
}

/// Registers the Engine API methods that the node's engine task executes.
fn register_engine_task_methods(module: &mut MethodRegistry) {
    reth_extensions::register(module);
    for (version, name) in method_versions("engine_newPayloadV") {
        module.add_async_with_service(name, ENGINE_COMMAND, move |api, engine, params| {
            new_payload(api, engine, version, params)
        });
    }
    for (version, name) in method_versions("engine_forkchoiceUpdatedV") {
        let update = move |api, engine: EngineTaskHandle, params| {
            forkchoice_updated(api, engine, version, params)
        };
        if version < 4 {
            module.add_async_with_service(name, ENGINE_COMMAND, update);
        } else {
            // This node stores no blob columns, so the consensus client's custody columns are
            // ignored.
            module.add_async_with_service(
                name,
                ENGINE_COMMAND,
                move |api, engine, (state, attributes, _): (_, _, Option<B128>)| {
                    update(api, engine, (state, attributes))
                },
            );
        }
    }
    for (version, name) in method_versions("engine_getPayloadV") {
        module.add_async_with_service(name, ENGINE_READ, move |api, engine, params| {
            get_payload(api, engine, version, params)
        });
    }
}

/// Adds the by-hash and by-range methods of one version of payload bodies.
fn register_body_methods<T: Serialize + 'static>(
    module: &mut MethodRegistry,
    [by_hash, by_range]: [&'static str; 2],
    to_body: fn(&RpcApi, &SealedBlock) -> RpcResult<T>,
) {
    module.add(
        RpcMethodThreadPolicy::Read,
        by_hash,
        ENGINE_READ,
        move |api, (hashes,): (Vec<B256>,)| payload_bodies::bodies_by_hash(api, &hashes, to_body),
    );
    module.add(
        RpcMethodThreadPolicy::Read,
        by_range,
        ENGINE_READ,
        move |api, (start, count): (Quantity, Quantity)| {
            payload_bodies::bodies_by_range(api, start.0, count.0, to_body)
        },
    );
}

/// Returns the versions of a method, counted from 1, with their names.
fn method_versions(prefix: &'static str) -> impl Iterator<Item = (u8, &'static str)> {
    (1..).zip(ENGINE_CAPABILITIES.into_iter().filter(move |name| name.starts_with(prefix)))
}

async fn new_payload(
    api: Arc<RpcApi>,
    engine: EngineTaskHandle,
    version: u8,
    params: DeferredParams<NewPayloadParams>,
) -> RpcResult<PayloadStatus> {
    let reader = api.clone();
    // Decoding and hashing megabytes of transactions must not block the async threads.
    let decoded = api.workers.run_read(move || {
        let (payload, versioned_hashes, beacon_root, requests) = params.parse()?;
        let extra_params = NewPayloadExtraParams { versioned_hashes, beacon_root, requests };
        let hardfork = EngineHardfork::active_at(&reader.chain_spec(), payload.timestamp);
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
        .request(|responder| EngineApiCall::NewPayload { hash, block, access_list, responder })
        .await
}

/// Serves `engine_forkchoiceUpdated`. The head is updated even if the payload attributes are
/// invalid.
async fn forkchoice_updated(
    api: Arc<RpcApi>,
    engine: EngineTaskHandle,
    version: u8,
    (state, attributes): (ForkchoiceState, Option<PayloadAttributes>),
) -> RpcResult<ForkchoiceUpdated> {
    let spec = api.chain_spec();
    let attributes_check = attributes.as_ref().map_or(Ok(()), |attributes| {
        check_payload_attributes(
            version,
            EngineHardfork::active_at(&spec, attributes.timestamp),
            attributes,
        )
    });
    let payload_request = attributes.filter(|_| attributes_check.is_ok()).map(|attributes| {
        Box::new(PayloadBuildAttributes {
            timestamp: attributes.timestamp,
            prev_randao: attributes.prev_randao,
            fee_recipient: attributes.suggested_fee_recipient,
            withdrawals: attributes.withdrawals,
            parent_beacon_block_root: attributes.parent_beacon_block_root,
            slot_number: attributes.slot_number,
            target_gas_limit: attributes.target_gas_limit,
        })
    });
    let updated = engine
        .request(|responder| EngineApiCall::ForkchoiceUpdated { state, payload_request, responder })
        .await?;
    if updated.is_valid() {
        attributes_check?;
    }
    Ok(updated)
}

async fn get_payload(
    api: Arc<RpcApi>,
    engine: EngineTaskHandle,
    version: u8,
    (id,): (PayloadId,),
) -> RpcResult<Box<RawValue>> {
    let built = engine.request(|responder| EngineApiCall::GetPayload { id, responder }).await?;
    let hardfork = EngineHardfork::active_at(&api.chain_spec(), built.block.header.timestamp);
    check_get_payload(version, hardfork)?;
    encode_payload(&built, version, hardfork).map_err(RpcError::internal)
}
