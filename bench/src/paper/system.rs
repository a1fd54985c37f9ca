//! A system under test: it builds one block from a filled pool, and the block is timed and checked.

use super::{
    nodes::{Nodes, POLL, STEP_WITHIN, Status},
    reference::Reference,
};
use crate::{rpc::Client, scenario::metrics, workload::SignedTx};
use alloy_primitives::B256;
use anyhow::{Context, ensure};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    time::{Duration, Instant, SystemTime},
};

/// Names of the stages of block production, in order.
pub(super) const STAGES: [&str; 7] =
    ["recover", "admit", "plan", "execute", "commit", "root", "replicate"];

/// A node or cluster that is measured, with the serial executor that verifies its blocks.
pub(super) struct System {
    pub(super) name: String,
    pub(super) nodes: Nodes,
    pub(super) reference: Reference,
    /// Percent of a core that each member has while it is timed.
    pub(super) quota: Option<u64>,
}

/// The measurements of one block, in milliseconds.
#[derive(Clone, Debug, Default)]
pub(super) struct Sample {
    /// Time from picking the first transaction until a majority has applied the block.
    pub(super) block_ms: f64,
    /// CPU time of the leader until all members have applied the block; absent for an external
    /// cluster.
    pub(super) leader_cpu_ms: Option<f64>,
    /// The highest CPU time of any member until all have applied the block.
    pub(super) busiest_cpu_ms: Option<f64>,
    /// Share of the transactions that followers executed; absent unless the detail includes it.
    pub(super) followers_percent: Option<f64>,
    /// Share of the followers' outcomes that the leader kept; absent unless the detail includes it
    /// and followers executed something.
    pub(super) kept_percent: Option<f64>,
    /// The busiest member's number of executions, divided by the transaction count; absent unless
    /// the detail includes it.
    pub(super) busiest_executions: Option<f64>,
    /// The time of each of [`STAGES`]; absent unless the detail includes it.
    pub(super) stages_ms: Option<[f64; 7]>,
}

/// Selects which optional fields of a block's measurement are collected. Each level includes the
/// ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Detail {
    Time,
    Shares,
    Stages,
}

/// Specifies which members are killed while a block is built, and when.
#[derive(Clone, Copy, Debug)]
pub(super) struct Crash {
    pub(super) count: usize,
    /// Whether the leader is among the killed members.
    pub(super) has_leader: bool,
    /// Time from the request for the block to the kill.
    pub(super) delay: Duration,
    /// Timeout for the new leader's block. After it, the mining request counts as lost.
    pub(super) patience: Duration,
}

/// The result of `blockraft_txTimeline`.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Timeline {
    block_number: u64,
    start_unix_micros: u64,
    stages: StageTimes,
}

/// The times of a transaction's stages, in microseconds after the start of its timeline. Only the
/// block's builder has `begun`.
#[derive(Clone, Copy, Debug, Deserialize)]
struct StageTimes {
    begun: Option<u64>,
    committed: u64,
    applied: u64,
}

/// The result of `blockraft_clusterReport`.
#[derive(Debug, Deserialize)]
struct ClusterReport {
    blocks: Vec<BlockReport>,
}

