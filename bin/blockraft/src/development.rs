//! The commands that start a development chain.

pub(crate) mod activity;
pub(crate) mod anvil;
pub(crate) mod banner;
pub(crate) mod dev;
pub(crate) mod devnet;
mod directory;
pub(crate) mod fork;
mod hardforks;
mod reopen;
