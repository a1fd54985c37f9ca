//! Arguments of `blockraft genesis`.

use super::{
    BlockTimeMs, ForkArgs, allowlists::AllowlistArgs, hardfork_parser, parse_block_time,
    parse_ether_as_wei,
};
use alloy_primitives::{Address, U256};
use blockraft_primitives::Hardfork;
use clap::{Args, value_parser};
use std::path::PathBuf;

/// `blockraft genesis`
#[derive(Debug, Args)]
pub(crate) struct NewGenesisArgs {
    /// Chain id. Choose one that no other chain has: a signed transaction is valid on every chain
    /// with its id.
    #[arg(long, value_parser = value_parser!(u64).range(1..))]
    pub(crate) chain_id: u64,
    /// An account and its ether; may be repeated.
    #[arg(long = "fund", value_name = "ADDRESS=ETHER", value_delimiter = ',', value_parser = parse_funds)]
    pub(crate) funds: Vec<(Address, U256)>,
    /// Newest fork, from block 0 on; when absent, Osaka or that of the forked block.
    #[arg(long, value_parser = hardfork_parser(), ignore_case = true)]
    pub(crate) hardfork: Option<Hardfork>,
    /// No base fee, for ever: transactions may have a gas price of 0.
    #[arg(long)]
    pub(crate) free_gas: bool,
    /// Seconds between blocks, fractions allowed; 0 cuts a block as soon as there is a transaction.
    #[arg(long, value_name = "SECONDS", default_value = "1", value_parser = parse_block_time)]
    pub(crate) block_time: BlockTimeMs,
    /// Gas of a block; when absent, 100,000,000 or that of the forked block.
    #[arg(long, value_parser = value_parser!(u64).range(21_000..=i64::MAX as u64))]
    pub(crate) gas_limit: Option<u64>,
    /// Bytes of code that a contract may have; the fork's limit when absent.
    #[arg(long, value_name = "BYTES", value_parser = value_parser!(u32).range(1024..))]
    pub(crate) code_size_limit: Option<u32>,
    #[command(flatten)]
    pub(crate) allowlists: AllowlistArgs,
    /// File to write, which must not exist; standard output when absent.
    #[arg(long, value_name = "FILE")]
    pub(crate) out: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) fork: ForkArgs,
}

fn parse_funds(text: &str) -> Result<(Address, U256), String> {
    let (address, ether) = text.split_once('=').ok_or("expected ADDRESS=ETHER")?;
    let parsed = address.trim().parse().map_err(|_| format!("`{address}` is not an address"))?;
    match ether.trim() {
        negative if negative.starts_with('-') => {
            Err(format!("the amount `{ether}` must not be negative"))
        }
        ether => Ok((parsed, parse_ether_as_wei(ether)?)),
    }
}
