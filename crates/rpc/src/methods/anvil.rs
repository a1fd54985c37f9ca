//! anvil's dialect: the methods and responses in which anvil differs from geth.
//!
//! [`install`] replaces methods and rewrites their responses, and [`rpc_rules_for_chain()`] adjusts
//! the other methods. The differences that remain are listed in `docs/use/test-methods.md`.

mod blobs;
mod block_wall_time;
mod call_bundle;
mod debug_methods;
mod dialect_selection;
mod error_rewrites;
mod errors;
mod gas_estimation;
mod param_rewrites;
mod wallet;

pub(crate) use blobs::RecentBlobCache;
pub(crate) use dialect_selection::rpc_rules_for_chain;

use crate::{
    TestMethodProvider,
    context::RpcApi,
    error::RpcResult,
    methods::{
        eth::logs::{LogFilter, is_log_search_within},
        method_metadata::LOCAL_READ,
        registry::{
            MethodRegistry, RpcMethodDeclarationSource::Replacement, RpcMethodThreadPolicy,
        },
    },
};
use alloy_consensus::Transaction as _;
use alloy_primitives::U256;
use block_wall_time::HeadWallTimeRecorder;
use dialect_selection::anvil_options;
use std::sync::Arc;

/// The lowest suggested tip, and the default for a request without one: 1 gwei.
const DEFAULT_TIP_WEI: u128 = 1_000_000_000;

/// The caches of recent blobs and of block arrival times that anvil's methods read. Each needs a
/// background task to stay current.
pub(crate) type AnvilBackgroundRecorders = (Arc<RecentBlobCache>, Arc<HeadWallTimeRecorder>);

/// Makes the registered RPC methods behave like anvil's, if the chain is configured for that.
pub(crate) fn install(
    module: &mut MethodRegistry,
    provider: TestMethodProvider,
) -> Option<AnvilBackgroundRecorders> {
    let api = module.api().clone();
    anvil_options(&api.store)?;
    let blobs = Arc::new(RecentBlobCache::new(&api));
    let wall_time = Arc::new(HeadWallTimeRecorder::default());
    module.provide_service(blobs.clone());
    module.provide_service(wall_time.clone());
    register_public_methods(module);
    if api.has_test_methods() {
        register_test_methods(module, provider);
    }
    module.wrap_callbacks(error_rewrites::with_anvil_errors);
    Some((blobs, wall_time))
}

/// Adds and replaces the methods that every anvil-compatible node serves.
pub(super) fn register_public_methods(module: &mut MethodRegistry) {
    blobs::register(module);
    call_bundle::register(module);
    debug_methods::register(module);
    block_wall_time::register(module);
    wallet::register_public_methods(module);
    module.add(RpcMethodThreadPolicy::ShortRead, "eth_gasPrice", Replacement, |api, ()| {
        anvil_gas_price(api).map(U256::from)
    });
    module.add(
        RpcMethodThreadPolicy::ShortRead,
        "eth_maxPriorityFeePerGas",
        Replacement,
        |api, ()| suggested_tip(api).map(U256::from),
    );
    module.add_cancellable(
        super::eth::call::EVM_CALL_OR_TRANSFER,
        "eth_estimateGas",
        Replacement,
        gas_estimation::serve_estimate,
    );
    module.add_cancellable(
        RpcMethodThreadPolicy::Search(is_log_search_within),
        "eth_getLogs",
        Replacement,
        |api, (filter,): (LogFilter,), cancel| {
            // The number of addresses and topics is not limited.
            api.get_logs(&filter, cancel)
        },
    );
    module.add(RpcMethodThreadPolicy::Inline, "eth_networkId", LOCAL_READ, |api, ()| {
        Ok(api.chain_spec().chain_id.to_string())
    });
    module.add(RpcMethodThreadPolicy::Inline, "eth_hashrate", LOCAL_READ, |_, ()| Ok(U256::ZERO));
    module.add(RpcMethodThreadPolicy::Inline, "eth_protocolVersion", Replacement, |_, ()| Ok(1));
}

/// Adds and replaces the methods that an anvil-compatible node serves if it has test methods.
pub(super) fn register_test_methods(module: &mut MethodRegistry, provider: TestMethodProvider) {
    wallet::register(module);
    (provider.register_anvil_overrides)(module);
}

/// Returns the gas price that anvil would suggest.
pub fn anvil_gas_price(api: &RpcApi) -> RpcResult<u128> {
    let options = anvil_options(&api.store).unwrap_or_default();
    Ok(match api.next_base_fee() {
        Some(base_fee) if options.price_has_tip => {
            u128::from(base_fee).saturating_add(suggested_tip(api)?)
        }
        Some(base_fee) => base_fee.into(),
        None => {
            api.store.development_state().controls.gas_price.unwrap_or(options.gas_price).into()
        }
    })
}

/// Returns the suggested tip: the lowest of the last block, and at least 1 gwei.
fn suggested_tip(api: &RpcApi) -> RpcResult<u128> {
    let options = api.next_block_options();
    if options.gasless {
        return Ok(0);
    }
    let lowest = api.store.block(api.store.head_number())?.and_then(|block| {
        let base_fee = block.header.base_fee_per_gas.unwrap_or(0);
        block.transactions.iter().filter_map(|tx| tx.effective_tip_per_gas(base_fee)).min()
    });
    Ok(lowest.unwrap_or(0).max(DEFAULT_TIP_WEI).max(options.min_priority_fee.into()))
}
