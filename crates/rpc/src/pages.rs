//! Endpoints beside JSON-RPC: probes, the live page and anvil's beacon paths.

pub(crate) mod beacon;
pub(crate) mod drain;
pub(crate) mod health;
pub(crate) mod response;
pub(crate) mod ui;