#[derive(Debug, Deserialize)]
struct BlockReport {
    number: u64,
    build: Option<BuildReport>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct BuildReport {
    cut_us: f64,
    execute_us: f64,
    root_us: f64,
    parts: Vec<Part>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Part {
    node_id: u64,
    transaction_count: usize,
    kept_count: Option<usize>,
}

impl BuildReport {
    /// Returns the highest number of executions by one member. The builder runs its own part, and
    /// then every transaction without a kept outcome. Returns `None` for a release that does not
    /// report kept outcomes.
    fn busiest_executions(&self, builder: u64, tx_count: usize) -> Option<usize> {
        let kept = self.parts.iter().map(|part| part.kept_count).sum::<Option<usize>>()?;
        let mut counts = BTreeMap::from([(builder, tx_count.saturating_sub(kept))]);
        for part in &self.parts {
            *counts.entry(part.node_id).or_default() += part.transaction_count;
        }
        counts.into_values().max()
    }
}

impl System {
    /// Measures and checks one block of these transactions.
    pub(super) async fn measure(
        &mut self,
        txs: &[SignedTx],
        detail: Detail,
    ) -> anyhow::Result<Sample> {
        let (leader, followers) = self.roles().await?;
        let gateway = followers.first().copied().unwrap_or(leader);
        let has_stages = detail == Detail::Stages && !followers.is_empty();
        let mut sums_before = None;
        if has_stages {
            sums_before = Some(self.stage_sums_ms(leader, gateway).await?);
            self.nodes.limit(self.quota)?;
        }
        let fill_ms = self.nodes.fill_pool(gateway, txs).await?;

        self.nodes.limit(self.quota)?;
        let cpu_before = self.nodes.cpu_ms();
        self.nodes.command("evm_mine", json!([])).await?;
        let head = self.nodes.wait_for_head().await?;
        let mut cpu = self.nodes.cpu_ms();
        self.nodes.limit(None)?;
        cpu.iter_mut().for_each(|(id, ms)| *ms -= cpu_before.get(id).unwrap_or(&0.0));

        self.check(head, txs).await?;
        let timelines = self.timelines(txs[0].hash).await?;
        let built = timelines.iter().find(|(_, timeline)| timeline.stages.begun.is_some());
        let (&builder, built) = built.context(
            "cannot time the measured block: no member's transaction timeline shows \
             that it began building the block",
        )?;
        let mut sample = Sample {
            block_ms: self.block_us(built, &timelines) as f64 / 1e3,
            leader_cpu_ms: cpu.get(&builder).copied(),
            busiest_cpu_ms: cpu.into_values().reduce(f64::max),
            ..Sample::default()
        };
        if detail == Detail::Time || followers.is_empty() {
            return Ok(sample);
        }
        let build = self.build_report(builder, built.block_number).await?;
        let parts = || build.parts.iter().filter(|part| part.node_id != builder);
        let dispatched: usize = parts().map(|part| part.transaction_count).sum();
        let kept: Option<usize> = parts().map(|part| part.kept_count).sum();
        sample.followers_percent = Some(100.0 * dispatched as f64 / txs.len() as f64);
        sample.kept_percent =
            kept.filter(|_| dispatched > 0).map(|kept| 100.0 * kept as f64 / dispatched as f64);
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

    /// Kills members while a block of these transactions is built, and checks the block. Returns
    /// the milliseconds from the request for the block until a majority has applied it, or `None`
    /// if that happened before the kill.
    pub(super) async fn measure_crash(
        &mut self,
        txs: &[SignedTx],
        crash: Crash,
    ) -> anyhow::Result<Option<f64>> {
        let (leader, followers) = self.roles().await?;
        self.nodes.fill_pool(followers[0], txs).await?;
        let victims = crash.has_leader.then_some(leader).into_iter().chain(followers);
        let victims: Vec<_> = victims.take(crash.count).collect();
        let mut miner = Client::new(self.nodes.client(leader).endpoint().clone());

        self.nodes.limit(self.quota)?;
        let requested_us = unix_micros();
        let (mined, killed_us) = tokio::join!(miner.call::<Value>("evm_mine", json!([])), async {
            if !crash.delay.is_zero() {
                tokio::time::sleep(crash.delay).await;
            }
            let killed_us = unix_micros();
            self.nodes.kill(&victims).map(|()| killed_us)
        });
        let killed_us = killed_us?;
        let is_interrupted = crash.has_leader || mined.is_err();
        let idle_us =
            if is_interrupted { self.wait_for_successor(crash.patience).await? } else { 0 };
        let head = self.nodes.wait_for_head().await?;
        self.nodes.limit(None)?;

        self.check(head, txs).await?;
        let timelines = self.timelines(txs[0].hash).await?;
        let applied_us = self.of_majority(&timelines, |t| t.start_unix_micros + t.stages.applied);
        Ok((killed_us < applied_us)
            .then(|| (applied_us - requested_us).saturating_sub(idle_us) as f64 / 1e3))
    }

    /// Waits for the block of an interrupted request. A new leader builds it if the request reached
    /// the log, and a second request would discard that build. Only a lost request is repeated;
    /// the microseconds spent waiting for its block are returned.
    async fn wait_for_successor(&mut self, timeout: Duration) -> anyhow::Result<u64> {
        self.nodes.leader().await?;
        let elected_at = Instant::now();
        let is_built = |all: &[Status]| all.iter().all(|status| status.pool_pending == 0);
        let is_over =
            |all: &[Status]| is_built(all) || elected_at.elapsed() >= timeout.min(STEP_WITHIN);
        if is_built(&self.nodes.wait_until("new leader's block", is_over).await?) {
            return Ok(0);
        }
        let idle_us = elected_at.elapsed().as_micros() as u64;
        self.nodes.command("evm_mine", json!([])).await?;
        Ok(idle_us)
    }

    /// Returns the leader and the living followers.
    async fn roles(&mut self) -> anyhow::Result<(u64, Vec<u64>)> {
        let leader = self.nodes.leader().await?.node_id;
        Ok((leader, self.nodes.living.keys().copied().filter(|id| *id != leader).collect()))
    }

    async fn check(&mut self, head: u64, txs: &[SignedTx]) -> anyhow::Result<()> {
        let mut members: Vec<_> = self.nodes.living.values_mut().collect();
        self.reference.check(&mut members, head, txs).await
    }

    /// Returns the microseconds from the start of a block until a majority has applied it.
    fn block_us(&self, built: &Timeline, timelines: &BTreeMap<u64, Timeline>) -> u64 {
        let begun = built.stages.begun.unwrap_or(0);
        if self.nodes.is_local() {
            let applied = self.of_majority(timelines, |t| t.start_unix_micros + t.stages.applied);
            return applied.saturating_sub(built.start_unix_micros + begun);
        }
        // Clocks of different machines are not compared, which leaves out the message that
        // announces the Raft commit.
        let applying = self.of_majority(timelines, |t| t.stages.applied - t.stages.committed);
        built.stages.committed - begun + applying
    }

    /// Returns the lowest value that a majority of all members does not exceed.
    fn of_majority(
        &self,
        timelines: &BTreeMap<u64, Timeline>,
        value_of: fn(&Timeline) -> u64,
    ) -> u64 {
        let mut values: Vec<u64> = timelines.values().map(value_of).collect();
        values.sort_unstable();
        values[self.nodes.count / 2]
    }

    /// Returns the timeline of an included transaction on each living member.
    async fn timelines(&mut self, hash: B256) -> anyhow::Result<BTreeMap<u64, Timeline>> {
        let mut timelines = BTreeMap::new();
        for (id, client) in &mut self.nodes.living {
            let found = |timeline: Option<Timeline>| timeline;
            timelines
                .insert(*id, poll(client, "blockraft_txTimeline", json!([hash]), found).await?);
        }
        Ok(timelines)
    }

    async fn build_report(&mut self, builder: u64, number: u64) -> anyhow::Result<BuildReport> {
        let found = |report: ClusterReport| {
            report.blocks.into_iter().rfind(|block| block.number == number)?.build
        };
        poll(self.nodes.client(builder), "blockraft_clusterReport", json!([]), found).await
    }

    /// Returns the total milliseconds of sender recovery at the gateway, and of planning and
    /// committing at the leader.
    async fn stage_sums_ms(&mut self, leader: u64, gateway: u64) -> anyhow::Result<[f64; 3]> {
        let gateway = metrics::read(self.nodes.client(gateway).endpoint()).await?;
        let leader = metrics::read(self.nodes.client(leader).endpoint()).await?;
        Ok([(&gateway, "recover"), (&leader, "plan"), (&leader, "commit")].map(|(page, stage)| {
            1e3 * page.real(&format!(
                "blockraft_pipeline_stage_duration_seconds_sum{{stage=\"{stage}\"}}"
            ))
        }))
    }
}

/// Repeats a call until `find` accepts its result. Members report on a block shortly after it is
/// visible.
async fn poll<R: DeserializeOwned + Send, T: Send>(
    client: &mut Client,
    method: &str,
    params: Value,
    find: impl Fn(R) -> Option<T> + Send,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + STEP_WITHIN;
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
        tokio::time::sleep(POLL).await;
    }
}

fn unix_micros() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64
}
