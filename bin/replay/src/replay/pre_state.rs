//! The state on which one block runs, limited to what that block reads.

use alloy_primitives::{Address, B256, Bytes, KECCAK256_EMPTY, U256, keccak256, map::U256Set};
use anyhow::ensure;
use blockraft_input::parse_json_value;
use blockraft_primitives::{Account, MemoryState, StateReadError, StateReader};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// An account as `pre_state.json` and `prestateTracer` write it.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct PreStateJsonAccount {
    balance: U256,
    nonce: U256,
    #[serde(alias = "codeHash", skip_serializing_if = "Option::is_none")]
    code_hash: Option<B256>,
    #[serde(skip_serializing_if = "Option::is_none")]
    code: Option<Bytes>,
    pub(super) storage: BTreeMap<U256, U256>,
}

impl PreStateJsonAccount {
    /// Merges the `prestateTracer` results of a block's transactions. For each account and slot,
    /// the first value wins.
    pub(super) fn merge_prestate_traces(
        traces: Vec<Value>,
    ) -> serde_json::Result<BTreeMap<Address, Self>> {
        let mut accounts = BTreeMap::<Address, Self>::new();
        for (index, mut trace) in traces.into_iter().enumerate() {
            let trace = trace.get_mut("result").map(Value::take).unwrap_or(trace);
            let trace: BTreeMap<Address, Self> = parse_json_value(&format!("[{index}]"), &trace)?;
            for (address, mut seen) in trace {
                let slots = std::mem::take(&mut seen.storage);
                let first = accounts.entry(address).or_insert(seen);
                for (slot, value) in slots {
                    first.storage.entry(slot).or_insert(value);
                }
            }
        }
        Ok(accounts)
    }
}

/// The accounts, storage slots and block hashes that a block's execution has read.
pub(super) struct RecordedPreState {
    pub(super) accounts: BTreeMap<Address, PreStateJsonAccount>,
    pub(super) block_hashes: BTreeMap<u64, B256>,
}

/// A state reader that records the values read through it.
pub(super) struct PreStateRecorder<S> {
    state: S,
    reads: Mutex<RecordedPreState>,
}

impl<S: StateReader> PreStateRecorder<S> {
    pub(super) fn new(state: S) -> Self {
        Self {
            state,
            reads: Mutex::new(RecordedPreState {
                accounts: BTreeMap::new(),
                block_hashes: BTreeMap::new(),
            }),
        }
    }

    pub(super) fn into_reads(self) -> RecordedPreState {
        self.reads.into_inner()
    }
}

impl<S: StateReader> StateReader for PreStateRecorder<S> {
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError> {
        let Some(account) = self.state.account(address)? else { return Ok(None) };
        let mut reads = self.reads.lock();
        let recorded = reads.accounts.entry(address).or_default();
        recorded.balance = account.balance;
        recorded.nonce = U256::from(account.nonce);
        if account.has_code() {
            recorded.code_hash = Some(account.code_hash);
            // A witness lacks bytecode that the block does not execute.
            recorded.code = self.state.code(account.code_hash).ok();
        }
        Ok(Some(account))
    }

    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError> {
        let value = self.state.storage(address, slot)?;
        if !value.is_zero() {
            self.reads.lock().accounts.entry(address).or_default().storage.insert(slot, value);
        }
        Ok(value)
    }

    fn has_storage_except(
        &self,
        address: Address,
        cleared: &U256Set,
    ) -> Result<bool, StateReadError> {
        self.state.has_storage_except(address, cleared)
    }

    fn code(&self, code_hash: B256) -> Result<Bytes, StateReadError> {
        self.state.code(code_hash)
    }

    fn block_hash(&self, number: u64) -> Result<B256, StateReadError> {
        let hash = self.state.block_hash(number)?;
        self.reads.lock().block_hashes.insert(number, hash);
        Ok(hash)
    }
}

/// The part of the parent state that one block reads. Reading a bytecode or block hash that was not
/// recorded is an error, and does not yield an empty value.
#[derive(Debug)]
pub(super) struct BlockPreState {
    state: MemoryState,
    /// Hashes of the bytecodes that no file provides, each with an account that has that code.
    missing_bytecodes: BTreeMap<B256, Address>,
}

impl BlockPreState {
    /// Creates the pre-state, using `code_of` to look up bytecode. Since EIP-161 empty accounts do
    /// not exist, so an account that is listed as empty is treated as absent.
    pub(super) fn new(
        accounts: BTreeMap<Address, PreStateJsonAccount>,
        block_hashes: BTreeMap<u64, B256>,
        empty_accounts_exist: bool,
        code_of: impl Fn(&B256) -> Option<Bytes>,
    ) -> anyhow::Result<Self> {
        let mut state = MemoryState::default();
        let mut missing_bytecodes = BTreeMap::new();
        state.block_hashes.extend(block_hashes);
        for (address, pre) in accounts {
            let inline = pre.code.filter(|code| !code.is_empty());
            let hash = pre.code_hash.filter(|hash| !hash.is_zero());
            let code_hash =
                hash.or_else(|| inline.as_ref().map(keccak256)).unwrap_or(KECCAK256_EMPTY);
            if code_hash != KECCAK256_EMPTY {
                match inline.or_else(|| code_of(&code_hash)) {
                    Some(code) => {
                        let got = keccak256(&code);
                        ensure!(
                            got == code_hash,
                            "the code of {address} hashes to {got}, not {code_hash}"
                        );
                        state.codes.insert(code_hash, code);
                    }
                    None => {
                        missing_bytecodes.insert(code_hash, address);
                    }
                }
            }
            let nonce = pre.nonce.saturating_to();
            let account = Account { nonce, balance: pre.balance, code_hash };
            if !account.is_empty() || empty_accounts_exist {
                state.accounts.insert(address, account);
            }
            let slots = pre.storage.into_iter().filter(|(_, value)| !value.is_zero());
            let slots: Vec<_> = slots.collect();
            if !slots.is_empty() {
                state.storage.insert(address, slots.into_iter().collect());
            }
        }
        Ok(Self { state, missing_bytecodes })
    }

    /// Returns the recorded state, without the bytecodes that no file provides.
    pub(super) fn known_state(&self) -> &MemoryState {
        &self.state
    }

    /// Whether the account has code.
    pub(super) fn has_code(&self, address: &Address) -> bool {
        self.state.accounts.get(address).is_some_and(Account::has_code)
    }

    /// Returns the number of bytecodes that accounts refer to and no file provides.
    pub(super) fn missing_bytecode_count(&self) -> usize {
        self.missing_bytecodes.len()
    }
}

impl StateReader for BlockPreState {
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError> {
        self.state.account(address)
    }

    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError> {
        self.state.storage(address, slot)
    }

    fn has_storage_except(
        &self,
        address: Address,
        cleared: &U256Set,
    ) -> Result<bool, StateReadError> {
        self.state.has_storage_except(address, cleared)
    }

    fn code(&self, code_hash: B256) -> Result<Bytes, StateReadError> {
        match self.missing_bytecodes.get(&code_hash) {
            Some(address) => Err(StateReadError::Database(format!(
                "code {code_hash} of {address} is missing: no bytecodes.json in the block's \
                 directory or its parents has it"
            ))),
            None => self.state.code(code_hash),
        }
    }

    fn block_hash(&self, number: u64) -> Result<B256, StateReadError> {
        let hash = self.state.block_hashes.get(&number).copied();
        let missing = || {
            format!(
                "the hash of block {number} is missing: no block hashes file in the block's \
                 directory or its parents has it"
            )
        };
        hash.ok_or_else(|| StateReadError::Database(missing()))
    }
}
