//! A system under test: it builds one block from a filled pool, and the block is timed and checked.

use super::{
    cluster_members::{
        ClusterMembers, MEMBER_WAIT_TIMEOUT, MemberStatusResponse, STATUS_POLL_INTERVAL,
    },
    serial_reference::SerialExecutionOracle,
};
use alloy_primitives::B256;
use anyhow::{Context, ensure};
use blockraft_harness::{
    cluster_harness::metrics_scraper, rpc::JsonRpcClient, workload_file::SignedTx,
};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    time::{Duration, Instant, SystemTime},
};

/// Names of the stages of block production, in order.
pub(super) const BLOCK_STAGE_NAMES: [&str; 7] =
    ["recover", "admit", "plan", "execute", "commit", "root", "replicate"];

/// A node or cluster that is measured, with the serial executor that verifies its blocks.
pub(super) struct SystemUnderTest {
    pub(super) name: String,
    pub(super) nodes: ClusterMembers,
    pub(super) reference: SerialExecutionOracle,
    /// CPU quota of each member during a measurement, in percent of a core.
    pub(super) cpu_quota_percent: Option<u64>,
}

/// The measurements of one block, in milliseconds.
#[derive(Clone, Debug, Default)]
pub(super) struct BlockMeasurement {
    /// Time from picking the first transaction until a majority has applied the block.
    pub(super) block_ms: f64,
    /// CPU time of the leader until all members have applied the block; absent for an external
    /// cluster.
    pub(super) leader_cpu_ms: Option<f64>,
    /// The highest CPU time of any member until all have applied the block.
    pub(super) busiest_cpu_ms: Option<f64>,
    /// Percentage of the transactions that followers executed; absent unless
    /// [`BlockMeasurementLevel`] requests it.
    pub(super) follower_executed_percent: Option<f64>,
    /// Percentage of the followers' execution outcomes that the leader reused; absent unless
    /// [`BlockMeasurementLevel`] requests it and followers executed something.
    pub(super) kept_outcome_percent: Option<f64>,
    /// The busiest member's number of transaction executions, divided by the block's transaction
    /// count; absent unless [`BlockMeasurementLevel`] requests it.
    pub(super) busiest_executions: Option<f64>,
    /// The duration of each block production stage in [`BLOCK_STAGE_NAMES`]; absent unless
    /// [`BlockMeasurementLevel`] requests it.
    pub(super) stages_ms: Option<[f64; 7]>,
}

/// Selects which optional fields of a block's measurement are collected. Each level includes the
/// ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum BlockMeasurementLevel {
    BlockTime,
    WorkShares,
    StageTimes,
}

/// Specifies which members are killed while a block is built, and when.
#[derive(Clone, Copy, Debug)]
pub(super) struct CrashPlan {
    pub(super) killed_count: usize,
    /// Whether the leader is among the killed members.
    pub(super) kills_leader: bool,
    /// Delay between requesting the block and killing the members.
    pub(super) kill_delay: Duration,
    /// Timeout for a new leader to produce the interrupted block. After it, the mining request
    /// counts as lost.
    pub(super) successor_timeout: Duration,
}

/// The result of `blockraft_txTimeline`.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct TxTimelineResponse {
    block_number: u64,
    start_unix_micros: u64,
    stages: TxStageTimesMicros,
}

/// The times of a transaction's stages, in microseconds after the start of its timeline. Only the
/// block's builder has `begun`.
#[derive(Clone, Copy, Debug, Deserialize)]
struct TxStageTimesMicros {
    begun: Option<u64>,
    committed: u64,
    applied: u64,
}

/// The result of `blockraft_clusterReport`.
#[derive(Debug, Deserialize)]
struct RecentBlocksResponse {
    blocks: Vec<RecentBlockEntry>,
}

