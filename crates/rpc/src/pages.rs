//! HTTP endpoints other than JSON-RPC: health probes, the web UI and anvil's beacon paths.

pub(crate) mod beacon_api;
pub(crate) mod connection_draining;
pub(crate) mod http_response;
pub(crate) mod readiness;
pub(crate) mod web_ui;
