//! The commands that start a development chain.

pub(crate) mod anvil;
mod datadir;
pub(crate) mod devnet;
pub(crate) mod fork;
mod hardforks;
mod open_chain;
mod seeding;
pub(crate) mod single_node;
mod standalone_node;
pub(crate) mod startup_banner;
mod state_file;
pub(crate) mod tx_block_printer;
