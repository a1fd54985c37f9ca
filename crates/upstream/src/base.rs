//! The upstream's state at the origin block. Values are cached, and concurrent readers of a missing
//! key share one fetch.

mod holds;
mod lasting;

pub use lasting::UnloggedValues;

use self::{holds::Holds, lasting::LogProgress};
use crate::{
    Call, ForkError, Key, Origin, Outcome, Record, Retry, Upstream, budget, fetch::Fetcher,
    values::Values,
};
use alloy_primitives::{Address, B256, Bytes, U256, map::HashMap};
use arc_swap::ArcSwap;
use blockraft_primitives::{
    Account, BaseValue, StateError, StateReader, limits::FORK_RESPONSE_CACHE_BYTES_MAX,
};
use futures::{
    FutureExt,
    future::{BoxFuture, Shared, join_all},
};
use parking_lot::{Mutex, RwLock};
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

/// The number of transaction hashes that [`Base::note_local_transaction`] retains.
const LOCAL_TRANSACTION_COUNT_MAX: usize = 16 * 1024;

/// A callback that persists fetched records. It is called before a reader sees them.
pub type Journal = Box<dyn Fn(&[Record]) + Send + Sync>;

type Fetch = Shared<BoxFuture<'static, Result<(), ForkError>>>;

/// The state of a forked chain at its origin block, fetched from the upstream on demand. Clones
/// share the cache and the fetches.
///
/// As a [`StateReader`], it blocks until a missing value has been fetched. A
/// [`Trial`](crate::Trial) does not block.
#[derive(Clone)]
pub struct Base(Arc<Inner>);

struct Inner {
    origin: Origin,
    fetcher: ArcSwap<Fetcher>,
    values: RwLock<Values>,
    in_flight: Mutex<HashMap<Key, Fetch>>,
    /// The error of the last fetch.
    failure: Mutex<Option<String>>,
    journal: Option<Journal>,
    holds: Holds,
    /// The hashes of the latest transactions that were sent to this fork, oldest first.
    local_transactions: Mutex<VecDeque<B256>>,
    /// The progress of writing fetched values to the Raft log; `None` unless the fork is
    /// persistent.
    progress: Option<watch::Sender<LogProgress>>,
    /// The channel of [`Base::hand_over`].
    successor: Mutex<Option<oneshot::Sender<UnloggedValues>>>,
    runtime: Handle,
}

impl fmt::Debug for Base {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Base").field("origin", &self.0.origin).finish_non_exhaustive()
    }
}

impl Base {
    /// Creates a backend whose cache starts with `records`. Fetches run on the current runtime,
    /// which must have several threads.
    pub fn new(
        origin: Origin,
        upstream: Arc<Upstream>,
        records: Vec<Record>,
        journal: Option<Journal>,
    ) -> Self {
        let mut values = Values::new(origin.number, None);
        records.into_iter().for_each(|record| values.insert(record));
        Self::with_values(origin, upstream, values, journal, None)
    }

    pub(crate) fn with_values(
        origin: Origin,
        upstream: Arc<Upstream>,
        mut values: Values,
        journal: Option<Journal>,
        progress: Option<watch::Sender<LogProgress>>,
    ) -> Self {
        values.insert(Record::BlockHash(origin.number, origin.hash));
        if let Some(parent) = origin.number.checked_sub(1) {
            values.insert(Record::BlockHash(parent, origin.parent_hash));
        }
        Self(Arc::new(Inner {
            fetcher: ArcSwap::from_pointee(Fetcher::new(&upstream, &origin)),
            origin,
            values: RwLock::new(values),
            in_flight: Mutex::default(),
            failure: Mutex::default(),
            journal,
            holds: Holds::default(),
            local_transactions: Mutex::default(),
            progress,
            successor: Mutex::default(),
            runtime: Handle::current(),
        }))
    }

    /// Returns the upstream block whose state this backend serves.
    pub fn origin(&self) -> &Origin {
        &self.0.origin
    }

    /// Returns the upstream in use.
    pub fn upstream(&self) -> Arc<Upstream> {
        self.0.fetcher.load().upstream.clone()
    }

    /// Returns the error of the last fetch, if it failed.
    pub fn failure(&self) -> Option<String> {
        self.0.failure.lock().clone()
    }

    /// Returns whether the upstream has reorganised the origin block away, as seen by this run or
    /// by one that shared its persisted records.
    pub fn is_orphaned(&self) -> bool {
        self.values().response(&orphan_mark().name()).is_some()
    }

    /// Switches to another upstream. Fails unless it has the same chain and origin.
    pub async fn set_upstream(&self, upstream: Arc<Upstream>) -> Result<(), ForkError> {
        self.origin().check(&upstream).await?;
        self.0.fetcher.store(Arc::new(Fetcher::new(&upstream, self.origin())));
        Ok(())
    }

