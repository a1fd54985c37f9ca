//! `blockraft-bench age`: measures how performance changes when a chain has ten times as much
//! history, or ten times as much state.

mod chain_filler;
pub(crate) mod large_state;
mod measured_node;
mod report;

use alloy_primitives::{B256, U64, U256};
use alloy_signer_local::PrivateKeySigner;
use blockraft_genesis::ClusterGenesis;
use blockraft_harness::{
    child_process::{blockraft_binary, create_scratch_dir, ensure_port_free},
    funded_accounts::{self, DEV_ACCOUNT_COUNT},
    genesis::CHAIN_ID,
    local_cluster,
    node_launcher::{LaunchedProgram, RAFT_PORT_OFFSET},
    stats::median,
    stdout::BenchOutputFormat,
    workload_file::SignedTx,
    workload_generator::{self, recipient_address},
};
use chain_filler::{
    RARE_LOG_CONTRACT, SLOT_WRITER_CONTRACT, SLOT_WRITER_GAS_LIMIT, SLOTS_PER_CALL,
    SyntheticBlockAppender, stored_chain_and_state_bytes,
};
use clap::Args;
use measured_node::{
    MeasuredNodeConfig, TransactionLoadCost, measure_load, median_call_ms, median_cost, memory_mib,
};
use rayon::prelude::*;
use report::{
    ChainAgeBenchThreshold::{self, AtMost, RatioAtLeast, RatioAtMost},
    ChainAgeReport,
};
use serde_json::{Value, json};
use std::{
    fs,
    path::{Path, PathBuf},
};

/// Number of recipients on the chains whose history grows while their state does not.
const AGED_CHAIN_RECIPIENT_COUNT: u64 = 10_000;
/// Number of state keys that change between the block for which a Merkle proof is requested and the
/// head.
const KEYS_CHANGED_SINCE_PROOF: u64 = 10_000;
/// Number of timed calls of each read method. Their median is reported.
const READ_SAMPLE_COUNT: u64 = 9;
/// Memory limit within which a node with `--trie-memory 256` must stay, in MiB.
const CONTAINER_MEMORY_MIB: f64 = 1024.0;

/// `blockraft-bench age`
#[derive(Debug, Args)]
pub(crate) struct ChainAgeBenchArgs {
    /// Number of transfers in the long-history test chain, all among the same accounts. It is
    /// compared with a chain that has a tenth as many.
    #[arg(long, default_value_t = 10_000_000, default_value_if("short", "true", "200000"), value_parser = clap::value_parser!(u64).range(100_000..))]
    age: u64,
    /// Number of accounts in the large chain, which also has one contract with half as many storage
    /// slots. The small chain has a tenth as many. Creating the chain takes 200 bytes of memory per
    /// account.
    #[arg(long, default_value_t = 2_000_000, default_value_if("short", "true", "100000"), value_parser = clap::value_parser!(u64).range(10_000..))]
    accounts: u64,
    /// Number of transfers in each load test.
    #[arg(long, default_value_t = 200_000, default_value_if("short", "true", "10000"), value_parser = clap::value_parser!(u64).range(KEYS_CHANGED_SINCE_PROOF..))]
    count: u64,
    /// Number of load tests and proofs on each chain. The median is reported.
    #[arg(long, default_value_t = 3, default_value_if("short", "true", "1"), value_parser = clap::value_parser!(u32).range(1..))]
    repeats: u32,
    /// Number of empty blocks used to measure their size on disk.
    #[arg(long, default_value_t = 50_000, default_value_if("short", "true", "8000"), value_parser = clap::value_parser!(u64).range(1_000..))]
    empty_blocks: u64,
    /// Memory limit of the trie in the last run on the large chain, in MiB.
    #[arg(long, default_value_t = 256, default_value_if("short", "true", "8"))]
    trie_memory: u32,
    /// Use small sizes, so that the run takes half a minute. Times are printed, but only sizes on
    /// disk affect the exit code.
    #[arg(long)]
    short: bool,
    /// RPC port of the node. Its Raft port is this port plus 100.
    #[arg(long, default_value_t = 19_300)]
    port: u16,
    /// Path of the `blockraft` program. By default, it is in the same folder as this program.
    #[arg(long)]
    bin: Option<PathBuf>,
}

struct ChainAgeBenchmark<'a> {
    args: &'a ChainAgeBenchArgs,
    format: BenchOutputFormat,
    binary: PathBuf,
    dir: PathBuf,
    genesis: ClusterGenesis,
    signers: Vec<PrivateKeySigner>,
}

