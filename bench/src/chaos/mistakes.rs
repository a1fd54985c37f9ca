//! Data loss scenarios that Raft's guarantees do not cover: chain reverts, a data directory
//! restored to an older state (with or without an earlier release), and a flipped bit. They run
//! after the load, one at a time, because a lost transaction would block all later ones of its
//! sender.
//!
//! Acknowledged transactions may be lost here, and are counted. Two ready members never have two
//! hashes at one height.

use super::{
    directories::{copy, empty},
    injector::Injector,
    report::{ABANDONED, MistakeReport, PANIC},
};
use crate::{
    accounts::dev_accounts,
    cluster,
    generate::{GenArgs, Kind, generate},
    output::Format,
    rpc::{Client, ErrorKind, RpcError},
    scenario::SETTLED_WITHIN,
};
use alloy_primitives::{B256, U64, hex, keccak256};
use anyhow::{Context, ensure};
use rand::{
    Rng, SeedableRng,
    rngs::SmallRng,
    seq::{IndexedRandom, SliceRandom},
};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::Read,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// The number of transactions that are committed by a bare majority before one of its members is
/// rolled back.
const TX_COUNT: u64 = 5;
/// How long the cluster is observed while a faulty member is running.
const WATCHED_FOR: Duration = Duration::from_secs(3);
/// Number of chain reverts in each round, on a development chain.
const REVERT_COUNT: u64 = 3;
const POLL: Duration = Duration::from_millis(50);
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Length of the prefix of a file in which a bit may be flipped.
const FLIPPED_BYTES_MAX: u64 = 4 << 20;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Status {
    leader: Option<u64>,
    fault: Option<Value>,
    syncing: Option<Value>,
    block_number: u64,
    members: Vec<Member>,
}

#[derive(Debug, Deserialize)]
struct Member {
    voter: bool,
}

#[derive(Debug, Deserialize)]
struct Block {
    hash: B256,
}

/// Runs the data loss scenarios on a cluster that is not under load.
struct Mistakes<'a> {
    injector: &'a mut Injector,
    /// Ids of the voters.
    ids: Vec<u64>,
    replicas: Vec<u64>,
    rng: SmallRng,
    report: MistakeReport,
}

/// Runs each data loss scenario `rounds` times. An earlier release is started only where the
/// cluster was upgraded from one.
pub(crate) async fn run(
    injector: &mut Injector,
    seed: u64,
    rounds: u64,
    format: Format,
) -> anyhow::Result<MistakeReport> {
    let has_reverts = injector.features.has_reverts;
    let mut mistakes = Mistakes::new(injector, seed);
    for round in 1..=rounds {
        mistakes.injector.remove_retired_archives()?;
        for _ in (0..REVERT_COUNT).filter(|_| has_reverts) {
            format.note(format_args!("round {round}: reverting the chain"));
            mistakes.revert().await.context("the chain revert scenario failed")?;
        }
        if let Some(old_binary) = mistakes.injector.earlier_binary.clone() {
            format.note(format_args!("round {round}: downgrading a member to the earlier release"));
            mistakes.earlier_release(&old_binary).await.context("the downgrade scenario failed")?;
        }
        format.note(format_args!("round {round}: replacing a data directory with an older copy"));
        mistakes
            .older_directory()
            .await
            .context("the scenario with an outdated data directory failed")?;
        format.note(format_args!("round {round}: flipping a bit in a member's data"));
        mistakes.flipped_bit().await.context("the bit flip scenario failed")?;
    }
    Ok(mistakes.report)
}

/// Waits until all members are ready, and all voters vote. Returns the time until a majority of the
/// voters was ready.
pub(crate) async fn settle(injector: &mut Injector) -> anyhow::Result<Duration> {
    Mistakes::new(injector, 0).settle().await
}

impl<'a> Mistakes<'a> {
    fn new(injector: &'a mut Injector, seed: u64) -> Self {
        let archive = injector.features.archive();
        let (ids, replicas) = injector.cluster.running().into_iter().partition(|id| *id < archive);
        let rng = SmallRng::seed_from_u64(seed);
        Self { injector, ids, replicas, rng, report: MistakeReport::default() }
    }

