//! The test methods of `blockraft anvil` that differ from those of other development chains.

use super::{
    chain_commands::{
        drop_pooled_transactions, execute_dev_command, set_dev_control, set_interval_mining,
    },
    fork_reset::{reset_chain, set_rpc_url},
    node_metadata::node_info,
    test_methods::{AnvilMiningInterval, mine_at_intervals},
};
use alloy_primitives::B256;
use blockraft_api::Quantity;
use blockraft_primitives::{DevelopmentCommand as Command, DevelopmentControlChange};
use blockraft_rpc::extension::{
    FreeFormParam, IgnoredParam, MethodRegistry, RpcError, RpcMethodDeclarationSource::Replacement,
    RpcMethodThreadPolicy, RpcResult, TEST_COMMAND, anvil_gas_price,
};
use serde_json::Value;

/// Registers the test methods that anvil interprets differently from Hardhat, and those that only
/// anvil-compatible nodes serve.
pub(super) fn register(module: &mut MethodRegistry) {
    module.add(RpcMethodThreadPolicy::Read, "anvil_nodeInfo", Replacement, |api, ()| {
        node_info(api, anvil_gas_price(api)?)
    });
    module.add_async("hardhat_mine", Replacement, mine_at_intervals);
    module.add_async(
        "evm_setIntervalMining",
        Replacement,
        |api, (AnvilMiningInterval(ms),)| async move { set_interval_mining(&api, ms).await },
    );
    module.add_async(
        "hardhat_reset",
        Replacement,
        |api, (FreeFormParam(options),): (FreeFormParam<Value>,)| {
            reset_chain(api, options, Command::ResetChain)
        },
    );
    module.add_async("hardhat_dropTransaction", Replacement, |api, (hash,): (B256,)| async move {
        Ok(drop_pooled_transactions(&api, Command::DropTransaction(hash)).await?.pop())
    });
    let names = ["anvil_setRpcUrl", "hardhat_setRpcUrl"];
    module.add_async(names, Replacement, |api, url: (String,)| async move {
        // Without a fork the URL is ignored.
        if api.fork_backend().is_none() { Ok(()) } else { set_rpc_url(api, url).await }
    });
    let names = ["anvil_setChainId", "hardhat_setChainId"];
    module.add_async(names, Replacement, |api, (Quantity(id),): (Quantity,)| async move {
        execute_dev_command(&api, Command::SetChainId(id)).await.map(drop)
    });
    let names = ["anvil_setMinGasPrice", "hardhat_setMinGasPrice"];
    module.add_async(names, Replacement, |api, (Quantity(price),): (Quantity,)| async move {
        if api.next_base_fee().is_some() {
            let text = "anvil_setMinGasPrice is not supported when EIP-1559 is active";
            return Err(RpcError::invalid_params(text));
        }
        set_dev_control(&api, DevelopmentControlChange::GasPrice(price)).await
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
