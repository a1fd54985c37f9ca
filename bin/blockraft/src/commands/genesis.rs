//! `blockraft genesis`: writes the genesis file of a new chain.

use crate::{
    cli::{GenesisArgs, Hardfork},
    commands::{
        init::{DEV_GENESIS, set_hardfork},
        settings::warn_of_allowlists,
    },
    system::output::{self, OutputFormat},
};
use anyhow::{Context, ensure};
use blockraft_primitives::{Allowlists, ClusterGenesis, ClusterOptions};
use std::{fs::File, io::Write as _, process::ExitCode};

/// Gas of a block unless a flag or a forked block names it.
const GAS_LIMIT_DEFAULT: u64 = 100_000_000;

/// `with_fork` turns a genesis into that of the fork which the arguments ask for, if any.
pub(crate) fn run(
    args: &GenesisArgs,
    with_fork: fn(&GenesisArgs, ClusterGenesis) -> anyhow::Result<ClusterGenesis>,
    format: OutputFormat,
) -> anyhow::Result<ExitCode> {
    let genesis = with_fork(args, build(args)?)?;
    let mut text = Vec::new();
    genesis.write_json(&mut text)?;
    let Some(file) = &args.out else {
        output::print(&String::from_utf8(text)?);
        return Ok(ExitCode::SUCCESS);
    };
    text.push(b'\n');
    let written = File::create_new(file).and_then(|mut file| file.write_all(&text));
    written
        .with_context(|| format!("cannot write the genesis file {} (its directory must be writable, and the file must not exist yet)", file.display()))?;
    match format {
        OutputFormat::Json => output::print_json(&serde_json::json!({
            "file": file,
            "chainId": genesis.spec.chain_id,
            "genesisHash": genesis.hash(),
        })),
        OutputFormat::Text => output::print(&format!(
            "{} defines chain {} with genesis block {}\n\nnext, try it on this machine:\n  blockraft devnet --genesis {}{}",
            file.display(),
            genesis.spec.chain_id,
            genesis.hash(),
            output::shell_word(file),
            if args.fork.upstream.has_url() { " --fork-url URL" } else { "" },
        )),
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the built-in chain's forks and contracts with the given accounts and options. The development accounts are left
/// out: their private keys are published.
fn build(args: &GenesisArgs) -> anyhow::Result<ClusterGenesis> {
    let is_fork = args.fork.upstream.has_url();
    ensure!(
        is_fork || args.free_gas || !args.funds.is_empty(),
        "no account could pay for gas on this chain: give --fund ADDRESS=ETHER, or --free-gas"
    );
    let mut genesis = ClusterGenesis::from_json(DEV_GENESIS)?.to_genesis();
    genesis.alloc.retain(|_, account| account.code.is_some());
    for (address, balance) in &args.funds {
        let account = genesis.alloc.entry(*address).or_default();
        ensure!(account.balance.is_zero(), "--fund lists the address {address} twice");
        account.balance = *balance;
    }
    genesis.config.chain_id = args.chain_id;
    genesis.gas_limit = args.gas_limit.unwrap_or(GAS_LIMIT_DEFAULT);
    set_hardfork(&mut genesis.config, args.hardfork.unwrap_or(Hardfork::Osaka));
    let lists = args.allowlists.lists()?;
    warn_of_allowlists(&lists);
    let Allowlists { senders, deployers } = lists;
    let options = ClusterOptions {
        senders,
        deployers,
        block_time_ms: args.block_time.0,
        development: is_fork,
        gasless: args.free_gas,
        code_size_limit: args.code_size_limit.map(u64::from),
        ..ClusterOptions::default()
    };
    genesis.config.extra_fields.insert_value("blockraft".to_owned(), options)?;
    Ok(ClusterGenesis::new(genesis)?)
}
