//! The URLs of the upstream, and the task that watches the head of each.

use super::local::has_instant_finality;
use crate::{FollowOptions, chain::Chain, clock::Stopwatch, error::NodeError};
use alloy_consensus::Header;
use alloy_eips::{BlockNumHash, BlockNumberOrTag};
use alloy_primitives::{B256, Bytes, U64, U256};
use blockraft_api::BadBlocks;
use blockraft_primitives::{Tick, Transition};
use blockraft_replica::{FINALITY_DEPTH, FinalityTag, FinalityTags, Origin, PollTimer};
use blockraft_storage::Store;
use blockraft_upstream::{Anchor, ForkError, Upstream};
use futures::{StreamExt, future::join_all, stream::BoxStream};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json, value::RawValue};
use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};

/// The time that a starting node waits for the upstream's identity.
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before a source that has failed is polled again.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The longest retry delay that a source may request.
pub(super) const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);
/// The number of consecutive failed polls after which a source counts as not responding.
const FAILURE_COUNT_MAX: u32 = 3;
/// The interval between requests for the safe and finalized blocks.
const TAG_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between requests for the next hardfork, and between attempts to subscribe.
const CONFIG_INTERVAL: Duration = Duration::from_secs(10);

/// The fields of the upstream's header that identify a block.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RemoteHeader {
    pub(super) number: U64,
    pub(super) hash: B256,
    pub(super) timestamp: U64,
    #[serde(default)]
    extra_data: Bytes,
    #[serde(default)]
    difficulty: U256,
}

impl RemoteHeader {
    pub(super) fn id(&self) -> BlockNumHash {
        BlockNumHash { number: self.number.to(), hash: self.hash }
    }

    /// Returns whether a BlockRaFT cluster has built the block.
    fn is_marked(&self) -> bool {
        Origin::is_marked(&self.partial_header())
    }

    /// Returns a header with the fields that show which consensus has built the block.
    fn partial_header(&self) -> Header {
        Header {
            number: self.number.saturating_to(),
            difficulty: self.difficulty,
            extra_data: self.extra_data.clone(),
            ..Header::default()
        }
    }
}

/// The last observed head and health of one upstream URL.
#[derive(Clone, Debug, Default)]
pub(super) struct SourceView {
    /// The head, or the error of a source that does not respond; `None` before the first poll has
    /// ended.
    pub(super) head: Option<Result<RemoteHeader, String>>,
    pub(super) tags: FinalityTags,
    /// Whether the source serves another chain, so that it gets no transactions.
    pub(super) is_other_chain: bool,
    /// Whether the source's branch was rejected, so that it gets no transactions.
    pub(super) has_fault: bool,
    /// The last time at which a check before forwarding found the source usable.
    pub(super) confirmed_at: Option<Instant>,
}

/// One URL of the followed chain, with its client and its last observed status.
pub(super) struct Source {
    pub(super) upstream: Upstream,
    pub(super) view: Mutex<SourceView>,
    /// Whether the source is known to lack `debug_getRawBlock`.
    pub(super) lacks_raw_blocks: AtomicBool,
    pub(super) bad_blocks: Arc<BadBlocks>,
    store: Store,
}

/// Warns the operator that `--follow` can be removed, because the chain was taken over after block
/// `number`.
pub(super) fn warn_of_unused_flag(number: u64) {
    tracing::warn!(
        "--follow has no effect: the chain was taken over after block {number}; remove the flag"
    );
}

/// All upstream URLs that this member is configured with.
pub(crate) struct Sources {
    /// The URLs of `--follow`.
    pub(super) blocks: Vec<Arc<Source>>,
    /// The URL of `--rpc.forwarder`.
    pub(super) forwarder: Option<Arc<Source>>,
    /// The transitions that this member's genesis file adds to the stored one.
    pub(super) transitions: Vec<Transition>,
    /// Signals a change of a source's head, safe block or finalized block.
    pub(super) changed: Arc<Notify>,
}

