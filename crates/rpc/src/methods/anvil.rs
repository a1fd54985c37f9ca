//! anvil's dialect: the methods and responses in which anvil differs from geth.
//!
//! [`install`] replaces methods and rewrites their responses, and [`rpc_rules_for_chain()`] adjusts
//! the other methods. The differences that remain are listed in `docs/use/anvil-differences.md`.

mod blobs;
mod block_wall_time;
mod call_bundle;
mod debug_methods;
mod dialect_selection;
mod errors;
mod gas_estimation;
mod param_rewrites;
mod response_rewrites;
mod wallet;

pub(crate) use blobs::RecentBlobCache;
pub(crate) use dialect_selection::rpc_rules_for_chain;

use crate::{
    context::shared_state::RpcApi,
    error::{RpcError, RpcResult},
    methods::{
        development::{
            AnvilMiningInterval, mine_at_intervals, node_info, reset_chain, set_rpc_url,
        },
        eth::logs::{LogFilter, is_log_search_within},
        method_metadata::{LOCAL_READ, TEST_COMMAND},
        params::{FreeFormParam, IgnoredParam},
        registry::{
            MethodRegistry, RpcMethodDeclarationSource::Replacement, RpcMethodThreadPolicy,
        },
    },
};
use alloy_consensus::Transaction as _;
use alloy_primitives::{B256, U256};
use block_wall_time::HeadWallTimeRecorder;
use blockraft_api::Quantity;
use blockraft_primitives::{DevelopmentCommand as Command, DevelopmentControlChange};
use dialect_selection::anvil_options;
use serde_json::Value;
use std::sync::Arc;

/// The lowest suggested tip, and the default for a request without one: 1 gwei.
const DEFAULT_TIP_WEI: u128 = 1_000_000_000;

/// The caches of recent blobs and of block arrival times that anvil's methods read. Each needs a
/// background task to stay current.
pub(crate) type AnvilBackgroundRecorders = (Arc<RecentBlobCache>, Arc<HeadWallTimeRecorder>);

/// Makes the registered RPC methods behave like anvil's, if the chain is configured for that.
pub(crate) fn install(module: &mut MethodRegistry) -> Option<AnvilBackgroundRecorders> {
    let api = module.api().clone();
    anvil_options(&api.store)?;
    let blobs = Arc::new(RecentBlobCache::new(&api));
    let wall_time = Arc::new(HeadWallTimeRecorder::default());
    module.provide_service(blobs.clone());
    module.provide_service(wall_time.clone());
    register_public_methods(module);
    if api.has_test_methods() {
        register_test_methods(module);
    }
    module.wrap_callbacks(response_rewrites::with_anvil_responses);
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
        suggested_gas_price(api).map(U256::from)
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

/// Registers the test methods that anvil interprets differently from Hardhat, and those that only
/// anvil-compatible nodes serve.
pub(super) fn register_test_methods(module: &mut MethodRegistry) {
    wallet::register(module);
    module.add(RpcMethodThreadPolicy::Read, "anvil_nodeInfo", Replacement, |api, ()| {
        node_info(api, suggested_gas_price(api)?)
    });
    module.add_async("hardhat_mine", Replacement, mine_at_intervals);
    module.add_async(
        "evm_setIntervalMining",
        Replacement,
        |api, (AnvilMiningInterval(ms),)| async move { api.set_interval_mining(ms).await },
    );
    module.add_async(
        "hardhat_reset",
        Replacement,
        |api, (FreeFormParam(options),): (FreeFormParam<Value>,)| {
            reset_chain(api, options, Command::ResetChain)
        },
    );
    module.add_async("hardhat_dropTransaction", Replacement, |api, (hash,): (B256,)| async move {
        Ok(api.drop_pooled_transactions(Command::DropTransaction(hash)).await?.pop())
    });
    let names = ["anvil_setRpcUrl", "hardhat_setRpcUrl"];
    module.add_async(names, Replacement, |api, url: (String,)| async move {
        // Without a fork the URL is ignored.
        if api.fork_backend().is_none() { Ok(()) } else { set_rpc_url(api, url).await }
    });
    let names = ["anvil_setChainId", "hardhat_setChainId"];
    module.add_async(names, Replacement, |api, (Quantity(id),): (Quantity,)| async move {
        api.execute_dev_command(Command::SetChainId(id)).await.map(drop)
    });
    let names = ["anvil_setMinGasPrice", "hardhat_setMinGasPrice"];
    module.add_async(names, Replacement, |api, (Quantity(price),): (Quantity,)| async move {
        if api.next_base_fee().is_some() {
            let text = "anvil_setMinGasPrice is not supported when EIP-1559 is active";
            return Err(RpcError::invalid_params(text));
        }
        api.set_dev_control(DevelopmentControlChange::GasPrice(price)).await
    });
    module.add(
        RpcMethodThreadPolicy::Inline,
        "anvil_impersonateSignature",
        TEST_COMMAND,
        |_, _: (IgnoredParam, IgnoredParam)| -> RpcResult<()> {
            Err(RpcError::invalid_params(
                "signature impersonation is not supported: use anvil_impersonateAccount",
            ))
        },
    );
}

/// Returns the suggested gas price.
fn suggested_gas_price(api: &RpcApi) -> RpcResult<u128> {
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
