//! A test node without Raft: a store with a few blocks, a pool, and a gateway that admits at once.

use crate::http_client::RawHttpClient;
use alloy_consensus::{
    Header, Sealed, SignableTransaction, Transaction as _, TxEip1559, TxEip4844, TxEip4844Variant,
    TxEnvelope, transaction::Recovered,
};
use alloy_eips::{
    eip2718::Encodable2718,
    eip7594::{BlobTransactionSidecarEip7594, BlobTransactionSidecarVariant},
};
use alloy_primitives::{Address, B256, Bytes, TxKind, U256, address, hex, keccak256};
use alloy_signer::SignerSync;
use alloy_signer_local::PrivateKeySigner;
use blockraft_api::{
    AuditedBlockDifference, BadBlockCache, BlockBuildReport, BlockReport, ClusterReport,
    ClusterStatus, ExecutionWitness, HeadHistory, MemberExecutionReport, MemberReport,
    MemberStatus, NodeReport, NodeRole, ProofError, RpcBackend, RpcContext, TxStageTimes,
    TxSubmission, TxSubmitError, TxTimeline, async_trait,
};
use blockraft_execution::{BlockAttributes, build_block};
use blockraft_genesis::ClusterGenesis;
use blockraft_primitives::{
    Account, AccountProof, AppliedLogPosition, ClusterOptions, RaftLogPosition, SealedBlock,
    SlotProof, StateDiff, StateReader, Transaction, TxAdmissionBatch,
};
use blockraft_rpc::{RpcConfig, RpcServer, RpcServerError, RpcServerHandle, TestMethodProvider};
use blockraft_storage::{
    NodeIdentity, StateMachineUpdate, StorageError, Store, StoreOptions, init_datadir,
};
use blockraft_txpool::{
    TransactionPool, TxAdmissionRules, decode_raw_transaction, raw_transaction_hash,
};
use parking_lot::RwLock;
use std::sync::Arc;
use tokio::{
    sync::{broadcast, mpsc, watch},
    task::JoinSet,
};

/// The test node's fixed wall-clock time, in Unix seconds.
pub(crate) const NOW_UNIX_SECONDS: u64 = 4_000_000_000;

/// Bytecode that returns its input, or reverts with it if it begins with a zero byte:
/// `calldatacopy(0,0,size); if calldata[0]==0 revert(0,size) else return(0,size)`.
pub(crate) const ECHO_CODE: &str = "0x365f5f375f3560f81c600f57365ffd5b365ff3";
/// Bytecode that stores the first input word in slot 0 and logs it with topic 0x2a:
/// `sstore(0, calldataload(0)); mstore(0, calldataload(0)); log1(0, 32, 0x2a)`.
pub(crate) const STORE_CODE: &str = "0x5f355f555f355f52602a60205fa100";
/// Bytecode that loops until it runs out of gas.
pub(crate) const ENDLESS_LOOP_CODE: &str = "0x5b5f56";

/// An account that does not exist.
pub(crate) const ABSENT_ACCOUNT: Address = address!("0x00000000000000000000000000000000deadbeef");
/// A transaction hash for which `blockraft_txTimelines` blocks until the test releases it: see
/// [`TestNode::slow_call_count`].
pub(crate) const SLOW_TX_HASH: B256 = B256::repeat_byte(0x51);
/// The value of a transfer that the gateway reports as admitted, but not applied on this member.
pub(crate) const UNAPPLIED_TRANSFER_WEI: u64 = 0x1a7e_1a7e;
/// The recipient of the tests' value transfers.
pub(crate) const BOB: Address = address!("0x70997970C51812dc3A010C7d01b50e0d17dc79C8");

/// Returns the signer of the first standard development account.
pub(crate) fn alice() -> PrivateKeySigner {
    "0xac0974bec39a17e36ba4a6b4d238ff944bacb478cbed5efcae784d7bf4f2ff80".parse().expect("a key")
}

