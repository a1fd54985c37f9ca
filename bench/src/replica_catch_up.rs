//! `blockraft-bench catch-up`: measures the bytes that an archive replica receives when it returns
//! after missing blocks that were compacted out of the Raft log.

use crate::{
    child_process::{ChildProcess, blockraft_binary, create_scratch_dir},
    cluster_harness::{CLUSTER_SETTLE_TIMEOUT, ScenarioReport, ScenarioRunner, metrics_scraper},
    funded_accounts::dev_accounts,
    genesis::CHAIN_ID,
    local_cluster::{LocalCluster, LocalClusterConfig},
    rpc::JsonRpcClient,
    stdout::BenchOutputFormat,
    workload_generator::{recipient_address, sign_value_transfer},
};
use alloy_primitives::{B256, U64};
use anyhow::{Context, ensure};
use clap::Args;
use serde::Serialize;
use serde_json::{Value, json};
use std::{
    fmt::{self, Write as _},
    fs,
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};

/// Maximum amount of data that the replica may receive, as a percentage of the state's size.
const RECEIVED_PERCENT_MAX: f64 = 5.0;
/// Number of blocks that the replica has before it is stopped. When it returns, they are older than
/// the history that the voter retains.
const EARLY_BLOCK_COUNT: u64 = 30;
/// How long a step that reads the whole state may take.
const FULL_STATE_READ_TIMEOUT: Duration = Duration::from_secs(900);
/// Node settings that produce one block per transaction and compact the Raft log almost at once.
const NODE_SETTINGS: &str =
    "block-time = 0.0\nraft-snapshot-entries = 10\nraft-log-entries-kept = 2\n";

/// Measures how much an archive replica receives after an absence.
#[derive(Args, Clone, Debug)]
pub(crate) struct ReplicaCatchUpBenchArgs {
    /// Number of accounts in the state.
    #[arg(long, default_value_t = 3_000_000)]
    keys: u64,
    /// Number of blocks that the replica misses. Each has one transfer.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(10..))]
    blocks: u64,
    /// Path of the `blockraft` program. By default, it is in the same folder as this program.
    #[arg(long)]
    bin: Option<PathBuf>,
    /// Run the voter with this `blockraft` program, such as an earlier release.
    #[arg(long, value_name = "BIN")]
    voter_bin: Option<PathBuf>,
    /// RPC port of the voter. The replica uses the next port, and Raft ports start at this port
    /// plus 100.
    #[arg(long, default_value_t = 22445)]
    port: u16,
}

/// The result of the catch-up benchmark.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct CatchUpReport {
    keys: u64,
    blocks: u64,
    /// The size of a backup before the first transaction.
    state_bytes: u64,
    received_bytes: u64,
    /// The time from the replica's start until it has the last block.
    seconds: f64,
    /// Whether the replica still serves every block and state that it had.
    has_kept_its_past: bool,
}

/// Runs the replica catch-up benchmark. Returns `false` if the replica downloaded too much data, or
/// lost blocks or state that it had.
pub(crate) async fn run(
    args: &ReplicaCatchUpBenchArgs,
    format: BenchOutputFormat,
) -> anyhow::Result<bool> {
    let dir = create_scratch_dir("catch-up")?;
    let scenario = ScenarioRunner { dir, is_temporary: true, report_path: None, format };
    scenario.run(measure(args, &scenario)).await
}

