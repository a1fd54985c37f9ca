//! The benchmark baseline: serial revm over its own in-memory database. It makes no system calls,
//! pays no rewards and checks no header.

use super::{error::ExecutionError, opcode_overrides::with_block_execution_opcodes};
use alloy_consensus::Eip658Value;
use alloy_evm::{EvmEnv, ToTxEnv, eth::EthEvmBuilder};
use alloy_primitives::{Address, KECCAK256_EMPTY, U256};
use blockraft_primitives::{MemoryState, Receipt, Transaction};
use revm::{
    ExecuteCommitEvm, ExecuteEvm,
    context::{TxEnv, result::ResultAndState},
    context_interface::result::EVMError,
    database::{CacheDB, EmptyDB},
    state::{AccountInfo, Bytecode, EvmState},
};

/// A complete state in revm's in-memory database, with all bytecode analysed. Benchmarks run serial
/// revm on it as their baseline.
#[derive(Clone, Debug)]
pub struct RevmBaselineState(CacheDB<EmptyDB>);

/// The result of executing a block with serial revm, the baseline of benchmarks.
#[derive(Debug)]
pub struct RevmBaselineOutput {
    /// One receipt per transaction.
    pub receipts: Vec<Receipt>,
    /// Addresses of the accounts that the block touched, sorted.
    pub touched_accounts: Vec<Address>,
    /// Slots that were changed, sorted, with their new values.
    pub changed_slots: Vec<(Address, U256, U256)>,
}

impl RevmBaselineState {
    /// Copies an in-memory state into revm's database.
    pub fn new(state: &MemoryState) -> Self {
        let mut database = CacheDB::new(EmptyDB::default());
        for (hash, code) in &state.codes {
            database.cache.contracts.insert(*hash, Bytecode::new_raw(code.clone()));
        }
        for (number, hash) in &state.block_hashes {
            database.cache.block_hashes.insert(U256::from(*number), *hash);
        }
        for (address, account) in &state.accounts {
            let info = AccountInfo {
                balance: account.balance,
                nonce: account.nonce,
                code_hash: account.code_hash,
                code: (account.code_hash == KECCAK256_EMPTY).then(Bytecode::default),
                ..Default::default()
            };
            database.insert_account_info(*address, info);
            let slots = state.storage.get(address).into_iter().flatten();
            let storage = &mut database.cache.accounts.entry(*address).or_default().storage;
            storage.extend(slots.map(|(slot, value)| (*slot, *value)));
        }
        Self(database)
    }

    /// Runs the transactions serially and returns their receipts.
    pub fn run(
        &mut self,
        env: &EvmEnv,
        transactions: &[Transaction],
    ) -> Result<Vec<Receipt>, ExecutionError> {
        self.run_with_state_hook(env, transactions, |_| {})
    }

    /// Runs the transactions like [`Self::run`], and also collects the changes that a trie and a
    /// store would need.
    pub fn run_collecting_changes(
        &mut self,
        env: &EvmEnv,
        transactions: &[Transaction],
    ) -> Result<RevmBaselineOutput, ExecutionError> {
        let mut touched_accounts = Vec::new();
        let mut changed_slots = Vec::new();
        let receipts = self.run_with_state_hook(env, transactions, |state| {
            for (address, account) in state.iter().filter(|(_, account)| account.is_touched()) {
                touched_accounts.push(*address);
                changed_slots
                    .extend(account.changed_storage_slots().map(|(slot, _)| (*address, *slot)));
            }
        })?;
        touched_accounts.sort_unstable();
        touched_accounts.dedup();
        changed_slots.sort_unstable();
        changed_slots.dedup();
        // A deleted account has no slots.
        let value = |address, slot| {
            let storage = self.0.cache.accounts.get(&address).map(|account| &account.storage);
            storage.and_then(|storage| storage.get(&slot)).copied().unwrap_or_default()
        };
        let changed_slots = changed_slots
            .into_iter()
            .map(|(address, slot)| (address, slot, value(address, slot)))
            .collect();
        Ok(RevmBaselineOutput { receipts, touched_accounts, changed_slots })
    }

    fn run_with_state_hook(
        &mut self,
        env: &EvmEnv,
        transactions: &[Transaction],
        mut state_hook: impl FnMut(&EvmState),
    ) -> Result<Vec<Receipt>, ExecutionError> {
        let mut evm = with_block_execution_opcodes(
            EthEvmBuilder::new(&mut self.0, env.clone()).build(),
            false,
        )
        .into_inner();
        let mut receipts = Vec::with_capacity(transactions.len());
        let mut cumulative_gas_used = 0;
        for (index, tx) in transactions.iter().enumerate() {
            let ResultAndState { result, state } = evm
                .transact(ToTxEnv::<TxEnv>::to_tx_env(tx.as_ref()))
                .map_err(|error| to_execution_error(index, tx, error))?;
            state_hook(&state);
            evm.commit(state);
            cumulative_gas_used += result.gas().tx_gas_used();
            receipts.push(Receipt {
                status: Eip658Value::Eip658(result.is_success()),
                cumulative_gas_used,
                logs: result.into_logs(),
            });
        }
        Ok(receipts)
    }
}

fn to_execution_error<E: std::fmt::Display>(
    index: usize,
    tx: &Transaction,
    error: EVMError<E>,
) -> ExecutionError {
    let hash = *tx.tx_hash();
    match error {
        EVMError::Transaction(error) => ExecutionError::Transaction { index, hash, error },
        error => ExecutionError::EvmFailure { index, hash, reason: error.to_string() },
    }
}
