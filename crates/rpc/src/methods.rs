//! The JSON-RPC methods, by namespace. The modules here import each other without cycles.

pub(crate) mod admin;
pub(crate) mod anvil;
pub(crate) mod bad_blocks;
pub(crate) mod block_building;
pub(crate) mod blockraft_namespace;
mod console_log;
pub(crate) mod dev_console_log;
pub(crate) mod development;
pub(crate) mod engine;
pub(crate) mod eth;
pub(crate) mod filters;
pub(crate) mod method_classes;
pub(crate) mod method_metadata;
pub(crate) mod net;
pub(crate) mod otterscan;
pub(crate) mod param_array_limits;
pub(crate) mod params;
pub(crate) mod permissioning;
pub(crate) mod pubsub;
pub(crate) mod registry;
pub(crate) mod trace;
pub(crate) mod transaction_args;
pub(crate) mod txpool;
pub(crate) mod wallet;
pub(crate) mod witness;

use crate::{RpcConfig, context::shared_state::RpcApi};
use filters::ReplicatedEthFilters;
use method_metadata::RpcMethodProperties;
use registry::{MethodRegistry, RpcMethodTable};
use std::sync::{Arc, LazyLock};

/// Every method that any kind of node serves.
pub(crate) static ALL_METHODS: LazyLock<RpcMethodTable> = LazyLock::new(|| {
    let mut module = MethodRegistry::default();
    register_standard_methods(&mut module);
    wallet::register(&mut module);
    block_building::register(&mut module);
    development::register(&mut module);
    anvil::register_public_methods(&mut module);
    anvil::register_test_methods(&mut module);
    permissioning::register_methods(&mut module);
    engine::register_methods(&mut module);
    module.methods
});

/// The name and properties of an RPC method that at least one kind of node serves.
#[derive(Clone, Copy, Debug)]
pub struct DeclaredRpcMethod {
    /// The name by which clients call the method.
    pub name: &'static str,
    /// The method's access, routing and size-limit properties.
    pub declaration: RpcMethodProperties,
    /// The Rust type of the method's parameters, as the compiler prints it.
    pub params_type: &'static str,
}

/// Returns every method, sorted by name.
pub fn declared_rpc_methods() -> impl Iterator<Item = DeclaredRpcMethod> {
    ALL_METHODS.iter().map(|(name, method)| DeclaredRpcMethod {
        name,
        declaration: method.declaration,
        params_type: method.params_type,
    })
}

/// Returns a registry of this node's methods, except those of the Engine API and of `perm_`, which
/// have their own keys.
pub(crate) fn register(
    api: Arc<RpcApi>,
    filters: &Arc<ReplicatedEthFilters>,
    config: &RpcConfig,
) -> MethodRegistry {
    let has_test_methods = api.has_test_methods();
    let has_keys = !api.wallet.addresses().is_empty() || has_test_methods;
    // A development chain that is read-only or follows a consensus client has no other test
    // methods.
    let builds_test_blocks = config.builds_test_blocks
        || has_test_methods
        || api.store.settings().is_development_in_local_view();
    let mut module = MethodRegistry::default();
    module.provide_service(api);
    module.provide_service(filters.clone());
    register_standard_methods(&mut module);
    if has_keys {
        wallet::register(&mut module);
    }
    if builds_test_blocks {
        block_building::register(&mut module);
    }
    if has_test_methods {
        development::register(&mut module);
    } else if config.dev_chain.faucet_balance.is_some() || config.dev_chain.artifacts.is_some() {
        tracing::warn!(
            "--faucet and --artifacts have no effect, because this chain has no test methods: remove them"
        );
    }
    module
}

/// Adds the methods that every node serves.
fn register_standard_methods(module: &mut MethodRegistry) {
    wallet::register_fill_transaction(module);
    admin::register(module);
    bad_blocks::register(module);
    blockraft_namespace::register(module);
    eth::access_list::register(module);
    eth::block_access_list::register(module);
    eth::blocks::register(module);
    eth::call::register(module);
    eth::call_many::register(module);
    eth::capabilities::register(module);
    eth::chain_info::register(module);
    eth::config::register(module);
    eth::gas_estimation::register(module);
    eth::fees::register(module);
    eth::logs::register(module);
    eth::proof::register(module);
    eth::simulate::register(module);
    eth::state::register(module);
    eth::send_transaction::register(module);
    eth::transactions::register(module);
    filters::register(module);
    net::register(module);
    otterscan::register(module);
    pubsub::register(module);
    trace::register(module);
    txpool::register(module);
    witness::register(module);
}

