//! `eth_config`: the current, next and last scheduled hardfork (EIP-7910).

use crate::{
    context::RpcApi,
    methods::{
        method_metadata::LOCAL_READ,
        registry::{MethodRegistry, RpcMethodThreadPolicy},
    },
};
use alloy_consensus::Header;
use alloy_eips::{eip2124::ForkHash, eip7910::SystemContract};
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::{Address, Bytes, U64};
use blockraft_execution::evm_env;
use blockraft_primitives::{ChainSpec, Hardfork};
use revm::precompile::{PrecompileSpecId, Precompiles};
use serde::Serialize;
use std::collections::BTreeMap;

/// The result of `eth_config` (EIP-7910): the current, next and last hardfork configurations.
#[derive(Debug, Serialize)]
struct EthConfigResponse {
    /// The active hardfork, or `None` if no timestamp-based hardfork has activated.
    current: Option<HardforkConfig>,
    next: Option<HardforkConfig>,
    /// The last scheduled hardfork. Present only if there is a next one.
    last: Option<HardforkConfig>,
}

/// The chain parameters that apply from a hardfork's activation time.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct HardforkConfig {
    activation_time: u64,
    blob_schedule: Option<HardforkBlobParams>,
    chain_id: U64,
    fork_id: Bytes,
    precompiles: BTreeMap<String, Address>,
    system_contracts: BTreeMap<String, Address>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct HardforkBlobParams {
    target: u64,
    max: u64,
    base_fee_update_fraction: u64,
}

pub(crate) fn register(module: &mut MethodRegistry) {
    module.add(RpcMethodThreadPolicy::Inline, "eth_config", LOCAL_READ, |api, ()| {
        Ok(eth_config(api))
    });
}

fn eth_config(api: &RpcApi) -> EthConfigResponse {
    let spec = api.chain_spec();
    let now = api.store.head().timestamp;
    let times = hardfork_timestamps(&spec);
    let config_at = |time: Option<&u64>| time.map(|time| hardfork_config_at(api, *time));
    let next = times.iter().find(|time| **time > now);
    EthConfigResponse {
        current: config_at(times.iter().rfind(|time| **time <= now)),
        last: config_at(times.last().filter(|_| next.is_some())),
        next: config_at(next),
    }
}

/// Returns the distinct activation timestamps of the hardforks, in ascending order.
fn hardfork_timestamps(spec: &ChainSpec) -> Vec<u64> {
    let time = |hardfork| spec.hardfork_condition(hardfork).as_timestamp();
    let mut times: Vec<u64> = Hardfork::all().filter_map(time).collect();
    times.sort_unstable();
    times.dedup();
    times
}

fn hardfork_config_at(api: &RpcApi, time: u64) -> HardforkConfig {
    let spec = api.chain_spec();
    let genesis = api.store.genesis();
    let is_active_at_genesis = time <= genesis.header.timestamp;
    let blobs = spec.blob_params(time).map(|params| HardforkBlobParams {
        target: params.target_blob_count,
        max: params.max_blob_count,
        base_fee_update_fraction: params.update_fraction.try_into().unwrap_or(u64::MAX),
    });
    let header = Header { number: api.store.head_number(), timestamp: time, ..Header::default() };
    let spec_id = evm_env(&spec, &header).cfg_env.spec;
    let precompiles = Precompiles::new(PrecompileSpecId::from_spec_id(spec_id));
    let precompiles = precompiles.inner().iter();
    HardforkConfig {
        activation_time: if is_active_at_genesis { 0 } else { time },
        blob_schedule: blobs,
        chain_id: U64::from(spec.chain_id),
        fork_id: fork_hash_at(api, time),
        precompiles: precompiles
            .map(|(address, precompile)| (precompile.id().name().to_owned(), *address))
            .collect(),
        system_contracts: system_contracts(&spec, time),
    }
}

// A new hardfork may add system contracts.
const _: () = Hardfork::Amsterdam.assert_is_newest_supported();

fn system_contracts(spec: &ChainSpec, time: u64) -> BTreeMap<String, Address> {
    let mut contracts = Vec::new();
    if spec.is_cancun_active_at_timestamp(time) {
        contracts.extend(SystemContract::cancun());
    }
    if spec.is_prague_active_at_timestamp(time) {
        contracts.extend(SystemContract::prague(spec.config().deposit_contract_address));
    }
    if spec.is_amsterdam_active_at_timestamp(time) {
        contracts.extend(SystemContract::amsterdam());
    }
    contracts.into_iter().map(|(contract, address)| (contract.to_string(), address)).collect()
}

/// Returns the fork hash of EIP-6122: a checksum of the genesis hash and of every distinct hardfork
/// activation up to `time`.
fn fork_hash_at(api: &RpcApi, time: u64) -> Bytes {
    let genesis = api.store.genesis();
    let spec = api.chain_spec();
    let keys = Hardfork::all()
        .filter(|hardfork| !hardfork.activates_by_timestamp())
        .flat_map(Hardfork::activation_keys);
    let mut blocks: Vec<u64> =
        keys.filter_map(|key| key.value(spec.config())).filter(|block| *block > 0).collect();
    blocks.sort_unstable();
    blocks.dedup();
    let is_included = |timestamp: &u64| *timestamp > genesis.header.timestamp && *timestamp <= time;
    let mut hash = ForkHash::from(genesis.hash());
    for activation in
        blocks.into_iter().chain(hardfork_timestamps(&spec).into_iter().filter(is_included))
    {
        hash += activation;
    }
    Bytes::copy_from_slice(&hash.0)
}
