//! The JSON-RPC methods, by namespace.

pub(crate) mod activity;
pub(crate) mod admin;
pub(crate) mod anvil;
pub(crate) mod bad_blocks;
pub(crate) mod blockraft;
pub(crate) mod development;
pub(crate) mod engine;
pub(crate) mod eth;
pub(crate) mod filters;
pub(crate) mod module;
pub(crate) mod net;
pub(crate) mod ots;
pub(crate) mod params;
pub(crate) mod pubsub;
pub(crate) mod testing;
pub(crate) mod trace;
pub(crate) mod txpool;
pub(crate) mod wallet;
pub(crate) mod witness;

use crate::context::api::Api;
use filters::Filters;
use module::Module;
use std::sync::Arc;

/// The test methods that need no key: wallets and indexers ask them where a fork begins.
const OPEN_TO_GUESTS: [&str; 3] = ["anvil_nodeInfo", "anvil_metadata", "hardhat_metadata"];

/// Returns every method but those of the Engine API. `testing` adds the `testing` namespace.
pub(crate) fn register(api: Arc<Api>, filters: &Arc<Filters>, testing: bool) -> Module {
    let is_for_development = api.development.is_some();
    let has_keys = !api.wallet.addresses().is_empty() || is_for_development;
    let mut module = Module::new(api);
    if has_keys {
        wallet::register(&mut module);
    }
    if testing {
        testing::register(&mut module);
    }
    if is_for_development {
        development::register(&mut module);
    }
    module.guarded =
        module.methods.method_names().filter(|name| !OPEN_TO_GUESTS.contains(name)).collect();
    wallet::register_filling(&mut module);
    admin::register(&mut module);
    bad_blocks::register(&mut module);
    blockraft::register(&mut module);
    eth::access_list::register(&mut module);
    eth::block_access_list::register(&mut module);
    eth::blocks::register(&mut module);
    eth::call::register(&mut module);
    eth::call_many::register(&mut module);
    eth::capabilities::register(&mut module);
    eth::chain::register(&mut module);
    eth::config::register(&mut module);
    eth::estimate::register(&mut module);
    eth::fees::register(&mut module);
    eth::logs::register(&mut module);
    eth::proof::register(&mut module);
    eth::simulate::register(&mut module);
    eth::state::register(&mut module);
    eth::submit::register(&mut module);
    eth::transactions::register(&mut module);
    filters::register(&mut module, filters);
    net::register(&mut module);
    ots::register(&mut module);
    pubsub::register(&mut module);
    trace::register(&mut module);
    txpool::register(&mut module);
    witness::register(&mut module);
    module
}
