//! A model chain with random state changes, against which the store is checked at every height.

#![allow(unreachable_pub, reason = "the tests beside this module use all of it")]

use alloy_consensus::{
    Eip658Value, Header, Sealable, SignableTransaction, TxEip1559, TxEnvelope, proofs,
    transaction::Recovered,
};
use alloy_eips::eip4895::{Withdrawal, Withdrawals};
use alloy_primitives::{
    Address, B256, Bytes, KECCAK256_EMPTY, Log, LogData, Signature, TxKind, U256, keccak256,
};
use blockraft_genesis::ClusterGenesis;
use blockraft_primitives::{
    Account, AccountChange, AccountDiff, AppliedLogPosition, CommittedBlock, MemoryState,
    PoolAdmissionId, PoolTransactionRecord, RaftLogPosition, Receipt, SealedBlock, SlotChange,
    StateDiff, StateReadError, StateReader, StoredPoolChange, Transaction,
};
use blockraft_storage::{
    NodeIdentity, StateMachineUpdate, StorageError, Store, StoreOptions, init_datadir,
    state_transfer::{StagedGeneration, backup::BackupReader},
};
use blockraft_trie::{StreamingSubtrieHasher, assemble_state_root};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use std::{collections::BTreeMap, path::Path, sync::Arc};

/// MDBX map size: large enough for every test, and small enough to open many stores.
pub const MAP_BYTES: usize = 1 << 30;
pub const IDENTITY: NodeIdentity = NodeIdentity { cluster_id: B256::repeat_byte(0xc1), node_id: 7 };

/// A limit at which the model's tables buffer their rows, and sweep them every few blocks.
pub const ROW_BUFFER_BYTES: usize = 12 << 10;

/// Returns options with which some rows are in the tables, and others only in their journals.
pub fn options(state_history_blocks: u64) -> StoreOptions {
    StoreOptions {
        state_history_blocks,
        map_bytes_max: MAP_BYTES,
        row_buffer_bytes: ROW_BUFFER_BYTES,
        ..StoreOptions::default()
    }
}

/// Builds a generation for `store` from the backup file or folder at `path`.
pub fn stage_backup_at(store: &Store, path: &Path) -> Result<StagedGeneration, StorageError> {
    store.backups().stage_backup(BackupReader::open(path)?, &mut |_| {})
}

pub fn addresses() -> Vec<Address> {
    (0..24u8).map(|i| Address::from_word(keccak256([b'a', i]))).collect()
}

pub fn slots() -> Vec<U256> {
    (0..10u64).map(|i| if i < 5 { U256::from(i) } else { U256::MAX - U256::from(i) }).collect()
}

pub fn topics() -> Vec<B256> {
    (0..6u8).map(|i| keccak256([b't', i])).collect()
}

/// Returns a genesis with three funded accounts, one of them with code and storage.
pub fn genesis(shards: u8) -> ClusterGenesis {
    let [a, b, c] = addresses()[..3] else { unreachable!() };
    let json = format!(
        r#"{{"config": {{"chainId": 1337, "blockraft": {{"shards": {shards}}}}},
            "difficulty": "0x0", "gasLimit": "0x1c9c380",
            "alloc": {{
                "{a}": {{"balance": "0xffffffff"}},
                "{b}": {{"balance": "0x1", "nonce": "0x2", "code": "0x600035",
                    "storage": {{"0x00": "0x1234", "0x01": "0xff"}}}},
                "{c}": {{"balance": "0x0"}}
            }}}}"#
    );
    ClusterGenesis::from_json(&json).unwrap()
}

/// A chain under construction, and the oracle of its state.
pub struct ModelChain {
    pub genesis: ClusterGenesis,
    pub rng: SmallRng,
    has_large_blocks: bool,
    /// State after each block, from block 0.
    pub states: Vec<MemoryState>,
    /// The applied step of each block, from block 1.
    pub steps: Vec<StateMachineUpdate>,
    /// All blocks, from block 0.
    pub blocks: Vec<Arc<SealedBlock>>,
    pub pool: BTreeMap<PoolAdmissionId, PoolTransactionRecord>,
    /// The pool after each block, from block 0.
    pub pools: Vec<Vec<PoolTransactionRecord>>,
    pub next_admission: u64,
}

