//! The JSON-RPC methods, by namespace. The modules here import each other without cycles.

pub(crate) mod activity;
pub(crate) mod admin;
pub(crate) mod anvil;
pub(crate) mod bad_blocks;
pub(crate) mod blockraft;
mod console;
pub(crate) mod development;
pub(crate) mod engine;
pub(crate) mod eth;
pub(crate) mod filters;
pub(crate) mod module;
pub(crate) mod net;
pub(crate) mod ots;
pub(crate) mod params;
pub(crate) mod perm;
pub(crate) mod pubsub;
pub(crate) mod testing;
pub(crate) mod trace;
pub(crate) mod txpool;
pub(crate) mod wallet;
pub(crate) mod witness;

use crate::RpcConfig;
use crate::context::api::Api;
use filters::ClusterFilters;
use module::Module;
use std::sync::Arc;

/// The test methods that need no key, because wallets and indexers use them to find the fork block.
pub(crate) const PUBLIC_TEST_METHODS: [&str; 3] =
    ["anvil_nodeInfo", "anvil_metadata", "hardhat_metadata"];

/// Returns every method but those of the Engine API and of `perm_`, which have their own keys.
pub(crate) fn register(api: Arc<Api>, filters: &Arc<ClusterFilters>, config: &RpcConfig) -> Module {
    let has_test_methods = api.has_test_methods();
    let has_keys = !api.wallet.addresses().is_empty() || has_test_methods;
    // A development chain that is read-only or follows a consensus client has no other test methods.
    let builds_test_blocks =
        config.builds_test_blocks || has_test_methods || api.store.settings().is_development();
    let mut module = Module::new(api);
    if has_keys {
        wallet::register(&mut module);
    }
    if builds_test_blocks {
        testing::register(&mut module);
    }
    if has_test_methods {
        development::register(&mut module);
    }
    module.public.extend(PUBLIC_TEST_METHODS);
    module.add_public(|module| register_public(module, filters));
    module
}

/// Adds the methods that need no test key.
fn register_public(module: &mut Module, filters: &Arc<ClusterFilters>) {
    wallet::register_filling(module);
    admin::register(module);
    bad_blocks::register(module);
    blockraft::register(module);
    eth::access_list::register(module);
    eth::block_access_list::register(module);
    eth::blocks::register(module);
    eth::call::register(module);
    eth::call_many::register(module);
    eth::capabilities::register(module);
    eth::chain::register(module);
    eth::config::register(module);
    eth::estimate::register(module);
    eth::fees::register(module);
    eth::logs::register(module);
    eth::proof::register(module);
    eth::simulate::register(module);
    eth::state::register(module);
    eth::submit::register(module);
    eth::transactions::register(module);
    filters::register(module, filters);
    net::register(module);
    ots::register(module);
    pubsub::register(module);
    trace::register(module);
    txpool::register(module);
    witness::register(module);
}