/// A running RPC server, with handles to the store, pool and channels behind it.
pub(crate) struct TestNode {
    pub(crate) client: RawHttpClient,
    pub(crate) store: Store,
    pub(crate) pool: Arc<RwLock<TransactionPool>>,
    pub(crate) cluster_status: watch::Sender<ClusterStatus>,
    pub(crate) server: RpcServerHandle,
    pub(crate) pending_transactions: broadcast::Sender<Arc<[Transaction]>>,
    /// The number of calls of `blockraft_txTimelines` with [`SLOW_TX_HASH`] that wait. They return
    /// when it is set to zero.
    pub(crate) slow_call_count: watch::Sender<usize>,
    head_history: Arc<HeadHistory>,
    log_index: Arc<RwLock<u64>>,
    _gateway: JoinSet<()>,
    datadir: tempfile::TempDir,
}

/// Starts a node that has only the development genesis block.
pub(crate) async fn start_node() -> TestNode {
    start_node_with_config(|_| {}).await
}

/// Starts a node on the development genesis, with an RPC configuration adjusted by `configure`.
pub(crate) async fn start_node_with_config(configure: impl FnOnce(&mut RpcConfig)) -> TestNode {
    let genesis = ClusterGenesis::from_json(include_str!("../../../../genesis/dev.json"));
    start_node_with_genesis(&genesis.expect("dev genesis"), configure).await
}

/// Starts a node on `genesis`, with an RPC configuration adjusted by `configure`.
pub(crate) async fn start_node_with_genesis(
    genesis: &ClusterGenesis,
    configure: impl FnOnce(&mut RpcConfig),
) -> TestNode {
    start_node_with_store_options(genesis, StoreOptions::default(), configure).await
}

/// Starts a node that retains the state of `history_blocks` blocks below the head.
pub(crate) async fn start_node_with_history(state_history_blocks: u64) -> TestNode {
    let genesis = ClusterGenesis::from_json(include_str!("../../../../genesis/dev.json"));
    let options = StoreOptions { state_history_blocks, ..StoreOptions::default() };
    start_node_with_store_options(&genesis.expect("dev genesis"), options, |_| {}).await
}

/// Starts a node on `genesis` with the given store options.
pub(crate) async fn start_node_with_store_options(
    genesis: &ClusterGenesis,
    options: StoreOptions,
    configure: impl FnOnce(&mut RpcConfig),
) -> TestNode {
    let datadir = tempfile::tempdir().expect("a directory");
    let identity = NodeIdentity { cluster_id: B256::repeat_byte(1), node_id: 1 };
    init_datadir(datadir.path(), genesis, &identity).expect("init");
    let store = Store::open_with_options(datadir.path(), options).expect("open");
    serve_store(store, datadir, configure).await
}

async fn serve_store(
    store: Store,
    datadir: tempfile::TempDir,
    configure: impl FnOnce(&mut RpcConfig),
) -> TestNode {
    let pool = Arc::new(RwLock::new(TransactionPool::new()));
    let (tx_submissions, submitted) = mpsc::channel(64);
    let pending_transactions = broadcast::channel(64).0;
    let (cluster_status, status_receiver) = watch::channel(stub_cluster_status());
    let log_index = Arc::new(RwLock::new(store.applied_index().unwrap_or(1)));
    let head_history = Arc::new(HeadHistory::new(&store));

    let slow_call_count = watch::Sender::new(0);

    let mut gateway = JoinSet::new();
    gateway.spawn(run_gateway(
        submitted,
        store.clone(),
        pool.clone(),
        pending_transactions.clone(),
        log_index.clone(),
        status_receiver.clone(),
    ));
    let context = RpcContext {
        store: store.clone(),
        pool: pool.clone(),
        tx_submissions,
        head_history: head_history.clone(),
        pending_transactions: pending_transactions.clone(),
        cluster_status: status_receiver,
        backend: Arc::new(StubBackend {
            store: store.clone(),
            bad_blocks: BadBlockCache::default(),
            slow_call_count: slow_call_count.clone(),
        }),
        dev_chain_backend: None,
    };
    let mut config = RpcConfig::new("127.0.0.1:0".parse().expect("an address"));
    config.client_version = "blockraft/test".to_owned();
    configure(&mut config);
    let server = RpcServer::start(config, context, TestMethodProvider::NONE).await.expect("start");
    TestNode {
        client: RawHttpClient::new(server.local_addr()),
        store,
        pool,
        cluster_status,
        server,
        pending_transactions,
        slow_call_count,
        head_history,
        log_index,
        _gateway: gateway,
        datadir,
    }
}

