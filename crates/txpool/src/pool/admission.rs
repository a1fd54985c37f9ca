//! Admission of transactions to the pool.

use super::{
    PoolRemovalReason, TransactionPool,
    authorization_nonces::{authorized_nonces, sender_nonce_after},
    sender_queue::{SenderQueue, max_transaction_cost},
};
use crate::{
    PoolError, TxAdmissionRules,
    stateless_validation::{
        check_allowlists, check_block_gas_limit, check_hardfork_rules, check_priority_fee,
    },
};
use alloy_consensus::Transaction as _;
use alloy_eips::eip2718::Encodable2718;
use alloy_primitives::{Address, B256, U256, map::AddressMap};
use blockraft_primitives::{
    Account, ClusterVersion, PoolAdmissionId, PoolTransactionRecord, StoredPoolChange, Transaction,
    TxAdmissionBatch, limits,
};

/// Maximum distance of a pooled transaction's nonce from its sender's next one, under version 1 of
/// the cluster's rules.
const NONCE_GAP_MAX_V1: u64 = 64;

/// The result of applying an `Admit` log entry, which adds a batch of transactions to the pool.
#[derive(Clone, Debug, PartialEq)]
pub struct PoolAdmissionResult {
    /// The pool sequence number or the error of each transaction, in batch order.
    pub tx_results: Vec<Result<PoolAdmissionId, PoolError>>,
    /// The changes to the pool's records, for storage to write.
    pub changes: Vec<StoredPoolChange>,
    /// Transactions that became executable: new ones, and older ones that waited for them.
    pub promoted_transactions: Vec<Transaction>,
}

/// A transaction batch after the leader's check ahead of the Raft log, split into transactions to
/// propose and refusals.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PrecheckedTxBatch {
    /// The transactions that passed the leader's check and are proposed to the Raft log, in order.
    pub passed_transactions: Vec<Transaction>,
    /// For each transaction of the batch: its hash, and the refusal if it is not proposed.
    checked: Vec<(B256, Option<PoolError>)>,
}

impl PrecheckedTxBatch {
    /// Returns the number of transactions that the leader refused without proposing them to the
    /// Raft log.
    pub fn refused_count(&self) -> usize {
        self.checked.len() - self.passed_transactions.len()
    }

    /// Merges the pool's results for the proposed transactions with the refusals that the leader
    /// made before proposing. A refusal becomes "already known" if the transaction itself is pooled
    /// or in the chain, because resending it is not an error. Only the leader can detect this,
    /// because other nodes may not have applied that block yet.
    pub fn merge_verdicts(
        self,
        passed: Vec<Result<(), PoolError>>,
        is_known: impl Fn(&B256) -> bool,
    ) -> Vec<Result<(), PoolError>> {
        let mut passed = passed.into_iter();
        let verdict = |(hash, refused): (B256, Option<PoolError>)| {
            let verdict = match refused {
                Some(error) => Err(error),
                None => passed.next().expect("as many verdicts as transactions passed"),
            };
            match verdict {
                Err(error) if may_refuse_known_transaction(&error) && is_known(&hash) => {
                    Err(PoolError::AlreadyKnown)
                }
                verdict => verdict,
            }
        };
        self.checked.into_iter().map(verdict).collect()
    }
}

impl TransactionPool {
    /// The leader's check before it proposes a transaction. It rejects only transactions that would
    /// certainly be rejected when the entry is applied. Entries in flight may still close a nonce
    /// gap, so gaps, replacements and cumulative costs are left to [`TransactionPool::admit`]. So
    /// is a nonce used in a proposed block, which may never join the chain. In a nearly full pool,
    /// it also rejects a transaction that pays less than all others.
    pub fn precheck_transaction(
        &self,
        tx: &Transaction,
        account: Account,
        rules: &TxAdmissionRules,
    ) -> Result<(), PoolError> {
        self.check_not_pooled(tx)?;
        check_against_account(tx, account, rules)?;
        self.check_not_next_to_evict(tx)?;
        // Computing the length is slow, and a pool with room for a whole entry has room for any
        // transaction in one.
        self.check_capacity(limits::ADMISSION_BATCH_BYTES_MAX)
            .or_else(|_| self.check_capacity(tx.encode_2718_len()))
    }