#[derive(Debug, Deserialize)]
struct RecentBlockEntry {
    number: u64,
    build: Option<BlockBuildStats>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct BlockBuildStats {
    cut_us: f64,
    execute_us: f64,
    root_us: f64,
    parts: Vec<MemberWorkShare>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct MemberWorkShare {
    node_id: u64,
    transaction_count: usize,
    kept_count: usize,
}

impl BlockBuildStats {
    /// Returns the highest number of transactions that one member executed for a block. The builder
    /// runs its own part, and then every transaction without a kept outcome.
    fn busiest_executions(&self, builder: u64, tx_count: usize) -> Option<usize> {
        let kept = self.parts.iter().map(|part| part.kept_count).sum();
        let mut counts = BTreeMap::from([(builder, tx_count.saturating_sub(kept))]);
        for part in &self.parts {
            *counts.entry(part.node_id).or_default() += part.transaction_count;
        }
        counts.into_values().max()
    }
}

impl SystemUnderTest {
    /// Mines one block with the given transactions, measures its production, and verifies it.
    pub(super) async fn measure_block(
        &mut self,
        txs: &[SignedTx],
        detail: BlockMeasurementLevel,
    ) -> anyhow::Result<BlockMeasurement> {
        let (leader, followers) = self.leader_and_followers().await?;
        let gateway = followers.first().copied().unwrap_or(leader);
        let has_stages = detail == BlockMeasurementLevel::StageTimes && !followers.is_empty();
        let mut sums_before = None;
        if has_stages {
            sums_before = Some(self.stage_sums_ms(leader, gateway).await?);
            self.nodes.set_cpu_quota(self.cpu_quota_percent)?;
        }
        let fill_ms = self.nodes.fill_pool(gateway, txs).await?;

        self.nodes.set_cpu_quota(self.cpu_quota_percent)?;
        let cpu_before = self.nodes.cpu_ms();
        self.nodes.call_leader_with_retries("evm_mine", json!([])).await?;
        let head = self.nodes.wait_for_head().await?;
        let mut cpu = self.nodes.cpu_ms();
        self.nodes.set_cpu_quota(None)?;
        cpu.iter_mut().for_each(|(id, ms)| *ms -= cpu_before.get(id).unwrap_or(&0.0));

        self.verify_blocks(head, txs).await?;
        let timelines = self.fetch_timelines(txs[0].hash).await?;
        let built = timelines.iter().find(|(_, timeline)| timeline.stages.begun.is_some());
        let (&builder, built) = built.context(
            "cannot time the measured block: no member's transaction timeline shows \
             that it began building the block",
        )?;
        let mut sample = BlockMeasurement {
            block_ms: self.block_time_us(built, &timelines) as f64 / 1e3,
            leader_cpu_ms: cpu.get(&builder).copied(),
            busiest_cpu_ms: cpu.into_values().reduce(f64::max),
            ..BlockMeasurement::default()
        };
        if detail == BlockMeasurementLevel::BlockTime || followers.is_empty() {
            return Ok(sample);
        }
        let build = self.fetch_build_report(builder, built.block_number).await?;
        let parts = || build.parts.iter().filter(|part| part.node_id != builder);
        let dispatched: usize = parts().map(|part| part.transaction_count).sum();
        let kept: usize = parts().map(|part| part.kept_count).sum();
        sample.follower_executed_percent = Some(100.0 * dispatched as f64 / txs.len() as f64);
        sample.kept_outcome_percent =
            (dispatched > 0).then(|| 100.0 * kept as f64 / dispatched as f64);
        sample.busiest_executions = build
            .busiest_executions(builder, txs.len())
            .map(|count| count as f64 / txs.len() as f64);
        // After an election, the sums are those of another member than the builder.
        if let Some(before) = sums_before.filter(|_| builder == leader) {
            let after = self.stage_sums_ms(leader, gateway).await?;
            let [recover, plan, commit] = std::array::from_fn(|index| after[index] - before[index]);
            let [cut, run, root] =
                [build.cut_us, build.execute_us, build.root_us].map(|us| us / 1e3);
            let admit = fill_ms - recover;
            let execute = run - plan - commit;
            let replicate = sample.block_ms - cut - run - root;
            let stages = [recover, admit, cut + plan, execute, commit, root, replicate];
            sample.stages_ms = Some(stages.map(|ms| ms.max(0.0)));
        }
        Ok(sample)
    }

    /// Kills members while a block of the given transactions is built, and checks the block.
    /// Returns the milliseconds from the request for the block until a majority has applied it, or
    /// `None` if that happened before the kill.
    pub(super) async fn measure_crash(
        &mut self,
        txs: &[SignedTx],
        crash: CrashPlan,
    ) -> anyhow::Result<Option<f64>> {
        let (leader, followers) = self.leader_and_followers().await?;
        self.nodes.fill_pool(followers[0], txs).await?;
        let victims = crash.kills_leader.then_some(leader).into_iter().chain(followers);
        let victims: Vec<_> = victims.take(crash.killed_count).collect();
        let mut miner = JsonRpcClient::new(self.nodes.client(leader).endpoint().clone());

        self.nodes.set_cpu_quota(self.cpu_quota_percent)?;
        let requested_us = unix_micros();
        let (mined, killed_us) = tokio::join!(miner.call::<Value>("evm_mine", json!([])), async {
            if !crash.kill_delay.is_zero() {
                tokio::time::sleep(crash.kill_delay).await;
            }
            let killed_us = unix_micros();
            self.nodes.kill(&victims).map(|()| killed_us)
        });
        let killed_us = killed_us?;
        let is_interrupted = crash.kills_leader || mined.is_err();
        let idle_us = if is_interrupted {
            self.wait_for_successor(crash.successor_timeout).await?
        } else {
            0
        };
        let head = self.nodes.wait_for_head().await?;
        self.nodes.set_cpu_quota(None)?;

        self.verify_blocks(head, txs).await?;
        let timelines = self.fetch_timelines(txs[0].hash).await?;
        let applied_us =
            self.majority_value(&timelines, |t| t.start_unix_micros + t.stages.applied);
        Ok((killed_us < applied_us)
            .then(|| (applied_us - requested_us).saturating_sub(idle_us) as f64 / 1e3))
    }

    /// Waits for the block of a mining request that a leader crash interrupted. A new leader builds
    /// it if the request reached the log, and a second request would discard that build. Only a
    /// lost request is repeated; the microseconds spent waiting for its block are returned.
    async fn wait_for_successor(&mut self, timeout: Duration) -> anyhow::Result<u64> {
        self.nodes.wait_for_leader().await?;
        let elected_at = Instant::now();
        let is_built =
            |all: &[MemberStatusResponse]| all.iter().all(|status| status.pool_pending == 0);
        let is_over = |all: &[MemberStatusResponse]| {
            is_built(all) || elected_at.elapsed() >= timeout.min(MEMBER_WAIT_TIMEOUT)
        };
        if is_built(&self.nodes.wait_until("new leader's block", is_over).await?) {
            return Ok(0);
        }
        let idle_us = elected_at.elapsed().as_micros() as u64;
        self.nodes.call_leader_with_retries("evm_mine", json!([])).await?;
        Ok(idle_us)
    }

    /// Returns the leader and the living followers.
    async fn leader_and_followers(&mut self) -> anyhow::Result<(u64, Vec<u64>)> {
        let leader = self.nodes.wait_for_leader().await?.node_id;
        Ok((leader, self.nodes.live_clients.keys().copied().filter(|id| *id != leader).collect()))
    }

    async fn verify_blocks(&mut self, head: u64, txs: &[SignedTx]) -> anyhow::Result<()> {
        let mut members: Vec<_> = self.nodes.live_clients.values_mut().collect();
        self.reference.verify_new_blocks(&mut members, head, txs).await
    }

    /// Returns the microseconds from the start of a block until a majority has applied it.
    fn block_time_us(
        &self,
        built: &TxTimelineResponse,
        timelines: &BTreeMap<u64, TxTimelineResponse>,
    ) -> u64 {
        let begun = built.stages.begun.unwrap_or(0);
        if self.nodes.is_local() {
            let applied =
                self.majority_value(timelines, |t| t.start_unix_micros + t.stages.applied);
            return applied.saturating_sub(built.start_unix_micros + begun);
        }
        // Clocks of different machines are not compared, which leaves out the message that
        // announces the Raft commit.
        let applying = self.majority_value(timelines, |t| t.stages.applied - t.stages.committed);
        built.stages.committed - begun + applying
    }

    /// Returns the lowest value that a majority of all members does not exceed.
    fn majority_value(
        &self,
        timelines: &BTreeMap<u64, TxTimelineResponse>,
        value_of: fn(&TxTimelineResponse) -> u64,
    ) -> u64 {
        let mut values: Vec<u64> = timelines.values().map(value_of).collect();
        values.sort_unstable();
        values[self.nodes.voter_count / 2]
    }

    /// Returns the times at which each running member processed the stages of an included
    /// transaction.
    async fn fetch_timelines(
        &mut self,
        hash: B256,
    ) -> anyhow::Result<BTreeMap<u64, TxTimelineResponse>> {
        let mut timelines = BTreeMap::new();
        for (id, client) in &mut self.nodes.live_clients {
            let found = |timeline: Option<TxTimelineResponse>| timeline;
            timelines.insert(
                *id,
                poll_until_found(client, "blockraft_txTimeline", json!([hash]), found).await?,
            );
        }
        Ok(timelines)
    }

    async fn fetch_build_report(
        &mut self,
        builder: u64,
        number: u64,
    ) -> anyhow::Result<BlockBuildStats> {
        let found = |report: RecentBlocksResponse| {
            report.blocks.into_iter().rfind(|block| block.number == number)?.build
        };
        poll_until_found(self.nodes.client(builder), "blockraft_clusterReport", json!([]), found)
            .await
    }

    /// Returns the total milliseconds of sender recovery at the member that received the
    /// transactions, and of execution planning and committing at the leader.
    async fn stage_sums_ms(&mut self, leader: u64, gateway: u64) -> anyhow::Result<[f64; 3]> {
        let gateway = metrics_scraper::fetch_metrics(self.nodes.client(gateway).endpoint()).await?;
        let leader = metrics_scraper::fetch_metrics(self.nodes.client(leader).endpoint()).await?;
        Ok([(&gateway, "recover"), (&leader, "plan"), (&leader, "commit")].map(|(page, stage)| {
            1e3 * page.value_f64(&format!(
                "blockraft_pipeline_stage_duration_seconds_sum{{stage=\"{stage}\"}}"
            ))
        }))
    }
}

/// Repeats a call until `find` accepts its result. Members report on a block shortly after it is
/// visible.
async fn poll_until_found<R: DeserializeOwned + Send, T: Send>(
    client: &mut JsonRpcClient,
    method: &str,
    params: Value,
    find: impl Fn(R) -> Option<T> + Send,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + MEMBER_WAIT_TIMEOUT;
    loop {
        let result = client.call(method, params.clone()).await?;
        if let Some(found) = find(result) {
            return Ok(found);
        }
        ensure!(
            Instant::now() < deadline,
            "the response to {method} from {} does not include the measured block",
            client.endpoint()
        );
        tokio::time::sleep(STATUS_POLL_INTERVAL).await;
    }
}

fn unix_micros() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64
}