/// A backend with fixed results.
struct StubBackend {
    store: Store,
    bad_blocks: BadBlockCache,
    slow_call_count: watch::Sender<usize>,
}

#[async_trait]
impl RpcBackend for StubBackend {
    fn next_block_options(&self) -> ClusterOptions {
        self.store.settings().options_at(self.store.head_number() + 1)
    }

    fn next_block_attributes(&self, parent: &Sealed<Header>, now_ms: u64) -> BlockAttributes {
        let options = self.next_block_options();
        BlockAttributes {
            timestamp: parent.timestamp.max(now_ms / 1000),
            fee_recipient: options.fee_recipient,
            gas_limit: options.gas_limit.unwrap_or(parent.gas_limit),
            gasless: options.gasless,
            ..BlockAttributes::default()
        }
    }

    fn unix_seconds(&self) -> u64 {
        NOW_UNIX_SECONDS
    }

    fn account_proof(
        &self,
        block: u64,
        _: Option<&StateDiff>,
        address: Address,
        slots: &[U256],
        _: &dyn Fn() -> bool,
    ) -> Result<AccountProof, ProofError> {
        Ok(AccountProof {
            account: Some(Account { nonce: block, balance: U256::from(7), ..Account::default() }),
            storage_root: B256::repeat_byte(2),
            nodes: vec![Bytes::copy_from_slice(address.as_slice())],
            slots: slots
                .iter()
                .map(|&slot| SlotProof { slot, value: slot, nodes: Vec::new() })
                .collect(),
        })
    }

    fn state_root_with_changes(
        &self,
        block: u64,
        _: &StateDiff,
        _: &dyn Fn() -> bool,
    ) -> Result<B256, ProofError> {
        Ok(B256::with_last_byte(block as u8))
    }

    fn execution_witness(
        &self,
        _: &SealedBlock,
        _: &dyn Fn() -> bool,
    ) -> Result<ExecutionWitness, ProofError> {
        Ok(ExecutionWitness::default())
    }

    fn tx_timeline(&self, hash: B256) -> Result<Option<TxTimeline>, StorageError> {
        Ok(stub_timeline(hash))
    }

    fn bad_blocks(&self) -> &BadBlockCache {
        &self.bad_blocks
    }

    fn execution_evidence(&self) -> Vec<AuditedBlockDifference> {
        let difference = AuditedBlockDifference {
            block_number: 3,
            block_hash: B256::repeat_byte(3),
            transaction_index: Some(0),
            transaction_hash: Some(B256::repeat_byte(7)),
            address: None,
            slot: None,
            difference: "status 0, expected 1".to_owned(),
        };
        vec![difference]
    }

    async fn cluster_report(&self) -> Arc<ClusterReport> {
        Arc::new(stub_cluster_report())
    }

    async fn collect_tx_timelines(&self, hash: B256) -> Vec<TxTimeline> {
        if hash == SLOW_TX_HASH {
            self.slow_call_count.send_modify(|count| *count += 1);
            let _ = self.slow_call_count.subscribe().wait_for(|count| *count == 0).await;
        }
        stub_timeline(hash).into_iter().collect()
    }

    async fn read_barrier(&self) -> Result<(), blockraft_api::RpcBackendError> {
        Ok(())
    }

    async fn forward_to_member(&self, _: u64, _: String) -> Option<String> {
        None
    }
}

/// Returns a fixed timeline for every transaction hash except zero.
fn stub_timeline(hash: B256) -> Option<TxTimeline> {
    (hash != B256::ZERO).then(|| TxTimeline {
        transaction_hash: hash,
        block_number: 3,
        block_hash: B256::repeat_byte(3),
        transaction_index: 1,
        node_id: 2,
        builder_id: Some(1),
        start_unix_micros: 1_700_000_000_000_000,
        stages: TxStageTimes { admitted: Some(0), applied: Some(250), ..TxStageTimes::default() },
        ..TxTimeline::default()
    })
}

