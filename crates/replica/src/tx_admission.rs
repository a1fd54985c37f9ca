//! Checks transactions against the pool and the head's state.

use crate::{
    ChainView, TxPoolLockStage,
    chain_view::{head_state, with_account_reader},
    current_tx_admission_rules,
    entry_apply_steps::TxPoolUpdate,
};
use alloy_consensus::Transaction as _;
use alloy_eips::eip7702::constants::EIP7702_DELEGATION_DESIGNATOR;
use alloy_primitives::{B256, map::AddressMap};
use blockraft_primitives::{
    Account, PoolTransactionRecord, StateReadError, StateReader, Transaction, TxAdmissionBatch,
};
use blockraft_txpool::{PrecheckedTxBatch, TransactionPool};

/// Rebuilds the pool from the records that were stored with the applied position.
pub fn restore_pool_from_records(
    chain: &impl ChainView,
    records: Vec<PoolTransactionRecord>,
) -> Result<TransactionPool, StateReadError> {
    let next_id = chain.applied_position().next_admission;
    with_account_reader(&head_state(chain)?, |account_of| {
        TransactionPool::restore(records, next_id, account_of)
    })
}

/// Checks a submitted batch on the leader: separates the transactions that the pool would certainly
/// refuse from those that the leader proposes.
pub fn precheck_transactions(
    chain: &impl ChainView,
    transactions: Vec<Transaction>,
) -> Result<PrecheckedTxBatch, StateReadError> {
    let state = head_state(chain)?;
    let mut rules = current_tx_admission_rules(chain);
    rules.allowlists = chain.settings().effective_allowlists();
    let accounts = read_sender_accounts(&state, transactions.iter())?;
    // If the code cannot be read here, execution checks the sender instead.
    let is_contract = |account: &Account| {
        !rules.chain_rules.skips_sender_checks
            && state.code(account.code_hash).is_ok_and(|code| !is_delegation_designator(&code))
    };
    let pool = chain.pool_for_stage(TxPoolLockStage::Precheck);
    Ok(pool.precheck_batch(transactions, |sender| accounts[&sender], is_contract, &rules))
}

/// Reads the sender accounts and the rules that the pool needs to admit a committed batch.
pub(crate) fn prepare_pool_admission(
    chain: &impl ChainView,
    batch: TxAdmissionBatch,
) -> Result<TxPoolUpdate, StateReadError> {
    let accounts = read_sender_accounts(&head_state(chain)?, batch.transactions.iter())?;
    Ok(TxPoolUpdate::Admit { batch, accounts, rules: Box::new(current_tx_admission_rules(chain)) })
}

/// Returns whether the transaction is in the pool or in a block.
pub fn is_transaction_known(chain: &impl ChainView, hash: &B256) -> bool {
    let is_pooled = chain.pool().get_by_hash(hash).is_some();
    is_pooled || chain.is_transaction_included(hash)
}

/// Returns [`is_transaction_known`] for each transaction. It searches the chain only for those
/// whose nonce is used, which is much faster.
pub fn are_transactions_known(chain: &impl ChainView, transactions: &[Transaction]) -> Vec<bool> {
    let mut known: Vec<bool> = {
        let pool = chain.pool();
        transactions.iter().map(|tx| pool.get_by_hash(tx.tx_hash()).is_some()).collect()
    };
    if !known.contains(&false) {
        return known;
    }
    // The state is opened after the pool was read, so it shows any transaction that has since moved
    // from the pool to a block.
    let Ok(state) = head_state(chain) else { return known };
    let unknown = transactions.iter().zip(&known).filter(|(_, known)| !**known);
    // If the accounts cannot be read, the chain is searched for every transaction.
    let accounts = read_sender_accounts(&state, unknown.map(|(tx, _)| tx)).unwrap_or_default();
    for (tx, known) in transactions.iter().zip(&mut known).filter(|(_, known)| !**known) {
        let is_used = accounts.get(&tx.signer()).is_none_or(|account| tx.nonce() < account.nonce);
        *known = is_used && chain.is_transaction_included(tx.tx_hash());
    }
    known
}

/// Reads the account of each sender once.
fn read_sender_accounts<'a>(
    state: &impl StateReader,
    transactions: impl Iterator<Item = &'a Transaction>,
) -> Result<AddressMap<Account>, StateReadError> {
    let mut accounts = AddressMap::default();
    accounts.reserve(transactions.size_hint().1.unwrap_or(0));
    let mut senders: Vec<_> = transactions.map(|tx| tx.signer()).collect();
    senders.retain(|sender| accounts.insert(*sender, Account::default()).is_none());
    for (sender, account) in senders.iter().zip(state.accounts(&senders)?) {
        accounts.insert(*sender, account.unwrap_or_default());
    }
    Ok(accounts)
}

/// Returns whether the code is an EIP-7702 delegation designator. A delegated account may still
/// send transactions.
fn is_delegation_designator(code: &[u8]) -> bool {
    code.len() == 23 && code.starts_with(&EIP7702_DELEGATION_DESIGNATOR)
}
