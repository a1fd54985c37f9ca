//! HTTP endpoints other than JSON-RPC: health probes, the web UI and anvil's beacon paths.

pub(crate) mod beacon;
pub(crate) mod drain;
pub(crate) mod http_response;
pub(crate) mod readiness;
pub(crate) mod ui;