/// Returns a fixed cluster report with two blocks, one of which was executed with work sharing.
pub(crate) fn stub_cluster_report() -> ClusterReport {
    let block = |number: u64| BlockReport { sequence: number, number, ..BlockReport::default() };
    let part = MemberExecutionReport { node_id: 2, transaction_count: 7, kept_count: 7 };
    let build =
        BlockBuildReport { execute_us: 900, parts: vec![part], ..BlockBuildReport::default() };
    let blocks = vec![block(4), BlockReport { build: Some(build), ..block(5) }];
    let member = MemberReport { id: 1, node: Some(NodeReport::default()), ..Default::default() };
    ClusterReport { node_id: 1, term: 3, members: vec![member], blocks, ..Default::default() }
}

/// Tries to start a second RPC server on a node's store, and returns the expected error.
pub(crate) async fn second_server_error(node: &TestNode, config: RpcConfig) -> RpcServerError {
    let context = RpcContext {
        store: node.store.clone(),
        pool: node.pool.clone(),
        tx_submissions: mpsc::channel(1).0,
        head_history: node.head_history.clone(),
        pending_transactions: node.pending_transactions.clone(),
        cluster_status: node.cluster_status.subscribe(),
        backend: Arc::new(StubBackend {
            store: node.store.clone(),
            bad_blocks: BadBlockCache::default(),
            slow_call_count: node.slow_call_count.clone(),
        }),
        dev_chain_backend: None,
    };
    RpcServer::start(config, context, TestMethodProvider::NONE).await.expect_err("does not start")
}

fn stub_cluster_status() -> ClusterStatus {
    let member = |id: u64| MemberStatus {
        id,
        raft_addr: format!("127.0.0.1:{}", 8559 + id),
        rpc_addr: format!("127.0.0.1:{}", 8544 + id),
        voter: true,
        matched: Some(9),
        answers: Some(true),
        ..MemberStatus::default()
    };
    ClusterStatus {
        node_id: 1,
        role: NodeRole::Leader,
        term: 3,
        leader: Some(1),
        last_log_index: 9,
        committed_index: 9,
        applied_index: 9,
        members: (1..=3).map(member).collect(),
        ..ClusterStatus::default()
    }
}

/// Imitates the gateway: admits each submitted transaction directly into the pool.
async fn run_gateway(
    mut submitted: mpsc::Receiver<TxSubmission>,
    store: Store,
    pool: Arc<RwLock<TransactionPool>>,
    pending: broadcast::Sender<Arc<[Transaction]>>,
    log_index: Arc<RwLock<u64>>,
    cluster: watch::Receiver<ClusterStatus>,
) {
    while let Some(TxSubmission { raw_transactions, result_sender, .. }) = submitted.recv().await {
        let verdicts = raw_transactions.iter().map(|raw_transactions| {
            // As in the real gateway, resubmitting a known transaction succeeds.
            let hash = raw_transaction_hash(raw_transactions);
            let in_chain = store.transaction_location(&hash).expect("a readable store").is_some();
            if in_chain || pool.read().get_by_hash(&hash).is_some() {
                return Ok(hash);
            }
            let verdict = admit_raw(raw_transactions, &store, &pool, &log_index, &cluster);
            if let Ok(tx) = &verdict {
                let _may_have_no_receiver = pending.send(Arc::from([tx.clone()]));
            }
            verdict.map(|tx| *tx.tx_hash())
        });
        let _gone = result_sender.send(verdicts.collect());
    }
}

fn admit_raw(
    raw: &[u8],
    store: &Store,
    pool: &RwLock<TransactionPool>,
    log_index: &RwLock<u64>,
    cluster: &watch::Receiver<ClusterStatus>,
) -> Result<Transaction, TxSubmitError> {
    if cluster.borrow().leader.is_none() {
        return Err(TxSubmitError::NoLeader { term: 3, last_leader: Some(2), retry_after_ms: 250 });
    }
    let head = store.head();
    let genesis = store.genesis();
    let rules = TxAdmissionRules::after_head(&genesis.spec, &head, &genesis.options);
    let tx = decode_raw_transaction(raw, &rules)?;
    if tx.value() == U256::from(UNAPPLIED_TRANSFER_WEI) {
        return Err(TxSubmitError::NotAppliedInTime { hash: *tx.tx_hash() });
    }
    admit_decoded(tx, store, pool, log_index)
}

