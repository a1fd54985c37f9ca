//! Measures each stage of transaction processing in isolation, sequentially on one core. This gives
//! a lower bound on a node's CPU cost.

use crate::{
    cpu::PROCESS_CPU,
    output::Format,
    state::seconds,
    workload::{SignedTx, Workload},
};
use alloy_consensus::{Header, Sealed, TxEnvelope};
use alloy_eips::Decodable2718;
use alloy_primitives::{B256, Bytes, U256, hex, keccak256};
use anyhow::{Context, ensure};
use blockraft_ecrecover::Recoverer;
use blockraft_execution::{BlockAttributes, PlainState, build_block, evm_env};
use blockraft_primitives::{
    AccountChange, AdmissionId, AdmitBatch, BlockEntry, ClusterGenesis, MemoryState, StateDiff,
    limits::ADMIT_TX_COUNT_MAX,
};
use blockraft_storage::PlainTables;
use blockraft_trie::StateTrie;
use blockraft_validation::recover;
use clap::Args;
use rayon::ThreadPoolBuilder;
use serde::Serialize;
use std::{collections::BTreeMap, fmt, fs::File, io::Write, path::PathBuf, sync::Arc};

/// Block gas limit, high enough that it never limits a block.
const GAS_LIMIT: u64 = 1_000_000_000;
/// Maximum size of the baseline MDBX tables.
const TABLES_BYTES_MAX: usize = 16 << 30;

/// Measures the least that each stage of a transaction's way costs.
#[derive(Args, Clone, Debug)]
pub(crate) struct FloorsArgs {
    /// The workload, from `gen`, signed from nonce 0.
    #[arg(long)]
    file: PathBuf,
    /// Transactions in a block.
    #[arg(long, default_value_t = 10_000)]
    block: usize,
}

/// The minimum CPU time of each stage of transaction processing, in microseconds per transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Floors {
    /// Cost of decoding a transaction from hex and hashing it.
    decode: f64,
    /// Cost of sender recovery, done in batches.
    recover: f64,
    /// Cost of execution by revm on its own in-memory database.
    pub(crate) execute: f64,
    /// Cost of updating the state trie, with one root computation per block.
    trie: f64,
    /// Cost of upserting the changed keys, sorted, into plain MDBX tables, with one transaction and
    /// one sync per block.
    tables: f64,
    /// Cost of appending the log entries to a file, with a sync after each.
    log: f64,
}

impl Floors {
    /// Returns the total cost of all stages.
    pub(crate) fn sum(&self) -> f64 {
        let Self { decode, recover, execute, trie, tables, log } = self;
        decode + recover + execute + trie + tables + log
    }
}

impl fmt::Display for Floors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { decode, recover, execute, trie, tables, log } = self;
        write!(
            f,
            "floors, CPU us/tx: decode {decode:.1}, recover {recover:.1}, execute {execute:.1}, trie {trie:.1}, \
             tables {tables:.1}, log {log:.1}, together {:.1}",
            self.sum()
        )
    }
}

/// Runs the command.
pub(crate) fn run(args: &FloorsArgs, format: Format) -> anyhow::Result<()> {
    let workload = Workload::read(&args.file)?;
    format.result(&measure(&workload, args.block)?);
    Ok(())
}

/// Measures every stage with blocks of `txs_per_block` transactions.
pub(crate) fn measure(workload: &Workload, txs_per_block: usize) -> anyhow::Result<Floors> {
    ensure!(
        txs_per_block > 0 && !workload.measured.is_empty(),
        "nothing to measure: the workload is empty or the block size is 0"
    );
    // The trie hashes on all threads of the current pool, so limit the pool to one.
    let single_thread_pool = ThreadPoolBuilder::new().num_threads(1).build()?;
    single_thread_pool.install(|| Chain::new()?.run(workload, txs_per_block))
}

/// Builds a chain stage by stage, and accumulates the CPU time of each stage.
struct Chain {
    genesis: ClusterGenesis,
    state: MemoryState,
    trie: StateTrie,
    parent: Sealed<Header>,
    recoverer: Recoverer,
    dir: tempfile::TempDir,
    floors: Floors,
}

fn cpu<T>(total: &mut f64, run: impl FnOnce() -> T) -> T {
    let start = seconds(PROCESS_CPU);
    let result = run();
    *total += seconds(PROCESS_CPU) - start;
    result
}

impl Chain {
    fn new() -> anyhow::Result<Self> {
        let genesis = ClusterGenesis::from_json(include_str!("../../genesis/stress-10k.json"))?;
        let allocation = genesis.state();
        let mut state = MemoryState::default();
        state.apply(&allocation);
        let mut trie = StateTrie::new();
        trie.push(&allocation)?;
        trie.root();
        let parent = genesis.header.clone();
        let dir = tempfile::tempdir()?;
        let recoverer = Recoverer::new(B256::ZERO);
        Ok(Self { genesis, state, trie, parent, recoverer, dir, floors: Floors::default() })
    }

    fn run(mut self, workload: &Workload, txs_per_block: usize) -> anyhow::Result<Floors> {
        let setup = raw(&workload.setup)?;
        let measured = raw(&workload.measured)?;
        for batch in setup.chunks(txs_per_block) {
            self.block(batch, None)?;
        }
        self.floors = Floors::default();
        let tables = PlainTables::open(&self.dir.path().join("tables"), TABLES_BYTES_MAX)?;
        let log = File::create(self.dir.path().join("log"))?;
        for batch in measured.chunks(txs_per_block) {
            self.block(batch, Some((&tables, &log)))?;
        }
        let seconds_to_us_per_tx = 1e6 / measured.len() as f64;
        let Floors { decode, recover, execute, trie, tables, log } = self.floors;
        Ok(Floors {
            decode: decode * seconds_to_us_per_tx,
            recover: recover * seconds_to_us_per_tx,
            execute: execute * seconds_to_us_per_tx,
            trie: trie * seconds_to_us_per_tx,
            tables: tables * seconds_to_us_per_tx,
            log: log * seconds_to_us_per_tx,
        })
    }

