//! `blockraft-bench age`: measures how performance changes when a chain has ten times as much
//! history, or ten times as much state.

mod fill;
mod node;
mod report;

use crate::{
    accounts::{self, DEV_ACCOUNT_COUNT},
    cluster::RAFT_PORT_OFFSET,
    generate::{self, recipient},
    genesis::CHAIN_ID,
    output::Format,
    process::{blockraft_binary, ensure_free, scratch_dir},
    stats::median,
    workload::SignedTx,
};
use alloy_primitives::{B256, U64, U256};
use alloy_signer_local::PrivateKeySigner;
use blockraft_primitives::ClusterGenesis;
use clap::Args;
use fill::{BUSY_CALL_GAS, BUSY_CONTRACT, Filler, RARE_CONTRACT, SLOTS_PER_CALL, stored_bytes};
use node::{Cost, Node, NodePlan};
use rayon::prelude::*;
use report::{Limit, Report};
use serde_json::{Value, json};
use std::{fs, path::PathBuf, process::Command};

/// Number of recipients on the chains whose history grows while their state does not.
const ACCOUNT_COUNT: u64 = 10_000;
/// Number of state keys that change between the block of the proof and the head.
const PROOF_KEYS: u64 = 10_000;
/// Number of timed calls of each read method. Their median is reported.
const CALL_COUNT: u64 = 9;
/// Memory limit within which a node with `--trie-memory 256` must stay, in MiB.
const CONTAINER_MIB: f64 = 1024.0;

/// `blockraft-bench age`
#[derive(Debug, Args)]
pub(crate) struct AgeArgs {
    /// Transfers of the old chain, among the same accounts. The young one has a tenth.
    #[arg(long, default_value_t = 10_000_000, default_value_if("short", "true", "200000"), value_parser = clap::value_parser!(u64).range(100_000..))]
    age: u64,
    /// Accounts of the large chain, which also has half as many slots in one contract. The small
    /// one has a tenth. Filling takes 200 bytes of memory for each.
    #[arg(long, default_value_t = 2_000_000, default_value_if("short", "true", "100000"), value_parser = clap::value_parser!(u64).range(10_000..))]
    accounts: u64,
    /// Transfers of each load.
    #[arg(long, default_value_t = 200_000, default_value_if("short", "true", "10000"), value_parser = clap::value_parser!(u64).range(PROOF_KEYS..))]
    count: u64,
    /// Loads on each chain, and proofs; their median counts.
    #[arg(long, alias = "turns", default_value_t = 3, default_value_if("short", "true", "1"), value_parser = clap::value_parser!(u32).range(1..))]
    repeats: u32,
    /// Empty blocks whose size is measured.
    #[arg(long, default_value_t = 50_000, default_value_if("short", "true", "8000"), value_parser = clap::value_parser!(u64).range(1_000..))]
    empty_blocks: u64,
    /// The limit of the trie in the last run on the large chain, MiB.
    #[arg(long, default_value_t = 256, default_value_if("short", "true", "8"))]
    trie_memory: u32,
    /// Small sizes, for half a minute. Times are printed, but only sizes on disk decide the exit
    /// code.
    #[arg(long)]
    short: bool,
    /// The node's port; Raft takes the one a hundred above.
    #[arg(long, default_value_t = 19_300)]
    port: u16,
    /// The `blockraft` program; the one beside this program when absent.
    #[arg(long)]
    bin: Option<PathBuf>,
}

struct Bench<'a> {
    args: &'a AgeArgs,
    format: Format,
    binary: PathBuf,
    dir: PathBuf,
    genesis: ClusterGenesis,
    signers: Vec<PrivateKeySigner>,
}

/// A data directory that was pre-filled with blocks.
struct Chain {
    plan: NodePlan,
    /// Number of distinct recipients in the pre-filled blocks.
    accounts: u64,
    /// Number of transfers signed for this chain's loads so far.
    sent: u64,
}

