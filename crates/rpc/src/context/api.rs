//! The state that all RPC methods share.

use crate::{
    config::RpcConfig,
    context::{
        caches::Caches,
        head_event::HeadEvent,
        pending::Pending,
        relay::{Relay, WatchRelay},
        rules::RpcRules,
        wallet::Wallet,
        workers::Workers,
    },
    error::{RpcError, RpcResult},
};
use alloy_primitives::{Address, B256};
use blockraft_api::{
    ActivityKind, ActivityLine, ClusterStatus, DevelopmentBackend, HeadChange, RpcContext,
};
use blockraft_primitives::{
    ChainSpec, ClusterOptions, Finality, Transaction, limits::SUBMISSION_QUEUE_LEN_MAX,
};
use parking_lot::Mutex;
use serde_json::{Value, value::RawValue};
use std::{collections::BTreeMap, ops::Deref, path::PathBuf, sync::Arc, time::Duration};
use tokio::{
    runtime::Handle,
    sync::{Semaphore, mpsc, watch},
    time::Instant,
};

/// The maximum number of head changes queued for one subscriber.
const HEAD_QUEUE_LEN_MAX: usize = 1024;
/// The maximum number of batches of admitted transactions queued for one subscriber.
const ARRIVAL_QUEUE_LEN_MAX: usize = 16 * 1024;

/// The first argument of every method: the node's [`RpcContext`], and the server's own threads,
/// keys and caches.
pub(crate) struct Api {
    node: RpcContext,
    pub(crate) rules: RpcRules,
    /// One permit for each transaction that waits for the result of its admission.
    pub(crate) submission_room: Semaphore,
    /// The safe and finalized blocks; `None` unless a consensus client drives the chain.
    finality: Option<watch::Receiver<Finality>>,
    pub(crate) workers: Workers,
    pub(crate) wallet: Wallet,
    /// Namespaces that are served; all when empty.
    pub(crate) namespaces: Vec<String>,
    pub(crate) client_version: String,
    /// The program that runs JavaScript tracers.
    pub(crate) script_host: Option<PathBuf>,
    /// The time limit of a `debug_trace*` request. The default depends on the kind of chain.
    pub(crate) trace_timeout: Option<Duration>,
    /// Sends activity lines to the terminal of a development node.
    pub(crate) activity: Option<mpsc::Sender<ActivityLine>>,
    /// Cache of the suggested tip, by the hash of the head.
    pub(crate) tip_at: Mutex<Option<(B256, u128)>>,
    /// Cache of the upstream's fee suggestions by method, each with the hash of the head.
    pub(crate) upstream_fees: Mutex<BTreeMap<String, (B256, Value)>>,
    /// Cache of the last block that was returned with transaction hashes, by its hash. Wallets poll
    /// for the same one.
    pub(crate) block_json: Mutex<Option<(B256, Box<RawValue>)>>,
    /// Cache of the last pending block that was built.
    pub(crate) pending_cache: Mutex<Option<Pending>>,
    pub(crate) caches: Caches,
    /// The source of subscriptions to blocks and logs.
    pub(crate) head_relay: Relay<HeadChange, Arc<HeadEvent>>,
    /// The source of subscriptions to pending transactions.
    pub(crate) arrival_relay: Relay<Arc<[Transaction]>, Arc<[Transaction]>>,
    /// The source of subscriptions to the sync status.
    pub(crate) status_relay: WatchRelay<ClusterStatus>,
}

impl Deref for Api {
    type Target = RpcContext;

    fn deref(&self) -> &RpcContext {
        &self.node
    }
}

impl Api {
    /// Creates the shared state. Blocking work will run on the blocking threads of the configured
    /// runtime, or else of the current one.
    pub(crate) fn new(config: &RpcConfig, node: RpcContext, rules: RpcRules) -> Self {
        let read_worker_count = config.read_worker_count;
        let call_worker_count = config.call_worker_count;
        let runtime = config.runtime.clone().unwrap_or_else(Handle::current);
        let mut workers = Workers::new(runtime, read_worker_count, call_worker_count);
        workers.has_long_calls = rules.calls.may_run_long;
        Self {
            caches: Caches::new(),
            head_relay: Relay::new(node.heads.clone(), HeadEvent::new, HEAD_QUEUE_LEN_MAX),
            arrival_relay: Relay::new(node.pending.clone(), |batch| batch, ARRIVAL_QUEUE_LEN_MAX),
            status_relay: WatchRelay::new(node.cluster.clone()),
            node,
            rules,
            submission_room: Semaphore::new(SUBMISSION_QUEUE_LEN_MAX),
            finality: config.finality.clone(),
            workers,
            namespaces: config.namespaces.clone(),
            wallet: Wallet::new(config.signers.clone()),
            client_version: config.client_version.clone(),
            script_host: config.script_host.clone(),
            trace_timeout: config.trace_timeout,
            activity: config.activity.clone(),
            tip_at: Mutex::new(None),
            upstream_fees: Mutex::default(),
            block_json: Mutex::new(None),
            pending_cache: Mutex::new(None),
        }
    }

