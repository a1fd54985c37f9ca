//! The upstream's state at the origin block. Values are cached, and concurrent readers of a missing
//! key share one fetch.

mod cached_reader;
mod persistence;
mod senders_awaiting_state;

pub use cached_reader::CachedForkStateReader;
pub use persistence::BaseValueLogQueue;

use crate::{
    FetchedUpstreamValue, ForkOriginBlock, UpstreamCall, UpstreamCallResult, UpstreamClient,
    UpstreamError, UpstreamRetryPolicy, UpstreamStateKey, call_rate_limit,
    state_cache::UpstreamValueCache, state_fetcher::UpstreamStateFetcher,
};
use alloy_primitives::{
    Address, B256, Bytes, U256,
    map::{HashMap, U256Set},
};
use arc_swap::ArcSwap;
use blockraft_primitives::{
    Account, ForkBaseValue, StateReadError, StateReader, limits::FORK_RESPONSE_CACHE_BYTES_MAX,
};
use futures::{
    FutureExt,
    future::{BoxFuture, Shared, join_all},
};
use parking_lot::{Mutex, RwLock};
use persistence::BaseValueLogProgress;
use senders_awaiting_state::SendersAwaitingUpstreamState;
use serde_json::value::RawValue;
use std::{
    collections::{BTreeSet, VecDeque},
    fmt,
    sync::Arc,
    time::Duration,
};
use tokio::{
    runtime::Handle,
    sync::{oneshot, watch},
    task::block_in_place,
    time::timeout,
};

/// The number of transaction hashes that [`ForkBackend::record_local_transaction`] retains.
const LOCAL_TRANSACTION_COUNT_MAX: usize = 16 * 1024;

/// A callback that persists values fetched from a fork's upstream. It is called before a reader
/// sees them.
pub type PersistForkValuesCallback = Box<dyn Fn(&[FetchedUpstreamValue]) + Send + Sync>;

type SharedFetchFuture = Shared<BoxFuture<'static, Result<(), UpstreamError>>>;

/// The state of a forked chain at its origin block, fetched from the upstream on demand. Clones
/// share the cache and the fetches.
///
/// As a [`StateReader`], it blocks until a missing value has been fetched. A
/// [`SpeculativeForkStateReader`](crate::SpeculativeForkStateReader) does not block.
#[derive(Clone)]
pub struct ForkBackend(Arc<ForkBackendInner>);

struct ForkBackendInner {
    origin: ForkOriginBlock,
    fetcher: ArcSwap<UpstreamStateFetcher>,
    values: RwLock<UpstreamValueCache>,
    in_flight_fetches: Mutex<HashMap<UpstreamStateKey, SharedFetchFuture>>,
    /// The error of the last fetch from the upstream, if it failed.
    last_fetch_error: Mutex<Option<String>>,
    persist_records: Option<PersistForkValuesCallback>,
    deferred_senders: SendersAwaitingUpstreamState,
    /// The hashes of the latest transactions that were sent to this fork, oldest first.
    local_transactions: Mutex<VecDeque<B256>>,
    /// The progress of writing fetched values to the Raft log; `None` unless the fork is
    /// persistent.
    log_progress: Option<watch::Sender<BaseValueLogProgress>>,
    /// The channel on which [`ForkBackend::switch_replication_to`] hands the task that logs fetched
    /// values over to the backend that replaces this one.
    successor_sender: Mutex<Option<oneshot::Sender<BaseValueLogQueue>>>,
    runtime: Handle,
}

impl fmt::Debug for ForkBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ForkBackend").field("origin", &self.0.origin).finish_non_exhaustive()
    }
}

impl ForkBackend {
    /// Creates a backend whose cache starts with `records`. Fetches run on the current runtime,
    /// which must have several threads.
    pub fn new(
        origin: ForkOriginBlock,
        upstream: Arc<UpstreamClient>,
        records: Vec<FetchedUpstreamValue>,
        journal: Option<PersistForkValuesCallback>,
    ) -> Self {
        let mut values = UpstreamValueCache::new(origin.number, None);
        records.into_iter().for_each(|record| values.insert(record));
        Self::with_values(origin, upstream, values, journal, None)
    }

    pub(crate) fn with_values(
        origin: ForkOriginBlock,
        upstream: Arc<UpstreamClient>,
        mut values: UpstreamValueCache,
        persist_records: Option<PersistForkValuesCallback>,
        log_progress: Option<watch::Sender<BaseValueLogProgress>>,
    ) -> Self {
        values.insert(FetchedUpstreamValue::BlockHash(origin.number, origin.hash));
        if let Some(parent) = origin.number.checked_sub(1) {
            values.insert(FetchedUpstreamValue::BlockHash(parent, origin.parent_hash));
        }
        Self(Arc::new(ForkBackendInner {
            fetcher: ArcSwap::from_pointee(UpstreamStateFetcher::new(&upstream, &origin)),
            origin,
            values: RwLock::new(values),
            in_flight_fetches: Mutex::default(),
            last_fetch_error: Mutex::default(),
            persist_records,
            deferred_senders: SendersAwaitingUpstreamState::default(),
            local_transactions: Mutex::default(),
            log_progress,
            successor_sender: Mutex::default(),
            runtime: Handle::current(),
        }))
    }