impl Sources {
    /// Connects to the upstream, unless the chain was taken over.
    ///
    /// # Errors
    /// A URL responds and has another chain, or the genesis file adds a transition that cannot
    /// apply.
    pub(crate) async fn open(options: &FollowOptions, chain: &Chain) -> Result<Self, NodeError> {
        let store = &chain.store;
        let settings = store.settings();
        let head = store.head();
        let transitions = options.transitions.clone();
        let is_following = settings.expects_foreign_blocks(!options.upstreams.is_empty());
        let mut added =
            transitions.iter().filter(|it| !settings.record().foreign.transitions.contains(it));
        if let Some(refused) =
            added.find(|it| !is_following || !it.is_after(settings.spec(), &head))
        {
            return Err(NodeError::Transition {
                block: refused.block().unwrap_or(0),
                head: head.number,
            });
        }
        let mut sources =
            Self { blocks: Vec::new(), transitions, forwarder: None, changed: Arc::default() };
        if let Some(number) = store.settings().taken_over_at() {
            if !options.upstreams.is_empty() {
                warn_of_unused_flag(number);
            }
            return Ok(sources);
        }
        let source = |upstream: &Arc<Upstream>| Arc::new(Source::new(upstream, chain));
        sources.blocks = options.upstreams.iter().map(source).collect();
        sources.forwarder = options.forwarder.as_ref().map(source);
        let checks = sources.all().map(|source| timeout(START_TIMEOUT, source.check_chain()));
        let mut errors = join_all(checks).await.into_iter().flatten().filter_map(Result::err);
        match errors.find(ForkError::is_other_chain) {
            Some(error) => Err(NodeError::OtherUpstream(describe(&error))),
            None => Ok(sources),
        }
    }

    /// Returns whether this member has a URL to fetch blocks from.
    pub(crate) fn has_url(&self) -> bool {
        !self.blocks.is_empty()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Arc<Source>> {
        self.blocks.iter().chain(&self.forwarder)
    }
}

impl Source {
    fn new(upstream: &Upstream, chain: &Chain) -> Self {
        let chain_id = chain.store.settings().spec().chain_id;
        Self {
            upstream: upstream.pinned(Anchor { chain_id, block: None }),
            view: Mutex::default(),
            lacks_raw_blocks: AtomicBool::new(false),
            bad_blocks: chain.bad_blocks.clone(),
            store: chain.store.clone(),
        }
    }

    /// Returns the URL's scheme, host and port.
    pub(super) fn host(&self) -> String {
        self.upstream.host()
    }

    /// Returns whether the last polls have failed.
    pub(super) fn is_down(&self) -> bool {
        matches!(self.view.lock().head, Some(Err(_)))
    }

    /// Fetches a block's header. It is an error if the source lacks the block.
    pub(super) async fn header(&self, tag: BlockNumberOrTag) -> Result<RemoteHeader, ForkError> {
        let header: Option<RemoteHeader> =
            self.upstream.request("eth_getBlockByNumber", json!([tag, false])).await?;
        header.ok_or_else(|| ForkError::Missing { host: self.host(), what: format!("block {tag}") })
    }

