//! Ends following: checks that the old chain has stopped, copies its pool, and writes the entry that names its last block.

use super::{
    decode,
    service::{FollowService, Reply, Request},
};
use crate::peers::LeaderError;
use alloy_eips::{BlockNumHash, BlockNumberOrTag, eip2718::Encodable2718};
use alloy_primitives::{B256, Bytes};
use blockraft_primitives::{
    BlockSource, ForeignBlock, SourceChange, Transaction,
    limits::{ADMIT_BYTES_MAX, ADMIT_TX_COUNT_MAX, LEADER_WAIT_MS},
};
use blockraft_protocol::{LocalChain, PoolError, SubmissionRules, regular_interval_ms};
use blockraft_replica::{Origin, admission_rules};
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{Instant, sleep};

/// The number of block times for which the upstream's head must not move.
const STILL_BLOCK_COUNT: u32 = 3;
/// The shortest time for which the upstream's head must not move.
const STILL_TIME_MIN: Duration = Duration::from_secs(1);
/// The longest block time that is waited for, in milliseconds. A slower chain needs `--at`.
const BLOCK_TIME_MS_MAX: u64 = 60_000;
/// The interval between checks of the upstream's head.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The number of recent blocks that show the block time.
const SAMPLE_BLOCK_COUNT: u64 = 64;

/// The result of a take-over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TakeOverReport {
    /// The height of the last foreign block.
    pub number: u64,
    /// The hash of the last foreign block.
    pub hash: B256,
    /// The number of transactions that were copied from the upstream's pool.
    pub copied_transactions: usize,
    /// Checks that could not be made, and transactions that could not be copied.
    pub warnings: Vec<String>,
}

/// The result of `txpool_content`: transactions by sender and nonce.
#[derive(Deserialize)]
struct PoolContent {
    pending: BTreeMap<String, BTreeMap<String, Value>>,
    #[serde(default)]
    queued: BTreeMap<String, BTreeMap<String, Value>>,
}

/// The checks of one take-over.
struct Checks {
    /// The hash of `--at`.
    at: Option<B256>,
    /// The local head when the take-over began to rely on it.
    head: BlockNumHash,
    warnings: Vec<String>,
}

impl Checks {
    fn warn(&mut self, warning: String) {
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }

    /// Records a gap in the checks, which the operator must accept with `--at`.
    fn require_at(&mut self, gap: String) -> Result<(), String> {
        if self.at.is_none() {
            let BlockNumHash { number, hash } = self.head;
            return Err(format!(
                "{gap}. If the old chain has stopped at block {number}, take over regardless with --at {hash}"
            ));
        }
        self.warn(gap);
        Ok(())
    }
}

impl FollowService {
    /// Has the leader end following. The error is a text for the operator.
    pub(crate) async fn take_over(&self, at: Option<B256>) -> Result<TakeOverReport, String> {
        let deadline = Instant::now() + Duration::from_millis(LEADER_WAIT_MS);
        match self.at_leader(&Request::TakeOver(at), deadline).await {
            Ok(Reply::TakenOver(result)) => {
                // The operator's next command should see the change here. It is committed even if this wait fails.
                let _ = self.peers.read_barrier(Instant::now() + STILL_TIME_MIN).await;
                result
            }
            Ok(_) | Err(LeaderError::NoLeader) => {
                Err("no leader is known: start a majority of the members".to_owned())
            }
            Err(error) => {
                Err(format!("{error}: run the command again to see whether it took effect"))
            }
        }
    }

    pub(super) async fn take_over_here(&self, at: Option<B256>) -> Reply {
        if self.peers.raft.barrier().await.is_err() {
            return Reply::NotLeader;
        }
        Reply::TakenOver(match self.chain.store.settings().record().source {
            BlockSource::Following => self.end_following(at).await,
            BlockSource::TakenOver(ForeignBlock { number, hash }) => {
                Err(format!("the chain was already taken over after block {number} ({hash})"))
            }
            BlockSource::Unrecorded => Err(
                "this cluster does not follow another chain. To take over an imported chain, stop the node first"
                    .to_owned(),
            ),
        })
    }

