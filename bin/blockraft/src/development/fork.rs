//! Opens a fork: pins a block of the upstream chain, and determines that chain's rules and its
//! known state.

mod cache;
mod genesis;
mod genesis_template;
mod lasting;
mod prefix;
mod reset;
mod rules;

pub(crate) use lasting::{LastingFork, for_genesis_file, options_of_stored};

use crate::{cli::ForkArgs, system::output};
use alloy_eips::eip7840::BlobParams;
use alloy_primitives::U64;
use anyhow::ensure;
use blockraft_primitives::Hardfork;
use blockraft_upstream::{Base, BlockRules, Call, ForkError, Origin, OriginBlock, Upstream};
use cache::Cache;
use prefix::Prefix;
use rules::Family;
use serde::Deserialize;
use serde_json::{Value, json};
use std::{net::SocketAddr, sync::Arc};

/// An upstream chain pinned at one block, with the rules that were detected there.
#[derive(Debug)]
pub(crate) struct Fork {
    pub(crate) base: Base,
    /// The hardfork of the local blocks, unless `--hardfork` overrides it.
    pub(crate) hardfork: Hardfork,
    /// The transactions of the first local block, with `--fork-transaction-hash`.
    pub(crate) prefix: Option<Prefix>,
    upstream_fork: Hardfork,
    blobs: Option<BlobParams>,
    /// The forked block's slot (EIP-7843), from which the slots of local blocks continue.
    slot_number: Option<u64>,
    family: Family,
}

impl Fork {
    /// Opens the fork that the flags request, if any. `local_addr` is this node's RPC address.
    pub(crate) async fn from_flags(
        args: &ForkArgs,
        local_addr: SocketAddr,
    ) -> anyhow::Result<Option<Self>> {
        if !args.upstream.has_url() {
            return Ok(None);
        }
        let (upstream, mut block) = args.connect(Some(local_addr))?;
        let mut prefix = None;
        if let Some(hash) = args.fork_transaction_hash {
            let found = Prefix::fetch(&upstream, hash).await?;
            block = Some(OriginBlock::Number(found.header.number - 1));
            prefix = Some(found);
        }
        let cache = shared_cache(args);
        let fork = Self::open(
            upstream,
            block.unwrap_or(OriginBlock::BelowHead(0)),
            args.fork_chain_id,
            cache,
        )
        .await?;
        let parent = prefix.as_ref().map(|prefix| prefix.header.parent_hash);
        ensure!(
            parent.is_none_or(|parent| parent == fork.base.origin().hash),
            "cannot fork at the transaction: its block does not follow the forked block, so the cache may be stale; try \
             again with --no-storage-caching"
        );
        let prefix = prefix.map(|prefix| prefix.with_parent_rules(fork.upstream_fork));
        Ok(Some(Self { prefix, ..fork }))
    }

    /// Opens a fork for a reset, at block `number` or else at the upstream's head.
    pub(crate) async fn at(
        args: &ForkArgs,
        upstream: Arc<Upstream>,
        number: Option<u64>,
    ) -> anyhow::Result<Self> {
        let block = number.map_or(OriginBlock::BelowHead(0), OriginBlock::Number);
        Self::open(upstream, block, None, shared_cache(args)).await
    }

    async fn open(
        upstream: Arc<Upstream>,
        block: OriginBlock,
        chain_id: Option<u64>,
        cache: Option<Cache>,
    ) -> anyhow::Result<Self> {
        let is_offline = upstream.options().is_offline;
        let cached_origin = |number| {
            let cache = cache.as_ref()?;
            let mut origins_by_url =
                upstream.urls().map(|url| cache.origin_of_endpoint(url, number));
            let first = origins_by_url
                .next()?
                .filter(|first| origins_by_url.all(|other| other.as_ref() == Some(first)));
            first.or_else(|| cache.only_origin(chain_id, number).filter(|_| is_offline))
        };
        let origin = match block {
            OriginBlock::Number(number) => cached_origin(number),
            OriginBlock::BelowHead(_) => None,
        };
        ensure!(
            origin.is_some() || !is_offline,
            "--fork-offline needs --fork-block-number, and a cache with that block of one chain: run once without it"
        );
        let cached = origin.map(|origin| open_base(origin, upstream.clone(), cache.as_ref()));
        let backend = match cached.filter(|backend| is_offline || !backend.is_orphaned()) {
            Some(backend) => backend,
            None => open_base(
                Origin::resolve(&upstream, block, chain_id).await?,
                upstream,
                cache.as_ref(),
            ),
        };
        let family = Family::of(backend.origin().chain_id)?;
        let head =
            Call::new("eth_getBlockByNumber", json!([U64::from(backend.origin().number), false]));
        // The block is cached, because clients begin by reading it, also while the upstream is
        // down.
        let (head, config) =
            tokio::join!(backend.call_cached(head, |_| true), rules::config_of_upstream(&backend));
        let head = match head {
            Ok(head) => serde_json::from_str(head.get())?,
            Err(ForkError::Offline) => Value::Null,
            Err(error) => return Err(error.into()),
        };
        let detected = BlockRules::detect(
            backend.origin().chain_id,
            backend.origin().timestamp,
            &head,
            &config,
        );
        detected.warning().iter().for_each(|warning| output::progress(warning));
        let upstream_hardfork = detected.hardfork;
        let blobs = detected.blobs;
        if upstream_hardfork < Hardfork::Paris {
            output::progress(&format!(
                "the forked block has the rules of {upstream_hardfork}; local blocks have those of Paris"
            ));
        }
        family.note().into_iter().for_each(output::progress);
        let hardfork = upstream_hardfork.max(Hardfork::Paris);
        let slot_number = U64::deserialize(&head["slotNumber"]).ok().map(|slot| slot.to());
        Ok(Self {
            base: backend,
            hardfork,
            prefix: None,
            upstream_fork: upstream_hardfork,
            blobs,
            slot_number,
            family,
        })
    }
}

/// Returns the JSON fields that describe a fork in the output of `--config-out` and `-o json`.
pub(crate) fn describe(backend: &Base) -> [(&'static str, Value); 4] {
    let origin = backend.origin();
    [
        ("endpoint", json!(backend.upstream().host())),
        ("block_number", json!(origin.number)),
        ("block_hash", json!(origin.hash)),
        ("source_chain_id", json!(origin.chain_id)),
    ]
}

/// Returns a one-line summary of the forked block and its upstream.
pub(crate) fn summary(origin: &Origin, upstream: Option<&Upstream>) -> String {
    let Origin { chain_id, number, hash, .. } = origin;
    let source = upstream.map_or_else(
        || "without --fork-url: only stored values can be read".to_owned(),
        |upstream| format!("at {}", upstream.host()),
    );
    format!("block {number} ({hash}) of chain {chain_id} {source}")
}

fn shared_cache(args: &ForkArgs) -> Option<Cache> {
    (!args.no_storage_caching).then(|| Cache::shared(args.fork_cache.as_deref()))?
}

/// Creates the fork's backend, preloaded from the cache. An unusable cache causes only a warning
/// and more upstream requests.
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
