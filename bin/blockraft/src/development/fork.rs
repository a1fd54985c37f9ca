//! Opens a fork: pins the other chain's block, and finds its rules and what is known of its state.

mod cache;
mod genesis;
mod prefix;
mod rules;
mod urls;

use crate::{cli::ForkArgs, system::output};
use alloy_eips::eip7840::BlobParams;
use alloy_hardforks::EthereumHardfork;
use alloy_primitives::U64;
use anyhow::{Context, ensure};
use blockraft_fork::{Base, Call, EndpointUrl, Origin, OriginBlock, Upstream};
use blockraft_primitives::ClusterGenesis;
use cache::Cache;
use prefix::Prefix;
use rules::Family;
use serde_json::{Value, json};
use std::{net::SocketAddr, path::Path, sync::Arc};

/// Another chain at one block.
#[derive(Debug)]
pub(crate) struct Fork {
    pub(crate) base: Base,
    /// The newest fork of the local blocks, unless a flag names another.
    pub(crate) hardfork: EthereumHardfork,
    /// The transactions of the first local block, with `--fork-transaction-hash`.
    pub(crate) prefix: Option<Prefix>,
    upstream_fork: EthereumHardfork,
    blobs: Option<BlobParams>,
    family: Family,
}

impl Fork {
    /// Opens the fork that the flags ask for, if any. `own` is this node's RPC address. A fork with a `datadir` keeps its base
    /// values there, and not in the user's cache.
    pub(crate) async fn from_flags(
        args: &ForkArgs,
        own: SocketAddr,
        datadir: Option<&Path>,
    ) -> anyhow::Result<Option<Self>> {
        if args.fork_url.is_empty() {
            return Ok(None);
        }
        let (upstream, mut block) = connect(args, own)?;
        let mut prefix = None;
        if let Some(hash) = args.fork_transaction_hash {
            let found = Prefix::fetch(&upstream, hash).await?;
            block = Some(OriginBlock::Number(found.header.number - 1));
            prefix = Some(found);
        }
        let cache = datadir.map(Cache::of_datadir).or_else(|| shared_cache(args));
        let fork = Self::open(
            upstream,
            block.unwrap_or(OriginBlock::BelowHead(0)),
            args.fork_chain_id,
            cache,
        )
        .await?;
        Ok(Some(Self { prefix, ..fork }))
    }

    /// Opens the fork of a reset.
    pub(crate) async fn at(
        args: &ForkArgs,
        upstream: Arc<Upstream>,
        number: Option<u64>,
    ) -> anyhow::Result<Self> {
        let block = number.map_or(OriginBlock::BelowHead(0), OriginBlock::Number);
        Self::open(upstream, block, None, shared_cache(args)).await
    }

    /// Returns genesis and base of the fork that a data directory holds, if it holds one. It makes no request.
    pub(crate) fn resume(
        args: &ForkArgs,
        own: SocketAddr,
        datadir: &Path,
    ) -> anyhow::Result<Option<(ClusterGenesis, Base)>> {
        let genesis = blockraft_storage::read_genesis(datadir)?.context("no genesis")?;
        let (number, place) = (genesis.header.number, datadir.display());
        let Some(forked) = &genesis.options.fork else {
            ensure!(
                args.fork_url.is_empty(),
                "{place} holds a chain that is no fork: give the fork a new --datadir"
            );
            return Ok(None);
        };
        ensure!(
            !args.fork_url.is_empty(),
            "{place} holds a fork of chain {} at block {number}: give --fork-url",
            forked.chain_id
        );
        let (upstream, block) = connect(args, own)?;
        if let Some(OriginBlock::Number(named)) = block {
            ensure!(
                named == number,
                "{place} holds a fork at block {number}, not {named}: leave the block out, or give a new --datadir"
            );
        }
        let cache = Cache::of_datadir(datadir);
        let origin = cache
            .only_origin(Some(forked.chain_id), number)
            .filter(|origin| origin.hash == forked.hash);
        let origin = origin.with_context(|| {
            format!("{place} has lost the folder `fork`, with the values of the forked chain")
        })?;
        Ok(Some((genesis, open_base(origin, upstream, Some(&cache)))))
    }

