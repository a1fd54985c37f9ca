//! Measures each stage of transaction processing in isolation, sequentially on one core. This gives
//! a lower bound on a node's CPU cost.

use crate::{
    cpu_time::PROCESS_CPU_CLOCK,
    state_storage::measure_seconds,
    stdout::BenchOutputFormat,
    workload_file::{SignedTx, SignedWorkload},
};
use alloy_consensus::{Header, Sealed, TxEnvelope};
use alloy_eips::Decodable2718;
use alloy_primitives::{B256, Bytes, U256, hex, keccak256};
use anyhow::{Context, ensure};
use blockraft_ecrecover::SignatureRecoverer;
use blockraft_execution::{BlockAttributes, RevmBaselineState, build_block, evm_env};
use blockraft_primitives::{
    AccountChange, BlockLogEntry, ClusterGenesis, MemoryState, PoolAdmissionId, StateDiff,
    TxAdmissionBatch, limits::ADMISSION_BATCH_TX_COUNT_MAX,
};
use blockraft_storage::MdbxBenchmarkTables;
use blockraft_trie::StateTrie;
use blockraft_validation::recover_block_senders;
use clap::Args;
use rayon::ThreadPoolBuilder;
use serde::Serialize;
use std::{collections::BTreeMap, fmt, fs::File, io::Write, path::PathBuf, sync::Arc};

/// Block gas limit, high enough that it never limits a block.
const BLOCK_GAS_LIMIT: u64 = 1_000_000_000;
/// Maximum size of the baseline MDBX tables.
const BASELINE_TABLES_BYTES_MAX: usize = 16 << 30;

/// Options of `blockraft-bench floors`.
#[derive(Args, Clone, Debug)]
pub(crate) struct MinimumCostBenchArgs {
    /// Workload file from `gen`, whose senders start at nonce 0.
    #[arg(long)]
    file: PathBuf,
    /// Number of transactions per block.
    #[arg(long, default_value_t = 10_000)]
    block: usize,
}

/// The minimum CPU time of each stage of transaction processing, in microseconds per transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MinimumTxCpuCosts {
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
    /// Cost of appending the Raft log entries to a file, with a sync after each.
    log: f64,
}

impl MinimumTxCpuCosts {
    /// Returns the total cost of all stages.
    pub(crate) fn total_us(&self) -> f64 {
        let Self { decode, recover, execute, trie, tables, log } = self;
        decode + recover + execute + trie + tables + log
    }
}

impl fmt::Display for MinimumTxCpuCosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { decode, recover, execute, trie, tables, log } = self;
        write!(
            f,
            "floors, CPU us/tx: decode {decode:.1}, recover {recover:.1}, execute {execute:.1}, trie {trie:.1}, \
             tables {tables:.1}, log {log:.1}, together {:.1}",
            self.total_us()
        )
    }
}

/// Measures and prints the minimum CPU cost of each stage of transaction processing.
pub(crate) fn run(args: &MinimumCostBenchArgs, format: BenchOutputFormat) -> anyhow::Result<()> {
    let workload = SignedWorkload::read(&args.file)?;
    format.print_result(&measure_minimum_costs(&workload, args.block)?);
    Ok(())
}

/// Measures the minimum CPU cost of every transaction processing stage, with blocks of
/// `txs_per_block` transactions.
pub(crate) fn measure_minimum_costs(
    workload: &SignedWorkload,
    txs_per_block: usize,
) -> anyhow::Result<MinimumTxCpuCosts> {
    ensure!(
        txs_per_block > 0 && !workload.measured.is_empty(),
        "nothing to measure: --file must contain transactions, and --block must be at least 1"
    );
    // The trie hashes on all threads of the current pool, so limit the pool to one.
    let single_thread_pool = ThreadPoolBuilder::new().num_threads(1).build()?;
    single_thread_pool.install(|| TxCpuCostBenchmark::new()?.run(workload, txs_per_block))
}

/// Builds a chain stage by stage, and accumulates the CPU time of each stage.
struct TxCpuCostBenchmark {
    genesis: ClusterGenesis,
    state: MemoryState,
    trie: StateTrie,
    parent: Sealed<Header>,
    recoverer: SignatureRecoverer,
    dir: tempfile::TempDir,
    costs: MinimumTxCpuCosts,
}

fn accumulate_cpu_seconds<T>(total: &mut f64, run: impl FnOnce() -> T) -> T {
    let (seconds, result) = measure_seconds(PROCESS_CPU_CLOCK, run);
    *total += seconds;
    result
}

impl TxCpuCostBenchmark {
    fn new() -> anyhow::Result<Self> {
        let genesis = ClusterGenesis::from_json(include_str!("../../genesis/stress-10k.json"))?;
        let allocation = genesis.to_state_diff();
        let mut state = MemoryState::default();
        state.apply(&allocation);
        let mut trie = StateTrie::new();
        trie.try_update(&allocation)?;
        trie.root();
        let parent = genesis.header.clone();
        let dir = tempfile::tempdir()?;
        let recoverer = SignatureRecoverer::new(B256::ZERO);
        Ok(Self {
            genesis,
            state,
            trie,
            parent,
            recoverer,
            dir,
            costs: MinimumTxCpuCosts::default(),
        })
    }