/// A data directory that was pre-filled with blocks.
struct PrefilledChain {
    node_config: MeasuredNodeConfig,
    /// Number of distinct recipients in the pre-filled blocks.
    recipient_count: u64,
    /// Number of transfers signed for this chain's loads so far.
    signed_transfer_count: u64,
}

/// Measurements on a chain whose transfers always go to the same accounts.
struct ChainAgeMeasurements {
    /// Throughput, CPU time and disk writes of the transaction load in each repetition.
    load_costs: Vec<TransactionLoadCost>,
    /// Median time to read a receipt by hash.
    receipt_read_ms: f64,
    /// Median time to read one page of an account's transactions.
    transaction_page_read_ms: f64,
    /// Median time to find a single log in the whole chain.
    rare_log_read_ms: f64,
}

/// Measurements on a chain whose state grows, because its transfers go to new accounts.
#[derive(Default)]
struct StateSizeMeasurements {
    /// Size of chain and state on disk, before the contract's storage slots are written.
    stored_bytes: u64,
    /// Costs of the first transaction load after the node starts, which reads the lower levels of
    /// the trie.
    first_load_costs: Vec<TransactionLoadCost>,
    /// Costs of the second transaction load after the node starts, which sends to new accounts.
    new_account_load_costs: Vec<TransactionLoadCost>,
    proof_ms: f64,
    /// Startup time after SIGKILL.
    startup_after_kill_s: f64,
    /// Startup time after a clean shutdown.
    startup_after_stop_s: f64,
    /// Size of a second, incremental backup, as a percentage of the first backup.
    incremental_backup_percent: f64,
    /// The node's memory use when `--trie-memory` limits the trie.
    memory_mib: f64,
}

/// Runs the benchmark and prints its report. Returns false if a measurement misses its limit.
pub(crate) async fn run(
    args: &ChainAgeBenchArgs,
    format: BenchOutputFormat,
) -> anyhow::Result<bool> {
    ensure_port_free(args.port)?;
    ensure_port_free(args.port.saturating_add(RAFT_PORT_OFFSET))?;
    let binary = blockraft_binary(args.bin.as_deref())?;
    let dir = create_scratch_dir("age")?;
    format.print_progress(format_args!(
        "data directories and logs are kept in {} until the run ends",
        dir.display()
    ));
    let text = chain_filler::genesis_text()?;
    fs::write(dir.join("genesis.json"), &text)?;
    let genesis = ClusterGenesis::from_json(&text)?;
    let signers = funded_accounts::workload_senders(DEV_ACCOUNT_COUNT);
    let bench = ChainAgeBenchmark { args, format, binary, dir, genesis, signers };

    let [young, old] = bench.measure_chain_age().await?;
    let [small, large] = bench.measure_state_size().await?;
    let empty_bytes = bench.measure_empty_block_bytes()?;

    let mut report = ChainAgeReport::default();
    let age = format!("{} transfers old", args.age);
    let accounts = format!("{} accounts", args.accounts);
    let mut aged = |description: &str, value: fn(&ChainAgeMeasurements) -> f64, limit| {
        report.add_row(format!("{age}: {description}"), Some(value(&young)), value(&old), limit);
    };
    aged(
        "CPU for a transfer, µs",
        |chain| median_cost(&chain.load_costs).cpu_us_per_tx,
        RatioAtMost(1.2),
    );
    aged(
        "bytes written for a transfer",
        |chain| median_cost(&chain.load_costs).written_bytes_per_tx,
        RatioAtMost(1.2),
    );
    aged("a receipt by hash, ms", |chain| chain.receipt_read_ms, AtMost(50.0));
    aged(
        "a page of an account's transactions, ms",
        |chain| chain.transaction_page_read_ms,
        AtMost(50.0),
    );
    aged("a rare log over the whole chain, ms", |chain| chain.rare_log_read_ms, AtMost(50.0));

    let mut grown = |description: &str, value: fn(&StateSizeMeasurements) -> f64, limit| {
        let what = format!("{accounts}: {description}");
        report.add_row(what, Some(value(&small)), value(&large), limit);
    };
    grown(
        "transfers a second in the first load after a start",
        |state| median_cost(&state.first_load_costs).txs_per_second,
        ChainAgeBenchThreshold::None,
    );
    grown(
        "transfers a second to new accounts",
        |state| median_cost(&state.new_account_load_costs).txs_per_second,
        RatioAtLeast(0.8),
    );
    grown(
        "CPU for a transfer to a new account, µs",
        |state| median_cost(&state.new_account_load_costs).cpu_us_per_tx,
        ChainAgeBenchThreshold::None,
    );
    grown(
        "bytes written for a transfer to a new account",
        |state| median_cost(&state.new_account_load_costs).written_bytes_per_tx,
        ChainAgeBenchThreshold::None,
    );
    grown("start after a stop, s", |state| state.startup_after_stop_s, AtMost(1.0));
    grown("start after kill -9, s", |state| state.startup_after_kill_s, AtMost(10.0));
    grown("proof 10,000 changed keys back, ms", |state| state.proof_ms, AtMost(1000.0));
    grown(
        "a second backup after 1 % more, % of the first",
        |state| state.incremental_backup_percent,
        AtMost(5.0),
    );
    let memory = format!("memory with a busy contract and --trie-memory {}, MiB", args.trie_memory);
    grown(&memory, |state| state.memory_mib, AtMost(CONTAINER_MEMORY_MIB));

    let transfer_bytes = (large.stored_bytes - small.stored_bytes) as f64
        / (args.accounts - args.accounts / 10) as f64;
    let size_checks = [
        ("disk for a transfer to a new account, bytes", transfer_bytes, 300.0),
        ("disk for an empty block, bytes", empty_bytes, 200.0),
    ]
    .map(|(description, bytes, bytes_max)| {
        report.add_row(description, None, bytes, AtMost(bytes_max))
    });

    fs::remove_dir_all(&bench.dir)?;
    format.print_result(&report);
    Ok(if args.short { size_checks == [true; 2] } else { report.meets_all_limits() })
}

