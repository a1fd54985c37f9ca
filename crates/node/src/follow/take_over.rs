//! Takes over a followed chain: checks that the old chain has stopped, copies its pool, and writes
//! the entry that names its last block.

use super::{
    decode,
    error::TakeOverFailure,
    kept::{kept_settings, settings_not_kept},
    messages::{READ_TIMEOUT, Reply, Request, TakeOverReport},
    service::FollowService,
    source::Source,
    standstill::Checks,
};
use crate::peers::LeaderError;
use alloy_eips::{BlockNumHash, eip2718::Encodable2718};
use alloy_primitives::{B256, Bytes};
use blockraft_primitives::{
    BlockSource, ForeignBlock, SettingsContent, SourceChange, Transaction,
    limits::{ADMIT_BYTES_MAX, ADMIT_TX_COUNT_MAX, LEADER_WAIT_MS},
};
use blockraft_replica::{LocalChain, Origin, admission_rules};
use blockraft_txpool::{PoolError, SubmissionRules};
use futures::future::join_all;
use serde::Deserialize;
use serde_json::{Value, json};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// The result of `txpool_content`: transactions by sender and nonce.
#[derive(Deserialize)]
struct PoolContent {
    pending: BTreeMap<String, BTreeMap<String, Value>>,
    #[serde(default)]
    queued: BTreeMap<String, BTreeMap<String, Value>>,
}

impl FollowService {
    /// Has the leader stop following the upstream and take its chain over.
    pub(crate) async fn take_over(
        &self,
        expected_hash: Option<B256>,
    ) -> Result<TakeOverReport, TakeOverFailure> {
        let deadline = Instant::now() + Duration::from_millis(LEADER_WAIT_MS);
        match self.at_leader(&Request::TakeOver(expected_hash), deadline).await {
            Ok(Reply::TakenOver(result)) => {
                // The operator's next command should see the change here. It is committed even if
                // this wait fails.
                let _ = self.peers.read_barrier(Instant::now() + READ_TIMEOUT).await;
                result.map_err(TakeOverFailure::Refused)
            }
            Ok(_) | Err(LeaderError::NoLeader) => Err(TakeOverFailure::NoLeader),
            Err(error) => Err(TakeOverFailure::OutcomeUnknown(error)),
        }
    }

    pub(super) async fn take_over_here(&self, expected_hash: Option<B256>) -> Reply {
        if self.peers.raft.barrier().await.is_err() {
            return Reply::NotLeader;
        }
        let result = match self.chain.store.settings().record().source {
            BlockSource::Following => self.end_following(expected_hash).await,
            BlockSource::TakenOver(ForeignBlock { number, hash }) => {
                Err(TakeOverFailure::AlreadyTakenOver { number, hash })
            }
            BlockSource::Unrecorded => Err(TakeOverFailure::NotFollowing),
        };
        Reply::TakenOver(result.map_err(|error| error.to_string()))
    }

    async fn end_following(
        &self,
        expected_hash: Option<B256>,
    ) -> Result<TakeOverReport, TakeOverFailure> {
        let mut checks =
            Checks { at: expected_hash, head: self.chain.head(), warnings: Vec::new() };
        self.adopt_last_settings(&mut checks).await;
        // Forwarding continues during this wait, which may be longer than a client waits.
        self.wait_for_standstill(&mut checks).await?;
        let BlockNumHash { number, hash } = checks.head;
        // The lock is held until the entry's outcome is known.
        let _forwarding = self.sending.write().await;
        let pooled = self.read_pools(&mut checks).await?;
        // A transaction that has left the pool before it was read is in a block, which this check
        // finds.
        self.check_heads(&mut checks).await?;
        let copied_transactions = self.admit(pooled, &mut checks).await?;
        let not_carried = settings_not_kept(&self.chain.store);
        // The retained settings come first, so that the cluster builds no block without them.
        let retained = kept_settings(&self.chain.store).map(SettingsContent::Change);
        let take_over_entry =
            SettingsContent::Source(SourceChange::TakeOver(ForeignBlock { number, hash }));
        for content in retained.into_iter().chain([take_over_entry]) {
            let written = self.settings.write(content).await;
            written.map_err(TakeOverFailure::Write)?;
        }
        Ok(TakeOverReport {
            number,
            hash,
            copied_transactions,
            warnings: checks.warnings,
            not_carried,
        })
    }