/// Measurements on a chain whose transfers always go to the same accounts.
struct Aged {
    /// The cost of the load in each repetition.
    costs: Vec<Cost>,
    /// Median time to read a receipt by hash.
    receipt_read_ms: f64,
    /// Median time to read one page of an account's transactions.
    transaction_page_read_ms: f64,
    /// Median time to find a single log in the whole chain.
    rare_log_read_ms: f64,
}

/// Measurements on a chain whose state grows, because its transfers go to new accounts.
#[derive(Default)]
struct Grown {
    /// Size of chain and state on disk, before the contract's storage slots are written.
    bytes: u64,
    /// Costs of the first load after a start, which reads the lower levels of the trie.
    first_costs: Vec<Cost>,
    /// Costs of the load that follows the first one and sends to new accounts.
    costs: Vec<Cost>,
    proof_ms: f64,
    /// Startup time after SIGKILL.
    startup_after_kill_s: f64,
    /// Startup time after a clean shutdown.
    startup_after_stop_s: f64,
    /// Size of a second, incremental backup, as a percentage of the first backup.
    backup_percent: f64,
    /// The node's memory use when `--trie-memory` limits the trie.
    memory_mib: f64,
}

/// Runs the benchmark and prints its report. Returns false if a measurement misses its limit.
pub(crate) async fn run(args: &AgeArgs, format: Format) -> anyhow::Result<bool> {
    ensure_free(args.port)?;
    ensure_free(args.port.saturating_add(RAFT_PORT_OFFSET))?;
    let binary = blockraft_binary(args.bin.as_deref())?;
    let dir = scratch_dir("age")?;
    format.note(format_args!(
        "data directories and logs are kept in {} until the run ends",
        dir.display()
    ));
    let text = fill::genesis_text()?;
    fs::write(dir.join("genesis.json"), &text)?;
    let genesis = ClusterGenesis::from_json(&text)?;
    let signers = accounts::senders(DEV_ACCOUNT_COUNT);
    let bench = Bench { args, format, binary, dir, genesis, signers };

    let [young, old] = bench.aged().await?;
    let [small, large] = bench.grown().await?;
    let empty_bytes = bench.empty_block_bytes()?;
    fs::remove_dir_all(&bench.dir)?;

    let mut report = Report::default();
    let age = format!("{} transfers old", args.age);
    let accounts = format!("{} accounts", args.accounts);
    let mut aged = |description: &str, select_value: &dyn Fn(&Aged) -> f64, limit| {
        report.add(
            format!("{age}: {description}"),
            Some(select_value(&young)),
            select_value(&old),
            limit,
        );
    };
    aged(
        "CPU for a transfer, µs",
        &|measurements| median(measurements.costs.iter().map(|cost| cost.cpu_us_per_tx)),
        Limit::RatioAtMost(1.2),
    );
    aged(
        "bytes written for a transfer",
        &|measurements| median(measurements.costs.iter().map(|cost| cost.written_bytes_per_tx)),
        Limit::RatioAtMost(1.2),
    );
    aged(
        "a receipt by hash, ms",
        &|measurements| measurements.receipt_read_ms,
        Limit::AtMost(50.0),
    );
    aged(
        "a page of an account's transactions, ms",
        &|measurements| measurements.transaction_page_read_ms,
        Limit::AtMost(50.0),
    );
    aged(
        "a rare log over the whole chain, ms",
        &|measurements| measurements.rare_log_read_ms,
        Limit::AtMost(50.0),
    );
    let per_second = |costs: &[Cost]| median(costs.iter().map(|cost| cost.per_second));
    let mut grown = |description: &str, select_value: &dyn Fn(&Grown) -> f64, limit| {
        report.add(
            format!("{accounts}: {description}"),
            Some(select_value(&small)),
            select_value(&large),
            limit,
        );
    };
    grown(
        "transfers a second in the first load after a start",
        &|measurements| per_second(&measurements.first_costs),
        Limit::None,
    );
    grown(
        "transfers a second to new accounts",
        &|measurements| per_second(&measurements.costs),
        Limit::RatioAtLeast(0.8),
    );
    grown(
        "start after a stop, s",
        &|measurements| measurements.startup_after_stop_s,
        Limit::AtMost(1.0),
    );
    grown(
        "start after kill -9, s",
        &|measurements| measurements.startup_after_kill_s,
        Limit::AtMost(10.0),
    );
    grown(
        "proof 10,000 changed keys back, ms",
        &|measurements| measurements.proof_ms,
        Limit::AtMost(1000.0),
    );
    grown(
        "a second backup after 1 % more, % of the first",
        &|measurements| measurements.backup_percent,
        Limit::AtMost(5.0),
    );
    let memory = format!("memory with a busy contract and --trie-memory {}, MiB", args.trie_memory);
    grown(&memory, &|measurements| measurements.memory_mib, Limit::AtMost(CONTAINER_MIB));
    let transfer_bytes =
        (large.bytes - small.bytes) as f64 / (args.accounts - args.accounts / 10) as f64;
    let size_checks = [
        ("disk for a transfer to a new account, bytes", transfer_bytes, 300.0),
        ("disk for an empty block, bytes", empty_bytes, 200.0),
    ]
    .map(|(description, bytes, bytes_max)| {
        report.add(description, None, bytes, Limit::AtMost(bytes_max))
    });
    format.result(&report);
    Ok(if args.short { size_checks == [true; 2] } else { report.holds() })
}