    /// Fetches the missing keys in one round trip, and the account of each slot. The error names a
    /// key that is still missing.
    pub async fn fetch(&self, keys: impl IntoIterator<Item = Key>) -> Result<(), StateError> {
        let with_account = |key| match key {
            Key::Slot(address, _) => [Key::Account(address), key],
            key => [key; 2],
        };
        let keys: BTreeSet<Key> = keys.into_iter().flat_map(with_account).collect();
        let fetches = async {
            join_all(self.start_fetches(&keys)?).await.into_iter().collect::<Result<(), _>>()
        };
        let Err(error) = fetches.await else { return Ok(()) };
        let values = self.values();
        // Name the last missing key in the error, because a slot is more specific than its account.
        let Some(key) = keys.iter().rev().find(|key| !values.has(key)) else { return Ok(()) };
        Err(StateError::Remote(format!(
            "cannot read {key} at block {} of the forked chain: {error}",
            self.origin().number
        )))
    }

    /// Fetches the keys that a [`Trial`](crate::Trial) has guessed. Only the first one is certain
    /// to be needed, so failures of the others are ignored.
    pub async fn fetch_guessed(&self, keys: &[Key]) -> Result<(), StateError> {
        let fetched = self.fetch(keys.to_vec()).await;
        if keys.first().is_some_and(|key| self.has(key)) { Ok(()) } else { fetched }
    }

    /// Returns whether a key can be read without a request.
    pub(crate) fn has(&self, key: &Key) -> bool {
        let values = self.values();
        values.has(key)
            && !matches!(key, Key::Slot(address, _) if !values.has(&Key::Account(*address)))
    }

    /// Returns the number of calls that fetching a key takes.
    pub(crate) fn cost(&self, key: &Key) -> usize {
        self.0.fetcher.load().cost(key)
    }

    /// Blocks the thread until [`Self::fetch_guessed`] completes or `time_limit` has elapsed. The
    /// fetch continues after a timeout.
    pub fn fetch_within(&self, keys: &[Key], time_limit: Duration) -> Result<(), StateError> {
        let _runtime = self.runtime().enter();
        let timeout_error = |_| {
            StateError::Remote(format!(
                "{} has not responded within {time_limit:?}",
                self.upstream().host()
            ))
        };
        block_in_place(|| {
            futures::executor::block_on(timeout(time_limit, self.fetch_guessed(keys)))
        })
        .map_err(timeout_error)?
    }

    /// Blocks the thread until [`Self::fetch_guessed`] has ended.
    pub(crate) fn fetch_blocking(&self, keys: &[Key]) -> Result<(), StateError> {
        block_in_place(|| futures::executor::block_on(self.fetch_guessed(keys)))
    }

    /// Makes a call and caches its result, if the result is not `null` and `is_final` confirms that
    /// it cannot change.
    pub async fn call_cached(&self, call: Call, is_final: impl FnOnce(&str) -> bool) -> Outcome {
        self.call_cached_with(call, Retry::Full, is_final).await
    }

    /// Makes a call as [`Self::call_cached`] does, with a choice of retries.
    pub async fn call_cached_with(
        &self,
        call: Call,
        retry: Retry,
        is_final: impl FnOnce(&str) -> bool,
    ) -> Outcome {
        let name = call.name();
        if let Some(result) = self.values().response(&name) {
            return Ok(result);
        }
        let result = self.upstream().call(call, retry).await?;
        let is_cacheable = {
            let values = self.values();
            if values.is_for_origin(&name) {
                result.get().contains(&self.origin().hash.to_string())
            } else {
                values.response_bytes + result.get().len() <= FORK_RESPONSE_CACHE_BYTES_MAX
            }
        };
        if is_cacheable && result.get() != "null" && is_final(result.get()) {
            self.add(vec![Record::Response(name, result.clone())]);
        }
        Ok(result)
    }

    /// Persists fetched records and adds them to the cache.
    fn add(&self, records: Vec<Record>) {
        if let Some(journal) = &self.0.journal {
            journal(&records);
        }
        let mut values = self.0.values.write();
        records.into_iter().for_each(|record| values.insert(record));
        self.count_addition(&values);
    }

    /// Adds the values of a saved state to the cache. They are not passed to the persistence
    /// callback, because no upstream has confirmed them. The error is the key of a malformed value.
    pub fn restore(&self, mut saved: Vec<BaseValue>) -> Result<(), B256> {
        saved.sort_unstable_by_key(|value| value.key);
        let mut values = self.0.values.write();
        let restored = values.restore(saved);
        self.count_addition(&values);
        restored
    }

    /// Counts an addition to the values. It runs under their lock, so a reader of the new values
    /// waits for this count to be logged.
    fn count_addition(&self, values: &Values) {
        metrics::gauge!("blockraft_fork_base_values").set(values.count() as f64);
        self.progress().inspect(|progress| progress.send_modify(|progress| progress.added += 1));
    }

