//! Checks transactions against the pool and the head's state.

use crate::{
    ChainView, SerialStage, admission_rules,
    step::PoolUpdate,
    view::{head_state, with_accounts},
};
use alloy_consensus::Transaction as _;
use alloy_eips::eip7702::constants::EIP7702_DELEGATION_DESIGNATOR;
use alloy_primitives::{B256, map::AddressMap};
use blockraft_primitives::{Account, AdmitBatch, PoolRecord, StateError, StateReader, Transaction};
use blockraft_txpool::{Pool, PrecheckedBatch};

/// Rebuilds the pool from the records that were stored with the applied position.
pub fn restore_pool(chain: &impl ChainView, records: Vec<PoolRecord>) -> Result<Pool, StateError> {
    let next_id = chain.applied().next_admission;
    with_accounts(&head_state(chain)?, |account_of| Pool::restore(records, next_id, account_of))
}

/// Separates the transactions that the pool would certainly refuse from those that the leader
/// proposes.
pub fn precheck(
    chain: &impl ChainView,
    transactions: Vec<Transaction>,
) -> Result<PrecheckedBatch, StateError> {
    let state = head_state(chain)?;
    let mut rules = admission_rules(chain);
    rules.allowlists = chain.settings().effective_allowlists();
    let accounts = senders_of(&state, transactions.iter())?;
    // If the code cannot be read here, execution checks the sender instead.
    let is_contract = |account: &Account| {
        !rules.chain.any_sender
            && state.code(account.code_hash).is_ok_and(|code| !is_delegation(&code))
    };
    let pool = chain.pool_for(SerialStage::Precheck);
    Ok(pool.precheck(transactions, |sender| accounts[&sender], is_contract, &rules))
}

/// Reads the sender accounts and the rules that the pool needs to admit a committed batch.
pub(crate) fn prepare(chain: &impl ChainView, batch: AdmitBatch) -> Result<PoolUpdate, StateError> {
    let accounts = senders_of(&head_state(chain)?, batch.transactions.iter())?;
    Ok(PoolUpdate::Admit { batch, accounts, rules: Box::new(admission_rules(chain)) })
}

/// Returns whether the transaction is in the pool or in a block.
pub fn is_known(chain: &impl ChainView, hash: &B256) -> bool {
    let is_pooled = chain.pool().by_hash(hash).is_some();
    is_pooled || chain.is_included(hash)
}

/// Returns [`is_known`] for each transaction. It searches the chain only for those whose nonce is
/// used, which is much faster.
pub fn are_known(chain: &impl ChainView, transactions: &[Transaction]) -> Vec<bool> {
    let mut known: Vec<bool> = {
        let pool = chain.pool();
        transactions.iter().map(|tx| pool.by_hash(tx.tx_hash()).is_some()).collect()
    };
    if !known.contains(&false) {
        return known;
    }
    // The state is opened after the pool was read, so it shows any transaction that has since moved
    // from the pool to a block.
    let Ok(state) = head_state(chain) else { return known };
    let unknown = transactions.iter().zip(&known).filter(|(_, known)| !**known);
    // If the accounts cannot be read, the chain is searched for every transaction.
    let accounts = senders_of(&state, unknown.map(|(tx, _)| tx)).unwrap_or_default();
    for (tx, known) in transactions.iter().zip(&mut known).filter(|(_, known)| !**known) {
        let is_used = accounts.get(&tx.signer()).is_none_or(|account| tx.nonce() < account.nonce);
        *known = is_used && chain.is_included(tx.tx_hash());
    }
    known
}

/// Reads the account of each sender once.
fn senders_of<'a>(
    state: &impl StateReader,
    transactions: impl Iterator<Item = &'a Transaction>,
) -> Result<AddressMap<Account>, StateError> {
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
fn is_delegation(code: &[u8]) -> bool {
    code.len() == 23 && code.starts_with(&EIP7702_DELEGATION_DESIGNATOR)
}