    /// Returns the upstream block whose state this backend serves.
    pub fn origin(&self) -> &ForkOriginBlock {
        &self.0.origin
    }

    /// Returns the JSON-RPC client of the upstream node that the fork currently reads from.
    pub fn upstream(&self) -> Arc<UpstreamClient> {
        self.0.fetcher.load().upstream.clone()
    }

    /// Returns the error of the last fetch, if it failed.
    pub fn last_fetch_error(&self) -> Option<String> {
        self.0.last_fetch_error.lock().clone()
    }

    /// Returns whether the upstream has reorganised the origin block away, as seen by this run or
    /// by one that shared its persisted records.
    pub fn is_origin_reorged(&self) -> bool {
        self.values().response(&origin_reorged_marker().cache_key()).is_some()
    }

    /// Switches to another upstream. Fails unless it has the same chain and origin.
    pub async fn set_upstream(&self, upstream: Arc<UpstreamClient>) -> Result<(), UpstreamError> {
        self.origin().verify_chain_and_block(&upstream).await?;
        self.0.fetcher.store(Arc::new(UpstreamStateFetcher::new(&upstream, self.origin())));
        Ok(())
    }

    /// Fetches the uncached state keys from the upstream in one round trip, and the account of each
    /// slot. The error names a key that is still missing.
    pub async fn fetch(
        &self,
        keys: impl IntoIterator<Item = UpstreamStateKey>,
    ) -> Result<(), StateReadError> {
        let with_account = |key| match key {
            UpstreamStateKey::Slot(address, _) => [UpstreamStateKey::Account(address), key],
            key => [key; 2],
        };
        let keys = keys.into_iter().flat_map(with_account).collect();
        self.fetch_boxed(keys).await
    }

