//! Arguments of the commands that read or write blocks in files: import, export, replay and the
//! public suites.

use super::{
    BlockRetention, cluster_settings::parse_hardfork_activation, fork::UpstreamRetryArgs,
    hardfork_parser, parse_retention,
};
use blockraft_primitives::Hardfork;
use blockraft_upstream::ForkBlockSelector;
use clap::{Args, ValueEnum};
use std::{fmt, path::PathBuf};

/// `blockraft import`
#[derive(Debug, Args)]
pub(crate) struct ImportChainArgs {
    /// Genesis file of the chain: prepares the data directory if it is new.
    #[arg(long, env = "BLOCKRAFT_GENESIS")]
    pub(crate) genesis: PathBuf,
    /// Concatenated block RLP, or era1; `-` is standard input.
    #[arg(long, env = "BLOCKRAFT_CHAIN")]
    pub(crate) chain: PathBuf,
    /// Data directory.
    #[arg(long, env = "BLOCKRAFT_DATADIR")]
    pub(crate) datadir: PathBuf,
    /// Number of simulated executors for each block. The result is the same for any number.
    #[arg(long, env = "BLOCKRAFT_EXECUTORS", default_value_t = 1, value_parser = parse_executor_count)]
    pub(crate) executors: usize,
    /// Threads, at most one for each core; that many when absent.
    #[arg(long, env = "BLOCKRAFT_THREADS", value_parser = parse_thread_count)]
    pub(crate) threads: Option<usize>,
    /// Blocks whose state can be read back, and that a better branch can replace: `full` or a
    /// number.
    #[arg(long, env = "BLOCKRAFT_HISTORY", value_parser = parse_retention)]
    pub(crate) history: Option<BlockRetention>,
    /// Memory that the state trie may hold, MiB; a quarter of the machine's, or the container's,
    /// when absent.
    #[arg(long, env = "BLOCKRAFT_TRIE_MEMORY", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) trie_memory: Option<u32>,
}

/// `blockraft export`
#[derive(Debug, Args)]
pub(crate) struct ExportChainArgs {
    /// Data directory; no node may be running on it.
    #[arg(long, env = "BLOCKRAFT_DATADIR")]
    pub(crate) datadir: PathBuf,
    /// First block.
    #[arg(long, default_value_t = 1)]
    pub(crate) from: u64,
    /// Last block; the chain's last one when absent.
    #[arg(long)]
    pub(crate) to: Option<u64>,
    /// File to write; `-` is standard output.
    #[arg(long)]
    pub(crate) out: PathBuf,
}

/// `blockraft blocktest` and `blockraft statetest`
#[derive(Debug, Args)]
pub(crate) struct ConformanceTestArgs {
    /// Files of tests, and folders of such files.
    #[arg(required = true)]
    pub(crate) paths: Vec<PathBuf>,
    /// Number of simulated executors for each block or transaction. The result is the same for any
    /// number.
    #[arg(long, default_value_t = 1, value_parser = parse_executor_count)]
    pub(crate) executors: usize,
    /// Number of tests run at the same time; one for each core when absent.
    #[arg(long)]
    pub(crate) threads: Option<usize>,
}

fn parse_executor_count(text: &str) -> Result<usize, String> {
    let executors = text.parse().ok().filter(|executors| (1..=256).contains(executors));
    executors.ok_or_else(|| "expected a number from 1 to 256".to_owned())
}

