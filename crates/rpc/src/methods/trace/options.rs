//! The options of `debug_trace…`. alloy's decoders would buffer them twice, with all overrides.

use crate::{
    error::{RpcError, RpcResult},
    methods::{
        eth::state_overrides::StateOverrides,
        params::{FreeFormParam, RpcParam},
    },
};
use alloy_rpc_types_eth::BlockOverrides;
use alloy_rpc_types_trace::geth::{
    GethDebugTracerType, GethDebugTracingOptions, GethDefaultTracingOptions,
};
use alloy_serde::quantity;
use serde::Deserialize;
use serde_json::value::RawValue;

/// An optional parameter that selects and configures a tracer.
pub(super) struct TracerOptions(pub(super) GethDebugTracingOptions);

/// An optional parameter with the options of a tracer, and the state and block overrides of a
/// traced call.
pub(super) struct TracedCallOptions {
    pub(super) tracer: GethDebugTracingOptions,
    pub(super) environment: CallEnvironment,
}

/// The overrides of a traced call, and its position in its block.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CallEnvironment {
    pub(super) state_overrides: Option<StateOverrides>,
    pub(super) block_overrides: Option<BlockOverrides>,
    #[serde(default, with = "quantity::opt")]
    pub(super) tx_index: Option<u64>,
}

impl RpcParam for TracerOptions {
    fn decode(index: usize, json: &str) -> RpcResult<Self> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct TracerSelectionFields {
            tracer: Option<GethDebugTracerType>,
            tracer_config: Option<Box<RawValue>>,
            timeout: Option<String>,
        }
        if json == "null" {
            return Ok(Self(GethDebugTracingOptions::default()));
        }
        if !json.starts_with('{') {
            return Err(RpcError::invalid_argument(index, "expected an object of tracer options"));
        }
        let config: GethDefaultTracingOptions = RpcParam::decode(index, json)?;
        let TracerSelectionFields { tracer, tracer_config, timeout } =
            RpcParam::decode(index, json)?;
        let FreeFormParam(tracer_config) =
            RpcParam::decode(index, tracer_config.as_deref().map_or("null", RawValue::get))?;
        Ok(Self(GethDebugTracingOptions { config, tracer, tracer_config, timeout }))
    }
}

impl RpcParam for TracedCallOptions {
    fn decode(index: usize, json: &str) -> RpcResult<Self> {
        let TracerOptions(tracer) = RpcParam::decode(index, json)?;
        let environment = Option::<CallEnvironment>::decode(index, json)?.unwrap_or_default();
        Ok(Self { tracer, environment })
    }
}
