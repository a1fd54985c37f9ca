//! What every method can reach.

use crate::{
    AllTimelinesSource, BadBlocks, BarrierSource, DevelopmentSource, EvidenceSource, MemberSource,
    ReportSource, TimelineSource, WitnessSource,
    config::RpcConfig,
    context::{
        node::{ClusterStatus, HeadChange, ProofSource, RootSource, RpcContext, Submission},
        workers::Workers,
    },
    methods::{filters::Filters, wallet::Wallet},
    pages::drain::Probes,
};
use alloy_primitives::B256;
use blockraft_primitives::{
    ChainSpec, ClusterOptions, Finality, Transaction, limits::SUBMISSION_QUEUE_LEN_MAX,
};
use blockraft_protocol::Pool;
use blockraft_storage::Store;
use parking_lot::{Mutex, RwLock};
use serde_json::value::RawValue;
use std::{path::PathBuf, sync::Arc};
use tokio::{
    sync::{Semaphore, broadcast, mpsc, watch},
    time::Instant,
};

/// The state behind the methods.
pub(crate) struct Api {
    pub(crate) store: Store,
    pub(crate) pool: Arc<RwLock<Pool>>,
    pub(crate) submissions: mpsc::Sender<Submission>,
    /// One permit for each transaction that waits for its verdict.
    pub(crate) submission_room: Semaphore,
    pub(crate) heads: broadcast::Sender<HeadChange>,
    pub(crate) pending: broadcast::Sender<Arc<[Transaction]>>,
    pub(crate) cluster: watch::Receiver<ClusterStatus>,
    pub(crate) proofs: Arc<ProofSource>,
    pub(crate) roots: Arc<RootSource>,
    pub(crate) witnesses: Arc<WitnessSource>,
    pub(crate) bad_blocks: Arc<BadBlocks>,
    pub(crate) timelines: Arc<TimelineSource>,
    pub(crate) reports: Arc<ReportSource>,
    pub(crate) all_timelines: Arc<AllTimelinesSource>,
    pub(crate) evidence: Arc<EvidenceSource>,
    pub(crate) barrier: Arc<BarrierSource>,
    pub(crate) members: Arc<MemberSource>,
    pub(crate) finality: Option<watch::Receiver<Finality>>,
    pub(crate) workers: Workers,
    pub(crate) filters: Filters,
    pub(crate) wallet: Wallet,
    /// Namespaces that are served; all when empty.
    pub(crate) namespaces: Vec<String>,
    /// How often `/readyz` is asked, and whether the node is stopping.
    pub(crate) probes: Arc<Probes>,
    /// `None` where the chain is for nothing else than use.
    pub(crate) development: Option<DevelopmentSource>,
    pub(crate) client_version: String,
    /// The program that hosts tracers in JavaScript.
    pub(crate) script_host: Option<PathBuf>,
    /// The terminal of a development node.
    pub(crate) activity: Option<mpsc::Sender<String>>,
    /// The suggested tip and the head that it was found at.
    pub(crate) tip_at: Mutex<Option<(u64, u128)>>,
    /// Hash and JSON of the last block that was answered without whole transactions. Wallets poll for the same one.
    pub(crate) block_json: Mutex<Option<(B256, Box<RawValue>)>>,
}

impl Api {
    pub(crate) fn new(config: &RpcConfig, context: RpcContext) -> Self {
        let RpcContext {
            store,
            pool,
            submissions,
            heads,
            pending,
            cluster,
            proofs,
            roots,
            witnesses,
            bad_blocks,
            timelines,
            reports,
            all_timelines,
            evidence,
            development,
            barrier,
            members,
            runtime,
        } = context;
        Self {
            store,
            pool,
            submissions,
            submission_room: Semaphore::new(SUBMISSION_QUEUE_LEN_MAX),
            heads,
            pending,
            cluster,
            proofs,
            roots,
            witnesses,
            bad_blocks,
            timelines,
            reports,
            all_timelines,
            evidence,
            barrier,
            members,
            finality: config.finality.clone(),
            workers: Workers::new(runtime, config.read_worker_count, config.call_worker_count),
            filters: Filters::default(),
            namespaces: config.namespaces.clone(),
            probes: Arc::default(),
            wallet: Wallet::new(config.signers.clone()),
            development,
            client_version: config.client_version.clone(),
            script_host: config.script_host.clone(),
            activity: config.activity.clone(),
            tip_at: Mutex::new(None),
            block_json: Mutex::new(None),
        }
    }

    pub(crate) fn spec(&self) -> Arc<ChainSpec> {
        self.store.settings().spec().clone()
    }

    /// Whether methods of this namespace are served. Those that describe the others always are, as in geth.
    pub(crate) fn serves(&self, namespace: &str) -> bool {
        let is_named = |name: &String| name == namespace;
        namespace == "rpc" || self.namespaces.is_empty() || self.namespaces.iter().any(is_named)
    }

    /// The cluster's options for the next block.
    pub(crate) fn next_options(&self) -> ClusterOptions {
        let options = self.store.settings().at(self.store.head_number() + 1);
        self.store.development().controls.over(options)
    }

    /// Gas of the block to come, as far as it may grow or shrink.
    pub(crate) fn block_gas_limit(&self) -> u64 {
        self.next_options().gas_limit.unwrap_or_else(|| self.store.head().gas_limit)
    }

    /// How this node and its cluster are now.
    pub(crate) fn cluster(&self) -> ClusterStatus {
        self.cluster.borrow().at(Instant::now(), self.store.head_number())
    }

    /// Whether blocks may be replaced: by a consensus client, or by a developer's tests.
    pub(crate) fn may_go_back(&self) -> bool {
        self.finality.is_some() || self.development.is_some()
    }

    /// Whether the genesis asks for a chain without fees.
    pub(crate) fn is_gasless(&self) -> bool {
        self.next_options().gasless
    }
}