impl ModelChain {
    pub fn new(seed: u64, shards: u8) -> Self {
        let genesis = genesis(shards);
        let mut state = MemoryState::default();
        state.apply(&genesis.to_state_diff());
        state.block_hashes.insert(0, genesis.hash());
        let block = SealedBlock {
            header: genesis.header.clone(),
            transactions: Vec::new(),
            receipts: Vec::new(),
            ommers: Vec::new(),
            withdrawals: None,
        };
        Self {
            has_large_blocks: false,
            genesis,
            rng: SmallRng::seed_from_u64(seed),
            states: vec![state],
            steps: Vec::new(),
            blocks: vec![Arc::new(block)],
            pool: BTreeMap::new(),
            pools: vec![Vec::new()],
            next_admission: 0,
        }
    }

    /// Makes every seventh block large enough to be sealed in slices.
    pub fn with_large_blocks(self) -> Self {
        Self { has_large_blocks: true, ..self }
    }

    pub fn init(&self, datadir: &Path) {
        init_datadir(datadir, &self.genesis, &IDENTITY).unwrap();
    }

    pub fn head(&self) -> u64 {
        self.steps.len() as u64
    }

    /// Adds a random block.
    pub fn extend(&mut self) -> StateMachineUpdate {
        let diff = self.random_diff();
        self.extend_with(diff)
    }

    pub fn extend_with(&mut self, diff: StateDiff) -> StateMachineUpdate {
        let number = self.head() + 1;
        let is_large = self.has_large_blocks && number % 7 == 3;
        let count = self.rng.random_range(0..4) + if is_large { 40 } else { 0 };
        let transactions: Vec<Transaction> =
            (0..count).map(|_| self.random_transaction()).collect();
        let mut receipts: Vec<Receipt> =
            transactions.iter().map(|_| self.random_receipt()).collect();
        receipts.sort_by_key(|receipt| receipt.cumulative_gas_used);
        for log in receipts.iter_mut().flat_map(|it| &mut it.logs).filter(|_| is_large) {
            log.data.data = vec![7; 8000].into();
        }
        let ommer =
            |difficulty: u8| Header { difficulty: U256::from(difficulty), ..Header::default() };
        let ommers: Vec<Header> = (0..self.rng.random_range(0..3)).map(ommer).collect();
        let withdrawal = |index| Withdrawal { index, amount: 7, ..Default::default() };
        let withdrawals = self.rng.random_range(0..3);
        let withdrawals: Option<Withdrawals> = self
            .rng
            .random_bool(0.5)
            .then(|| (0..withdrawals).map(withdrawal).collect::<Vec<_>>().into());
        let mut state = self.states.last().unwrap().clone();
        state.apply(&diff);
        let header = Header {
            number,
            state_root: state_root(&state),
            parent_hash: self.blocks[number as usize - 1].hash(),
            extra_data: Bytes::copy_from_slice(&self.rng.random::<[u8; 8]>()),
            transactions_root: blockraft_primitives::transactions_root(&transactions),
            receipts_root: blockraft_primitives::receipts_root(&transactions, &receipts),
            base_fee_per_gas: Some(7),
            logs_bloom: blockraft_primitives::receipts_logs_bloom(&receipts),
            ommers_hash: proofs::calculate_ommers_root(&ommers),
            withdrawals_root: withdrawals
                .as_ref()
                .map(|list| proofs::calculate_withdrawals_root(list)),
            ..Default::default()
        };
        let block =
            SealedBlock { header: header.seal_slow(), transactions, receipts, ommers, withdrawals };
        let block = Arc::new(block);
        state.block_hashes.insert(number, block.hash());
        let pool_changes = self.random_pool_changes(number);
        let step = StateMachineUpdate {
            applied_position: AppliedLogPosition {
                position: Some(RaftLogPosition { term: 3, leader: 1, index: 10 * number }),
                membership: vec![1, 2, 3],
                next_admission: PoolAdmissionId(self.next_admission),
            },
            block: Some(CommittedBlock {
                block: block.clone(),
                diff: Arc::new(diff),
                access_list: None,
            }),
            pool_changes,
            settings: None,
            dev_chain_state: None,
        };
        self.states.push(state);
        self.blocks.push(block);
        self.pools.push(self.pool.values().cloned().collect());
        self.steps.push(step.clone());
        step
    }