#[cfg(test)]
mod tests {
    use super::{
        method_metadata::{
            BlockParamLocation, ForkRpcRouting, RpcMethodCredential, RpcMethodSideEffect,
        },
        *,
    };

    /// Returns the types of a method's parameters.
    fn param_types(method: &DeclaredRpcMethod) -> Vec<&'static str> {
        let mut depth = 0;
        let is_separator = |c| {
            depth += i32::from("(<".contains(c)) - i32::from(")>".contains(c));
            c == ',' && depth == 1
        };
        method.params_type.split(is_separator).collect()
    }

    #[test]
    fn every_block_parameter_is_declared_and_has_a_route_on_forks() {
        let mut count = 0;
        for method in declared_rpc_methods() {
            let DeclaredRpcMethod { name, declaration, .. } = method;
            let declared = match declaration.block_param {
                BlockParamLocation::None => None,
                BlockParamLocation::Index(index)
                | BlockParamLocation::Field(index, _)
                | BlockParamLocation::Range(index) => Some(index),
            };
            let block_types = ["::BlockId", "NumberOr", "::StateContext", "Filter"];
            let names_block = |param: &&str| block_types.iter().any(|part| param.contains(part));
            if let Some(index) = param_types(&method).iter().position(names_block) {
                assert_eq!(declared, Some(index), "{name}");
                count += 1;
            }
            assert!(
                declared.is_none() || declaration.fork_route != ForkRpcRouting::Local,
                "{name}"
            );
        }
        assert!(count > 40, "types are recognised");
    }

    #[test]
    fn only_the_faucet_changes_the_chain_without_a_key_and_no_change_reaches_an_upstream() {
        for DeclaredRpcMethod { name, declaration, .. } in declared_rpc_methods() {
            let RpcMethodProperties { access, effect, fork_route, .. } = declaration;
            let is_open_change =
                effect == RpcMethodSideEffect::ChangeChain && access == RpcMethodCredential::Public;
            assert_eq!(is_open_change, name == "blockraft_requestFunds", "{name}");
            assert!(
                effect == RpcMethodSideEffect::Read || fork_route == ForkRpcRouting::Local,
                "{name}"
            );
            if let ForkRpcRouting::BlockAlias(standard) = fork_route {
                assert!(ALL_METHODS.get(standard).is_some(), "{name}");
            }
        }
    }

    #[test]
    fn only_reads_of_the_chain_and_signed_transactions_are_balanced() {
        for name in [
            "eth_blockNumber",
            "eth_call",
            "eth_chainId",
            "eth_estimateGas",
            "eth_feeHistory",
            "eth_fillTransaction",
            "eth_gasPrice",
            "eth_getBlockByNumber",
            "eth_getLogs",
            "eth_getTransactionCount",
            "eth_getTransactionReceipt",
            "eth_maxPriorityFeePerGas",
            "eth_sendRawTransaction",
        ] {
            assert!(ALL_METHODS.get(name).unwrap().declaration.is_balanced(), "{name}");
        }

        let local = "admin_ anvil_ blockraft_ engine_ evm_ hardhat_ perm_ testing_ eth_accounts \
                     eth_sendTransaction eth_sign eth_syncing subscribe Filter BadBlock";
        let balanced = declared_rpc_methods().filter(|method| method.declaration.is_balanced());
        let mut names: Vec<_> = balanced.map(|method| method.name).collect();
        names.retain(|name| local.split(' ').any(|part| name.contains(part)));
        assert_eq!(names, [""; 0]);
    }

    #[test]
    fn standard_methods_are_public_and_repeatable() {
        let mut module = MethodRegistry::default();
        register_standard_methods(&mut module);
        for (name, method) in module.methods.iter() {
            assert_eq!(method.declaration.access, RpcMethodCredential::Public, "{name}");
            assert!(method.declaration.is_idempotent(), "{name}");
        }
    }
}
