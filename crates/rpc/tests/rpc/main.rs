//! The server over a real store, by HTTP and WebSocket: what clients see, byte for byte where it
//! matters.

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
