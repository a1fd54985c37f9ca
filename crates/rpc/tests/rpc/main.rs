//! Tests the RPC server on a real store, over HTTP and WebSocket. Responses are compared byte for
//! byte where that matters.

mod blocks;
mod calls;
mod engine;
mod explorers;
mod fees_and_logs;
mod filters;
mod fixture;
mod geth_tracers;
mod golden_responses;
mod http_client;
mod limits;
mod node_info;
mod openrpc;
mod pending;
mod port_protection;
mod reads_model;
mod simulate;
mod state;
mod state_ranges;
mod submit;
mod subscriptions;
mod trace;
mod transport;
mod ui;
mod wallet;