    /// Applies [`Self::precheck_transaction`] to each transaction of a batch, before the leader
    /// proposes it. `is_contract` distinguishes contract code from delegations (EIP-7702), because
    /// contracts cannot send transactions (EIP-3607).
    pub fn precheck_batch(
        &self,
        transactions: Vec<Transaction>,
        mut account_of: impl FnMut(Address) -> Account,
        mut is_contract: impl FnMut(&Account) -> bool,
        rules: &TxAdmissionRules,
    ) -> PrecheckedTxBatch {
        let len = transactions.len();
        let mut prechecked = PrecheckedTxBatch {
            passed_transactions: Vec::with_capacity(len),
            checked: Vec::with_capacity(len),
        };
        for tx in transactions {
            let sender = tx.signer();
            let account = account_of(sender);
            let mut verdict = check_hardfork_rules(&tx, rules)
                .and_then(|()| self.precheck_transaction(&tx, account, rules));
            if verdict.is_ok() && account.has_code() && is_contract(&account) {
                let code_hash = account.code_hash;
                verdict = Err(PoolError::SenderNotEoa { address: sender, code_hash });
            }
            prechecked.checked.push((*tx.tx_hash(), verdict.err()));
            if prechecked.checked.last().is_some_and(|(_, refused)| refused.is_none()) {
                prechecked.passed_transactions.push(tx);
            }
        }
        prechecked
    }

    /// Adds the transactions of the `Admit` entry at log index `index` to the pool. `account_of`
    /// reads the state of the last applied block, and `rules` are those on top of it.
    pub fn admit(
        &mut self,
        index: u64,
        batch: &TxAdmissionBatch,
        mut account_of: impl FnMut(Address) -> Account,
        rules: &TxAdmissionRules,
    ) -> PoolAdmissionResult {
        let mut accounts = AddressMap::<Account>::default();
        for tx in &batch.transactions {
            accounts.entry(tx.signer()).or_insert_with(|| account_of(tx.signer()));
        }
        self.admit_with_accounts(index, batch, &accounts, rules)
    }

    /// Like [`Self::admit`], with the account of every sender already read.
    pub fn admit_with_accounts(
        &mut self,
        index: u64,
        batch: &TxAdmissionBatch,
        accounts: &AddressMap<Account>,
        rules: &TxAdmissionRules,
    ) -> PoolAdmissionResult {
        let transactions = &batch.transactions;
        let mut result = PoolAdmissionResult {
            tx_results: Vec::with_capacity(transactions.len()),
            changes: Vec::with_capacity(transactions.len()),
            promoted_transactions: Vec::with_capacity(transactions.len()),
        };
        for tx in transactions {
            let verdict =
                self.admit_transaction(index, tx, accounts[&tx.signer()], rules, &mut result);
            result.tx_results.push(verdict);
        }
        result
    }

    /// Checks a transaction and inserts it into the pool, and adds the record changes and the newly
    /// executable transactions to `result`.
    fn admit_transaction(
        &mut self,
        index: u64,
        tx: &Transaction,
        account: Account,
        rules: &TxAdmissionRules,
        result: &mut PoolAdmissionResult,
    ) -> Result<PoolAdmissionId, PoolError> {
        let admission_id = self.next_admission_id;
        let bytes = tx.encode_2718_len();
        let pooled = self.senders.get(&tx.signer());
        self.check_not_pooled(tx)?;
        check_sender(tx, account, pooled, rules)?;
        self.check_capacity(bytes)?;
        let old = pooled.and_then(|sender| sender.get(tx.nonce()));
        let selection_position = old
            .filter(|_| rules.cluster_version >= ClusterVersion::V2)
            .map(|old| old.selection_position);
        let transaction = tx.clone();
        let record = PoolTransactionRecord {
            admission_id,
            admitted_at_index: index,
            replaced_at_index: None,
            transaction,
            inherited_queue_position: selection_position,
        };
        let replaced = self.insert_live(&record, account.nonce);
        if let Some(old) = &replaced {
            let reason = PoolRemovalReason::Replaced { by: *tx.tx_hash() };
            result.changes.push(self.retire_record(old.id, index, reason));
        }
        result.changes.push(StoredPoolChange::Put(record.clone()));
        self.insert_record(record, bytes);
        let sender = self.senders.get(&tx.signer()).expect("the transaction was inserted");
        result
            .promoted_transactions
            .extend(sender.promoted_by(tx.nonce(), replaced.is_some()).cloned());
        Ok(admission_id)
    }