    /// Passes the node's events to subscribers, for as long as it is polled.
    pub(crate) async fn run_relays(self: Arc<Self>) {
        tokio::join!(self.head_relay.run(), self.arrival_relay.run(), self.status_relay.run());
    }

    pub(crate) fn spec(&self) -> Arc<ChainSpec> {
        self.store.settings().spec().clone()
    }

    /// Whether methods of this namespace are served. The `rpc` namespace, which lists the others,
    /// always is, as in geth.
    pub(crate) fn serves(&self, namespace: &str) -> bool {
        let is_namespace = |name: &String| name == namespace;
        namespace == "rpc" || self.namespaces.is_empty() || self.namespaces.iter().any(is_namespace)
    }

    /// The cluster's options for the next block.
    pub(crate) fn next_options(&self) -> ClusterOptions {
        self.backend.next_block_options()
    }

    /// Returns the gas limit that the next block targets, which defaults to the head's.
    pub(crate) fn block_gas_limit(&self) -> u64 {
        self.next_options().gas_limit.unwrap_or_else(|| self.store.head().gas_limit)
    }

    /// Returns the current status of this node and its cluster.
    pub(crate) fn cluster(&self) -> ClusterStatus {
        self.cluster.borrow().at(Instant::now(), self.store.head_number())
    }

    /// Returns the safe and finalized blocks; `None` if the cluster builds its own blocks, which
    /// are all final.
    pub(crate) fn finality(&self) -> Option<Finality> {
        match self.backend.follower().filter(|_| self.store.settings().is_following()) {
            Some(follower) => Some(follower.finality()),
            None => self.finality.as_ref().map(|finality| *finality.borrow()),
        }
    }

    /// Whether blocks may be replaced: by a consensus client, by a followed chain, or by a
    /// developer's tests.
    pub(crate) fn may_go_back(&self) -> bool {
        self.finality().is_some() || self.has_test_methods()
    }

    /// Whether this node serves test methods. It does on a development chain whose blocks the
    /// cluster builds itself.
    pub(crate) fn has_test_methods(&self) -> bool {
        self.development.is_some()
    }

    /// Returns the backend of the test methods, or an error on a chain that has none.
    pub(crate) fn development(&self) -> RpcResult<&dyn DevelopmentBackend> {
        let missing = || RpcError::internal("this chain is not for development");
        self.development.as_deref().ok_or_else(missing)
    }

    /// Whether a transaction of a development chain makes a block at once.
    pub(crate) fn makes_instant_blocks(&self) -> bool {
        let timing = self.development.as_ref().map(|development| development.timing());
        timing.is_some_and(|timing| timing.block_time_ms == 0 && !timing.on_demand)
    }

    /// Whether clients may send transactions of an account without its key.
    pub(crate) fn impersonates(&self, address: &Address) -> bool {
        self.has_test_methods() && self.store.development().controls.impersonates(address)
    }

    /// Returns the accounts that the node sends transactions for: those with keys, and the
    /// impersonated ones.
    pub(crate) fn accounts(&self) -> Vec<Address> {
        let mut accounts = self.wallet.addresses();
        let development = self.store.development();
        let impersonated = development.controls.impersonated.iter().copied();
        let keyless: Vec<Address> =
            impersonated.filter(|address| !accounts.contains(address)).collect();
        accounts.extend(keyless);
        accounts
    }

    /// Prints the lines of a call's `console.log`.
    pub(crate) fn print(&self, console: Vec<String>) {
        self.print_lines(console.into_iter().map(|text| ActivityKind::Console.line(text)));
    }

    /// Sends lines to the terminal, and drops those that do not fit into its queue.
    pub(crate) fn print_lines(&self, lines: impl IntoIterator<Item = ActivityLine>) {
        if let Some(terminal) = &self.activity {
            lines.into_iter().for_each(|line| drop(terminal.try_send(line)));
        }
    }

    /// Whether the chain is configured to charge no fees.
    pub(crate) fn is_gasless(&self) -> bool {
        self.next_options().gasless
    }
}