async fn measure(
    args: &ReplicaCatchUpBenchArgs,
    scenario: &ScenarioRunner,
) -> anyhow::Result<CatchUpReport> {
    let dir = &scenario.dir;
    let binary = blockraft_binary(args.bin.as_deref())?;
    let genesis = dir.join("genesis.json");
    let voter_binary = args.voter_bin.as_ref();
    scenario
        .format
        .print_progress(format_args!("starting a voter and a replica with {} keys", args.keys));
    fs::write(&genesis, genesis_text(args.keys)?)?;
    let config = LocalClusterConfig {
        binary: voter_binary.unwrap_or(&binary),
        genesis: &genesis,
        dir,
        voter_count: 1,
        first_rpc_port: args.port,
        first_raft_proxy_port: None,
        member_envs: vec![vec![("BLOCKRAFT_BLOCKS", (args.blocks + 10).to_string().into())]],
        extra_settings: NODE_SETTINGS,
        cgroup_files: Vec::new(),
    };
    let mut cluster = LocalCluster::start(&config).await?;
    let replica = cluster.add_replica(&config, &binary, vec![("BLOCKRAFT_HISTORY", "full".into())]);
    let replica = replica.await?;
    let backup = dir.join("state.backup");
    let mut save = Command::new(config.binary);
    save.args(["snapshot", "save"]).arg(&backup).arg("--datadir").arg(dir.join("node1"));
    ChildProcess::start(&mut save, &dir.join("backup.log"))?
        .wait_for_success(FULL_STATE_READ_TIMEOUT)
        .await?;
    mine_blocks(&mut cluster, 0..EARLY_BLOCK_COUNT).await?;
    cluster.wait_for_member_height(replica, EARLY_BLOCK_COUNT, FULL_STATE_READ_TIMEOUT).await?;
    let endpoint = cluster.endpoints().remove(1);
    let before = read_early_history(&mut JsonRpcClient::new(endpoint.clone())).await?;

    scenario.format.print_progress(format_args!(
        "producing {} blocks while the replica is stopped",
        args.blocks
    ));
    cluster.stop_member(replica).await?;
    // Restart the leader, because it retains its log for any member that has responded to it.
    cluster.stop_member(1).await?;
    cluster.start_member(1)?;
    cluster.wait_for_leader(FULL_STATE_READ_TIMEOUT).await?;
    let height = EARLY_BLOCK_COUNT + args.blocks;
    let voter = cluster.endpoints().remove(0);
    let index_at_stop = fetch_applied_index(&mut JsonRpcClient::new(voter.clone())).await?;
    mine_blocks(&mut cluster, EARLY_BLOCK_COUNT..height).await?;
    let deadline = Instant::now() + CLUSTER_SETTLE_TIMEOUT;
    while metrics_scraper::fetch_metrics(&voter).await?.value("blockraft_raft_cut_index")
        <= index_at_stop
    {
        ensure!(
            Instant::now() < deadline,
            "the voter did not compact its Raft log past entry {index_at_stop} within {CLUSTER_SETTLE_TIMEOUT:?}, so a returning \
             member would not need a state transfer"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    let started_at = Instant::now();
    cluster.start_member(replica)?;
    cluster.wait_for_member_height(replica, height, FULL_STATE_READ_TIMEOUT).await?;
    let seconds = started_at.elapsed().as_secs_f64();
    let received = metrics_scraper::fetch_metrics(&endpoint).await?;
    let after = read_early_history(&mut JsonRpcClient::new(endpoint)).await;
    Ok(CatchUpReport {
        keys: args.keys,
        blocks: args.blocks,
        state_bytes: backup.metadata()?.len(),
        received_bytes: received.value("blockraft_transfer_received_bytes_total"),
        seconds,
        has_kept_its_past: after.is_ok_and(|after| after == before),
    })
}

/// Returns the devnet's genesis file with `keys` more accounts.
fn genesis_text(keys: u64) -> anyhow::Result<String> {
    let devnet = include_str!("../../genesis/devnet-3.json");
    let (head, tail) =
        devnet.split_once(r#""alloc": {"#).context("the genesis file has no `alloc` section")?;
    let mut text = format!(r#"{head}"alloc": {{"#);
    for index in 0..keys {
        writeln!(text, r#""{:#x}":{{"balance":"0x1"}},"#, recipient_address(0, index))?;
    }
    Ok(text + tail)
}

/// Mines one block with a single transfer on top of each of the given heights.
async fn mine_blocks(
    cluster: &mut LocalCluster,
    heights: std::ops::Range<u64>,
) -> anyhow::Result<()> {
    let mut client = JsonRpcClient::new(cluster.endpoints().remove(0));
    let sender = &dev_accounts(1)[0];
    for height in heights {
        let tx = sign_value_transfer(sender, CHAIN_ID, height, height);
        client.call::<B256>("eth_sendRawTransaction", json!([tx.raw])).await?;
        cluster.wait_for_member_height(1, height + 1, CLUSTER_SETTLE_TIMEOUT).await?;
    }
    Ok(())
}

async fn fetch_applied_index(client: &mut JsonRpcClient) -> anyhow::Result<u64> {
    let status: Value = client.call("blockraft_status", json!([])).await?;
    status["appliedIndex"].as_u64().context("the status response has no applied index")
}

/// Reads the blocks that the replica had before it was stopped, their receipts, and the sender's
/// balance at each.
async fn read_early_history(client: &mut JsonRpcClient) -> anyhow::Result<[Vec<Value>; 3]> {
    let sender = dev_accounts(1)[0].address();
    let params_per_block = |params: &dyn Fn(U64) -> Value| -> Vec<Value> {
        (0..=EARLY_BLOCK_COUNT).map(U64::from).map(params).collect()
    };
    let calls = [
        params_per_block(&|number| json!([number, true])),
        params_per_block(&|number| json!([number])),
        params_per_block(&|number| json!([sender, number])),
    ];
    let [blocks, receipts, balances] = calls;
    Ok([
        client.call_batch("eth_getBlockByNumber", blocks).await?,
        client.call_batch("eth_getBlockReceipts", receipts).await?,
        client.call_batch("eth_getBalance", balances).await?,
    ])
}

impl CatchUpReport {
    fn received_percent(&self) -> f64 {
        100.0 * self.received_bytes as f64 / self.state_bytes as f64
    }
}

impl ScenarioReport for CatchUpReport {
    fn is_passed(&self) -> bool {
        self.has_kept_its_past
            && self.received_bytes > 0
            && self.received_percent() < RECEIVED_PERCENT_MAX
    }
}

impl fmt::Display for CatchUpReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { keys, blocks, state_bytes, received_bytes, seconds, has_kept_its_past } = self;
        let percent = self.received_percent();
        writeln!(f, "state     {keys} keys, {state_bytes} bytes")?;
        writeln!(f, "missed    {blocks} blocks, caught up in {seconds:.1} s")?;
        writeln!(f, "received  {received_bytes} bytes, {percent:.2} % of the state")?;
        write!(f, "its past  {}", if *has_kept_its_past { "is kept" } else { "is LOST" })
    }
}
