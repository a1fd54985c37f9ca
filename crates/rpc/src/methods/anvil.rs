//! anvil's dialect: the methods and responses in which anvil differs from geth.
//!
//! [`install`] replaces methods and rewrites their responses, and [`rules()`] adjusts the other
//! methods. The differences that remain are listed in `docs/use/anvil-differences.md`.

mod blobs;
mod bundle;
mod errors;
mod estimate;
mod inspect;
mod requests;
mod responses;
mod rules;
mod wall_time;
mod wallet;

pub(crate) use blobs::Blobs;
pub(crate) use rules::rules;

use crate::{
    context::api::Api,
    error::{RpcError, RpcResult},
    methods::{
        declaration::{LOCAL_READ, TEST_COMMAND},
        development::{IntervalSeconds, mine_at_intervals, node_info, reset, set_rpc_url},
        eth::logs::{LogFilter, is_small_search},
        module::{Declared::Replacement, Module, Run},
        params::{FreeForm, Ignored},
    },
};
use alloy_consensus::Transaction as _;
use alloy_primitives::{B256, U256};
use blockraft_api::Quantity;
use blockraft_primitives::{Control, DevelopmentCommand as Command};
use rules::options;
use serde_json::Value;
use std::sync::Arc;
use wall_time::WallTime;

/// The lowest suggested tip, and the default for a request without one: 1 gwei.
const TIP_DEFAULT: u128 = 1_000_000_000;

/// The recorders that anvil's methods read. Each needs a background task to stay current.
pub(crate) type Recorders = (Arc<Blobs>, Arc<WallTime>);

/// Converts the methods to anvil's dialect, if the chain uses it.
pub(crate) fn install(module: &mut Module) -> Option<Recorders> {
    let api = module.api().clone();
    options(&api.store)?;
    let blobs = Arc::new(Blobs::new(&api));
    let wall_time = Arc::new(WallTime::default());
    module.provide(blobs.clone());
    module.provide(wall_time.clone());
    register_public(module);
    if api.has_test_methods() {
        register_test_methods(module);
    }
    module.wrap_all(responses::translated);
    Some((blobs, wall_time))
}

/// Adds and replaces the methods that every node of this dialect serves.
pub(super) fn register_public(module: &mut Module) {
    blobs::register(module);
    bundle::register(module);
    inspect::register(module);
    wall_time::register(module);
    wallet::register_public(module);
    module
        .add(Run::ShortRead, "eth_gasPrice", Replacement, |api, ()| gas_price(api).map(U256::from));
    module.add(Run::ShortRead, "eth_maxPriorityFeePerGas", Replacement, |api, ()| {
        tip(api).map(U256::from)
    });
    module.add_cancellable(Run::Call, "eth_estimateGas", Replacement, estimate::estimate_gas);
    module.add_cancellable(
        Run::Search(is_small_search),
        "eth_getLogs",
        Replacement,
        |api, (filter,): (LogFilter,), cancel| {
            // The number of addresses and topics is not limited.
            api.logs(&filter, cancel)
        },
    );
    module.add(Run::Inline, "eth_networkId", LOCAL_READ, |api, ()| {
        Ok(api.spec().chain_id.to_string())
    });
    module.add(Run::Inline, "eth_hashrate", LOCAL_READ, |_, ()| Ok(U256::ZERO));
    module.add(Run::Inline, "eth_protocolVersion", Replacement, |_, ()| Ok(1));
}

/// Registers the test methods that anvil interprets differently from Hardhat, and those that only
/// this dialect allows.
pub(super) fn register_test_methods(module: &mut Module) {
    wallet::register(module);
    module.add(Run::Read, "anvil_nodeInfo", Replacement, |api, ()| node_info(api, gas_price(api)?));
    module.add_async("hardhat_mine", Replacement, mine_at_intervals);
    module.add_async(
        "evm_setIntervalMining",
        Replacement,
        |api, (IntervalSeconds(ms),)| async move { api.mine_by_the_clock(ms).await },
    );
    module.add_async(
        "hardhat_reset",
        Replacement,
        |api, (FreeForm(options),): (FreeForm<Value>,)| reset(api, options, Command::ResetChain),
    );
    module.add_async("hardhat_dropTransaction", Replacement, |api, (hash,): (B256,)| async move {
        Ok(api.drop_pooled(Command::DropTransaction(hash)).await?.pop())
    });
    let names = ["anvil_setRpcUrl", "hardhat_setRpcUrl"];
    module.add_async(names, Replacement, |api, url: (String,)| async move {
        // Without a fork the URL is ignored.
        if api.fork().is_none() { Ok(()) } else { set_rpc_url(api, url).await }
    });
    let names = ["anvil_setChainId", "hardhat_setChainId"];
    module.add_async(names, Replacement, |api, (Quantity(id),): (Quantity,)| async move {
        api.develop(Command::SetChainId(id)).await.map(drop)
    });
    let names = ["anvil_setMinGasPrice", "hardhat_setMinGasPrice"];
    module.add_async(names, Replacement, |api, (Quantity(price),): (Quantity,)| async move {
        if api.next_base_fee().is_some() {
            let text = "anvil_setMinGasPrice is not supported when EIP-1559 is active";
            return Err(RpcError::invalid_params(text));
        }
        api.set(Control::GasPrice(price)).await
    });
    module.add(
        Run::Inline,
        "anvil_impersonateSignature",
        TEST_COMMAND,
        |_, _: (Ignored, Ignored)| -> RpcResult<()> {
            Err(RpcError::invalid_params(
                "signatures cannot be impersonated: use anvil_impersonateAccount",
            ))
        },
    );
}

/// Returns the suggested gas price.
fn gas_price(api: &Api) -> RpcResult<u128> {
    let options = options(&api.store).unwrap_or_default();
    Ok(match api.next_base_fee() {
        Some(base_fee) if options.price_has_tip => u128::from(base_fee).saturating_add(tip(api)?),
        Some(base_fee) => base_fee.into(),
        None => api.store.development().controls.gas_price.unwrap_or(options.gas_price).into(),
    })
}

/// Returns the suggested tip: the lowest of the last block, and at least 1 gwei.
fn tip(api: &Api) -> RpcResult<u128> {
    let options = api.next_options();
    if options.gasless {
        return Ok(0);
    }
    let lowest = api.store.block(api.store.head_number())?.and_then(|block| {
        let base_fee = block.header.base_fee_per_gas.unwrap_or(0);
        block.transactions.iter().filter_map(|tx| tx.effective_tip_per_gas(base_fee)).min()
    });
    Ok(lowest.unwrap_or(0).max(TIP_DEFAULT).max(options.min_priority_fee.into()))
}