    /// Reverts the chain to a snapshot taken before some transfers and blocks. In half of the
    /// cases, one member is down during the revert.
    async fn revert(&mut self) -> anyhow::Result<()> {
        let mut ids = self.injector.cluster.running();
        ids.shuffle(&mut self.rng);
        let rpc_member = ids[0];
        let absent = self.rng.random::<bool>().then_some(ids[1]);
        let snapshot: Value = self.call(rpc_member, "evm_snapshot", json!([])).await?;
        let sent = self.send(rpc_member).await?;
        absent.iter().try_for_each(|id| self.injector.cluster.kill_member(*id))?;
        let height = self.injector.cluster.highest_head().await + self.rng.random_range(10..40);
        self.injector.cluster.wait_for_member(rpc_member, height, SETTLED_WITHIN).await?;
        let (leader, _) = self.injector.cluster.wait_for_leader(SETTLED_WITHIN).await?;
        let is_reverted = match self.call::<bool>(leader, "evm_revert", json!([snapshot])).await {
            // The snapshot is older than the retained history.
            Err(error)
                if error.downcast_ref().map(RpcError::kind) == Some(ErrorKind::InvalidParams) =>
            {
                false
            }
            reverted => reverted?,
        };
        self.report.reverts += u64::from(is_reverted);
        self.report.refused_reverts += u64::from(!is_reverted);
        absent.iter().try_for_each(|id| self.injector.cluster.start_member(*id))?;
        // Until the chain has grown beyond the old head, ready members may be on either side of the
        // revert.
        let height = self.injector.cluster.highest_head().await.max(height) + 10;
        for id in ids {
            self.injector.cluster.wait_for_member(id, height, SETTLED_WITHIN).await?;
            let receipt: Value =
                self.call(id, "eth_getTransactionReceipt", json!([sent[0]])).await?;
            ensure!(
                receipt.is_null() == is_reverted,
                "node {id} disagrees with the outcome of the chain revert (reverted: {is_reverted}): the receipt of a \
                 transaction in the affected blocks is {receipt}"
            );
        }
        self.settle().await.map(drop)
    }

    /// Loses acknowledged transactions by restoring outdated data directories. A bare majority
    /// acknowledges the transactions. Then enough of its members are rolled back to form a new
    /// majority with the members that missed them.
    async fn older_directory(&mut self) -> anyhow::Result<()> {
        let mut ids = self.ids.clone();
        ids.shuffle(&mut self.rng);
        let (holders, absent) = ids.split_at(ids.len() / 2 + 1);
        let (rolled_back, up_to_date) = holders.split_at(holders.len() - absent.len());
        for id in rolled_back {
            self.injector.cluster.stop_member(*id).await?;
            copy(&self.injector.datadir(*id), &self.image(*id))?;
            self.injector.cluster.start_member(*id)?;
            self.settle().await?;
        }
        // A replica that had the lost blocks would abandon its whole chain, like any member that is
        // outvoted.
        let absent = [absent, &self.replicas].concat();
        absent.iter().try_for_each(|id| self.injector.cluster.kill_member(*id))?;
        let acked = self.send(up_to_date[0]).await?;
        // A clean shutdown persists all applied blocks, so these members restart with them.
        for id in holders {
            self.injector.cluster.stop_member(*id).await?;
        }
        for id in rolled_back {
            copy(&self.image(*id), &self.injector.datadir(*id))?;
        }
        rolled_back
            .iter()
            .chain(&absent)
            .try_for_each(|id| self.injector.cluster.start_member(*id))?;
        self.watch().await?;
        let abandoned = self.count_in_logs(up_to_date, ABANDONED)?;
        up_to_date.iter().try_for_each(|id| self.injector.cluster.start_member(*id))?;
        self.settle().await?;
        self.report.rightly_abandoned += self.count_in_logs(up_to_date, ABANDONED)? - abandoned;
        let mut evidence = String::new();
        for id in up_to_date {
            let files = fs::read_dir(self.injector.datadir(*id).join("evidence")).into_iter();
            for file in files.flatten() {
                evidence += &fs::read_to_string(file?.path())?;
            }
        }
        let saved: Vec<B256> =
            evidence.lines().filter_map(|raw| hex::decode(raw).ok()).map(keccak256).collect();
        for hash in &acked {
            let found: Value =
                self.call(up_to_date[0], "eth_getTransactionByHash", json!([hash])).await?;
            self.report.lost_to_older += u64::from(found.is_null());
            self.report.lost_without_evidence +=
                u64::from(found.is_null() && !saved.contains(hash));
        }
        // A member that retains too many retired generations would not rejoin in a later round.
        let retired = up_to_date.iter().map(|id| self.injector.datadir(*id).join("retired"));
        retired.filter(|folder| folder.exists()).try_for_each(fs::remove_dir_all)?;
        self.report.acked_before_older += acked.len() as u64;
        self.report.older_directories += 1;
        Ok(())
    }