    /// Implements [`Self::fetch`]. It is boxed, so that other crates do not compile it again.
    fn fetch_boxed(
        &self,
        keys: Vec<UpstreamStateKey>,
    ) -> BoxFuture<'_, Result<(), StateReadError>> {
        Box::pin(async move {
            let keys = BTreeSet::from_iter(keys);
            let fetches = async {
                join_all(self.start_fetches(&keys)?).await.into_iter().collect::<Result<(), _>>()
            };
            let Err(error) = fetches.await else { return Ok(()) };
            let values = self.values();
            // Name the last missing key, because a slot is more specific than its account.
            let Some(key) = keys.iter().rev().find(|key| !values.contains(key)) else {
                return Ok(());
            };
            Err(StateReadError::Remote(format!(
                "cannot read {key} at block {} of the forked chain: {error}",
                self.origin().number
            )))
        })
    }

    /// Fetches the keys that a [`SpeculativeForkStateReader`](crate::SpeculativeForkStateReader)
    /// has guessed. Only the first one is certain to be needed, so failures of the others are
    /// ignored.
    pub async fn fetch_speculated_keys(
        &self,
        keys: &[UpstreamStateKey],
    ) -> Result<(), StateReadError> {
        let fetched = self.fetch(keys.to_vec()).await;
        if keys.first().is_some_and(|key| self.is_cached(key)) { Ok(()) } else { fetched }
    }

    /// Returns whether an account, slot or block hash can be read without a request to the
    /// upstream.
    pub(crate) fn is_cached(&self, key: &UpstreamStateKey) -> bool {
        let values = self.values();
        values.contains(key)
            && !matches!(key, UpstreamStateKey::Slot(address, _) if !values.contains(&UpstreamStateKey::Account(*address)))
    }

    /// Returns the number of JSON-RPC calls needed to fetch an account, slot or block hash from the
    /// upstream.
    pub(crate) fn calls_to_fetch(&self, key: &UpstreamStateKey) -> usize {
        self.0.fetcher.load().calls_to_fetch(key)
    }

    /// Blocks the thread until [`Self::fetch_speculated_keys`] completes or `time_limit` has
    /// elapsed. The fetch continues after a timeout.
    pub fn fetch_with_timeout(
        &self,
        keys: &[UpstreamStateKey],
        time_limit: Duration,
    ) -> Result<(), StateReadError> {
        let _runtime = self.runtime().enter();
        let timeout_error = |_| {
            StateReadError::Remote(format!(
                "{} has not responded within {time_limit:?}",
                self.upstream().host()
            ))
        };
        block_in_place(|| {
            futures::executor::block_on(timeout(time_limit, self.fetch_speculated_keys(keys)))
        })
        .map_err(timeout_error)?
    }

    /// Blocks the thread until [`Self::fetch_speculated_keys`] has ended.
    pub(crate) fn fetch_blocking(&self, keys: &[UpstreamStateKey]) -> Result<(), StateReadError> {
        block_in_place(|| futures::executor::block_on(self.fetch_speculated_keys(keys)))
    }

    /// Makes a JSON-RPC call to the upstream and caches its result, if the result is not `null` and
    /// `is_final` confirms that it cannot change.
    pub async fn call_cached(
        &self,
        call: UpstreamCall,
        is_final: impl FnOnce(&str) -> bool,
    ) -> UpstreamCallResult {
        self.call_cached_with_retry(call, UpstreamRetryPolicy::Full, is_final).await
    }

    /// Makes a call as [`Self::call_cached`] does, with few retries. Blocking.
    pub fn call_cached_blocking(
        &self,
        call: UpstreamCall,
        is_final: impl FnOnce(&str) -> bool,
    ) -> UpstreamCallResult {
        let call = self.call_cached_with_retry(call, UpstreamRetryPolicy::Brief, is_final);
        block_in_place(|| self.0.runtime.block_on(call))
    }

    /// Makes a call as [`Self::call_cached`] does, with a choice of retries.
    pub async fn call_cached_with_retry(
        &self,
        call: UpstreamCall,
        retry: UpstreamRetryPolicy,
        is_final: impl FnOnce(&str) -> bool,
    ) -> UpstreamCallResult {
        let name = call.cache_key();
        if let Some(result) = self.values().response(&name) {
            return Ok(result);
        }
        let result = self.upstream().call(call, retry).await?;
        let is_cacheable = {
            let values = self.values();
            if values.is_origin_block_call(&name) {
                result.get().contains(&self.origin().hash.to_string())
            } else {
                values.response_bytes + result.get().len() <= FORK_RESPONSE_CACHE_BYTES_MAX
            }
        };
        if is_cacheable && result.get() != "null" && is_final(result.get()) {
            self.add_records(vec![FetchedUpstreamValue::Response(name, result.clone())]);
        }
        Ok(result)
    }

    /// Persists values fetched from the upstream and adds them to the cache.
    fn add_records(&self, records: Vec<FetchedUpstreamValue>) {
        if let Some(journal) = &self.0.persist_records {
            journal(&records);
        }
        let mut values = self.0.values.write();
        records.into_iter().for_each(|record| values.insert(record));
        self.record_addition(&values);
    }

    /// Adds the upstream values of a state dump to the cache. They are not passed to the
    /// persistence callback, because no upstream has confirmed them. The error is the key of a
    /// malformed value.
    pub fn restore_saved_values(&self, mut saved: Vec<ForkBaseValue>) -> Result<(), B256> {
        saved.sort_unstable_by_key(|value| value.key);
        let mut values = self.0.values.write();
        let restored = values.restore(saved);
        self.record_addition(&values);
        restored
    }

    /// Counts an addition to the cached upstream values, for tracking which have reached the Raft
    /// log. It runs under their lock, so a reader of the new values waits for this count to be
    /// logged.
    fn record_addition(&self, values: &UpstreamValueCache) {
        metrics::gauge!("blockraft_fork_base_values").set(values.in_memory_count() as f64);
        self.log_progress()
            .inspect(|progress| progress.send_modify(|progress| progress.added_count += 1));
    }

    /// Caches a JSON result for a call, so that [`Self::call_cached`] returns it.
    pub fn cache_response(&self, call: &UpstreamCall, result: &str) {
        let result = RawValue::from_string(result.to_owned()).expect("the result is JSON");
        self.add_records(vec![FetchedUpstreamValue::Response(call.cache_key(), result)]);
    }

    /// Records that a transaction was sent to this fork. The record remains after a revert has
    /// removed the transaction.
    pub fn record_local_transaction(&self, hash: B256) {
        let mut hashes = self.0.local_transactions.lock();
        if hashes.len() == LOCAL_TRANSACTION_COUNT_MAX {
            hashes.pop_front();
        }
        hashes.push_back(hash);
    }

    /// Returns whether a transaction was recently sent to this fork.
    pub fn is_local_transaction(&self, hash: &B256) -> bool {
        self.0.local_transactions.lock().contains(hash)
    }

    pub(crate) fn deferred_senders(&self) -> &SendersAwaitingUpstreamState {
        &self.0.deferred_senders
    }

    pub(crate) fn successor_sender(&self) -> &Mutex<Option<oneshot::Sender<BaseValueLogQueue>>> {
        &self.0.successor_sender
    }

    pub(crate) fn log_progress(&self) -> Option<&watch::Sender<BaseValueLogProgress>> {
        self.0.log_progress.as_ref()
    }

    pub(crate) fn values_mut(&self) -> parking_lot::RwLockWriteGuard<'_, UpstreamValueCache> {
        self.0.values.write()
    }

    pub(crate) fn runtime(&self) -> &Handle {
        &self.0.runtime
    }

    pub(crate) fn values(&self) -> parking_lot::RwLockReadGuard<'_, UpstreamValueCache> {
        self.0.values.read()
    }

    /// Returns the upstream fetches that will supply the uncached state keys. Keys that are not in
    /// flight yet share one new fetch.
    fn start_fetches(
        &self,
        keys: &BTreeSet<UpstreamStateKey>,
    ) -> Result<Vec<SharedFetchFuture>, UpstreamError> {
        let mut in_flight = self.0.in_flight_fetches.lock();
        let mut fetches = Vec::new();
        let mut new = Vec::new();
        let values = self.values();
        for key in keys.iter().filter(|key| !values.contains(key)) {
            match in_flight.get(key) {
                Some(fetch) => fetches.push(fetch.clone()),
                None => new.push(*key),
            }
        }
        drop(values);
        if new.is_empty() {
            return Ok(fetches);
        }
        call_rate_limit::spend_call_budget(new.len())?;
        metrics::counter!("blockraft_fork_misses_total").increment(new.len() as u64);
        let backend = self.clone();
        let task_keys = new.clone();
        let fetch = async move {
            let fetcher = backend.0.fetcher.load_full();
            let mut records = Vec::new();
            let fetched = fetcher.fetch(backend.origin(), task_keys.clone(), &mut records).await;
            *backend.0.last_fetch_error.lock() = fetched.as_ref().err().map(ToString::to_string);
            if !records.is_empty() {
                backend.add_records(records);
            }
            if matches!(fetched, Err(UpstreamError::OtherBlock { .. }))
                && !backend.is_origin_reorged()
            {
                backend.cache_response(&origin_reorged_marker(), "true");
            }
            let mut in_flight = backend.0.in_flight_fetches.lock();
            task_keys.iter().for_each(|key| drop(in_flight.remove(key)));
            fetched
        };
        // Spawn a task, because other readers may still wait after this one is dropped. The task
        // needs the lock before it finishes, so its keys are registered by then.
        let task = self.0.runtime.spawn(fetch);
        let stopped = UpstreamError::Unreachable {
            host: self.upstream().host(),
            reason: "the node is stopping".to_owned(),
        };
        let fetch = task.map(|result| result.unwrap_or(Err(stopped))).boxed().shared();
        in_flight.extend(new.into_iter().map(|key| (key, fetch.clone())));
        fetches.push(fetch);
        Ok(fetches)
    }

    fn read_or_fetch<T>(
        &self,
        key: UpstreamStateKey,
        known: impl Fn(&UpstreamValueCache) -> Result<Option<T>, StateReadError>,
    ) -> Result<T, StateReadError> {
        if let Some(value) = known(&self.values())? {
            return Ok(value);
        }
        self.fetch_blocking(&[key])?;
        Ok(known(&self.values())?.expect("the fetch has succeeded"))
    }
}