    async fn open(
        upstream: Arc<Upstream>,
        block: OriginBlock,
        chain_id: Option<u64>,
        cache: Option<Cache>,
    ) -> anyhow::Result<Self> {
        let is_offline = upstream.options().is_offline;
        let known = |number| {
            let cache = cache.as_ref()?;
            let mut of_urls = upstream.urls().map(|url| cache.origin_of_endpoint(url, number));
            let first =
                of_urls.next()?.filter(|first| of_urls.all(|other| other.as_ref() == Some(first)));
            first.or_else(|| cache.only_origin(chain_id, number).filter(|_| is_offline))
        };
        let origin = match block {
            OriginBlock::Number(number) => known(number),
            OriginBlock::BelowHead(_) => None,
        };
        ensure!(
            origin.is_some() || !is_offline,
            "--fork-offline needs --fork-block-number, and a cache with that block of one chain: run once without it"
        );
        let origin = match origin {
            Some(origin) => origin,
            None => Origin::resolve(&upstream, block, chain_id).await?,
        };
        let family = Family::of(origin.chain_id)?;
        let base = open_base(origin, upstream, cache.as_ref());
        let head =
            Call::new("eth_getBlockByNumber", json!([U64::from(base.origin().number), false]));
        // Clients begin with the head, also while the upstream is gone. One that is missing is asked for again then.
        let (_, (upstream_fork, blobs)) =
            tokio::join!(base.call_cached(head, |_| true), rules::of_upstream(&base));
        if upstream_fork < EthereumHardfork::Paris {
            output::progress(&format!(
                "the forked block has the rules of {upstream_fork}; local blocks have those of Paris"
            ));
        }
        family.note().into_iter().for_each(output::progress);
        let hardfork = upstream_fork.max(EthereumHardfork::Paris);
        Ok(Self { base, hardfork, prefix: None, upstream_fork, blobs, family })
    }
}

/// Returns the keys that `--config-out` and `-o json` have of a fork.
pub(crate) fn describe(base: &Base) -> [(&'static str, Value); 4] {
    let origin = base.origin();
    [
        ("endpoint", json!(base.upstream().host())),
        ("block_number", json!(origin.number)),
        ("block_hash", json!(origin.hash)),
        ("source_chain_id", json!(origin.chain_id)),
    ]
}

/// Returns a line for people.
pub(crate) fn summary(base: &Base) -> String {
    let Origin { chain_id, number, hash, .. } = base.origin();
    format!("block {number} ({hash}) of chain {chain_id} at {}", base.upstream().host())
}

/// Warns where strangers can get transactions that are valid on the other chain.
pub(crate) fn warn_of_replays(base: &Base, genesis: &ClusterGenesis, address: SocketAddr) {
    if !address.ip().is_loopback() && genesis.spec.chain_id == base.origin().chain_id {
        output::progress(
            "warning: a transaction that is signed for this fork is valid on the forked chain, too: give it another --chain-id",
        );
    }
}

/// Fails if a URL leads to this node itself.
pub(crate) fn check_not_own(urls: &[EndpointUrl], own: SocketAddr) -> anyhow::Result<()> {
    match urls.iter().find(|url| url.leads_to(own)) {
        Some(url) => anyhow::bail!(
            "{url} is this node's own address: name the other chain, or another --port"
        ),
        None => Ok(()),
    }
}

fn connect(
    args: &ForkArgs,
    own: SocketAddr,
) -> anyhow::Result<(Arc<Upstream>, Option<OriginBlock>)> {
    let (urls, suffix) = urls::parse(&args.fork_url)?;
    check_not_own(&urls, own)?;
    let block = match args.fork_block_number {
        Some(number @ ..0) => Some(OriginBlock::BelowHead(number.unsigned_abs())),
        number => number.map(i64::unsigned_abs).or(suffix).map(OriginBlock::Number),
    };
    Ok((Arc::new(Upstream::new(urls, args.upstream_options())?), block))
}

fn shared_cache(args: &ForkArgs) -> Option<Cache> {
    Cache::shared(args.fork_cache.as_deref()).filter(|_| !args.no_storage_caching)
}

/// A cache that cannot be used costs requests, and is no reason to fail.
fn open_base(origin: Origin, upstream: Arc<Upstream>, cache: Option<&Cache>) -> Base {
    let url = upstream.urls().next().expect("an upstream has a URL");
    let opened = cache.map(|cache| cache.open(&origin, url)).transpose();
    let opened = opened.unwrap_or_else(|error| {
        output::progress(&format!(
            "warning: the cache of the forked chain's values cannot be used: {error}"
        ));
        None
    });
    let (records, journal) = opened.unzip();
    Base::new(origin, upstream, records.unwrap_or_default(), journal)
}