    fn run(
        mut self,
        workload: &SignedWorkload,
        txs_per_block: usize,
    ) -> anyhow::Result<MinimumTxCpuCosts> {
        let setup = raw_transactions(&workload.setup)?;
        let measured = raw_transactions(&workload.measured)?;
        for batch in setup.chunks(txs_per_block) {
            self.process_block(batch, None)?;
        }
        self.costs = MinimumTxCpuCosts::default();
        let tables =
            MdbxBenchmarkTables::open(&self.dir.path().join("tables"), BASELINE_TABLES_BYTES_MAX)?;
        let log = File::create(self.dir.path().join("log"))?;
        for batch in measured.chunks(txs_per_block) {
            self.process_block(batch, Some((&tables, &log)))?;
        }
        let seconds_to_us_per_tx = 1e6 / measured.len() as f64;
        let MinimumTxCpuCosts { decode, recover, execute, trie, tables, log } = self.costs;
        Ok(MinimumTxCpuCosts {
            decode: decode * seconds_to_us_per_tx,
            recover: recover * seconds_to_us_per_tx,
            execute: execute * seconds_to_us_per_tx,
            trie: trie * seconds_to_us_per_tx,
            tables: tables * seconds_to_us_per_tx,
            log: log * seconds_to_us_per_tx,
        })
    }

    fn process_block(
        &mut self,
        raw: &[Bytes],
        disk: Option<(&MdbxBenchmarkTables, &File)>,
    ) -> anyhow::Result<()> {
        let floors = &mut self.costs;
        let decoded = accumulate_cpu_seconds(&mut floors.decode, || {
            raw.iter().map(decode_and_hash).collect::<Result<Vec<_>, _>>()
        })?;
        let transactions = accumulate_cpu_seconds(&mut floors.recover, || {
            let decoded: Vec<_> = decoded.iter().enumerate().collect();
            recover_block_senders(
                &self.recoverer,
                &self.genesis.spec,
                self.parent.number + 1,
                &decoded,
            )
        });
        let transactions = transactions.into_iter().collect::<Result<Vec<_>, _>>()?;
        let attributes = BlockAttributes {
            timestamp: self.parent.timestamp + 1,
            gas_limit: BLOCK_GAS_LIMIT,
            parent_beacon_block_root: Some(B256::ZERO),
            ..Default::default()
        };
        let built =
            build_block(&self.genesis.spec, &self.state, &self.parent, &attributes, &transactions)?;
        ensure!(
            built.included_indices.len() == transactions.len(),
            "cannot measure this workload: one of its transactions was invalid or did not fit into the block; generate it from nonce 0, or lower --block"
        );
        let env = evm_env(&self.genesis.spec, &built.header);
        let mut database = RevmBaselineState::new(&self.state);
        accumulate_cpu_seconds(&mut floors.execute, || database.run(&env, &transactions))?;
        let root = accumulate_cpu_seconds(&mut floors.trie, || {
            self.trie.try_update(&built.diff)?;
            anyhow::Ok(self.trie.root())
        })?;
        let mut header = built.header;
        header.state_root = root;
        if let Some((tables, log)) = disk {
            let (accounts, slots) = flat_state_records(&built.diff);
            accumulate_cpu_seconds(&mut floors.tables, || tables.upsert(&accounts, &slots))?;
            let entry = BlockLogEntry {
                header: header.clone(),
                transactions: (0..transactions.len() as u64).map(PoolAdmissionId).collect(),
                dropped_transactions: Vec::new(),
                receipts: built.receipts,
                diff: Arc::new(built.diff.clone()),
                pool_log_index: 1,
                legacy_subtrie_roots: Bytes::new(),
                access_list: None,
            };
            let batches = transactions.chunks(ADMISSION_BATCH_TX_COUNT_MAX);
            let batches =
                batches.map(|txs| TxAdmissionBatch { transactions: txs.to_vec() }.encode_entry());
            let entries: Vec<Bytes> = batches.chain([entry.encode_entry()]).collect();
            accumulate_cpu_seconds(&mut floors.log, || append_and_sync(log, &entries))?;
        }
        self.state.apply(&built.diff);
        self.parent = Sealed::new(header);
        self.state.block_hashes.insert(self.parent.number, self.parent.hash());
        Ok(())
    }
}

fn raw_transactions(txs: &[SignedTx]) -> anyhow::Result<Vec<Bytes>> {
    txs.iter().map(|tx| Ok(hex::decode(&tx.raw)?.into())).collect()
}

fn decode_and_hash(raw: &Bytes) -> anyhow::Result<TxEnvelope> {
    let tx = TxEnvelope::decode_2718(&mut raw.as_ref()).context(
        "cannot decode a transaction in the workload file: generate the file again with `gen`",
    )?;
    tx.tx_hash();
    Ok(tx)
}

type SortedStateRecords<K> = Vec<(K, Vec<u8>)>;

/// Returns the flat state's account and storage records for a diff, sorted by hashed key.
fn flat_state_records(
    diff: &StateDiff,
) -> (SortedStateRecords<[u8; 32]>, SortedStateRecords<[u8; 64]>) {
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

fn append_and_sync(mut log: &File, entries: &[Bytes]) -> std::io::Result<()> {
    for entry in entries {
        log.write_all(entry)?;
        log.sync_data()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload_generator::{GenerateWorkloadArgs, WorkloadKind, generate_workload};

    #[test]
    fn every_benchmarked_stage_has_a_performance_regression_threshold() {
        for kind in [WorkloadKind::Transfer, WorkloadKind::Erc20, WorkloadKind::Heavy] {
            let workload = generate_workload(&GenerateWorkloadArgs {
                count: 60,
                accounts: 4,
                ..GenerateWorkloadArgs::with_defaults(kind)
            });
            let MinimumTxCpuCosts { decode, recover, execute, trie, tables, log } =
                measure_minimum_costs(&workload.unwrap(), 25).unwrap();
            for (stage, us) in [decode, recover, execute, trie, tables, log].iter().enumerate() {
                assert!(*us > 0.0, "{kind}: stage {stage} took no time");
            }
        }
    }
}
