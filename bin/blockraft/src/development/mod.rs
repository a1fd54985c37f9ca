//! The commands that start a development chain.

pub(crate) mod activity;
pub(crate) mod anvil;
pub(crate) mod banner;
pub(crate) mod dev;
pub(crate) mod devnet;
pub(crate) mod fork;
