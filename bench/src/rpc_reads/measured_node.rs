//! A node that mines on demand, and the measurement of its CPU time.

use super::{
    ANVIL_COLUMN_NAME,
    rpc_cases::{MULTICALL3_ADDRESS, MinedBlock, RARE_LOG_EMITTER, RpcReadBenchCase},
};
use alloy_primitives::{Address, B256, Bytes};
use anyhow::{Context, bail, ensure};
use blockraft_harness::{
    cpu_time::precise_cpu_ms,
    genesis::CHAIN_ID,
    http_client::HttpEndpoint,
    node_launcher::{LaunchedProgram, NodeLauncher},
    predeploys::predeploys,
    rpc::{JsonRpcClient, REQUEST_TIMEOUT},
    stats::median,
    workload_file::SignedTx,
};
use blockraft_primitives::limits::BLOCK_SEGMENT_TARGET_BYTES;
use jsonrpsee::{core::client::SubscriptionClientT, ws_client::WsClientBuilder};
use serde_json::{Value, json};
use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};
use tokio::time::{sleep, timeout};

/// Minimum server CPU time of a measured round of requests, in milliseconds.
const ROUND_CPU_MS_MIN: f64 = 15.0;
/// How long a node must be idle before its background work counts as finished.
const IDLE_DETECTION_PERIOD: Duration = Duration::from_millis(300);
/// The share of a core below which a node counts as idle.
const IDLE_CORE_SHARE: f64 = 0.04;
/// The time within which BlockRaFT persists a block that has transactions.
const BLOCK_PERSIST_DELAY: Duration = Duration::from_secs(5);
/// Input size in bytes of the transactions that are sent to fill a segment file.
const FILLER_TX_INPUT_BYTES: usize = 120_000;

/// The node whose reads are measured: `blockraft dev`, anvil, or the leader of a devnet.
pub(super) struct ReadBenchNode {
    pub(super) name: &'static str,
    pub(super) client: JsonRpcClient,
    /// The account that calls [`RARE_LOG_EMITTER`], and sends no transfers.
    pub(super) dev_account: Address,
    running: LaunchedProgram,
    /// The process that serves requests. It is a child if the program is a wrapper, as npm's
    /// `anvil` is.
    pub(super) pid: u32,
    port: u16,
    datadir: PathBuf,
}

impl ReadBenchNode {
    pub(super) async fn start(
        name: &'static str,
        program: &Path,
        datadir: &Path,
        port: u16,
    ) -> anyhow::Result<Self> {
        let mut command = Command::new(program);
        match name {
            ANVIL_COLUMN_NAME => command.args(["--order", "fifo", "--prune-history", "16"]),
            _ => command.args(["dev", "--datadir"]).arg(datadir),
        };
        command.arg("--silent");
        Self::launch(name, command, datadir, port, 1).await
    }

    /// Starts a devnet of three members, and connects to its leader.
    pub(super) async fn start_devnet(
        program: &Path,
        datadir: &Path,
        port: u16,
    ) -> anyhow::Result<Self> {
        let mut command = Command::new(program);
        command.args(["devnet", "--block-time", "0", "--datadir"]).arg(datadir);
        let mut node = Self::launch("devnet", command, datadir, port, 3).await?;
        let leader = node.running.wait_for_leader().await?;
        node.port += u16::try_from(leader)? - 1;
        node.client = JsonRpcClient::new(HttpEndpoint::localhost(node.port));
        node.datadir.push(format!("node-{leader}"));
        let is_leader = |pid: &u32| {
            std::fs::read_to_string(format!("/proc/{pid}/cmdline"))
                .is_ok_and(|line| line.contains(&*node.datadir.to_string_lossy()))
        };
        node.pid = node
            .running
            .server_pids()?
            .into_iter()
            .find(is_leader)
            .context("cannot find the leader among the devnet's child processes")?;
        Ok(node)
    }