fn admit_decoded(
    tx: Transaction,
    store: &Store,
    pool: &RwLock<TransactionPool>,
    log_index: &RwLock<u64>,
) -> Result<Transaction, TxSubmitError> {
    let head = store.head();
    let genesis = store.genesis();
    let rules = TxAdmissionRules::after_head(&genesis.spec, &head, &genesis.options);
    let view = store.state_view(head.number).expect("the head has a state");
    let account_of = |address| -> Account {
        view.account(address).expect("a readable state").unwrap_or_default()
    };
    let index = next_log_index(log_index);
    let batch = TxAdmissionBatch { transactions: vec![tx.clone()] };
    let mut admitted = pool.write().admit(index, &batch, account_of, &rules);
    admitted.tx_results.remove(0).map(|_| tx).map_err(TxSubmitError::from)
}

fn next_log_index(log_index: &RwLock<u64>) -> u64 {
    let mut index = log_index.write();
    *index += 1;
    *index
}

impl TestNode {
    /// Stops the node, and starts it again on its directory with empty caches and an empty pool.
    pub(crate) async fn restart(self, options: StoreOptions) -> Self {
        self.store.persist().expect("persists");
        let Self { datadir, .. } = { self };
        loop {
            match Store::open_with_options(datadir.path(), options) {
                // The old server's tasks hold the store until they have ended.
                Err(StorageError::DataDirLocked { .. }) => tokio::task::yield_now().await,
                store => return serve_store(store.expect("opens"), datadir, |_| {}).await,
            }
        }
    }

    /// Offers a transaction to the pool, without checking its signature.
    pub(crate) fn admit(&self, tx: Transaction) -> Result<Transaction, TxSubmitError> {
        admit_decoded(tx, &self.store, &self.pool, &self.log_index)
    }

    /// Appends a block with these transactions, a second after the last one.
    pub(crate) fn append_block(&self, transactions: &[Transaction]) -> Arc<SealedBlock> {
        let block = self.append_without_notifying(transactions);
        self.head_history.record_block(*self.log_index.read(), &block);
        block
    }

    fn append_without_notifying(&self, transactions: &[Transaction]) -> Arc<SealedBlock> {
        let head = self.store.head();
        let genesis = self.store.genesis();
        let attributes = BlockAttributes {
            timestamp: head.timestamp + 1,
            fee_recipient: Address::repeat_byte(0xfe),
            gas_limit: genesis.block_gas_limit(),
            ..Default::default()
        };
        let view = self.store.state_view(head.number).expect("the head has a state");
        let built =
            build_block(&genesis.spec, &view, &head, &attributes, transactions).expect("a block");
        assert_eq!(
            built.included_indices.len(),
            transactions.len(),
            "all fit: {:?}",
            built.dropped_transactions
        );
        // No test checks the state root, so any value will do.
        let committed = built.seal(keccak256(head.number.to_be_bytes()));
        let block = committed.block.clone();
        next_log_index(&self.log_index);
        self.store.apply(StateMachineUpdate {
            applied_position: self.store.applied_position(),
            block: Some(committed),
            pool_changes: Vec::new(),
            settings: None,
            dev_chain_state: None,
        });
        block
    }

    /// Puts a transaction from Alice with these blobs into the pool.
    pub(crate) fn admit_blobs(&self, sidecar: BlobTransactionSidecarEip7594) {
        let tx = TxEip4844 {
            chain_id: 1337,
            gas_limit: 21_000,
            max_fee_per_gas: 2_000_000_000,
            max_priority_fee_per_gas: 1,
            max_fee_per_blob_gas: 1_000_000_000,
            blob_versioned_hashes: sidecar.versioned_hashes().collect(),
            ..TxEip4844::default()
        };
        let tx = TxEip4844Variant::TxEip4844WithSidecar(
            tx.with_sidecar(BlobTransactionSidecarVariant::Eip7594(sidecar)),
        );
        let signature = alice().sign_hash_sync(&tx.signature_hash()).expect("signs");
        let tx = Recovered::new_unchecked(
            TxEnvelope::Eip4844(tx.into_signed(signature)),
            alice().address(),
        );
        admit_decoded(Arc::new(tx), &self.store, &self.pool, &self.log_index).expect("admitted");
    }

    /// Appends `count` empty blocks with a single notification, as installing a snapshot does.
    pub(crate) fn append_as_snapshot(&self, count: u64) {
        (0..count).for_each(|_| drop(self.append_without_notifying(&[])));
        self.store.apply(self.next_empty_update());
        self.head_history.record_state_transfer(&self.store);
    }

