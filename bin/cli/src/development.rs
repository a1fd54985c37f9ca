//! The commands that start a development chain.

pub(crate) mod anvil;
mod datadir;
pub(crate) mod devnet;
pub(crate) mod fork;
mod hardforks;
mod open_chain;
pub(crate) mod single_node;
pub(crate) mod startup_banner;
pub(crate) mod tx_block_printer;