    /// Applies a new block to a store whose applied position an unwind has left ahead of the model.
    pub fn extend_after_unwind(&mut self, store: &Store) {
        let mut step = self.extend();
        let position = &mut step.applied_position.position;
        *position = store.applied_position().position.max(*position);
        store.apply(step);
    }

    fn random_pool_changes(&mut self, number: u64) -> Vec<StoredPoolChange> {
        let mut changes = Vec::new();
        for _ in 0..self.rng.random_range(0..4) {
            let admission_id = PoolAdmissionId(self.next_admission);
            self.next_admission += 1;
            let transaction = self.random_transaction();
            let record = PoolTransactionRecord {
                admission_id,
                admitted_at_index: 10 * number - 1,
                replaced_at_index: None,
                transaction,
                inherited_queue_position: None,
            };
            self.pool.insert(admission_id, record.clone());
            changes.push(StoredPoolChange::Put(record));
        }
        let ids: Vec<PoolAdmissionId> = self.pool.keys().copied().collect();
        for admission_id in ids {
            match self.rng.random_range(0..6) {
                0 => {
                    self.pool.remove(&admission_id);
                    changes.push(StoredPoolChange::Remove(admission_id));
                }
                1 => {
                    let record = self.pool.get_mut(&admission_id).unwrap();
                    record.replaced_at_index = Some(10 * number);
                    changes.push(StoredPoolChange::Put(record.clone()));
                }
                _ => {}
            }
        }
        changes
    }

    pub fn random_transaction(&mut self) -> Transaction {
        let tx = TxEip1559 {
            chain_id: 1337,
            nonce: self.rng.random(),
            to: TxKind::Call(addresses()[self.rng.random_range(0..24)]),
            value: U256::from(self.rng.random::<u64>()),
            ..Default::default()
        };
        let tx: TxEnvelope = tx.into_signed(Signature::test_signature()).into();
        Arc::new(Recovered::new_unchecked(tx, addresses()[self.rng.random_range(0..24)]))
    }

    fn random_receipt(&mut self) -> Receipt {
        let logs = (0..self.rng.random_range(0..3))
            .map(|_| {
                let count = self.rng.random_range(0..=4);
                let topics = (0..count).map(|_| topics()[self.rng.random_range(0..6)]).collect();
                let data = LogData::new_unchecked(topics, Bytes::from_static(b"data"));
                Log { address: addresses()[self.rng.random_range(0..24)], data }
            })
            .collect();
        Receipt {
            status: Eip658Value::Eip658(self.rng.random()),
            cumulative_gas_used: self.rng.random_range(0..1 << 40),
            logs,
        }
    }

    /// Returns a random diff that an EVM could produce: only existing accounts get storage.
    pub fn random_diff(&mut self) -> StateDiff {
        let state = self.states.last().unwrap().clone();
        let mut codes = BTreeMap::new();
        let mut accounts = BTreeMap::new();
        for _ in 0..self.rng.random_range(0..8) {
            let address = addresses()[self.rng.random_range(0..24)];
            let exists = state.accounts.contains_key(&address);
            let (change, storage_wiped) = match self.rng.random_range(0..8) {
                0 if exists => (AccountChange::Deleted, self.rng.random()),
                1 if exists => (self.random_account(&mut codes), true),
                2 | 3 if exists => (AccountChange::Unchanged, false),
                4 if exists => (AccountChange::Unchanged, true),
                _ => (self.random_account(&mut codes), false),
            };
            let mut storage = BTreeMap::new();
            if change != AccountChange::Deleted {
                for _ in 0..self.rng.random_range(0..6) {
                    let slot = slots()[self.rng.random_range(0..10)];
                    let value = match self.rng.random_range(0..4) {
                        0 => U256::ZERO,
                        1 => U256::MAX,
                        _ => U256::from(self.rng.random::<u32>()),
                    };
                    storage.insert(slot, SlotChange { slot, value });
                }
            }
            let storage = storage.into_values().collect();
            accounts.insert(address, AccountDiff { address, change, storage_wiped, storage });
        }
        StateDiff {
            accounts: accounts.into_values().collect(),
            codes: codes.into_values().collect(),
        }
    }