    /// Caches a JSON result for a call, so that [`Self::call_cached`] returns it.
    pub fn remember(&self, call: &Call, result: &str) {
        let result = RawValue::from_string(result.to_owned()).expect("the result is JSON");
        self.add(vec![Record::Response(call.name(), result)]);
    }

    /// Records that a transaction was sent to this fork. The record remains after a revert has
    /// removed the transaction.
    pub fn note_local_transaction(&self, hash: B256) {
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

    pub(crate) fn holds(&self) -> &Holds {
        &self.0.holds
    }

    pub(crate) fn successor(&self) -> &Mutex<Option<oneshot::Sender<UnloggedValues>>> {
        &self.0.successor
    }

    pub(crate) fn progress(&self) -> Option<&watch::Sender<LogProgress>> {
        self.0.progress.as_ref()
    }

    pub(crate) fn values_mut(&self) -> parking_lot::RwLockWriteGuard<'_, Values> {
        self.0.values.write()
    }

    pub(crate) fn runtime(&self) -> &Handle {
        &self.0.runtime
    }

    pub(crate) fn values(&self) -> parking_lot::RwLockReadGuard<'_, Values> {
        self.0.values.read()
    }

    /// Returns the fetches for the missing keys. Keys that are not in flight yet share one new
    /// fetch.
    fn start_fetches(&self, keys: &BTreeSet<Key>) -> Result<Vec<Fetch>, ForkError> {
        let mut in_flight = self.0.in_flight.lock();
        let mut fetches = Vec::new();
        let mut new = Vec::new();
        let values = self.values();
        for key in keys.iter().filter(|key| !values.has(key)) {
            match in_flight.get(key) {
                Some(fetch) => fetches.push(fetch.clone()),
                None => new.push(*key),
            }
        }
        drop(values);
        if new.is_empty() {
            return Ok(fetches);
        }
        budget::spend(new.len())?;
        metrics::counter!("blockraft_fork_misses_total").increment(new.len() as u64);
        let backend = self.clone();
        let task_keys = new.clone();
        let fetch = async move {
            let fetcher = backend.0.fetcher.load_full();
            let mut records = Vec::new();
            let fetched = fetcher.fetch(backend.origin(), task_keys.clone(), &mut records).await;
            *backend.0.failure.lock() = fetched.as_ref().err().map(ToString::to_string);
            if !records.is_empty() {
                backend.add(records);
            }
            if matches!(fetched, Err(ForkError::OtherBlock { .. })) && !backend.is_orphaned() {
                backend.remember(&orphan_mark(), "true");
            }
            let mut in_flight = backend.0.in_flight.lock();
            task_keys.iter().for_each(|key| drop(in_flight.remove(key)));
            fetched
        };
        // Spawn a task, because other readers may still wait after this one is dropped. The task
        // needs the lock before it finishes, so its keys are registered by then.
        let task = self.0.runtime.spawn(fetch);
        let stopped = ForkError::Unreachable {
            host: self.upstream().host(),
            reason: "the node is stopping".to_owned(),
        };
        let fetch = task.map(|result| result.unwrap_or(Err(stopped))).boxed().shared();
        in_flight.extend(new.into_iter().map(|key| (key, fetch.clone())));
        fetches.push(fetch);
        Ok(fetches)
    }

    fn read<T>(
        &self,
        key: Key,
        known: impl Fn(&Values) -> Result<Option<T>, StateError>,
    ) -> Result<T, StateError> {
        if let Some(value) = known(&self.values())? {
            return Ok(value);
        }
        self.fetch_blocking(&[key])?;
        Ok(known(&self.values())?.expect("the fetch has succeeded"))
    }
}

/// Returns the cache key under which [`Base::is_orphaned`] is stored. This call is never sent.
fn orphan_mark() -> Call {
    Call::new("orphaned", serde_json::json!([]))
}

impl StateReader for Base {
    fn account(&self, address: Address) -> Result<Option<Account>, StateError> {
        self.read(Key::Account(address), |values| values.account(address))
    }

    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateError> {
        self.read(Key::Slot(address, slot), |values| values.slot(address, slot))
    }

    /// Always returns `false`: JSON-RPC cannot report this, so an account without nonce and code is
    /// assumed to have no storage.
    fn has_storage(&self, _: Address) -> Result<bool, StateError> {
        Ok(false)
    }

    fn code(&self, code_hash: B256) -> Result<Bytes, StateError> {
        let code = self.values().code(code_hash)?;
        code.ok_or_else(|| {
            StateError::Remote(format!(
                "no account of the forked chain that was read has the code {code_hash}"
            ))
        })
    }

    fn block_hash(&self, number: u64) -> Result<B256, StateError> {
        if number > self.origin().number {
            return Ok(B256::ZERO);
        }
        self.read(Key::BlockHash(number), |values| values.block_hash(number))
    }
}