    /// Runs one member with the earlier release again, on its data directory from before the
    /// upgrade.
    async fn earlier_release(&mut self, old_binary: &Path) -> anyhow::Result<()> {
        let id = *self.ids.choose(&mut self.rng).expect("a cluster has members");
        self.injector.cluster.stop_member(id).await?;
        copy(&self.injector.image_before_upgrade(id), &self.injector.datadir(id))?;
        self.injector.cluster.set_binary(id, old_binary);
        self.watch_beside(id).await?;
        let Injector { cluster, binary, wiped, .. } = &mut *self.injector;
        cluster.set_binary(id, binary);
        cluster.start_member(id)?;
        if self.ids.iter().all(|other| *other == id || wiped.contains(other)) {
            // The directory lists no current member, so it counts as another cluster's. In that
            // case the leader's log output tells the operator to wipe it.
            cluster.wipe_member(id)?;
            cluster.start_member(id)?;
        }
        self.report.earlier_releases += 1;
        self.settle().await.map(drop)
    }

    /// Restarts one member with a flipped bit in its data. Its directory is emptied afterwards, as
    /// after any damage.
    async fn flipped_bit(&mut self) -> anyhow::Result<()> {
        let id = *self.ids.choose(&mut self.rng).expect("a cluster has members");
        let datadir = self.injector.datadir(id);
        self.injector.cluster.stop_member(id).await?;
        flip_bit(&datadir, &mut self.rng)?;
        let has_exited = self.watch_beside(id).await?;
        self.report.ended_by_flip += u64::from(has_exited);
        self.injector.wiped.push(id);
        empty(&datadir)?;
        let genesis = self.injector.dir.join("genesis.json");
        cluster::init(&self.injector.binary, &genesis, &datadir, id as u16)?;
        self.injector.cluster.start_member(id)?;
        self.report.flipped_bits += 1;
        self.settle().await.map(drop)
    }

    /// Starts a faulty member, which is allowed to exit, and observes the cluster while it runs.
    /// Returns whether it has exited.
    async fn watch_beside(&mut self, id: u64) -> anyhow::Result<bool> {
        let panics_before = self.count_in_logs(&[id], PANIC)?;
        let abandoned = self.count_in_logs(&[id], ABANDONED)?;
        let mut process = self.injector.cluster.start_unsupervised(id)?;
        self.watch().await?;
        let has_exited = process.ensure_running().is_err();
        drop(process);
        self.report.excused_panics += self.count_in_logs(&[id], PANIC)? - panics_before;
        self.report.rightly_abandoned += self.count_in_logs(&[id], ABANDONED)? - abandoned;
        Ok(has_exited)
    }

    /// Checks repeatedly that the ready members agree on their blocks, and then waits for a new
    /// block.
    async fn watch(&mut self) -> anyhow::Result<()> {
        self.injector.cluster.wait_for_leader(SETTLED_WITHIN).await?;
        let height = self.injector.cluster.highest_head().await;
        let deadline = Instant::now() + WATCHED_FOR;
        while Instant::now() < deadline {
            self.compare_ready().await?;
        }
        self.injector.cluster.wait_for_block_above(height, SETTLED_WITHIN).await
    }

    /// Compares the ready members until all are ready and all voters vote. Returns the time until a
    /// majority was ready.
    async fn settle(&mut self) -> anyhow::Result<Duration> {
        let started_at = Instant::now();
        let voters = self.ids.len();
        let count = voters + self.replicas.len();
        let mut majority_after = None;
        loop {
            let ready = self.compare_ready().await?;
            if 2 * ready.iter().filter(|(id, _)| self.ids.contains(id)).count() > voters {
                majority_after.get_or_insert_with(|| started_at.elapsed());
            }
            let has_full_membership = |(_, status): &(u64, Status)| {
                let voting = status.members.iter().filter(|member| member.voter).count();
                (status.members.len(), voting) == (count, voters)
            };
            let is_settled = ready.len() == count && ready.iter().all(has_full_membership);
            if let Some(time) = majority_after.filter(|_| is_settled) {
                return Ok(time);
            }
            ensure!(
                started_at.elapsed() < SETTLED_WITHIN,
                "the cluster did not return to {count} ready members with {voters} voters within {SETTLED_WITHIN:?}; \
                 ready members: {ready:?}"
            );
        }
    }