    fn random_account(&mut self, codes: &mut BTreeMap<B256, Bytes>) -> AccountChange {
        let code_hash = if self.rng.random_ratio(1, 3) {
            let code = Bytes::copy_from_slice(&self.rng.random::<[u8; 20]>());
            let hash = keccak256(&code);
            codes.insert(hash, code);
            hash
        } else {
            KECCAK256_EMPTY
        };
        let balance = U256::from(self.rng.random_range(0..1u64 << 50));
        AccountChange::Set(Account { nonce: self.rng.random_range(0..9), balance, code_hash })
    }

    /// Asserts that `reader` returns the model's state at block `number`.
    pub fn check_state(&self, reader: &impl StateReader, number: u64) {
        self.try_check_state(reader, number).unwrap();
    }

    /// Compares like [`Self::check_state`], but returns the reader's first error instead of
    /// panicking.
    pub fn try_check_state(
        &self,
        reader: &impl StateReader,
        number: u64,
    ) -> Result<(), StateReadError> {
        let expected = &self.states[number as usize];
        for address in addresses() {
            let account = reader.account(address)?;
            assert_eq!(account, expected.account(address)?, "block {number} {address}");
            if let Some(account) = account.filter(Account::has_code) {
                let code = reader.code(account.code_hash)?;
                assert_eq!(code, expected.codes[&account.code_hash], "block {number} {address}");
            }
            for slot in slots() {
                assert_eq!(
                    reader.storage(address, slot)?,
                    expected.storage(address, slot)?,
                    "block {number} {address} {slot}"
                );
            }
        }
        for address in addresses() {
            let has_storage = reader.has_storage(address)?;
            assert_eq!(has_storage, expected.has_storage(address)?, "block {number} {address}");
        }
        for block in 0..number + 3 {
            let hash = expected.block_hashes.get(&block).copied().unwrap_or_default();
            assert_eq!(reader.block_hash(block)?, hash, "block {block} seen from {number}");
        }
        Ok(())
    }

    /// Asserts that `state`, the result of a reverse diff, equals the model's state at block
    /// `number`.
    pub fn check_memory_state(&self, state: &MemoryState, number: u64) {
        let expected = &self.states[number as usize];
        let differing: Vec<_> = addresses()
            .into_iter()
            .filter(|a| {
                state.accounts.get(a) != expected.accounts.get(a)
                    || state.storage.get(a) != expected.storage.get(a)
            })
            .collect();
        assert!(differing.is_empty(), "going back to {number}, these differ: {differing:?}");
    }

    /// Asserts that the store's blocks and states match the model, up to the store's head.
    pub fn check_store(&self, store: &Store, oldest: u64) {
        let head = store.head().number;
        assert_eq!(store.oldest_state_block(), oldest);
        for number in 0..=head {
            match store.state_view(number) {
                Ok(view) if number >= oldest => self.check_state(&view, number),
                Err(StateReadError::Pruned { requested, oldest: reported }) if number < oldest => {
                    assert_eq!((requested, reported), (number, oldest));
                }
                other => panic!("view at {number}, oldest {oldest}: {other:?}"),
            }
            self.check_block(store, number);
        }
        assert!(
            matches!(store.state_view(head + 1), Err(StateReadError::UnknownBlock(n)) if n == head + 1)
        );
        assert_eq!(store.block(head + 1).unwrap(), None);
        assert_eq!(store.header(head + 1).unwrap(), None);
    }

    pub fn check_block(&self, store: &Store, number: u64) {
        let block = &self.blocks[number as usize];
        assert_eq!(store.block(number).unwrap().as_ref(), Some(block));
        assert_eq!(store.header(number).unwrap().as_ref(), Some(&block.header));
        assert_eq!(store.block_number_by_hash(&block.hash()).unwrap(), Some(number));
        for (index, tx) in block.transactions.iter().enumerate() {
            let location = store.transaction_location(tx.tx_hash()).unwrap().unwrap();
            assert_eq!((location.block, location.index), (number, index));
        }
    }

