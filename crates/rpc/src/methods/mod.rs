//! Which methods there are.

pub(crate) mod activity;
pub(crate) mod admin;
pub(crate) mod args;
pub(crate) mod bad_blocks;
pub(crate) mod development;
pub(crate) mod engine;
pub(crate) mod eth;
pub(crate) mod evidence;
pub(crate) mod filters;
pub(crate) mod net;
pub(crate) mod ots;
pub(crate) mod pubsub;
pub(crate) mod registry;
pub(crate) mod report;
pub(crate) mod testing;
pub(crate) mod timeline;
pub(crate) mod trace;
pub(crate) mod txpool;
pub(crate) mod wallet;
pub(crate) mod witness;

use crate::context::api::Api;
use registry::{Methods, Registry};
use std::sync::Arc;

/// Every method of the server; with those for makers of test cases, if it has them.
pub(crate) fn register(api: Arc<Api>, testing: bool) -> Methods {
    let is_for_development = api.development.is_some();
    let has_keys = !api.wallet.addresses().is_empty() || is_for_development;
    let mut registry = Registry::new(api);
    if has_keys {
        wallet::register(&mut registry);
    }
    wallet::register_filling(&mut registry);
    if testing {
        testing::register(&mut registry);
    }
    if is_for_development {
        development::register(&mut registry);
    }
    admin::register(&mut registry);
    bad_blocks::register(&mut registry);
    eth::access_list::register(&mut registry);
    eth::block_access_list::register(&mut registry);
    eth::blocks::register(&mut registry);
    eth::call::register(&mut registry);
    eth::call_many::register(&mut registry);
    eth::capabilities::register(&mut registry);
    eth::chain::register(&mut registry);
    eth::config::register(&mut registry);
    eth::estimate::register(&mut registry);
    eth::fees::register(&mut registry);
    eth::logs::register(&mut registry);
    eth::proof::register(&mut registry);
    eth::simulate::register(&mut registry);
    eth::state::register(&mut registry);
    eth::submit::register(&mut registry);
    eth::transactions::register(&mut registry);
    filters::register(&mut registry);
    net::register(&mut registry);
    ots::register(&mut registry);
    pubsub::register(&mut registry);
    evidence::register(&mut registry);
    report::register(&mut registry);
    timeline::register(&mut registry);
    trace::register(&mut registry);
    txpool::register(&mut registry);
    witness::register(&mut registry);
    registry.into_methods()
}
