//! The commands that start a development chain.

pub(crate) mod activity_printer;
pub(crate) mod anvil;
mod datadir;
pub(crate) mod dev;
pub(crate) mod devnet;
pub(crate) mod fork;
mod hardforks;
mod open_chain;
pub(crate) mod startup_banner;