impl Bench<'_> {
    /// Measures the young and the old chain alternately, so that changes in machine speed affect
    /// both.
    async fn aged(&self) -> anyhow::Result<[Aged; 2]> {
        let age = self.args.age;
        let mut chains = [self.fill_aged(age / 10).await?, self.fill_aged(age).await?];
        for repetition in 1..=self.args.repeats {
            for (chain, aged) in &mut chains {
                self.note_repetition(repetition, chain);
                let transfers = self.transfers(chain, self.args.count, |n| n % ACCOUNT_COUNT);
                let mut node = chain.plan.start().await?;
                aged.costs.push(node.load(transfers).await?);
                node.stop()?;
            }
        }
        chains.iter().try_for_each(|(chain, _)| fs::remove_dir_all(&chain.plan.datadir))?;
        Ok(chains.map(|(_, aged)| aged))
    }

    /// Fills a chain with transfers among the same accounts, and times reads of it.
    async fn fill_aged(&self, age: u64) -> anyhow::Result<(Chain, Aged)> {
        let (node_config, mut filler) = self.begin(&format!("{age}-transfers-old"))?;
        let rare_log_tx_hash = filler.rare_log(&node_config.datadir)?;
        filler.transfers(&node_config.datadir, 0..age, ACCOUNT_COUNT)?;
        drop(filler);
        let mut node = node_config.start().await?;
        // Spread the blocks over the whole chain, so that none is cached.
        let head = head(&mut node).await?;
        let blocks = (1..=CALL_COUNT).map(|call| 2 + call * (head - 2) / CALL_COUNT);
        let mut hashes = Vec::new();
        for block in blocks.clone() {
            let params = json!([U64::from(block), "0x0"]);
            let tx = node.call("eth_getTransactionByBlockNumberAndIndex", params).await?;
            hashes.push(json!([tx["hash"]]));
        }
        node.stop()?;
        let mut node = node_config.start().await?;
        let receipt_read_ms =
            node.median_ms("eth_getTransactionReceipt", hashes, Value::is_object).await?;
        let pages = (0..CALL_COUNT).map(|call| json!([recipient(0, call * 1_111), 0, 25]));
        let has_txs = |page: &Value| page["txs"][0].is_object();
        let transaction_page_read_ms =
            node.median_ms("ots_searchTransactionsBefore", pages, has_txs).await?;
        let queries = blocks.map(|_| json!([{"fromBlock": "0x0", "address": RARE_CONTRACT}]));
        let is_rare = |logs: &Value| logs[0]["transactionHash"] == json!(rare_log_tx_hash);
        let rare_log_read_ms = node.median_ms("eth_getLogs", queries, is_rare).await?;
        node.stop()?;
        let aged =
            Aged { costs: Vec::new(), receipt_read_ms, transaction_page_read_ms, rare_log_read_ms };
        Ok((Chain { plan: node_config, accounts: ACCOUNT_COUNT, sent: 0 }, aged))
    }

    /// Measures the small and the large chain alternately. A load doubles the small chain, so it is
    /// refilled for each repetition.
    async fn grown(&self) -> anyhow::Result<[Grown; 2]> {
        let mut small = Grown::default();
        let mut large = Grown::default();
        let mut large_chain = self.fill_grown(self.args.accounts, &mut large).await?;
        for repetition in 1..=self.args.repeats {
            let mut small_chain = self.fill_grown(self.args.accounts / 10, &mut small).await?;
            for (chain, grown) in [(&mut small_chain, &mut small), (&mut large_chain, &mut large)] {
                self.note_repetition(repetition, chain);
                let node = self.grow(chain, grown).await?;
                if repetition == self.args.repeats {
                    self.examine(chain, node, grown).await?
                } else {
                    node.stop()?
                }
            }
            fs::remove_dir_all(&small_chain.plan.datadir)?;
        }
        fs::remove_dir_all(&large_chain.plan.datadir)?;
        Ok([small, large])
    }

    async fn fill_grown(&self, accounts: u64, grown: &mut Grown) -> anyhow::Result<Chain> {
        let (node_config, mut filler) = self.begin(&format!("{accounts}-accounts"))?;
        filler.transfers(&node_config.datadir, 0..accounts, u64::MAX)?;
        let (chain, state) = stored_bytes(&node_config.datadir)?;
        grown.bytes = chain + state;
        filler.slots(&node_config.datadir, accounts / 2)?;
        drop(filler);
        self.format.note(format_args!("  the first start builds the on-disk state trie"));
        node_config.start().await?.stop()?;
        Ok(Chain { plan: node_config, accounts, sent: 0 })
    }

    /// Starts a node, and sends one load to known accounts and one to new ones.
    async fn grow(&self, chain: &mut Chain, grown: &mut Grown) -> anyhow::Result<Node> {
        let count = self.args.count;
        let accounts = chain.accounts;
        let to_known = self.transfers(chain, count, |number| number % accounts);
        let to_new = self.transfers_to_new(chain, count);
        let mut node = chain.plan.start().await?;
        grown.first_costs.push(node.load(to_known).await?);
        grown.costs.push(node.load(to_new).await?);
        Ok(node)
    }

    /// Measures proof latency, startup times, backup size and memory use. `node` has just processed
    /// its loads.
    async fn examine(
        &self,
        chain: &mut Chain,
        mut node: Node,
        grown: &mut Grown,
    ) -> anyhow::Result<()> {
        let mut proof_ms = Vec::new();
        for _ in 0..self.args.repeats {
            let proof = [json!([recipient(0, 0), [], U64::from(head(&mut node).await?)])];
            node.load(self.transfers_to_new(chain, PROOF_KEYS)).await?;
            proof_ms.push(node.median_ms("eth_getProof", proof, Value::is_object).await?);
        }
        grown.proof_ms = median(proof_ms);
        // A proof has flushed the trie's table; the start after the kill must not profit from that.
        node.load(self.transfers_to_new(chain, self.args.count)).await?;
        node.kill()?;
        let node = chain.plan.start().await?;
        grown.startup_after_kill_s = node.start_seconds();
        node.stop()?;
        let mut node = chain.plan.start().await?;
        grown.startup_after_stop_s = node.start_seconds();

        self.format.note(format_args!("  two backups"));
        let first_backup = chain.plan.back_up()?;
        node.load(self.transfers_to_new(chain, (chain.accounts + chain.sent) / 100)).await?;
        grown.backup_percent = 100.0 * chain.plan.back_up()? as f64 / first_backup as f64;
        node.stop()?;

        let limited_config =
            NodePlan { trie_memory: Some(self.args.trie_memory), ..chain.plan.clone() };
        let mut node = limited_config.start().await?;
        node.load(self.busy_calls(chain.accounts / 2)).await?;
        grown.memory_mib = node.memory_mib()?;
        node.stop()
    }

    fn note_repetition(&self, repetition: u32, chain: &Chain) {
        let name = chain.plan.datadir.file_name().unwrap_or_default().display();
        self.format.note(format_args!("repetition {repetition} of {}: {name}", self.args.repeats));
    }

    /// Returns the bytes that an empty block occupies permanently. Its state history is pruned
    /// according to `--history`.
    fn empty_block_bytes(&self) -> anyhow::Result<f64> {
        let (node_config, mut filler) = self.begin("empty-blocks")?;
        let before = stored_bytes(&node_config.datadir)?.0;
        filler.empty_blocks(&node_config.datadir, self.args.empty_blocks)?;
        Ok((stored_bytes(&node_config.datadir)?.0 - before) as f64 / self.args.empty_blocks as f64)
    }

    fn begin(&self, name: &str) -> anyhow::Result<(NodePlan, Filler)> {
        self.format.note(format_args!("filling: {name}"));
        let datadir = self.dir.join(name);
        let mut init = Command::new(&self.binary);
        init.args(["init", "--node-id", "1", "--genesis"]).arg(self.dir.join("genesis.json"));
        let output = init.arg("--datadir").arg(&datadir).output()?;
        anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let binary = self.binary.clone();
        let port = self.args.port;
        let node_config = NodePlan { binary, datadir, port, trie_memory: None };
        Ok((node_config, Filler::new(&self.genesis, self.format)))
    }

    /// Generates a chain's next load. Senders are used round-robin, and `to` gives the number of
    /// each transfer's recipient.
    fn transfers(
        &self,
        chain: &mut Chain,
        count: u64,
        to: impl Fn(u64) -> u64 + Sync,
    ) -> Vec<SignedTx> {
        let numbers = chain.sent..chain.sent + count;
        chain.sent = numbers.end;
        let senders = self.signers.len() as u64;
        let transfer = |number: u64| {
            let signer = &self.signers[(number % senders) as usize];
            generate::transfer(signer, CHAIN_ID, number / senders, to(number))
        };
        numbers.into_par_iter().map(transfer).collect()
    }

    fn transfers_to_new(&self, chain: &mut Chain, count: u64) -> Vec<SignedTx> {
        let accounts = chain.accounts;
        self.transfers(chain, count, |number| accounts + number)
    }

    /// Signs calls of [`BUSY_CONTRACT`] that write new slots above `slots`. They write as many
    /// slots as a load has transfers.
    fn busy_calls(&self, slots: u64) -> Vec<SignedTx> {
        let signer = accounts::stress_accounts(1).remove(0);
        let call = |nonce: u64| {
            let first = B256::from(U256::from(slots + (nonce + 1) * SLOTS_PER_CALL));
            generate::call(&signer, CHAIN_ID, nonce, BUSY_CONTRACT, first.into(), BUSY_CALL_GAS)
        };
        (0..self.args.count / SLOTS_PER_CALL).map(call).collect()
    }
}

async fn head(node: &mut Node) -> anyhow::Result<u64> {
    let head = node.call("eth_blockNumber", json!([])).await?;
    Ok(serde_json::from_value::<U64>(head)?.to())
}