    async fn launch(
        name: &'static str,
        mut command: Command,
        datadir: &Path,
        port: u16,
        node_count: u16,
    ) -> anyhow::Result<Self> {
        // From Cancun on, loading the KZG setup would count towards the first reads.
        command.args(["--hardfork", "shanghai", "--accounts", "20", "--gas-limit", "1000000000"]);
        command.args(["--chain-id", &CHAIN_ID.to_string(), "--port", &port.to_string()]);
        command.env_remove("RUST_LOG");
        let launcher = NodeLauncher::new(command, port).with_node_count(node_count);
        let running = launcher.launch(&datadir.with_extension("log")).await?;
        let pid = running.server_pids()?.pop().expect("at least one process serves requests");
        let mut client = JsonRpcClient::new(HttpEndpoint::localhost(port));
        let dev_account =
            client.call::<Vec<Address>>("eth_accounts", json!([])).await?.pop().context(
                "the benchmark needs a development account, but eth_accounts returned none",
            )?;
        Ok(Self { name, client, dev_account, running, pid, port, datadir: datadir.to_owned() })
    }

    pub(super) fn stop(self) -> anyhow::Result<()> {
        self.running.stop()
    }

    /// Installs the contracts, and mines the workload's setup.
    pub(super) async fn deploy_contracts(&mut self, setup: &[SignedTx]) -> anyhow::Result<()> {
        let multicall =
            predeploys().into_iter().find(|(address, _)| *address == MULTICALL3_ADDRESS);
        self.call("evm_setAutomine", json!([false])).await?;
        self.call(
            "anvil_setCode",
            json!([MULTICALL3_ADDRESS, multicall.and_then(|(_, it)| it.code)]),
        )
        .await?;
        self.call("anvil_setCode", json!([RARE_LOG_EMITTER, "0x60bb5f5fa100"])).await?;
        for tx in setup {
            self.call("eth_sendRawTransaction", json!([tx.raw])).await?;
            self.mine(1).await?;
        }
        Ok(())
    }

    /// Mines one block for each given batch of transfers.
    pub(super) async fn mine_batches(
        &mut self,
        batches: impl Iterator<Item = &[SignedTx]>,
    ) -> anyhow::Result<Vec<MinedBlock>> {
        let mut blocks = Vec::new();
        for batch in batches {
            self.send_block_transactions(batch).await?;
            blocks.push(self.mine(batch.len() + 1).await?);
        }
        Ok(blocks)
    }

    /// Sends the transactions of one block: the given transfers, and a call of
    /// [`RARE_LOG_EMITTER`].
    async fn send_block_transactions(&mut self, transfers: &[SignedTx]) -> anyhow::Result<()> {
        for batch in transfers.chunks(500) {
            let params = batch.iter().map(|tx| json!([tx.raw])).collect();
            self.client.call_batch::<B256>("eth_sendRawTransaction", params).await?;
        }
        let call = json!([{"from": self.dev_account, "to": RARE_LOG_EMITTER, "gas": "0x10000"}]);
        self.call("eth_sendTransaction", call).await.map(drop)
    }

    /// Mines a block, which must have `count` transactions.
    pub(super) async fn mine(&mut self, count: usize) -> anyhow::Result<MinedBlock> {
        self.call("evm_mine", json!([])).await?;
        let block: MinedBlock =
            self.client.call("eth_getBlockByNumber", json!(["latest", false])).await?;
        let mined = block.transactions.len();
        ensure!(mined == count, "the mined block contains {mined} transactions, expected {count}");
        Ok(block)
    }

    /// Mines filler blocks until the existing blocks are in a segment file, and no longer among the
    /// latest 128 that stay in memory.
    pub(super) async fn move_blocks_to_segment(&mut self) -> anyhow::Result<()> {
        let data = Bytes::from(vec![0; FILLER_TX_INPUT_BYTES]);
        let filler = json!([{"from": self.dev_account, "to": self.dev_account, "gas": "0x200000", "data": data}]);
        for _ in 0..=(BLOCK_SEGMENT_TARGET_BYTES as usize / FILLER_TX_INPUT_BYTES).max(128) {
            self.call("eth_sendTransaction", filler.clone()).await?;
            self.mine(1).await?;
        }
        for _ in 0..10 {
            self.wait_until_persisted().await?;
            if self.datadir.join("chain/segments").read_dir()?.next().is_some() {
                return self.wait_until_idle(IDLE_DETECTION_PERIOD).await;
            }
        }
        bail!("the node did not move old blocks into a segment file in {}", self.datadir.display())
    }

    pub(super) async fn wait_until_persisted(&self) -> anyhow::Result<()> {
        sleep(BLOCK_PERSIST_DELAY).await;
        self.wait_until_idle(IDLE_DETECTION_PERIOD).await
    }

