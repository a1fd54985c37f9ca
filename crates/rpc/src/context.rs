//! The context of RPC methods: shared state, worker threads, and client connections.

pub(crate) mod abandoned_reads;
pub(crate) mod admin_key;
pub(crate) mod api;
pub(crate) mod block_id;
pub(crate) mod caches;
pub(crate) mod call_database;
pub(crate) mod chain_search;
pub(crate) mod connections;
pub(crate) mod convert;
pub(crate) mod event_relay;
pub(crate) mod fork_reads;
pub(crate) mod head_event;
pub(crate) mod pending_block;
pub(crate) mod retry;
pub(crate) mod rpc_rules;
pub(crate) mod sender_recovery;
pub(crate) mod test_key;
pub(crate) mod wallet;
pub(crate) mod websocket_session;
pub(crate) mod workers;
