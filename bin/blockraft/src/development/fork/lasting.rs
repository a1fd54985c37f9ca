//! The forks of `dev`, `devnet` and clusters. Their genesis names the forked block, and their base
//! values are in the log.

use super::{Fork, genesis::keys_of_every_block, reset::Reset, summary};
use crate::{
    accounts::DevAccount,
    cli::{ChainArgs, ForkArgs, GenesisArgs},
    commands::node::runtime,
    development::anvil::set_forks,
    system::output,
};
use anyhow::{Context, ensure};
use blockraft_node::ForkOptions;
use blockraft_primitives::{ClusterGenesis, ClusterOptions, ForkedBlock};
use blockraft_upstream::{Origin, OriginBlock, Upstream};
use std::{
    net::SocketAddr,
    path::Path,
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

/// A chain that may be a fork.
#[derive(Debug)]
pub(crate) struct LastingFork {
    pub(crate) genesis: ClusterGenesis,
    /// Empty unless it is a fork.
    pub(crate) options: ForkOptions,
}

/// The inputs from which the genesis of a fork is made, at any block.
#[derive(Debug)]
pub(super) struct Recipe {
    /// The genesis without regard to a fork.
    pub(super) plain: ClusterGenesis,
    pub(super) signers: Vec<DevAccount>,
    /// This and the next field replace the forked block's values.
    pub(super) chain_id: Option<u64>,
    pub(super) gas_limit: Option<u64>,
    pub(super) has_hardfork: bool,
    /// The contracts of the plain genesis are the user's, and not the built-in ones.
    pub(super) keeps_contracts: bool,
}

impl LastingFork {
    /// Returns the chain of `dev` or `devnet`. `plain` is its genesis without regard to a fork. A
    /// directory or a genesis file that holds a fork is continued even if the upstream is down, and
    /// a directory also without a URL.
    pub(crate) async fn of_development(
        (args, chain): (&ForkArgs, &ChainArgs),
        plain: ClusterGenesis,
        accounts: &[DevAccount],
        (datadir, own): (&Path, SocketAddr),
    ) -> anyhow::Result<Self> {
        let place = datadir.display();
        let has_url = args.upstream.has_url();
        if !has_url {
            for flag in args.tuning_flags() {
                output::warning(&format!("{flag} is ignored without --fork-url"));
            }
        }
        let stored = blockraft_storage::read_genesis(datadir)?;
        let is_new = stored.is_none();
        let genesis = stored.filter(|stored| stored.options.fork.is_some()).unwrap_or(plain);
        let Some(Origin { chain_id, number, .. }) = Origin::of_genesis(&genesis) else {
            if !has_url {
                return Ok(Self { genesis, options: ForkOptions::default() });
            }
            ensure!(
                is_new,
                "{place} holds a chain that is not a fork: use a new --datadir for the fork, or remove --fork-url"
            );
            return Self::begin(args, Some(own), &Recipe::of_flags(chain, genesis, accounts)).await;
        };
        let holder = if is_new { "the genesis".to_owned() } else { place.to_string() };
        ensure!(
            has_url || !is_new,
            "{holder} holds a fork of chain {chain_id} at block {number}: give --fork-url with an RPC endpoint of \
             that chain"
        );
        if !has_url {
            return Ok(Self { genesis, options: ForkOptions::default() });
        }
        let (upstream, block) = args.connect(Some(own))?;
        if let Some(OriginBlock::Number(named)) = block {
            ensure!(
                named == number
                    || genesis.options.fork.as_ref().and_then(|forked| forked.first_number)
                        == Some(named),
                "{holder} holds a fork at block {number}, not {named}: omit the block number \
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
                    "{flag} is ignored: {holder} holds a fork of chain {chain_id} at block {number}"
                ));
            }
        }
        Ok(Self { options: options_of_stored(&genesis, upstream).await?, genesis })
    }

    /// Returns a line for people, if it is a fork.
    pub(crate) fn summary(&self) -> Option<String> {
        Some(summary(&Origin::of_genesis(&self.genesis)?, self.options.upstream.as_deref()))
    }

    /// Pins the other chain's block, and turns a genesis into that of its fork.
    async fn begin(
        args: &ForkArgs,
        own: Option<SocketAddr>,
        recipe: &Recipe,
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
        let (upstream, block) = args.connect(own)?;
        let block = block.unwrap_or(OriginBlock::BelowHead(0));
        let fork = Fork::open(upstream.clone(), block, args.fork_chain_id, None).await?;
        let genesis = recipe.genesis(&fork).await?;
        let options = ForkOptions {
            upstream: Some(upstream),
            known: fork.base.in_memory(),
            preload: Vec::new(),
            opener: Some(Arc::new(Reset { genesis: genesis.clone() })),
        };
        Ok(Self { genesis, options })
    }
}

impl Recipe {
    fn of_flags(chain: &ChainArgs, plain: ClusterGenesis, accounts: &[DevAccount]) -> Self {
        Self {
            plain,
            signers: accounts.to_vec(),
            chain_id: chain.chain_id,
            gas_limit: chain.gas_limit,
            has_hardfork: chain.hardfork.is_some(),
            keeps_contracts: chain.genesis.is_some(),
        }
    }

    /// Returns the genesis at a fork's block.
    #[expect(clippy::disallowed_methods, reason = "the fork's clock runs from now on")]
    pub(super) async fn genesis(&self, fork: &Fork) -> anyhow::Result<ClusterGenesis> {
        let plain = &self.plain;
        let mut genesis = plain.to_genesis();
        genesis.alloc.retain(|_, account| account.code.is_none() || self.keeps_contracts);
        fork.set_header(&mut genesis);
        genesis.config.chain_id = self.chain_id.unwrap_or(genesis.config.chain_id);
        let forked_limit = Some(genesis.gas_limit).filter(|limit| *limit > 0);
        genesis.gas_limit = self.gas_limit.or(forked_limit).unwrap_or(plain.header.gas_limit);
        let mut newest = plain.spec.fork_of(&plain.header);
        if !self.has_hardfork {
            newest = fork.hardfork;
            set_forks(&mut genesis.config, newest);
        }
        fork.complete_accounts(&mut genesis.alloc, &self.signers, newest).await?;
        let forked_at_ms = Some(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis() as u64);
        let (first_number, first_hashes) = plain
            .options
            .fork
            .as_ref()
            .map_or((None, None), |old| (old.first_number, old.first_hashes));
        let forked =
            ForkedBlock { forked_at_ms, first_number, first_hashes, ..fork.forked_block() };
        let options = ClusterOptions { fork: Some(forked), ..plain.options.clone() };
        genesis.config.extra_fields.insert_value("blockraft".to_owned(), options)?;
        Ok(ClusterGenesis::new(genesis)?)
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

/// Turns the genesis of `blockraft genesis` into that of the fork which its arguments ask for, if
/// any.
pub(crate) fn for_genesis_file(
    args: &GenesisArgs,
    plain: ClusterGenesis,
) -> anyhow::Result<ClusterGenesis> {
    if !args.fork.upstream.has_url() {
        return Ok(plain);
    }
    let recipe = Recipe {
        plain,
        signers: Vec::new(),
        chain_id: Some(args.chain_id),
        gas_limit: args.gas_limit,
        has_hardfork: args.hardfork.is_some(),
        keeps_contracts: false,
    };
    Ok(runtime()?.block_on(LastingFork::begin(&args.fork, None, &recipe))?.genesis)
}