    fn check_not_pooled(&self, tx: &Transaction) -> Result<(), PoolError> {
        if self.ids_by_hash.contains_key(tx.tx_hash()) {
            Err(PoolError::AlreadyKnown)
        } else {
            Ok(())
        }
    }

    /// Checks that the pool has room for a transaction of this length.
    fn check_capacity(&self, bytes: usize) -> Result<(), PoolError> {
        let full = self.records.len() >= self.capacity.count
            || self.size_bytes + bytes > self.capacity.bytes;
        if full { Err(PoolError::PoolFull) } else { Ok(()) }
    }
}

/// Returns whether a pooled or included transaction can get this error when it is sent again. The
/// checks of funds and capacity follow those of the hash and the nonce.
const fn may_refuse_known_transaction(error: &PoolError) -> bool {
    error.may_become_valid()
        || matches!(
            error,
            PoolError::NonceTooLow { .. }
                | PoolError::SenderNotAuthorized
                | PoolError::DeploymentNotAllowed
        )
}

/// Checks a transaction against its sender's account and other pooled transactions.
fn check_sender(
    tx: &Transaction,
    account: Account,
    pooled: Option<&SenderQueue>,
    rules: &TxAdmissionRules,
) -> Result<(), PoolError> {
    check_against_account(tx, account, rules)?;
    if rules.cluster_version < ClusterVersion::V2 {
        check_nonce_gap(tx, pooled.map_or(account.nonce, |s| s.next_nonce))?;
    } else if let Some(sender) = pooled {
        check_self_authorizations(tx, sender)?;
    }
    pooled.map_or(Ok(()), |sender| check_against_pooled(tx, account.balance, sender, rules))
}

/// Checks a transaction independently of its sender's other transactions. The checks are in geth's
/// order, so that both report the same error.
fn check_against_account(
    tx: &Transaction,
    account: Account,
    rules: &TxAdmissionRules,
) -> Result<(), PoolError> {
    check_allowlists(tx, &rules.allowlists)?;
    check_block_gas_limit(tx, rules)?;
    check_priority_fee(tx, rules)?;
    if tx.nonce() < account.nonce {
        return Err(PoolError::NonceTooLow { next: account.nonce, nonce: tx.nonce() });
    }
    let balance = account.balance;
    let cost = max_transaction_cost(tx);
    if cost > balance {
        return Err(PoolError::Funds { balance, cost });
    }
    Ok(())
}

/// Enforces cluster version 1's limit on the distance of a nonce from the sender's next nonce,
/// `next_nonce`.
fn check_nonce_gap(tx: &Transaction, next_nonce: u64) -> Result<(), PoolError> {
    let gap_max = if tx.is_eip4844() { 0 } else { NONCE_GAP_MAX_V1 };
    if tx.nonce() > next_nonce.saturating_add(gap_max) {
        return Err(PoolError::NonceTooHigh { nonce: tx.nonce(), gapped: next_nonce });
    }
    Ok(())
}

/// Refuses a transaction that shares a nonce with another of its sender through an authorization
/// (EIP-7702). Only one of the two could run.
fn check_self_authorizations(tx: &Transaction, sender: &SenderQueue) -> Result<(), PoolError> {
    let nonce = tx.nonce();
    if let Some(before) = sender.entries.range(..sender.position(nonce)).next_back()
        && before.nonce_after > nonce
    {
        return Err(PoolError::NonceTooLow { next: before.nonce_after, nonce });
    }
    if tx.is_eip7702()
        && let Some(later) = sender.entries_from(nonce.saturating_add(1)).next()
        && later.nonce < sender_nonce_after(tx, &authorized_nonces(tx))
    {
        return Err(PoolError::AuthorityReserved);
    }
    Ok(())
}

