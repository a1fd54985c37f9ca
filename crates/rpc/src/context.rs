//! The context of RPC methods: shared state, worker threads, and client connections.

pub(crate) mod address_book;
pub(crate) mod admin_api_key;
pub(crate) mod block_id;
pub(crate) mod caches;
pub(crate) mod call_database;
pub(crate) mod cancel_on_disconnect;
pub(crate) mod dev_account_keys;
pub(crate) mod dev_method_auth;
pub(crate) mod failed_estimates;
pub(crate) mod forked_state_reads;
pub(crate) mod head_event;
pub(crate) mod json_conversion;
pub(crate) mod key_label;
pub(crate) mod member_profile;
pub(crate) mod pending_block;
pub(crate) mod proxy_retry;
pub(crate) mod receipt_waits;
pub(crate) mod rpc_rules;
pub(crate) mod sender_recovery;
pub(crate) mod shared_state;
pub(crate) mod subscription_events;
pub(crate) mod system_calls;
pub(crate) mod transaction_search;
mod upstream_creations;
pub(crate) mod websocket_session;
pub(crate) mod workers;
