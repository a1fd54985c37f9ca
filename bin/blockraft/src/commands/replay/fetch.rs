//! Fetches blocks and the state that they read from another node, and saves them as a pack.
//!
//! Each block is executed locally on the data that the node returns, and the reads of that run
//! become its `pre_state.json`. A source may therefore be incomplete: missing values are fetched
//! individually.

use super::{
    blocks::{self, BLOCK, BlockBody, CHAIN, Witness},
    chain, pack,
    pre_state::{PreAccount, Reads, Recorder},
    schedule,
};
use crate::{cli::ReplaySource, system::output};
use alloy_consensus::Transaction as _;
use alloy_genesis::ChainConfig;
use alloy_primitives::{Address, U64, U256};
use anyhow::{Context, bail, ensure};
use blockraft_execution::{ExecutionError, execute_block};
use blockraft_primitives::{ChainSpec, Hardfork, StateReader, network};
use blockraft_upstream::{
    Base, BlockRules, ForkError, Key, Origin, OriginBlock, Record, Trial, Upstream,
};
use futures::{StreamExt, TryStreamExt, stream};
use serde::Deserialize;
use serde_json::{Value, json};
use std::{
    ops::RangeInclusive,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};
use tokio::task::spawn_blocking;

/// Number of blocks that are fetched concurrently.
const CONCURRENT_BLOCKS: usize = 4;

/// The ways to obtain a block's pre-state, in order of preference.
const SOURCES: [ReplaySource; 4] =
    [ReplaySource::Witness, ReplaySource::Prestate, ReplaySource::AccessList, ReplaySource::Reads];

/// Downloads blocks and their pre-states from an upstream node into a pack folder.
pub(super) struct Fetcher {
    upstream: Arc<Upstream>,
    pack: PathBuf,
    spec: Arc<ChainSpec>,
    sources: Vec<ReplaySource>,
    /// The number of pre-state sources, counted from the first, that the upstream does not support.
    skipped: AtomicUsize,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct AccessedAccount {
    address: Address,
    #[serde(default)]
    storage_reads: Vec<U256>,
    #[serde(default)]
    storage_changes: Vec<ChangedSlot>,
}

#[derive(Deserialize)]
struct ChangedSlot {
    #[serde(alias = "slot")]
    key: U256,
}

/// Determines the configuration of the upstream's chain, and writes it into the pack. `given` is
/// the configuration from `--genesis`, if any.
pub(super) async fn chain_config(
    upstream: &Upstream,
    chain_id: u64,
    pack: &Path,
    given: Option<ChainConfig>,
    blocks: RangeInclusive<u64>,
) -> anyhow::Result<ChainConfig> {
    let file = pack.join(CHAIN);
    let saved = file.exists().then(|| chain::parse(blocks::read(&file)?)).transpose()?;
    for (config, source) in
        [(&saved, "the pack: choose another directory with --pack"), (&given, "--genesis")]
    {
        let configured_id = config.as_ref().map_or(chain_id, |config| config.chain_id);
        ensure!(
            configured_id == chain_id,
            "{} serves chain {chain_id}, which differs from chain {configured_id} of {source}",
            upstream.host()
        );
    }
    let is_given = given.is_some();
    let mut config = match given.or_else(|| chain::known(chain_id)).or_else(|| saved.clone()) {
        Some(config) => config,
        None => match upstream.request("debug_chainConfig", json!([])).await {
            Ok(config) => chain::parse(config)?,
            Err(error) if error.is_unsupported() => {
                output::progress(&format!(
                    "the rules of chain {chain_id} are not known, so {}'s are used: override them with --genesis",
                    Hardfork::DEFAULT
                ));
                network(Hardfork::DEFAULT.name(), chain_id)?
            }
            Err(error) => return Err(error.into()),
        },
    };
    if !is_given {
        saved.inspect(|saved| schedule::keep_detected_forks(&mut config, saved));
        // A pack of an earlier release may hold blocks of a hardfork that its config lacks.
        let last = pack.join(blocks.end().to_string()).join(BLOCK);
        let is_covered = last.exists()
            && (config.amsterdam_time.is_some()
                || BlockRules::fork_of_header(&blocks::read(&last)?) < Some(Hardfork::Amsterdam));
        if !is_covered
            || blocks.clone().any(|number| !pack.join(number.to_string()).join(BLOCK).exists())
        {
            schedule::add_upstream_forks(&mut config, upstream, blocks).await?;
        }
    }
    pack::save_config(pack, &config)?;
    Ok(config)
}

impl Fetcher {
    /// Creates a fetcher. Without a `source`, it uses the best one that the upstream supports.
    pub(super) fn new(
        upstream: Arc<Upstream>,
        pack: PathBuf,
        spec: ChainSpec,
        source: Option<ReplaySource>,
    ) -> Self {
        let sources = source.map_or_else(|| SOURCES.to_vec(), |source| vec![source]);
        Self { upstream, pack, spec: Arc::new(spec), sources, skipped: AtomicUsize::new(0) }
    }