    /// Adopts the settings of a BlockRaFT upstream, which may have changed since its last block.
    async fn adopt_last_settings(&self, checks: &mut Checks) {
        if !Origin::is_marked(&self.chain.store.head()) {
            return;
        }
        for source in &self.sources.blocks {
            if source.header(checks.head.number.into()).await.is_ok_and(|it| it.id() == checks.head)
                && let Ok(json) = source.upstream.request("blockraft_settings", json!([])).await
            {
                if let Err(reason) = self.adopt(json).await {
                    checks.warn(format!("the upstream's last settings were not adopted: {reason}"));
                }
                return;
            }
        }
        checks.warn(
            "no upstream serves its settings: check this cluster's with `blockraft settings show`"
                .to_owned(),
        );
    }

    /// Returns the pooled transactions of all URLs.
    async fn read_pools(&self, checks: &mut Checks) -> Result<Vec<Value>, TakeOverFailure> {
        let sources: Vec<_> = self.sources.all().collect();
        let contents = join_all(sources.iter().map(|source| read_pool(source))).await;
        if contents.iter().all(Option::is_none) {
            let reason =
                "no upstream serves txpool_content, so its pending transactions are not copied";
            checks.require_at(reason.to_owned())?;
            return Ok(Vec::new());
        }
        let mut pooled = Vec::new();
        let forwarder = self.sources.forwarder.as_ref();
        for (source, content) in sources.into_iter().zip(contents) {
            let unread = format!("the pool of {} was not copied", source.host());
            match content {
                Some(transactions) => pooled.extend(transactions),
                None if forwarder.is_some_and(|it| !Arc::ptr_eq(it, source)) => checks.warn(unread),
                // This URL takes transactions, so acknowledged ones may be only in its pool.
                None => checks.require_at(unread)?,
            }
        }
        Ok(pooled)
    }

    /// Admits the upstream's transactions to the local pool, and returns their number.
    async fn admit(
        &self,
        pooled: Vec<Value>,
        checks: &mut Checks,
    ) -> Result<usize, TakeOverFailure> {
        let (transactions, mut refused) = tokio::task::block_in_place(|| self.recover(pooled));
        let mut copied = 0;
        for batch in batches(transactions) {
            let hashes: Vec<B256> = batch.iter().map(|tx| *tx.tx_hash()).collect();
            let failed = || TakeOverFailure::PoolNotCopied;
            let results = self.producer.submit(batch).await.ok_or_else(failed)?;
            let results = results.await.map_err(|_| failed())?.map_err(|_| failed())?;
            for (hash, result) in hashes.into_iter().zip(results) {
                match result {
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

    /// Returns the distinct transactions in the order of their nonces, and the reasons why others
    /// cannot be admitted.
    fn recover(&self, pooled: Vec<Value>) -> (Vec<Transaction>, Vec<String>) {
        use alloy_consensus::Transaction as _;
        let mut rules = admission_rules(&*self.chain);
        // The upstream has already applied its own policy.
        rules.submission = SubmissionRules { fee_cap: None, unprotected: true, unpaid: true };
        let mut transactions = BTreeMap::new();
        let mut refused = Vec::new();
        for json in pooled {
            let hash = B256::deserialize(&json["hash"]).unwrap_or_default();
            match decode::transaction(json) {
                None => refused.push(format!("{hash}: it cannot be read")),
                Some(tx) if tx.is_eip4844() => {
                    refused.push(format!("{hash}: txpool_content does not have its blobs"));
                }
                Some(tx) => {
                    match blockraft_txpool::decode(&Bytes::from(tx.encoded_2718()), &rules) {
                        Ok(tx) => drop(transactions.insert((tx.nonce(), *tx.tx_hash()), tx)),
                        Err(error) => refused.push(format!("{hash}: {error}")),
                    }
                }
            }
        }
        (transactions.into_values().collect(), refused)
    }
}

/// Returns the transactions in a source's pool, or `None` if it does not serve them.
async fn read_pool(source: &Source) -> Option<Vec<Value>> {
    if let Ok(PoolContent { pending, queued }) =
        source.upstream.request("txpool_content", json!([])).await
    {
        let senders = pending.into_values().chain(queued.into_values());
        return Some(senders.flat_map(BTreeMap::into_values).collect());
    }
    // Besu has only this method up to 26.2. Its parameter limits the number of results.
    source.upstream.request("txpool_besuPendingTransactions", json!([i32::MAX])).await.ok()
}

/// Splits transactions into batches that each fit one `Admit` entry.
fn batches(transactions: Vec<Transaction>) -> Vec<Vec<Transaction>> {
    let mut batches = Vec::<Vec<Transaction>>::new();
    let mut bytes = 0;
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