    /// Returns an update that only advances the applied position to the next log index.
    fn next_empty_update(&self) -> StateMachineUpdate {
        let index = next_log_index(&self.log_index);
        let position = Some(RaftLogPosition { index, ..RaftLogPosition::default() });
        let applied = AppliedLogPosition { position, ..self.store.applied_position() };
        StateMachineUpdate::applied_position_only(applied)
    }

    /// Unwinds the head block and notifies subscribers, as in a reorg by a consensus client.
    pub(crate) fn unwind_block(&self) {
        let head = self.store.head().number;
        let block = self.store.block(head).expect("a readable store").expect("a block");
        self.store.unwind(head - 1, self.next_empty_update()).expect("it can go back");
        self.head_history.record_unwind(
            *self.log_index.read(),
            block.header.parent_num_hash(),
            0..0,
            std::slice::from_ref(&block),
        );
    }

    /// Appends a block that deploys this runtime code, and returns the contract's address.
    pub(crate) fn deploy(&self, nonce: u64, code: &str) -> Address {
        let code = hex::decode(code).expect("hex");
        // push1 size, dup1, push1 9, push0, codecopy, push0, return: nine bytes before the code.
        let mut init = vec![0x60, code.len() as u8, 0x80, 0x60, 9, 0x5f, 0x39, 0x5f, 0xf3];
        init.extend(code);
        let tx = sign_as_alice(TxEip1559 {
            nonce,
            gas_limit: 500_000,
            to: TxKind::Create,
            input: init.into(),
            ..unsigned_transfer(0)
        });
        self.append_block(&[tx]);
        alice().address().create(nonce)
    }
}

fn unsigned_transfer(wei: u64) -> TxEip1559 {
    TxEip1559 {
        chain_id: 1337,
        nonce: 0,
        gas_limit: 21_000,
        max_fee_per_gas: 2_000_000_000,
        max_priority_fee_per_gas: 1,
        to: TxKind::Call(BOB),
        value: U256::from(wei),
        access_list: Default::default(),
        input: Bytes::new(),
    }
}

/// Returns a value transfer from Alice to Bob.
pub(crate) fn transfer(nonce: u64, wei: u64) -> Transaction {
    sign_as_alice(TxEip1559 { nonce, ..unsigned_transfer(wei) })
}

/// Returns a value transfer from Alice with enough gas to run the recipient's code.
pub(crate) fn contract_payment(nonce: u64, to: Address, wei: u64) -> Transaction {
    sign_as_alice(TxEip1559 {
        nonce,
        gas_limit: 200_000,
        to: TxKind::Call(to),
        ..unsigned_transfer(wei)
    })
}

/// Returns a value transfer from Alice whose fee cap of one wei is below the base fee.
pub(crate) fn underpriced_transfer(nonce: u64) -> Transaction {
    sign_as_alice(TxEip1559 { nonce, max_fee_per_gas: 1, ..unsigned_transfer(1) })
}

/// Returns a transaction from Alice that calls `to` with `input`.
pub(crate) fn contract_call(nonce: u64, to: Address, input: &[u8]) -> Transaction {
    sign_as_alice(TxEip1559 {
        nonce,
        gas_limit: 200_000,
        to: TxKind::Call(to),
        input: Bytes::copy_from_slice(input),
        ..unsigned_transfer(0)
    })
}

/// Returns a transaction from Alice that calls `to` with a gas limit of six million.
pub(crate) fn high_gas_call(nonce: u64, to: Address) -> Transaction {
    sign_as_alice(TxEip1559 {
        nonce,
        gas_limit: 6_000_000,
        to: TxKind::Call(to),
        ..unsigned_transfer(0)
    })
}

fn sign_as_alice(tx: TxEip1559) -> Transaction {
    let signature = alice().sign_hash_sync(&tx.signature_hash()).expect("signs");
    let envelope = TxEnvelope::Eip1559(tx.into_signed(signature));
    Arc::new(Recovered::new_unchecked(envelope, alice().address()))
}

/// Returns a transaction's hex encoding, as `eth_sendRawTransaction` takes it.
pub(crate) fn encode_raw(tx: &Transaction) -> String {
    hex::encode_prefixed(tx.encoded_2718())
}