    /// Verifies that the source has the local chain id and the first local block. A source that has
    /// dropped that block passes, because every later block must build on the local head.
    async fn check_chain(&self) -> Result<(), ForkError> {
        let expected = self.store.settings().spec().chain_id;
        let got = self.upstream.request::<U64>("eth_chainId", json!([])).await?.to();
        if got != expected {
            return Err(ForkError::OtherChain { host: self.host(), got, expected });
        }
        let first = self.store.genesis().header.clone();
        let number = first.number;
        let expected = first.hash();
        match self.header(number.into()).await {
            Ok(RemoteHeader { hash: got, .. }) if got != expected => {
                Err(ForkError::OtherBlock { host: self.host(), number, got, expected })
            }
            Ok(_) | Err(ForkError::Missing { .. }) => Ok(()),
            Err(error) if error.is_unsupported() => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Keeps the source's status current until the future is dropped.
    pub(super) async fn watch(self: Arc<Self>, changed: Arc<Notify>) {
        tokio::join!(self.watch_head(&changed), self.watch_tags(&changed), self.watch_forks());
    }

    async fn watch_head(&self, changed: &Notify) {
        let mut failures = 0;
        loop {
            let error = self.follow_head(changed, &mut failures).await;
            failures += 1;
            if failures >= FAILURE_COUNT_MAX || !error.is_rate_limit() {
                let text = describe(&error);
                if !self.is_down() {
                    tracing::warn!(
                        "the upstream is not available: {text}; retrying. Check --follow if this persists"
                    );
                }
                let mut status = self.view.lock();
                status.head = Some(Err(text));
                status.is_other_chain = error.is_other_chain();
            }
            changed.notify_one();
            sleep(error.retry_after().unwrap_or(RETRY_PAUSE).min(RETRY_AFTER_MAX)).await;
        }
    }

    /// Records the source's heads until a request fails.
    async fn follow_head(&self, changed: &Notify, failures: &mut u32) -> ForkError {
        // After an outage, another chain may be at the same address.
        let is_checked = matches!(self.view.lock().head, Some(Ok(_)));
        if !is_checked && let Err(error) = self.check_chain().await {
            return error;
        }
        let clock = Stopwatch::start();
        let mut timer = PollTimer::default();
        let now = || Tick(clock.elapsed().as_millis() as u64);
        let mut heads = None;
        let mut subscribe_at = Instant::now();
        let mut is_announced = true;
        let mut announced = None;
        loop {
            if heads.is_none() && Instant::now() >= subscribe_at {
                heads = self.upstream.subscribe_to_heads().await;
                subscribe_at = Instant::now() + CONFIG_INTERVAL;
            }
            let was_polled = announced.is_none();
            let head = match announced {
                Some(head) => head,
                None => match self.header(BlockNumberOrTag::Latest).await {
                    Ok(head) => head,
                    Err(error) => return error,
                },
            };
            *failures = 0;
            timer.observe(now(), head.number.to());
            if self.record_head(head) || !was_polled {
                // A subscription that has missed a head is not relied on until it announces one.
                is_announced = !was_polled;
                changed.notify_one();
            }
            let interval_ms = timer.interval_ms(now(), heads.is_some() && is_announced);
            let next = timeout(Duration::from_millis(interval_ms), next_head(&mut heads));
            announced = next.await.ok().flatten();
        }
    }

    /// Stores a head, and returns whether it is new.
    fn record_head(&self, head: RemoteHeader) -> bool {
        let mut status = self.view.lock();
        status.is_other_chain = false;
        match status.head.replace(Ok(head.clone())) {
            Some(Ok(before)) => before != head,
            Some(Err(_)) | None => {
                tracing::info!(host = self.host(), head = %head.number, "connected to the upstream");
                true
            }
        }
    }

    /// Returns the last observed head, or `None` if the source is down or was not polled yet.
    pub(super) fn last_head(&self) -> Option<RemoteHeader> {
        self.view.lock().head.clone()?.ok()
    }

    async fn watch_tags(&self, changed: &Notify) {
        loop {
            let Some(head) = self.last_head() else {
                sleep(RETRY_PAUSE / 10).await;
                continue;
            };
            let is_instant =
                has_instant_finality(self.store.settings().spec(), &head.partial_header());
            let absent = FinalityTag::Depth(if is_instant { 0 } else { FINALITY_DEPTH });
            let read = async |tag| match self.header(tag).await {
                Ok(header) => FinalityTag::At(header.id()),
                Err(ForkError::Missing { .. }) => absent,
                Err(error) if error.remote().is_some() && !error.is_rate_limit() => absent,
                Err(_) => FinalityTag::Unknown,
            };
            let (safe, finalized) =
                tokio::join!(read(BlockNumberOrTag::Safe), read(BlockNumberOrTag::Finalized));
            self.view.lock().tags = FinalityTags { safe, finalized };
            changed.notify_one();
            sleep(TAG_INTERVAL).await;
        }
    }

    /// Warns once for each hardfork that `eth_config` announces and that is not scheduled here. A
    /// BlockRaFT upstream needs no warning, because its hardforks are adopted.
    async fn watch_forks(&self) {
        let mut reported = None;
        loop {
            let Some(head) = self.last_head() else {
                sleep(RETRY_PAUSE).await;
                continue;
            };
            if !head.is_marked()
                && let Ok(config) = self.upstream.request::<Value>("eth_config", json!([])).await
                && let Some(time) = config["next"]["activationTime"].as_u64()
                && !self.store.settings().forks().values().any(|at| *at == time)
                && reported.replace(time) != Some(time)
            {
                tracing::warn!(
                    "{} has a hard fork at time {time} that this cluster has not scheduled: schedule it with \
                     `blockraft settings set --fork NAME={time}`",
                    self.host()
                );
            }
            sleep(CONFIG_INTERVAL).await;
        }
    }
}

/// Waits for the next announced head. Returns `None` and removes the subscription if it has ended
/// or is unreadable.
async fn next_head(heads: &mut Option<BoxStream<'static, Box<RawValue>>>) -> Option<RemoteHeader> {
    let Some(stream) = heads else { return std::future::pending().await };
    let head = stream.next().await.and_then(|json| serde_json::from_str(json.get()).ok());
    if head.is_none() {
        *heads = None;
    }
    head
}

/// Returns an error's text without the advice that is meant for forks.
fn describe(error: &ForkError) -> String {
    match error {
        ForkError::OtherBlock { host, number, got, expected } => {
            format!("{host} has another block {number}: {got}, not {expected}")
        }
        error => error.to_string(),
    }
}
