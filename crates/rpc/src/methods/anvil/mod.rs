//! anvil's dialect: the methods and responses in which anvil differs from geth.
//!
//! [`install`] replaces methods and rewrites their responses, and [`rules()`] adjusts the methods that stay. The differences
//! that remain are listed in `docs/use/anvil-differences.md`.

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
        development::{IntervalSeconds, mine_at_intervals, node_info, reset, set_rpc_url},
        eth::logs::LogFilter,
        module::{Module, Run},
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

/// The lowest tip that is suggested, and that of a request without one: 1 gwei.
const TIP_DEFAULT: u128 = 1_000_000_000;

/// The records that anvil's methods read, each of which needs a task to keep it current.
pub(crate) type Recorders = (Arc<Blobs>, Arc<WallTime>);

/// Converts the methods to anvil's dialect, if the chain uses it.
pub(crate) fn install(module: &mut Module) -> Option<Recorders> {
    options(&module.api.store)?;
    let recorders = (Arc::new(Blobs::new(&module.api)), Arc::default());
    *module = over(module, &recorders);
    Some(recorders)
}

/// Returns the methods of `base` in anvil's dialect.
fn over(base: &Module, (blobs, wall_time): &Recorders) -> Module {
    let mut own = Module::new(base.api.clone());
    own.add_public(|module| {
        blobs::register(module, blobs);
        bundle::register(module);
        inspect::register(module);
        wall_time::register(module, wall_time);
        wallet::register_public(module);
        register_reads(module);
        let access_list = base.methods.method("eth_getBlockAccessList").expect("a standard method");
        let names = ["eth_getBlockAccessListByBlockHash", "eth_getBlockAccessListByBlockNumber"];
        module.insert(&names, access_list);
        module.reads.extend(names);
    });
    wallet::register(&mut own);
    register_test_methods(&mut own);
    let mut all = Module::new(base.api.clone());
    // A method that replaces a public one is public.
    all.public = &base.public | &own.public;
    for module in [&own, base] {
        for name in module.methods.method_names() {
            if let (None, Some(method)) = (all.methods.method(name), module.methods.method(name)) {
                all.insert(&[name], &responses::translated(&base.api, name, method));
                all.reads.extend(module.reads.get(name));
            }
        }
    }
    all
}

fn register_reads(module: &mut Module) {
    module.add(Run::ShortRead, "eth_gasPrice", |api, ()| gas_price(api).map(U256::from));
    module.add(Run::Read, "anvil_nodeInfo", |api, ()| node_info(api, gas_price(api)?));
    module.add(Run::ShortRead, "eth_maxPriorityFeePerGas", |api, ()| tip(api).map(U256::from));
    module.add_cancellable(Run::Call, "eth_estimateGas", estimate::estimate_gas);
    module.add_cancellable(Run::Scan, "eth_getLogs", |api, (filter,): (LogFilter,), cancel| {
        // The number of addresses and topics is not limited.
        api.logs(&filter, cancel)
    });
    module.add(Run::Inline, "eth_networkId", |api, ()| Ok(api.spec().chain_id.to_string()));
    module.add(Run::Inline, "eth_hashrate", |_, ()| Ok(U256::ZERO));
    module.add(Run::Inline, "eth_protocolVersion", |_, ()| Ok(1));
}

/// The test methods that anvil reads in another way than Hardhat, and those that only this dialect allows.
fn register_test_methods(module: &mut Module) {
    module.add_async("hardhat_mine", mine_at_intervals);
    module.add_async("evm_setIntervalMining", |api, (IntervalSeconds(ms),)| async move {
        api.mine_by_the_clock(ms).await
    });
    module.add_async("hardhat_reset", |api, (options,): (Value,)| {
        reset(api, options, Command::ResetChain)
    });
    module.add_async("hardhat_dropTransaction", |api, (hash,): (B256,)| async move {
        Ok(api.drop_pooled(Command::DropTransaction(hash)).await?.pop())
    });
    let names = ["anvil_setRpcUrl", "hardhat_setRpcUrl"];
    module.add_async(names, |api, url: (String,)| async move {
        // Without a fork the URL is ignored.
        if api.fork().is_none() { Ok(()) } else { set_rpc_url(api, url).await }
    });
    let names = ["anvil_setChainId", "hardhat_setChainId"];
    module.add_async(names, |api, (Quantity(id),): (Quantity,)| async move {
        api.develop(Command::SetChainId(id)).await.map(drop)
    });
    let names = ["anvil_setMinGasPrice", "hardhat_setMinGasPrice"];
    module.add_async(names, |api, (Quantity(price),): (Quantity,)| async move {
        if api.next_base_fee().is_some() {
            let text = "anvil_setMinGasPrice is not supported when EIP-1559 is active";
            return Err(RpcError::invalid_params(text));
        }
        api.set(Control::GasPrice(price)).await
    });
    module.add(
        Run::Inline,
        "anvil_impersonateSignature",
        |_, _: (Value, Value)| -> RpcResult<()> {
            Err(RpcError::invalid_params(
                "signatures cannot be impersonated: use anvil_impersonateAccount",
            ))
        },
    );
}

/// Returns the suggested price of gas.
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