/// `blockraft replay`
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("blocks").required(true).args(["dirs", "generate", "rpc_url"]))]
pub(crate) struct BlockReplayArgs {
    /// Packs: folders with `block.json` and `pre_state.json`, folders of such, and tar archives of
    /// them.
    pub(crate) dirs: Vec<PathBuf>,
    /// Generate this many blocks with mainnet's mix: transfers, tokens, swaps, and contracts that
    /// many of them share.
    #[arg(long, value_name = "BLOCKS", conflicts_with_all = ["dirs", "rpc_url", "genesis", "forks"])]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) generate: Option<u32>,
    /// Hard fork of the generated blocks; Osaka when absent.
    #[arg(long, value_parser = hardfork_parser(), ignore_case = true, requires = "generate")]
    #[arg(conflicts_with_all = ["dirs", "rpc_url", "genesis", "forks"])]
    pub(crate) hardfork: Option<Hardfork>,
    /// Fetch the blocks, and what they read, from this node: a URL, an IPC path or a name of
    /// foundry.toml. May be repeated.
    #[arg(long, value_name = "URL", requires = "from", conflicts_with = "dirs")]
    #[arg(short, visible_alias = "rpc")]
    pub(crate) rpc_url: Vec<String>,
    /// A header for every request to that node; may be repeated.
    #[arg(long, alias = "fork-header", value_name = "NAME: VALUE", requires = "rpc_url")]
    pub(crate) rpc_header: Vec<String>,
    /// First block to fetch: a number, or `latest`.
    #[arg(long, requires = "rpc_url", value_parser = parse_block_selector)]
    pub(crate) from: Option<ForkBlockSelector>,
    /// Last block to fetch; the first when absent.
    #[arg(long, requires = "rpc_url", value_parser = parse_block_selector)]
    pub(crate) to: Option<ForkBlockSelector>,
    /// Folder that keeps the fetched or generated blocks. Fetched ones go to `replay-pack` when
    /// absent, and are not fetched again.
    #[arg(long, value_name = "FOLDER", conflicts_with = "dirs")]
    pub(crate) pack: Option<PathBuf>,
    /// How the reads of a block are found; the first of these that the node has when absent.
    #[arg(long, value_enum, ignore_case = true, requires = "rpc_url")]
    pub(crate) source: Option<ReplayPreStateSource>,
    /// Genesis file with the chain's rules; when absent, those of the pack, of the node, or of
    /// mainnet.
    #[arg(long, value_name = "FILE")]
    pub(crate) genesis: Option<PathBuf>,
    /// When a fork begins that was scheduled after this release: `amsterdam=1800000000`.
    #[arg(long = "fork", value_name = "FORK=WHEN", value_parser = parse_hardfork_activation)]
    pub(crate) forks: Vec<(String, Option<u64>)>,
    /// Executors that run each block's shares; with one, the leader runs blocks alone.
    #[arg(long, default_value_t = 1, value_parser = parse_executor_count)]
    pub(crate) executors: usize,
    /// Run the blocks on the members of this development chain, beside its own. The URL ends in its
    /// test key, if it has one.
    #[arg(long, value_name = "URL", conflicts_with_all = ["executors", "threads"])]
    pub(crate) cluster: Option<String>,
    /// Run the blocks on a devnet of this many nodes, which ends with this command.
    #[arg(long, conflicts_with_all = ["cluster", "executors", "threads"], value_parser = clap::value_parser!(u16).range(1..=16))]
    pub(crate) nodes: Option<u16>,
    /// Also write the report to this file, as a page with plots.
    #[arg(long, value_name = "FILE")]
    pub(crate) page: Option<PathBuf>,
    /// Threads of the leader's engine, at most one for each core; that many when absent.
    #[arg(long, value_parser = parse_executor_count)]
    pub(crate) threads: Option<usize>,
    /// Number of measured rounds; each runs every block both ways.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) repeats: u32,
    #[command(flatten)]
    pub(crate) retry: UpstreamRetryArgs,
    /// Name blocks by number in reads of state, not by hash.
    #[arg(long, requires = "rpc_url", help_heading = "Fork")]
    pub(crate) fork_state_by_number: bool,
}

fn parse_block_selector(text: &str) -> Result<ForkBlockSelector, String> {
    match text.parse() {
        Ok(number @ 1..) => Ok(ForkBlockSelector::Number(number)),
        _ if text.eq_ignore_ascii_case("latest") => Ok(ForkBlockSelector::BelowHead(0)),
        _ => Err("expected a block number of at least 1, or `latest`".to_owned()),
    }
}

/// How the reads of a block are found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ReplayPreStateSource {
    /// `debug_executionWitness`, which also lets the state root be checked.
    Witness,
    /// `prestateTracer` over the block.
    Prestate,
    /// The block's access list (EIP-7928).
    AccessList,
    /// Trial runs and plain reads; any archive node will do.
    Reads,
}

impl fmt::Display for ReplayPreStateSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("no source is hidden").get_name())
    }
}

fn parse_thread_count(text: &str) -> Result<usize, String> {
    let threads = text.parse().ok().filter(|threads| (1..=1024).contains(threads));
    threads.ok_or_else(|| "the thread count must be between 1 and 1024".to_owned())
}