    /// Fetches the blocks that the pack lacks, and returns the folders of all requested blocks.
    pub(super) async fn fetch(&self, numbers: RangeInclusive<u64>) -> anyhow::Result<Vec<PathBuf>> {
        let fetch_one = async |number: u64| {
            let folder = self.pack.join(number.to_string());
            if !folder.join(BLOCK).exists() {
                let source = self
                    .fetch_block(number, &folder)
                    .await
                    .with_context(|| format!("cannot fetch block {number}"))?;
                output::progress(&format!("fetched block {number} using {source}"));
            }
            Ok(folder)
        };
        self.check_kept_block(numbers.clone()).await?;
        stream::iter(numbers).map(fetch_one).buffered(CONCURRENT_BLOCKS).try_collect().await
    }

    /// Fails if the last of these blocks in the pack differs from the upstream's, as happens when a
    /// development chain was reset.
    async fn check_kept_block(&self, numbers: RangeInclusive<u64>) -> anyhow::Result<()> {
        let file = |number: u64| self.pack.join(number.to_string()).join(BLOCK);
        let Some(number) = numbers.rev().find(|number| file(*number).exists()) else {
            return Ok(());
        };
        // The replay reports a damaged file.
        let Ok(saved) = blocks::read::<Value>(&file(number)) else { return Ok(()) };
        let served: Value = self
            .upstream
            .request("eth_getBlockByNumber", json!([U64::from(number), false]))
            .await?;
        ensure!(
            served["hash"] == saved["hash"],
            "the previously downloaded block {number} differs from the one at {}: choose another directory with --pack",
            self.upstream.host()
        );
        Ok(())
    }

    async fn fetch_block(&self, number: u64, folder: &Path) -> anyhow::Result<ReplaySource> {
        let json: Value =
            self.upstream.request("eth_getBlockByNumber", json!([U64::from(number), true])).await?;
        ensure!(
            !json.is_null(),
            "the endpoint {} does not have the requested block",
            self.upstream.host()
        );
        let block = Arc::new(
            BlockBody::new(json.clone()).context("the block is not in Ethereum's format")?,
        );
        let first = self.skipped.load(Ordering::Relaxed);
        for (index, source) in self.sources.iter().enumerate().skip(first) {
            let (reads, witness) = match self.read_by(*source, &block).await {
                Ok(found) => found,
                Err(error) if index + 1 == self.sources.len() => return Err(error),
                Err(error) => {
                    let remote = error.downcast_ref().and_then(ForkError::remote);
                    if remote.is_some_and(|remote| {
                        remote.code == jsonrpsee::types::error::METHOD_NOT_FOUND_CODE
                    }) {
                        let _ = self.skipped.compare_exchange(
                            index,
                            index + 1,
                            Ordering::Relaxed,
                            Ordering::Relaxed,
                        );
                    }
                    output::progress(&format!(
                        "block {number}: cannot use {source}: {}",
                        output::printable(&error.to_string())
                    ));
                    continue;
                }
            };
            pack::save_block(folder, &json, &reads, witness.as_ref())?;
            return Ok(*source);
        }
        unreachable!("the last source returns")
    }

