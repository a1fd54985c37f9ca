//! HTTP endpoints other than JSON-RPC: health probes, the web UI and anvil's beacon paths.

pub(crate) mod beacon_api;
pub(crate) mod readiness;
pub(crate) mod web_ui;
