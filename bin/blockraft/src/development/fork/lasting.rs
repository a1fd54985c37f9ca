//! The persistent forks of `dev`, `devnet` and clusters. Their genesis names the forked block, and
//! their base values are in the log.

use super::{Fork, genesis::keys_of_every_block, genesis_template::Recipe, reset::Reset, summary};
use crate::{
    accounts::DevAccount,
    cli::{ChainArgs, ForkArgs, GenesisArgs},
    commands::node::runtime,
    system::output,
};
use anyhow::{Context, ensure};
use blockraft_node::ForkOptions;
use blockraft_primitives::ClusterGenesis;
use blockraft_upstream::{Origin, OriginBlock, Upstream};
use std::{net::SocketAddr, path::Path, sync::Arc};

/// The genesis of a persistent chain, with the options to reach its upstream if it is a fork.
#[derive(Debug)]
pub(crate) struct LastingFork {
    pub(crate) genesis: ClusterGenesis,
    /// The upstream and the initial base values. They are empty unless the chain is a fork.
    pub(crate) options: ForkOptions,
}

impl LastingFork {
    /// Returns the chain of `dev` or `devnet`. `unforked_genesis` is the genesis that it would have
    /// if it were not a fork, and `local_addr` is this node's RPC address. A directory or a genesis
    /// file that holds a fork is continued even if the upstream is down, and a directory also
    /// without a URL.
    pub(crate) async fn of_development(
        args: &ForkArgs,
        chain: &ChainArgs,
        unforked_genesis: ClusterGenesis,
        accounts: &[DevAccount],
        datadir: &Path,
        local_addr: SocketAddr,
    ) -> anyhow::Result<Self> {
        let datadir_name = datadir.display();
        let has_url = args.upstream.has_url();
        if !has_url {
            for flag in args.tuning_flags() {
                output::warning(&format!("{flag} is ignored without --fork-url"));
            }
        }
        let stored = blockraft_storage::read_genesis(datadir)?;
        let is_new = stored.is_none();
        let genesis =
            stored.filter(|stored| stored.options.fork.is_some()).unwrap_or(unforked_genesis);
        let Some(Origin { chain_id, number, .. }) = Origin::of_genesis(&genesis) else {
            if !has_url {
                return Ok(Self { genesis, options: ForkOptions::default() });
            }
            ensure!(
                is_new,
                "{datadir_name} holds a chain that is not a fork: use a new --datadir for the fork, or remove --fork-url"
            );
            return Self::begin(
                args,
                Some(local_addr),
                &Recipe::of_flags(chain, genesis, accounts),
            )
            .await;
        };
        let source_name = if is_new { "the genesis".to_owned() } else { datadir_name.to_string() };
        ensure!(
            has_url || !is_new,
            "{source_name} holds a fork of chain {chain_id} at block {number}: give --fork-url with an RPC endpoint of \
             that chain"
        );
        if !has_url {
            return Ok(Self { genesis, options: ForkOptions::default() });
        }
        let (upstream, block) = args.connect(Some(local_addr))?;
        if let Some(OriginBlock::Number(requested)) = block {
            ensure!(
                requested == number
                    || genesis.options.fork.as_ref().and_then(|forked| forked.first_number)
                        == Some(requested),
                "{source_name} holds a fork at block {number}, not {requested}: omit the block number \
                 (--fork-block-number), or use a new --datadir"
            );
        }
        for (flag, is_ignored) in [
            ("--fork-block-number", matches!(block, Some(OriginBlock::BelowHead(_)))),
            ("--fork-transaction-hash", args.fork_transaction_hash.is_some()),
            ("--fork-chain-id", args.fork_chain_id.is_some_and(|id| id != chain_id)),
            ("--fork-cache", args.fork_cache.is_some()),
        ] {
            if is_ignored {
                output::warning(&format!(
                    "{flag} is ignored: {source_name} holds a fork of chain {chain_id} at block {number}"
                ));
            }
        }
        Ok(Self { options: options_of_stored(&genesis, upstream).await?, genesis })
    }

    /// Returns a one-line summary of the forked block, or `None` if the chain is not a fork.
    pub(crate) fn summary(&self) -> Option<String> {
        Some(summary(&Origin::of_genesis(&self.genesis)?, self.options.upstream.as_deref()))
    }

    /// Pins the upstream block, and builds the genesis of a new fork from it.
    async fn begin(
        args: &ForkArgs,
        local_addr: Option<SocketAddr>,
        template: &Recipe,
    ) -> anyhow::Result<Self> {
        ensure!(
            args.fork_transaction_hash.is_none(),
            "only `blockraft anvil` can fork at a transaction: use --fork-block-number instead"
        );
        if args.fork_cache.is_some() {
            output::progress(
                "--fork-cache is not used: this fork keeps the other chain's values in its data directory",
            );
        }
        let (upstream, block) = args.connect(local_addr)?;
        let block = block.unwrap_or(OriginBlock::BelowHead(0));
        let fork = Fork::open(upstream.clone(), block, args.fork_chain_id, None).await?;
        let genesis = template.genesis(&fork).await?;
        let options = ForkOptions {
            upstream: Some(upstream),
            known: fork.base.in_memory(),
            preload: Vec::new(),
            opener: Some(Arc::new(Reset { genesis: genesis.clone() })),
        };
        Ok(Self { genesis, options })
    }
}

/// Returns the options that continue the fork of an existing genesis. Fails if an endpoint is known
/// to serve another chain.
pub(crate) async fn options_of_stored(
    genesis: &ClusterGenesis,
    upstream: Arc<Upstream>,
) -> anyhow::Result<ForkOptions> {
    if let Some(origin) = Origin::of_genesis(genesis) {
        upstream.pinned(origin.anchor()).check_endpoints().await.with_context(|| {
            format!(
                "this is a fork of chain {} at block {}: use a --fork-url that has this block, or omit the flag",
                origin.chain_id, origin.number
            )
        })?;
    }
    let preload = keys_of_every_block(genesis.spec.fork_of(&genesis.header));
    Ok(ForkOptions {
        upstream: Some(upstream),
        known: Vec::new(),
        preload,
        opener: Some(Arc::new(Reset { genesis: genesis.clone() })),
    })
}

/// Turns the output of `blockraft genesis` into a fork's genesis if `--fork-url` is given.
pub(crate) fn for_genesis_file(
    args: &GenesisArgs,
    unforked_genesis: ClusterGenesis,
) -> anyhow::Result<ClusterGenesis> {
    if !args.fork.upstream.has_url() {
        return Ok(unforked_genesis);
    }
    let template = Recipe {
        plain: unforked_genesis,
        signers: Vec::new(),
        chain_id: Some(args.chain_id),
        gas_limit: args.gas_limit,
        has_hardfork: args.hardfork.is_some(),
        keeps_contracts: false,
    };
    Ok(runtime()?.block_on(LastingFork::begin(&args.fork, None, &template))?.genesis)
}