    /// Asserts that the persisted flat state, from which a trie is built, equals the model's state
    /// at block `number`.
    pub fn check_flat_state(&self, store: &Store, number: u64) {
        self.check_flat_state_at(store, u64::MAX, number);
        for number in store.oldest_state_block()..=number {
            let view = store.state_view(number).unwrap();
            let expected = &self.states[number as usize];
            for address in addresses() {
                let has_storage = view.has_storage(address).unwrap();
                assert_eq!(has_storage, expected.has_storage(address).unwrap(), "{address}");
            }
        }
    }

    /// Asserts that the flat state at a block below the persisted head matches the model.
    pub fn check_past_state(&self, store: &Store, number: u64) {
        self.check_flat_state_at(store, number, number);
    }

    /// Asserts that the flat state read at block `read_at` equals the model's state at block
    /// `number`.
    fn check_flat_state_at(&self, store: &Store, read_at: u64, number: u64) {
        let expected = &self.states[number as usize];
        let trie_store = store.trie_store();
        let mut found = Vec::new();
        let highest = B256::repeat_byte(0xff);
        for partition in 0..=255 {
            let mut from = B256::ZERO;
            from[0] = partition;
            let mut to = highest;
            to[0] = partition;
            let mut visit = |hashed, account, has_storage| {
                found.push((hashed, account, has_storage));
                true
            };
            trie_store.visit_accounts(read_at, from, to, &mut visit).unwrap();
        }
        assert!(found.is_sorted_by(|a, b| a.0 < b.0));
        let mut accounts = BTreeMap::new();
        for (hashed, account, has_storage) in found {
            let mut slots = BTreeMap::new();
            let mut visit = |slot, value| slots.insert(slot, value).is_none();
            trie_store.visit_slots(read_at, hashed, B256::ZERO, highest, &mut visit).unwrap();
            assert_eq!(has_storage, !slots.is_empty());
            accounts.insert(hashed, (account, slots));
        }
        let expected: BTreeMap<_, _> = expected
            .accounts
            .iter()
            .map(|(address, account)| {
                let slots = expected.storage.get(address).into_iter().flatten();
                let slots = slots.map(|(slot, value)| (keccak256(B256::from(*slot)), *value));
                (keccak256(address), (*account, slots.collect::<BTreeMap<_, _>>()))
            })
            .collect();
        assert_eq!(accounts, expected, "block {number}");
    }
}

fn state_root(state: &MemoryState) -> B256 {
    let mut streams: Vec<_> = (0..=u8::MAX).map(StreamingSubtrieHasher::new).collect();
    let accounts = state.accounts.iter().map(|entry| (keccak256(entry.0), entry));
    for (hashed, (address, account)) in accounts.collect::<BTreeMap<_, _>>() {
        let stream = &mut streams[usize::from(hashed[0])];
        let slots = state.storage.get(address).into_iter().flatten();
        let slots = slots.map(|(slot, value)| (keccak256(B256::from(*slot)), *value));
        for (key, value) in slots.collect::<BTreeMap<_, _>>() {
            stream.add_slot(key, value).unwrap();
        }
        stream.add_account(hashed, account).unwrap();
    }
    assemble_state_root(
        &streams.into_iter().map(StreamingSubtrieHasher::finish).collect::<Vec<_>>(),
    )
    .unwrap()
}

/// Runs the calling test again in a process of its own, because fail points and the budget are
/// global. Returns `true` once that process has passed, and `false` inside it.
pub fn passes_in_own_process() -> bool {
    const INSIDE: &str = "BLOCKRAFT_TEST_IN_OWN_PROCESS";
    if std::env::var_os(INSIDE).is_some() {
        return false;
    }
    let thread = std::thread::current();
    let mut command = std::process::Command::new(std::env::current_exe().unwrap());
    let output =
        command.args(["--exact", thread.name().unwrap()]).env(INSIDE, "1").output().unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && report.contains(" 1 passed"), "{report}");
    true
}