    fn block(&mut self, raw: &[Bytes], disk: Option<(&PlainTables, &File)>) -> anyhow::Result<()> {
        let floors = &mut self.floors;
        let decoded =
            cpu(&mut floors.decode, || raw.iter().map(decode).collect::<Result<Vec<_>, _>>())?;
        let transactions = cpu(&mut floors.recover, || {
            let decoded: Vec<_> = decoded.iter().enumerate().collect();
            recover(&self.recoverer, &self.genesis.spec, self.parent.number + 1, &decoded)
        });
        let transactions = transactions.into_iter().collect::<Result<Vec<_>, _>>()?;
        let attributes = attributes(self.parent.timestamp + 1);
        let built =
            build_block(&self.genesis.spec, &self.state, &self.parent, &attributes, &transactions)?;
        ensure!(
            built.included.len() == transactions.len(),
            "cannot measure this workload: one of its transactions was invalid or did not fit into the block"
        );
        let env = evm_env(&self.genesis.spec, &built.header);
        let mut database = PlainState::new(&self.state);
        cpu(&mut floors.execute, || database.run(&env, &transactions))?;
        let root = cpu(&mut floors.trie, || {
            self.trie.push(&built.diff)?;
            anyhow::Ok(self.trie.root())
        })?;
        let mut header = built.header;
        header.state_root = root;
        if let Some((tables, log)) = disk {
            let (accounts, slots) = records(&built.diff);
            cpu(&mut floors.tables, || tables.upsert(&accounts, &slots))?;
            let entry = BlockEntry {
                header: header.clone(),
                transactions: (0..transactions.len() as u64).map(AdmissionId).collect(),
                dropped: Vec::new(),
                receipts: built.receipts,
                diff: Arc::new(built.diff.clone()),
                pool_index: 1,
                subtrie_roots: Bytes::new(),
                access_list: None,
            };
            let batches = transactions.chunks(ADMIT_TX_COUNT_MAX);
            let batches =
                batches.map(|txs| AdmitBatch { transactions: txs.to_vec() }.encode_entry());
            let entries: Vec<Bytes> = batches.chain([entry.encode_entry()]).collect();
            cpu(&mut floors.log, || append(log, &entries))?;
        }
        self.state.apply(&built.diff);
        self.parent = Sealed::new(header);
        self.state.block_hashes.insert(self.parent.number, self.parent.hash());
        Ok(())
    }
}

fn raw(txs: &[SignedTx]) -> anyhow::Result<Vec<Bytes>> {
    txs.iter().map(|tx| Ok(hex::decode(&tx.raw)?.into())).collect()
}

fn decode(raw: &Bytes) -> anyhow::Result<TxEnvelope> {
    let tx = TxEnvelope::decode_2718(&mut raw.as_ref())
        .context("cannot decode a transaction in the workload file")?;
    tx.tx_hash();
    Ok(tx)
}

fn attributes(timestamp: u64) -> BlockAttributes {
    BlockAttributes {
        timestamp,
        fee_recipient: alloy_primitives::Address::ZERO,
        gas_limit: GAS_LIMIT,
        prev_randao: B256::ZERO,
        extra_data: Bytes::new(),
        parent_beacon_block_root: Some(B256::ZERO),
        withdrawals: Vec::new(),
        slot_number: None,
        gasless: false,
        base_fee: None,
        exact_gas_limit: false,
        difficulty: None,
    }
}

type Records<K> = Vec<(K, Vec<u8>)>;

/// Returns the flat state's account and storage records for a diff, sorted by hashed key.
fn records(diff: &StateDiff) -> (Records<[u8; 32]>, Records<[u8; 64]>) {
    let mut accounts = BTreeMap::new();
    let mut slots = BTreeMap::new();
    for account in &diff.accounts {
        let key = keccak256(account.address);
        if let AccountChange::Set(value) = account.change {
            let balance = value.balance.to_be_bytes_trimmed_vec();
            let code = if value.has_code() { &value.code_hash[..] } else { &[] };
            let record = [&value.nonce.to_be_bytes()[..], &balance, code].concat();
            accounts.insert(key.0, record);
        }
        for change in &account.storage {
            let slot = keccak256(change.slot.to_be_bytes::<32>());
            let mut storage_key = [0; 64];
            storage_key[..32].copy_from_slice(&key[..]);
            storage_key[32..].copy_from_slice(&slot[..]);
            slots.insert(storage_key, U256::to_be_bytes_trimmed_vec(&change.value));
        }
    }
    (accounts.into_iter().collect(), slots.into_iter().collect())
}

fn append(mut log: &File, entries: &[Bytes]) -> std::io::Result<()> {
    for entry in entries {
        log.write_all(entry)?;
        log.sync_data()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generate::{GenArgs, Kind, generate};

    #[test]
    fn every_benchmarked_stage_has_a_performance_regression_threshold() {
        for kind in [Kind::Transfer, Kind::Erc20, Kind::Heavy] {
            let workload = generate(&GenArgs { count: 60, accounts: 4, ..GenArgs::of(kind) });
            let Floors { decode, recover, execute, trie, tables, log } =
                measure(&workload.unwrap(), 25).unwrap();
            for (stage, us) in [decode, recover, execute, trie, tables, log].iter().enumerate() {
                assert!(*us > 0.0, "{kind}: stage {stage} took no time");
            }
        }
    }
}