    async fn end_following(&self, at: Option<B256>) -> Result<TakeOverReport, String> {
        let mut checks = Checks { at, head: self.chain.head(), warnings: Vec::new() };
        // Sends continue during this wait, which may be longer than a client waits.
        self.wait_for_standstill(&mut checks).await?;
        let BlockNumHash { number, hash } = checks.head;
        if let Some(at) = at.filter(|at| *at != hash) {
            return Err(format!("the head is block {number} ({hash}), not {at}"));
        }
        // The lock is held until the entry's outcome is known.
        let _sending = self.sending.write().await;
        let pooled = self.read_pools(&mut checks).await?;
        // A transaction that has left the pool before it was read is in a block, which this check finds.
        self.check_heads(&mut checks).await?;
        let copied_transactions = self.admit(pooled, &mut checks).await?;
        let change = SourceChange::TakeOver(ForeignBlock { number, hash });
        let changed = self.settings.change_source(change).await;
        changed.map_err(|reason| format!("{reason}: run the command again"))?;
        Ok(TakeOverReport { number, hash, copied_transactions, warnings: checks.warnings })
    }

    /// Waits until the upstream's head has been the local one for three block times.
    async fn wait_for_standstill(&self, checks: &mut Checks) -> Result<(), String> {
        // The last block may still be on its way.
        if self.check_heads(checks).await.is_err() {
            sleep(STILL_TIME_MIN).await;
            checks.head = self.chain.head();
            self.check_heads(checks).await?;
        }
        let block_time = self.block_time();
        let still = (STILL_BLOCK_COUNT * block_time.unwrap_or_default()).max(STILL_TIME_MIN);
        let until = Instant::now() + still;
        while Instant::now() < until {
            sleep(CHECK_INTERVAL).await;
            self.check_heads(checks).await?;
        }
        if block_time.is_none() {
            let gap = "the old chain makes no regular empty blocks, so its head does not show that it has stopped";
            checks.require_at(gap.to_owned())?;
        }
        Ok(())
    }

    /// Returns the time within which the running upstream makes a block even without transactions.
    fn block_time(&self) -> Option<Duration> {
        let (store, head) = (&self.chain.store, self.chain.store.head());
        let settings = store.settings();
        let has_signers = settings.spec().foreign_engine(&head).is_some();
        // Signers keep the period of the genesis file, whatever the operator has set for the time after the take-over.
        let options = match has_signers {
            true => store.genesis().options.clone(),
            false => settings.at(head.number + 1),
        };
        let first =
            store.genesis().header.number.max(head.number.saturating_sub(SAMPLE_BLOCK_COUNT));
        let headers = (first + 1..=head.number).filter_map(|number| store.header(number).ok()?);
        let blocks: Vec<_> = headers.map(|it| (it.timestamp, it.gas_used == 0)).collect();
        // The settings of a BlockRaFT chain are the upstream's, but its leader's flag may name another block time.
        let configured = options.block_time_ms.max(options.empty_block_time_ms);
        let configured =
            Some(configured).filter(|ms| *ms > 0 && (has_signers || Origin::is_marked(&head)));
        let block_time_ms = configured.max(regular_interval_ms(&blocks));
        block_time_ms.filter(|ms| *ms <= BLOCK_TIME_MS_MAX).map(Duration::from_millis)
    }

    /// Checks that the head of every responding URL is the local one.
    async fn check_heads(&self, checks: &mut Checks) -> Result<(), String> {
        let sources = &self.sources.blocks;
        let heads = join_all(sources.iter().map(|it| it.header(BlockNumberOrTag::Latest))).await;
        let own = checks.head;
        for (source, head) in sources.iter().zip(&heads) {
            match head.as_ref().map(|head| head.id()) {
                Ok(head) if head == own => {}
                Ok(BlockNumHash { number, hash }) => {
                    return Err(format!(
                        "the head of {} is block {number} ({hash}), not block {} ({}): stop the old chain's block makers, and \
                         wait until this cluster and all URLs have its last block",
                        source.host(),
                        own.number,
                        own.hash
                    ));
                }
                Err(_) => checks.warn(format!("the head of {} was not checked", source.host())),
            }
        }
        if heads.iter().all(Result::is_err) {
            checks.require_at("no upstream answers, so it may have later blocks".to_owned())?;
        }
        Ok(())
    }

