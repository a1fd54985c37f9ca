//! Endpoints beside JSON-RPC: probes and the live page.

pub(crate) mod drain;
pub(crate) mod health;
pub(crate) mod response;
pub(crate) mod ui;
