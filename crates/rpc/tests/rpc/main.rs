//! Tests the RPC server on a real store, over HTTP and WebSocket. Responses are compared byte for
//! byte where that matters.

mod blocks;
mod calls;
mod chain;
mod engine;
mod explorers;
mod fees_and_logs;
mod filters;
mod fixture;
mod guards;
mod http;
mod limits;
mod model;
mod pending;
mod ranges;
mod recorded;
mod simulate;
mod spec;
mod state;
mod submit;
mod subscriptions;
mod trace;
mod tracers;
mod transport;
mod ui;
mod wallet;