    /// Returns the pooled transactions of all URLs.
    async fn read_pools(&self, checks: &mut Checks) -> Result<Vec<Value>, String> {
        let sources: Vec<_> = self.sources.all().collect();
        let read = sources.iter().map(|it| it.upstream.request("txpool_content", json!([])));
        let contents: Vec<Result<PoolContent, _>> = join_all(read).await;
        if contents.iter().all(Result::is_err) {
            let gap =
                "no upstream serves txpool_content, so its pending transactions are not copied";
            checks.require_at(gap.to_owned())?;
            return Ok(Vec::new());
        }
        let mut pooled = Vec::new();
        for (source, content) in sources.into_iter().zip(contents) {
            let unread = format!("the pool of {} was not copied", source.host());
            match content {
                Ok(PoolContent { pending, queued }) => {
                    let senders = pending.into_values().chain(queued.into_values());
                    pooled.extend(senders.flat_map(BTreeMap::into_values));
                }
                // Transactions that clients were promised may be in this pool alone.
                Err(_) => checks.require_at(unread)?,
            }
        }
        Ok(pooled)
    }

    /// Admits the upstream's transactions to the local pool, and returns their number.
    async fn admit(&self, pooled: Vec<Value>, checks: &mut Checks) -> Result<usize, String> {
        let (transactions, mut refused) = tokio::task::block_in_place(|| self.recover(pooled));
        let mut copied = 0;
        for batch in batches(transactions) {
            let hashes: Vec<B256> = batch.iter().map(|tx| *tx.tx_hash()).collect();
            let failed = || "the pool could not be copied: run the command again".to_owned();
            let verdicts = self.producer.submit(batch).await.ok_or_else(failed)?;
            let verdicts = verdicts.await.map_err(|_| failed())?.map_err(|_| failed())?;
            for (hash, verdict) in hashes.into_iter().zip(verdicts) {
                match verdict {
                    Ok(()) | Err(PoolError::AlreadyKnown) => copied += 1,
                    // The old chain could not have included it either.
                    Err(PoolError::NonceTooLow { .. }) => {}
                    Err(error) => refused.push(format!("{hash}: {error}")),
                }
            }
        }
        if let Some(first) = refused.first() {
            let count = refused.len();
            checks.require_at(format!(
                "{count} pooled transactions cannot be copied, such as {first}"
            ))?;
        }
        Ok(copied)
    }

    /// Returns the distinct transactions in the order of their nonces, and the reasons why others cannot be admitted.
    fn recover(&self, pooled: Vec<Value>) -> (Vec<Transaction>, Vec<String>) {
        use alloy_consensus::Transaction as _;
        let mut rules = admission_rules(&*self.chain);
        // The upstream has already applied its own policy.
        rules.submission = SubmissionRules { fee_cap: None, unprotected: true, unpaid: true };
        let (mut transactions, mut refused) = (BTreeMap::new(), Vec::new());
        for json in pooled {
            let hash = B256::deserialize(&json["hash"]).unwrap_or_default();
            match decode::transaction(json) {
                None => refused.push(format!("{hash}: it cannot be read")),
                Some(tx) if tx.is_eip4844() => {
                    refused.push(format!("{hash}: txpool_content does not have its blobs"));
                }
                Some(tx) => {
                    match blockraft_protocol::decode(&Bytes::from(tx.encoded_2718()), &rules) {
                        Ok(tx) => drop(transactions.insert((tx.nonce(), *tx.tx_hash()), tx)),
                        Err(error) => refused.push(format!("{hash}: {error}")),
                    }
                }
            }
        }
        (transactions.into_values().collect(), refused)
    }
}

/// Splits transactions into batches that each fit one `Admit` entry.
fn batches(transactions: Vec<Transaction>) -> Vec<Vec<Transaction>> {
    let (mut batches, mut bytes) = (Vec::<Vec<Transaction>>::new(), 0);
    for tx in transactions {
        let len = tx.inner().encode_2718_len();
        bytes += len;
        match batches.last_mut() {
            Some(batch) if bytes <= ADMIT_BYTES_MAX && batch.len() < ADMIT_TX_COUNT_MAX => {
                batch.push(tx);
            }
            _ => {
                batches.push(vec![tx]);
                bytes = len;
            }
        }
    }
    batches
}