    /// Compares the block hashes of all ready members at the lowest of their heads. Returns their
    /// statuses.
    async fn compare_ready(&mut self) -> anyhow::Result<Vec<(u64, Status)>> {
        tokio::time::sleep(POLL).await;
        self.injector.cluster.ensure_running()?;
        let mut ready = Vec::new();
        for id in self.ids.iter().chain(&self.replicas) {
            ready.extend(self.ready_status(*id).await.map(|status| (*id, status)));
        }
        let height = ready.iter().map(|(_, status)| status.block_number).min().unwrap_or(0);
        let mut hashes = Vec::new();
        for (id, _) in &ready {
            let params = json!([U64::from(height), false]);
            if let Ok(Block { hash }) = self.call(*id, "eth_getBlockByNumber", params).await {
                hashes.push(hash);
            }
        }
        self.report.ready_comparisons += u64::from(hashes.len() > 1);
        self.report.ready_with_two_hashes += u64::from(BTreeSet::from_iter(hashes).len() > 1);
        Ok(ready)
    }

    async fn ready_status(&self, id: u64) -> Option<Status> {
        let status: Status = self.call(id, "blockraft_status", json!([])).await.ok()?;
        (status.leader.is_some() && status.fault.is_none() && status.syncing.is_none())
            .then_some(status)
    }

    /// Sends transfers to a member and waits until it has them in blocks. Returns their hashes.
    async fn send(&mut self, id: u64) -> anyhow::Result<Vec<B256>> {
        self.injector.cluster.wait_for_leader(SETTLED_WITHIN).await?;
        let sender = json!([dev_accounts(1)[0].address(), "latest"]);
        let nonce = self.call::<U64>(id, "eth_getTransactionCount", sender.clone()).await?.to();
        let args = GenArgs { count: TX_COUNT, accounts: 1, nonce, ..GenArgs::of(Kind::Transfer) };
        let mut acked = Vec::new();
        for tx in generate(&args)?.measured {
            acked.push(self.call(id, "eth_sendRawTransaction", json!([tx.raw])).await?);
        }
        let deadline = Instant::now() + SETTLED_WITHIN;
        while self.call::<U64>(id, "eth_getTransactionCount", sender.clone()).await?
            < U64::from(nonce + TX_COUNT)
        {
            ensure!(
                Instant::now() < deadline,
                "timed out waiting for the transfers to be included in a block"
            );
            tokio::time::sleep(POLL).await;
        }
        Ok(acked)
    }

    async fn call<T: DeserializeOwned>(
        &self,
        id: u64,
        method: &str,
        params: Value,
    ) -> anyhow::Result<T> {
        let mut client =
            Client::new(self.injector.cluster.endpoints().swap_remove(id as usize - 1));
        tokio::time::timeout(CALL_TIMEOUT, client.call(method, params)).await?
    }

    /// Counts the occurrences of a text in these members' logs.
    fn count_in_logs(&self, ids: &[u64], text: &str) -> anyhow::Result<usize> {
        let logs = ids.iter().map(|id| fs::read(self.injector.dir.join(format!("node{id}.log"))));
        logs.map(|log| Ok(String::from_utf8_lossy(&log?).matches(text).count())).sum()
    }

    fn image(&self, id: u64) -> PathBuf {
        self.injector.dir.join(format!("node{id}.image"))
    }
}

/// Flips one bit of a random non-zero byte in a log, chain or state file.
fn flip_bit(datadir: &Path, rng: &mut SmallRng) -> anyhow::Result<()> {
    let mut folders = vec![datadir.to_owned()];
    let mut files = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder)? {
            let path = entry?.path();
            if path.is_dir() && !path.ends_with("evidence") {
                folders.push(path);
            } else if folder != datadir
                && path.extension().is_none_or(|extension| extension != "lck")
            {
                files.push(path);
            }
        }
    }
    files.sort();
    files.shuffle(rng);
    for path in files {
        let file = File::options().read(true).write(true).open(&path)?;
        let mut bytes = Vec::new();
        (&file).take(FLIPPED_BYTES_MAX).read_to_end(&mut bytes)?;
        let used: Vec<_> = (0..bytes.len()).filter(|offset| bytes[*offset] != 0).collect();
        if let Some(offset) = used.choose(rng).copied() {
            return Ok(
                file.write_all_at(&[bytes[offset] ^ (1 << rng.random_range(0..8))], offset as u64)?
            );
        }
    }
    anyhow::bail!("{} contains no data in which to flip a bit", datadir.display())
}