    /// Sends one read request, and checks the shape of its result.
    pub(super) async fn send_read(
        &mut self,
        row: &RpcReadBenchCase,
        params: &Value,
    ) -> anyhow::Result<()> {
        let result = self.call(row.method, params.clone()).await?;
        let len = result.as_array().map(Vec::len);
        ensure!(
            !result.is_null() && len == row.expected_result_len,
            "{}: unexpected result {:.200}",
            row.label,
            result.to_string()
        );
        Ok(())
    }

    /// Returns the server's CPU time for one read request in milliseconds, as the median of three
    /// rounds.
    pub(super) async fn read_cpu_ms(&mut self, row: &RpcReadBenchCase) -> anyhow::Result<f64> {
        let mut variants = row.param_variants.iter().cycle();
        let mut rounds = Vec::new();
        for _ in 0..3 {
            let before = self.cpu_ms()?;
            for (count, params) in (1_u32..).zip(&mut variants) {
                self.send_read(row, params).await?;
                let used = self.cpu_ms()? - before;
                if used >= ROUND_CPU_MS_MIN {
                    rounds.push(used / f64::from(count));
                    break;
                }
            }
        }
        Ok(median(rounds))
    }

    /// Returns the CPU time of mining a block while `count` clients have a subscription. One block
    /// is mined for each batch and the minimum is returned, because background work inflates some
    /// of them.
    pub(super) async fn mining_cpu_ms(
        &mut self,
        batches: &[&[SignedTx]],
        params: &[Value],
        count: u16,
        is_notified: bool,
    ) -> anyhow::Result<f64> {
        let mut subscribers = Vec::new();
        for _ in 0..count {
            let client =
                WsClientBuilder::default().build(format!("ws://127.0.0.1:{}", self.port)).await?;
            let subscription = client
                .subscribe::<Value, _>("eth_subscribe", params.to_vec(), "eth_unsubscribe")
                .await?;
            subscribers.push((client, subscription));
        }
        let mut min_cpu_ms = f64::INFINITY;
        for batch in batches {
            self.send_block_transactions(batch).await?;
            self.wait_until_idle(IDLE_DETECTION_PERIOD).await?;
            let before = self.cpu_ms()?;
            self.call("evm_mine", json!([])).await?;
            if is_notified {
                for (_, subscription) in &mut subscribers {
                    timeout(REQUEST_TIMEOUT, subscription.next()).await.ok().flatten().context(
                        "a subscription ended or timed out before it reported the new block",
                    )??;
                }
            }
            // Subscribers whose filter does not match get no notification that signals completion.
            self.wait_until_idle(IDLE_DETECTION_PERIOD / 10).await?;
            min_cpu_ms = min_cpu_ms.min(self.cpu_ms()? - before);
        }
        Ok(min_cpu_ms)
    }

    /// Returns the median CPU time of `eth_estimateGas` at the `pending` block, in milliseconds.
    /// Each call directly follows a new transaction, with `transfers` in the pool.
    pub(super) async fn pending_estimate_cpu_ms(
        &mut self,
        transfers: &[SignedTx],
    ) -> anyhow::Result<f64> {
        self.send_block_transactions(transfers).await?;
        let mut costs = Vec::new();
        for _ in 0..9 {
            self.send_block_transactions(&[]).await?;
            self.wait_until_idle(IDLE_DETECTION_PERIOD / 10).await?;
            let before = self.cpu_ms()?;
            self.call(
                "eth_estimateGas",
                json!([{"from": self.dev_account, "to": RARE_LOG_EMITTER}, "pending"]),
            )
            .await?;
            costs.push(self.cpu_ms()? - before);
        }
        self.mine(transfers.len() + 1 + costs.len()).await?;
        Ok(median(costs))
    }

    /// Waits until the node has been idle for a period.
    async fn wait_until_idle(&self, period: Duration) -> anyhow::Result<()> {
        for _ in 0..500 {
            let before = self.cpu_ms()?;
            sleep(period).await;
            if self.cpu_ms()? - before < period.as_secs_f64() * 1e3 * IDLE_CORE_SHARE {
                return Ok(());
            }
        }
        bail!(
            "timed out waiting for the node to become idle: its background CPU usage would distort the measurement; try smaller blocks"
        )
    }

    async fn call(&mut self, method: &str, params: Value) -> anyhow::Result<Value> {
        self.client.call(method, params).await
    }

    fn cpu_ms(&self) -> anyhow::Result<f64> {
        precise_cpu_ms(self.pid).context(
            "cannot read the node's CPU time: the node has exited, or this system is not Linux",
        )
    }
}