impl ChainAgeBenchmark<'_> {
    /// Measures a chain with a short history and one with a long history alternately, so that
    /// changes in machine speed affect both.
    async fn measure_chain_age(&self) -> anyhow::Result<[ChainAgeMeasurements; 2]> {
        let age = self.args.age;
        let mut chains =
            [self.prepare_aged_chain(age / 10).await?, self.prepare_aged_chain(age).await?];
        for repetition in 1..=self.args.repeats {
            for (chain, aged) in &mut chains {
                self.note_repetition(repetition, chain);
                let transfers =
                    self.sign_transfers(chain, self.args.count, |n| n % AGED_CHAIN_RECIPIENT_COUNT);
                let mut node = chain.node_config.start().await?;
                aged.load_costs.push(measure_load(&mut node, transfers).await?);
                node.stop()?;
            }
        }
        chains.iter().try_for_each(|(chain, _)| fs::remove_dir_all(&chain.node_config.datadir))?;
        Ok(chains.map(|(_, aged)| aged))
    }

    /// Fills a chain with transfers among the same accounts, and times reads of it.
    async fn prepare_aged_chain(
        &self,
        age: u64,
    ) -> anyhow::Result<(PrefilledChain, ChainAgeMeasurements)> {
        let (node_config, mut filler) = self.init_datadir(&format!("{age}-transfers-old"))?;
        let rare_log_tx_hash = filler.append_rare_log(&node_config.datadir)?;
        filler.append_transfers(&node_config.datadir, 0..age, AGED_CHAIN_RECIPIENT_COUNT)?;
        drop(filler);
        let mut node = node_config.start().await?;
        // Spread the blocks over the whole chain, so that none is cached.
        let head = node.client.head_number().await?;
        let blocks = (1..=READ_SAMPLE_COUNT).map(|call| 2 + call * (head - 2) / READ_SAMPLE_COUNT);
        let mut hashes = Vec::new();
        for block in blocks.clone() {
            let params = json!([U64::from(block), "0x0"]);
            let tx: Value =
                node.client.call("eth_getTransactionByBlockNumberAndIndex", params).await?;
            hashes.push(json!([tx["hash"]]));
        }
        node.stop()?;
        let mut node = node_config.start().await?;
        let receipt_read_ms =
            median_call_ms(&mut node, "eth_getTransactionReceipt", hashes, Value::is_object)
                .await?;
        let pages =
            (0..READ_SAMPLE_COUNT).map(|call| json!([recipient_address(0, call * 1_111), 0, 25]));
        let has_txs = |page: &Value| page["txs"][0].is_object();
        let transaction_page_read_ms =
            median_call_ms(&mut node, "ots_searchTransactionsBefore", pages, has_txs).await?;
        let queries = blocks.map(|_| json!([{"fromBlock": "0x0", "address": RARE_LOG_CONTRACT}]));
        let is_rare = |logs: &Value| logs[0]["transactionHash"] == json!(rare_log_tx_hash);
        let rare_log_read_ms = median_call_ms(&mut node, "eth_getLogs", queries, is_rare).await?;
        node.stop()?;
        let aged = ChainAgeMeasurements {
            load_costs: Vec::new(),
            receipt_read_ms,
            transaction_page_read_ms,
            rare_log_read_ms,
        };
        Ok((
            PrefilledChain {
                node_config,
                recipient_count: AGED_CHAIN_RECIPIENT_COUNT,
                signed_transfer_count: 0,
            },
            aged,
        ))
    }

    /// Measures a chain with a small state and one with a large state alternately. A transaction
    /// load doubles the small state, so it is refilled for each repetition.
    async fn measure_state_size(&self) -> anyhow::Result<[StateSizeMeasurements; 2]> {
        let mut small = StateSizeMeasurements::default();
        let mut large = StateSizeMeasurements::default();
        let mut large_chain =
            self.prepare_large_state_chain(self.args.accounts, &mut large).await?;
        for repetition in 1..=self.args.repeats {
            let mut small_chain =
                self.prepare_large_state_chain(self.args.accounts / 10, &mut small).await?;
            for (chain, grown) in [(&mut small_chain, &mut small), (&mut large_chain, &mut large)] {
                self.note_repetition(repetition, chain);
                let node = self.measure_loads(chain, grown).await?;
                if repetition == self.args.repeats {
                    self.measure_operations(chain, node, grown).await?
                } else {
                    node.stop()?
                }
            }
            fs::remove_dir_all(&small_chain.node_config.datadir)?;
        }
        fs::remove_dir_all(&large_chain.node_config.datadir)?;
        Ok([small, large])
    }

    async fn prepare_large_state_chain(
        &self,
        recipient_count: u64,
        grown: &mut StateSizeMeasurements,
    ) -> anyhow::Result<PrefilledChain> {
        let (node_config, mut filler) =
            self.init_datadir(&format!("{recipient_count}-accounts"))?;
        filler.append_transfers(&node_config.datadir, 0..recipient_count, u64::MAX)?;
        let (chain, state) = stored_chain_and_state_bytes(&node_config.datadir)?;
        grown.stored_bytes = chain + state;
        filler.append_slot_writes(&node_config.datadir, recipient_count / 2)?;
        drop(filler);
        self.format.print_progress(format_args!("  the first start builds the on-disk state trie"));
        node_config.start().await?.stop()?;
        Ok(PrefilledChain { node_config, recipient_count, signed_transfer_count: 0 })
    }

    /// Starts a node, and measures one load of transfers to existing accounts and one to new
    /// accounts.
    async fn measure_loads(
        &self,
        chain: &mut PrefilledChain,
        grown: &mut StateSizeMeasurements,
    ) -> anyhow::Result<LaunchedProgram> {
        let count = self.args.count;
        let accounts = chain.recipient_count;
        let to_known = self.sign_transfers(chain, count, |number| number % accounts);
        let to_new = self.sign_transfers_to_new_accounts(chain, count);
        let mut node = chain.node_config.start().await?;
        grown.first_load_costs.push(measure_load(&mut node, to_known).await?);
        grown.new_account_load_costs.push(measure_load(&mut node, to_new).await?);
        Ok(node)
    }

    /// Measures proof latency, startup times, backup size and memory use. `node` has just processed
    /// its loads.
    async fn measure_operations(
        &self,
        chain: &mut PrefilledChain,
        mut node: LaunchedProgram,
        grown: &mut StateSizeMeasurements,
    ) -> anyhow::Result<()> {
        let mut proof_ms = Vec::new();
        for _ in 0..self.args.repeats {
            let proof =
                [json!([recipient_address(0, 0), [], U64::from(node.client.head_number().await?)])];
            measure_load(
                &mut node,
                self.sign_transfers_to_new_accounts(chain, KEYS_CHANGED_SINCE_PROOF),
            )
            .await?;
            proof_ms
                .push(median_call_ms(&mut node, "eth_getProof", proof, Value::is_object).await?);
        }
        grown.proof_ms = median(proof_ms);
        // A proof has flushed the trie's table; the start after the kill must not profit from that.
        measure_load(&mut node, self.sign_transfers_to_new_accounts(chain, self.args.count))
            .await?;
        node.process.kill()?;
        let node = chain.node_config.start().await?;
        grown.startup_after_kill_s = node.startup_time.as_secs_f64();
        node.stop()?;
        let mut node = chain.node_config.start().await?;
        grown.startup_after_stop_s = node.startup_time.as_secs_f64();

        self.format.print_progress(format_args!("  two backups"));
        let first_backup = chain.node_config.save_incremental_backup()?;
        measure_load(
            &mut node,
            self.sign_transfers_to_new_accounts(
                chain,
                (chain.recipient_count + chain.signed_transfer_count) / 100,
            ),
        )
        .await?;
        grown.incremental_backup_percent =
            100.0 * chain.node_config.save_incremental_backup()? as f64 / first_backup as f64;
        node.stop()?;

        let limited_config = MeasuredNodeConfig {
            trie_memory_mib: Some(self.args.trie_memory),
            ..chain.node_config.clone()
        };
        let mut node = limited_config.start().await?;
        measure_load(&mut node, self.sign_slot_writer_calls(chain.recipient_count / 2)).await?;
        grown.memory_mib = memory_mib(&node)?;
        node.stop()
    }

    fn note_repetition(&self, repetition: u32, chain: &PrefilledChain) {
        let name = chain.node_config.datadir.file_name().unwrap_or_default().display();
        self.format.print_progress(format_args!(
            "repetition {repetition} of {}: {name}",
            self.args.repeats
        ));
    }

    /// Returns the bytes that an empty block occupies permanently. Its state history is pruned
    /// according to `--history`.
    fn measure_empty_block_bytes(&self) -> anyhow::Result<f64> {
        let (node_config, mut filler) = self.init_datadir("empty-blocks")?;
        let before = stored_chain_and_state_bytes(&node_config.datadir)?.0;
        filler.append_empty_blocks(&node_config.datadir, self.args.empty_blocks)?;
        Ok((stored_chain_and_state_bytes(&node_config.datadir)?.0 - before) as f64
            / self.args.empty_blocks as f64)
    }

    fn init_datadir(
        &self,
        name: &str,
    ) -> anyhow::Result<(MeasuredNodeConfig, SyntheticBlockAppender)> {
        let node_config = self.init_datadir_from(name, &self.dir.join("genesis.json"))?;
        Ok((node_config, SyntheticBlockAppender::new(&self.genesis, self.format)))
    }

    fn init_datadir_from(&self, name: &str, genesis: &Path) -> anyhow::Result<MeasuredNodeConfig> {
        self.format.print_progress(format_args!("filling: {name}"));
        let datadir = self.dir.join(name);
        local_cluster::init_datadir(&self.binary, genesis, &datadir, 1)?;
        let binary = self.binary.clone();
        let port = self.args.port;
        Ok(MeasuredNodeConfig {
            binary,
            datadir,
            port,
            trie_memory_mib: None,
            memory_mib: None,
            cgroup: None,
        })
    }

    /// Signs the transfers of a chain's next measured load. Senders are used round-robin, and `to`
    /// gives the number of each transfer's recipient.
    fn sign_transfers(
        &self,
        chain: &mut PrefilledChain,
        count: u64,
        to: impl Fn(u64) -> u64 + Sync,
    ) -> Vec<SignedTx> {
        let numbers = chain.signed_transfer_count..chain.signed_transfer_count + count;
        chain.signed_transfer_count = numbers.end;
        let senders = self.signers.len() as u64;
        let transfer = |number: u64| {
            let signer = &self.signers[(number % senders) as usize];
            workload_generator::sign_value_transfer(signer, CHAIN_ID, number / senders, to(number))
        };
        numbers.into_par_iter().map(transfer).collect()
    }

    fn sign_transfers_to_new_accounts(
        &self,
        chain: &mut PrefilledChain,
        count: u64,
    ) -> Vec<SignedTx> {
        let accounts = chain.recipient_count;
        self.sign_transfers(chain, count, |number| accounts + number)
    }

    /// Signs calls of [`SLOT_WRITER_CONTRACT`] that write new slots above `slots`. They write as
    /// many slots as a load has transfers.
    fn sign_slot_writer_calls(&self, slots: u64) -> Vec<SignedTx> {
        let signer = funded_accounts::stress_accounts(1).remove(0);
        let call = |nonce: u64| {
            let first = B256::from(U256::from(slots + (nonce + 1) * SLOTS_PER_CALL));
            workload_generator::sign_contract_call(
                &signer,
                CHAIN_ID,
                nonce,
                SLOT_WRITER_CONTRACT,
                first.into(),
                SLOT_WRITER_GAS_LIMIT,
            )
        };
        (0..self.args.count / SLOTS_PER_CALL).map(call).collect()
    }
}