    async fn read_by(
        &self,
        source: ReplaySource,
        block: &Arc<BlockBody>,
    ) -> anyhow::Result<(Reads, Option<Witness>)> {
        let spec = self.spec.clone();
        let number = U64::from(block.header.number);
        let mut keys = keys_of_transactions(block);
        let mut records = Vec::new();
        match source {
            ReplaySource::Witness => {
                let witness: Witness =
                    self.upstream.request("debug_executionWitness", json!([number])).await?;
                let state = witness.state(&spec, block.header.parent_hash)?;
                let block = block.clone();
                return Ok((
                    spawn_blocking(move || record(&spec, &block, state)).await??,
                    Some(witness),
                ));
            }
            ReplaySource::Prestate => {
                let traces = self.upstream.request(
                    "debug_traceBlockByNumber",
                    json!([number, { "tracer": "prestateTracer" }]),
                );
                // The tracer leaves out an account that does not exist, so an account's first
                // appearance may show its state after an earlier transaction. Only storage slots
                // are taken from the trace: the slots of such an account are never read.
                for (address, account) in PreAccount::of_traces(traces.await?)? {
                    keys.push(Key::Account(address));
                    records.extend(
                        account
                            .storage
                            .into_iter()
                            .map(|(slot, value)| Record::Slot(address, slot, value)),
                    );
                }
            }
            ReplaySource::AccessList => {
                let bal: Vec<AccessedAccount> =
                    self.upstream.request("eth_getBlockAccessList", json!([number])).await?;
                for AccessedAccount { address, storage_reads, storage_changes } in bal {
                    let slots =
                        storage_changes.into_iter().map(|slot| slot.key).chain(storage_reads);
                    keys.extend(
                        slots.map(|slot| Key::Slot(address, slot)).chain([Key::Account(address)]),
                    );
                }
            }
            ReplaySource::Reads => {}
        }
        let parent = OriginBlock::Number(block.header.number - 1);
        let origin = Origin::resolve(&self.upstream, parent, Some(spec.chain_id)).await?;
        ensure!(
            origin.hash == block.header.parent_hash,
            "the chain was reorganised during the download: run the command again"
        );
        let base = Base::new(origin, self.upstream.clone(), records, None);
        let block = block.clone();
        base.fetch(keys).await?;
        let reads = spawn_blocking(move || {
            Trial::of_block(&base, block.transactions.len())
                .repeat(|trial| record(&spec, &block, trial))
        });
        Ok((reads.await???, None))
    }
}

/// Executes a block and returns its reads. A mismatch with the header is ignored here, because the
/// replay reports it.
fn record(spec: &ChainSpec, block: &BlockBody, state: impl StateReader) -> anyhow::Result<Reads> {
    let recorder = Recorder::new(state);
    let execute = |spec: &ChainSpec| {
        execute_block(spec, &recorder, &block.header, &block.transactions, &[], &block.withdrawals)
    };
    // The replay chooses among the client variants of a Clique, IBFT or QBFT block, so it needs the
    // reads of every variant.
    let variants = spec.other_variants(&block.header).into_iter();
    let valid_count =
        variants.filter_map(|variant| execute(&spec.with_variant(0, variant)).ok()).count();
    match execute(spec) {
        Err(ExecutionError::State(error)) if valid_count == 0 => bail!("{error}"),
        _ => Ok(recorder.into_reads()),
    }
}

/// Returns the accounts and slots that are known without executing the block: its beneficiary,
/// withdrawal addresses, senders, recipients and access lists.
fn keys_of_transactions(block: &BlockBody) -> Vec<Key> {
    let mut keys = vec![Key::Account(block.header.beneficiary)];
    keys.extend(block.withdrawals.iter().map(|withdrawal| Key::Account(withdrawal.address)));
    for tx in &block.transactions {
        keys.extend(tx.to().into_iter().chain([tx.signer()]).map(Key::Account));
        for item in tx.access_list().into_iter().flat_map(|list| list.iter()) {
            keys.extend(
                item.storage_keys.iter().map(|slot| Key::Slot(item.address, (*slot).into())),
            );
        }
    }
    keys
}