/// Returns the cache key under which [`ForkBackend::is_origin_reorged`] is stored. This call is
/// never sent.
fn origin_reorged_marker() -> UpstreamCall {
    UpstreamCall::new("orphaned", serde_json::json!([]))
}

impl StateReader for ForkBackend {
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError> {
        self.read_or_fetch(UpstreamStateKey::Account(address), |values| values.account(address))
    }

    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError> {
        self.read_or_fetch(UpstreamStateKey::Slot(address, slot), |values| {
            values.slot(address, slot)
        })
    }

    /// Always returns `false`: JSON-RPC cannot report this, so an account without nonce and code is
    /// assumed to have no storage.
    fn has_storage_except(&self, _: Address, _: &U256Set) -> Result<bool, StateReadError> {
        Ok(false)
    }

    fn code(&self, code_hash: B256) -> Result<Bytes, StateReadError> {
        let code = self.values().code(code_hash)?;
        code.ok_or_else(|| {
            StateReadError::Remote(format!(
                "the code with hash {code_hash} is not available: it belongs to no account that \
                 was fetched from the forked chain"
            ))
        })
    }

    fn block_hash(&self, number: u64) -> Result<B256, StateReadError> {
        if number > self.origin().number {
            return Ok(B256::ZERO);
        }
        self.read_or_fetch(UpstreamStateKey::BlockHash(number), |values| values.block_hash(number))
    }
}
