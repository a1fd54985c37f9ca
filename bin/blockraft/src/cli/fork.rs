//! Arguments that make a development chain a fork of another chain. Names and defaults are anvil's.

use alloy_primitives::B256;
use blockraft_fork::UpstreamOptions;
use clap::Args;
use std::{path::PathBuf, time::Duration};

/// The other chain, and how it is asked.
#[derive(Clone, Args)]
#[command(next_help_heading = "Fork")]
pub(crate) struct ForkArgs {
    /// Go on from a block of the chain at this URL, or at this name of `rpc_endpoints` in foundry.toml. May be repeated; the
    /// first may end in `@BLOCK`.
    #[arg(short, long, visible_alias = "rpc-url", value_name = "URL")]
    pub(crate) fork_url: Vec<String>,
    /// The block to go on from; the head when absent. A negative number counts back from the head.
    #[arg(long, value_name = "BLOCK", requires = "fork_url", allow_negative_numbers = true)]
    pub(crate) fork_block_number: Option<i64>,
    /// Go on from the state just after this transaction.
    #[arg(long, value_name = "HASH", requires = "fork_url", conflicts_with = "fork_block_number")]
    pub(crate) fork_transaction_hash: Option<B256>,
    /// The other chain's id, so that it is not asked for.
    #[arg(long, value_name = "ID", requires = "fork_block_number", value_parser = super::anvil::parse_chain)]
    pub(crate) fork_chain_id: Option<u64>,
    /// A header for every request to the other chain; may be repeated.
    #[arg(long, value_name = "NAME: VALUE", requires = "fork_url")]
    fork_header: Vec<String>,
    /// Milliseconds for one request.
    #[arg(long, value_name = "MS", default_value_t = 45_000, value_parser = clap::value_parser!(u64).range(1..))]
    timeout: u64,
    /// Further attempts of a request that failed or was throttled.
    #[arg(long, default_value_t = 5)]
    retries: u32,
    /// Milliseconds before the second attempt; later pauses grow.
    #[arg(long, value_name = "MS", default_value_t = 1_000)]
    fork_retry_backoff: u64,
    /// The provider's budget, which sets the pace once it has throttled a request.
    #[arg(long, visible_alias = "cups", value_name = "UNITS", default_value_t = 330)]
    compute_units_per_second: u32,
    /// Keep no such pace.
    #[arg(long, visible_alias = "no-rpc-rate-limit")]
    no_rate_limit: bool,
    /// Neither read nor write the cache of the other chain's values.
    #[arg(long)]
    pub(crate) no_storage_caching: bool,
    /// Folder of that cache; `blockraft/forks` in the user's cache folder when absent.
    #[arg(long, env = "BLOCKRAFT_FORK_CACHE", value_name = "FOLDER")]
    pub(crate) fork_cache: Option<PathBuf>,
    /// Name the block by number in reads of state, not by hash.
    #[arg(long, requires = "fork_url")]
    fork_state_by_number: bool,
    /// Make no request: a value that is not in the cache is an error.
    #[arg(long, requires = "fork_url", conflicts_with = "no_storage_caching")]
    pub(crate) fork_offline: bool,
}

impl ForkArgs {
    pub(crate) fn upstream_options(&self) -> UpstreamOptions {
        UpstreamOptions {
            headers: self.fork_header.clone(),
            timeout: Duration::from_millis(self.timeout),
            retries: self.retries,
            backoff: Duration::from_millis(self.fork_retry_backoff),
            units_per_second: Some(self.compute_units_per_second).filter(|_| !self.no_rate_limit),
            is_offline: self.fork_offline,
            state_by_number: self.fork_state_by_number,
        }
    }
}

/// URLs and headers may hold keys.
impl std::fmt::Debug for ForkArgs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ForkArgs").finish_non_exhaustive()
    }
}
