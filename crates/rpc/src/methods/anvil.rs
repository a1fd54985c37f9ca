//! anvil's dialect: the methods and responses in which anvil differs from geth.
//!
//! [`over`] lays them over the ordinary methods. The differences that remain are listed in `docs/use/anvil-differences.md`.

mod blobs;
mod bundle;
mod errors;
mod estimate;
mod inspect;
mod requests;
mod responses;
mod wall_time;
mod wallet;

pub(crate) use blobs::Blobs;
pub(crate) use requests::normalize;
pub(crate) use wall_time::WallTime;
pub(crate) use wallet::{complete, refuse_known};

use crate::{
    context::{api::Api, workers::CancelToken},
    error::{RpcError, RpcResult},
    methods::{
        development::{IntervalSeconds, mine_at_intervals, reset},
        eth::logs::LogFilter,
        module::{Module, Run},
    },
};
use alloy_consensus::Transaction as _;
use alloy_primitives::{B256, U256};
use alloy_rpc_types_eth::{FilterBlockOption, Log};
use blockraft_api::Quantity;
use blockraft_primitives::{
    AnvilOptions, Control, DevelopmentCommand as Command, limits::DEVELOPMENT_MESSAGE_BYTES_MAX,
};
use serde_json::Value;
use std::sync::Arc;

/// More logs than fit into a response: none is shorter than 400 bytes.
const LOG_COUNT_MAX: usize = DEVELOPMENT_MESSAGE_BYTES_MAX as usize / 400;
/// The lowest tip that is suggested, and that of a request without one: 1 gwei.
const TIP_DEFAULT: u128 = 1_000_000_000;

/// Returns the methods of `base` in anvil's dialect.
pub(crate) fn over(
    base: &Module,
    options: AnvilOptions,
    (blobs, wall_time): &(Arc<Blobs>, Arc<WallTime>),
) -> Module {
    let mut own = Module::new(base.api.clone());
    own.add_public(|module| {
        blobs::register(module, blobs);
        bundle::register(module);
        inspect::register(module);
        wall_time::register(module, wall_time);
        wallet::register_public(module);
        register_reads(module, options);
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

fn register_reads(module: &mut Module, options: AnvilOptions) {
    module.add(Run::ShortRead, "eth_gasPrice", move |api, ()| {
        gas_price(api, options).map(U256::from)
    });
    module.add(Run::ShortRead, "eth_maxPriorityFeePerGas", |api, ()| tip(api).map(U256::from));
    module.add_cancellable(Run::Call, "eth_estimateGas", estimate::estimate_gas);
    module.add_cancellable(Run::Scan, "eth_getLogs", |api, (filter,): (LogFilter,), cancel| {
        logs(api, &filter, cancel)
    });
    module.add(Run::Inline, "eth_networkId", |api, ()| Ok(api.spec().chain_id.to_string()));
    module.add(Run::Inline, "eth_hashrate", |_, ()| Ok(U256::ZERO));
    module.add(Run::Inline, "eth_protocolVersion", |_, ()| Ok(1));
}

/// The test methods that anvil reads in another way than Hardhat, and those that only this dialect allows.
fn register_test_methods(module: &mut Module) {
    module.add_async("hardhat_mine", mine_at_intervals);
    module.add_async("evm_setIntervalMining", |api, (interval,): (IntervalSeconds,)| async move {
        api.mine_by_the_clock(interval.as_ms()).await
    });
    module.add_async("hardhat_reset", |api, (options,): (Value,)| {
        reset(api, options, Command::ResetChain)
    });
    module.add_async("hardhat_dropTransaction", |api, (hash,): (B256,)| async move {
        Ok(api.drop_pooled(Command::DropTransaction(hash)).await?.pop())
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
pub(crate) fn gas_price(api: &Api, options: AnvilOptions) -> RpcResult<u128> {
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

/// Returns the logs that match. The range may end beyond the head and have any length.
pub(crate) fn logs(api: &Api, filter: &LogFilter, cancel: &CancelToken) -> RpcResult<Vec<Log>> {
    let FilterBlockOption::Range { from_block, to_block } = filter.blocks() else {
        return api.logs(filter, cancel);
    };
    let head = api.store.head_number();
    let mut from = from_block.map_or(head, |tag| api.number(tag, head));
    let to = to_block.map_or(head, |tag| api.number(tag, head)).min(head);
    if from > head {
        return Err(RpcError::block_out_of_range(head, from));
    }
    let mut logs = Vec::new();
    while from <= to {
        let (part, last) = api.logs_that_fit(filter, from..=to, cancel)?;
        logs.extend(part);
        // A larger response cannot be sent.
        if logs.len() > LOG_COUNT_MAX {
            return Err(RpcError::response_too_large(DEVELOPMENT_MESSAGE_BYTES_MAX as usize));
        }
        from = last + 1;
    }
    Ok(logs)
}