fn check_against_pooled(
    tx: &Transaction,
    balance: U256,
    sender: &SenderQueue,
    rules: &TxAdmissionRules,
) -> Result<(), PoolError> {
    let cost = max_transaction_cost(tx);
    let queued = sender.executable_cost;
    let is_blob = tx.is_eip4844();
    if is_address_reserved(tx, sender, rules.cluster_version) {
        return Err(PoolError::AddressReserved);
    }
    let old = sender.get(tx.nonce());
    match old.filter(|_| tx.nonce() < sender.next_nonce) {
        // A cheaper replacement is always affordable.
        Some(old) if cost <= old.cost => {}
        Some(old) if (queued - old.cost).saturating_add(cost) > balance => {
            return Err(PoolError::BumpedFunds { balance, queued, bump: cost - old.cost });
        }
        Some(_) => {}
        None if queued.saturating_add(cost) > balance => {
            return Err(PoolError::QueuedFunds { balance, queued, cost });
        }
        None => {}
    }
    let Some(old) = old else {
        let pooled = sender.entries.len();
        let max = if is_blob {
            limits::POOL_BLOB_TX_PER_SENDER_MAX
        } else {
            limits::POOL_TX_PER_SENDER_MAX
        };
        // Transactions behind a gap must not keep out the one that closes it.
        let closes_gap = rules.cluster_version >= ClusterVersion::V2
            && tx.nonce() == sender.next_nonce
            && sender.executable_count() < max;
        if pooled >= max && !closes_gap {
            return Err(PoolError::AccountLimit { pooled: pooled as u64 });
        }
        return Ok(());
    };
    if pays_enough_to_replace(tx, &old.transaction, rules) {
        Ok(())
    } else {
        Err(PoolError::ReplacementUnderpriced)
    }
}

/// Returns whether pooled transactions of the other kind, with or without blobs, exclude `tx`.
///
/// From version 4 on, blob transactions reserve only the nonces from their first one on. A queue
/// therefore holds transactions without blobs first, and then those with blobs.
fn is_address_reserved(tx: &Transaction, sender: &SenderQueue, version: ClusterVersion) -> bool {
    let neighbour = if version < ClusterVersion::V4 {
        sender.entries.front()
    } else if tx.is_eip4844() {
        sender.entries_from(tx.nonce()).next().or_else(|| sender.entries.back())
    } else {
        sender.entries.range(..sender.position(tx.nonce().saturating_add(1))).next_back()
    };
    neighbour.is_some_and(|entry| entry.transaction.is_eip4844() != tx.is_eip4844())
}

/// Returns whether `tx` pays enough to replace `old`.
fn pays_enough_to_replace(tx: &Transaction, old: &Transaction, rules: &TxAdmissionRules) -> bool {
    if !rules.chain_rules.requires_price_bump {
        return tx.max_fee_per_gas() > old.max_fee_per_gas();
    }
    let is_blob = tx.is_eip4844();
    let percent = if is_blob {
        limits::POOL_BLOB_PRICE_BUMP_PERCENT
    } else {
        limits::POOL_PRICE_BUMP_PERCENT
    };
    let blob_fee = |tx: &Transaction| tx.max_fee_per_blob_gas().unwrap_or_default();
    meets_price_bump(tx.max_fee_per_gas(), old.max_fee_per_gas(), percent)
        && meets_price_bump(tip_cap(tx), tip_cap(old), percent)
        && (!is_blob || meets_price_bump(blob_fee(tx), blob_fee(old), percent))
}

fn tip_cap(tx: &Transaction) -> u128 {
    tx.max_priority_fee_per_gas().unwrap_or_else(|| tx.max_fee_per_gas())
}

/// Whether `new` exceeds `old` by geth's price bump: strictly more, and by at least `percent`,
/// rounded down.
fn meets_price_bump(new: u128, old: u128, percent: u128) -> bool {
    let bumped = U256::from(old) * U256::from(100 + percent);
    new > old && U256::from(new) >= bumped / U256::from(100)
}
