//! The paths of the Beacon API that anvil serves, from which rollups fetch blobs. A block's number
//! stands for its slot.

use crate::{context::RpcApi, methods::anvil::RecentBlobCache};
use alloy_consensus::Transaction as _;
use alloy_eips::BlockId;
use alloy_primitives::{B256, Bytes};
use blockraft_rpc_transport::http_response::{HttpResponse, new_http_response};
use http::{HeaderMap, StatusCode, Uri, header::ACCEPT};
use serde_json::json;

/// The common prefix of all Beacon API paths.
pub(crate) const BEACON_PATH_PREFIX: &str = "/eth/v1/beacon/";
const JSON_MEDIA_TYPE: &str = "application/json";
const SSZ_MEDIA_TYPE: &str = "application/octet-stream";

/// An error in the Beacon API's form.
pub(crate) struct BeaconApiError(pub(crate) StatusCode, pub(crate) String);

impl From<BeaconApiError> for HttpResponse {
    fn from(BeaconApiError(status, message): BeaconApiError) -> Self {
        new_http_response(
            status,
            JSON_MEDIA_TYPE,
            json!({ "code": status.as_u16(), "message": message }).to_string(),
        )
    }
}

/// Returns the content type and the body of the response to a `GET`. Blocking.
pub(crate) fn respond_to_beacon_request(
    api: &RpcApi,
    blobs: &RecentBlobCache,
    uri: &Uri,
    headers: &HeaderMap,
) -> Result<(&'static str, Vec<u8>), BeaconApiError> {
    let path = uri.path().strip_prefix(BEACON_PATH_PREFIX).unwrap_or_default();
    let body = match path.split_once('/').unwrap_or((path, "")) {
        ("genesis", "") => json!({ "data": {
            "genesis_time": api.store.genesis().header.timestamp.to_string(),
            "genesis_validators_root": B256::ZERO,
            "genesis_fork_version": "0x00000000",
        } }),
        ("blobs", id) => {
            let data =
                blobs_of_block(api, blobs, parse_block_id(id)?, &parse_versioned_hashes(uri)?)?;
            if prefers_ssz(headers) {
                return Ok((SSZ_MEDIA_TYPE, data.concat()));
            }
            json!({ "execution_optimistic": false, "finalized": false, "data": data })
        }
        ("blob_sidecars", _) => {
            let text =
                "This endpoint is deprecated. Use `GET /eth/v1/beacon/blobs/{block_id}` instead.";
            return Err(BeaconApiError(StatusCode::GONE, text.to_owned()));
        }
        _ => return Err(BeaconApiError(StatusCode::NOT_FOUND, "Path not found".to_owned())),
    };
    Ok((JSON_MEDIA_TYPE, body.to_string().into_bytes()))
}

/// Returns a block's blobs in order: those with the wanted hashes, or all.
fn blobs_of_block(
    api: &RpcApi,
    blobs: &RecentBlobCache,
    id: BlockId,
    wanted: &[B256],
) -> Result<Vec<Bytes>, BeaconApiError> {
    let block = api
        .block(id)
        .map_err(|error| BeaconApiError(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
    let block =
        block.ok_or_else(|| BeaconApiError(StatusCode::NOT_FOUND, "Block not found".to_owned()))?;
    let is_wanted = |hash: &B256| wanted.is_empty() || wanted.contains(hash);
    let mut found = Vec::new();
    for tx in &block.transactions {
        let hashes = tx.blob_versioned_hashes().unwrap_or_default();
        if hashes.iter().any(is_wanted) {
            let retained = blobs.blobs_by_tx_hash(tx.tx_hash()).ok_or_else(|| {
                let text =
                    format!("The blobs of transaction {} are no longer stored", tx.tx_hash());
                BeaconApiError(StatusCode::NOT_FOUND, text)
            })?;
            found.extend(
                hashes
                    .iter()
                    .zip(retained)
                    .filter(|(hash, _)| is_wanted(hash))
                    .map(|(_, blob)| blob),
            );
        }
    }
    Ok(found)
}

fn parse_block_id(text: &str) -> Result<BlockId, BeaconApiError> {
    let id = match text {
        "head" => Some(BlockId::latest()),
        "genesis" => Some(BlockId::earliest()),
        _ => text.parse::<u64>().map(BlockId::number).ok().or_else(|| text.parse().ok()),
    };
    id.ok_or_else(|| BeaconApiError(StatusCode::BAD_REQUEST, format!("Invalid block ID: {text}")))
}

/// Parses the `versioned_hashes` query parameter, which clients repeat or separate by commas.
fn parse_versioned_hashes(uri: &Uri) -> Result<Vec<B256>, BeaconApiError> {
    let query = uri.query().unwrap_or_default().replace("%2C", ",").replace("%2c", ",");
    let lists = query.split('&').filter_map(|pair| pair.strip_prefix("versioned_hashes="));
    let parse = |hash: &str| {
        hash.parse().map_err(|_| {
            BeaconApiError(StatusCode::BAD_REQUEST, format!("Invalid versioned hash: {hash}"))
        })
    };
    lists.flat_map(|list| list.split(',')).filter(|hash| !hash.is_empty()).map(parse).collect()
}

fn prefers_ssz(headers: &HeaderMap) -> bool {
    let accept = headers.get(ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let quality = |media_type: &str| {
        let entry = accept.split(',').find(|item| item.trim().starts_with(media_type));
        entry.map_or(0.0, |item| {
            item.split_once("q=").and_then(|(_, q)| q.trim().parse::<f32>().ok()).unwrap_or(1.0)
        })
    };
    quality(SSZ_MEDIA_TYPE) > quality(JSON_MEDIA_TYPE)
}
