//! The context of RPC methods: shared state, worker threads, and client connections.

pub(crate) mod abandonment;
pub(crate) mod admin_key;
pub(crate) mod api;
pub(crate) mod block_id;
pub(crate) mod caches;
pub(crate) mod call_database;
pub(crate) mod connections;
pub(crate) mod convert;
pub(crate) mod fork;
pub(crate) mod guests;
pub(crate) mod head_event;
pub(crate) mod pending;
pub(crate) mod relay;
pub(crate) mod retry;
pub(crate) mod rules;
pub(crate) mod search;
pub(crate) mod senders;
pub(crate) mod session;
pub(crate) mod wallet;
pub(crate) mod workers;
