use super::*;
use crate::{
    PoolError,
    testing::{BLOCK_GAS_LIMIT, account, rules},
};
use alloy_consensus::{
    Header, SignableTransaction, TxEip1559, TxEip4844, TxEnvelope, transaction::Recovered,
};
use alloy_primitives::U256;
use blockraft_primitives::{
    AccountChange, AccountDiff, BlockLogEntry, ClusterVersion, DroppedTransaction, StateDiff,
    TransactionDropReason, TxAdmissionBatch, limits,
};
use blockraft_test_support::{
    TEST_CHAIN_ID, test_sender_address, unsigned_transaction, unsigned_value_transfer,
};

mod capacity;
mod model;
mod wallet_patterns;

const LARGE_BALANCE: u64 = 1_000_000_000_000;

fn id(id: u64) -> PoolAdmissionId {
    PoolAdmissionId(id)
}

/// A pool under test, with the account state and the log index of the last entry.
#[derive(Clone, Debug, Default)]
struct PoolFixture {
    pool: TransactionPool,
    accounts: BTreeMap<Address, Account>,
    index: u64,
    version: ClusterVersion,
}

impl PoolFixture {
    fn new(balances: &[(u64, u64)]) -> Self {
        let accounts =
            balances.iter().map(|(s, b)| (test_sender_address(*s), account(0, *b))).collect();
        Self { accounts, version: ClusterVersion::LATEST, ..Self::default() }
    }

    fn admit(&mut self, transactions: &[Transaction]) -> Vec<Result<PoolAdmissionId, PoolError>> {
        self.apply(transactions).tx_results
    }

    fn apply(&mut self, transactions: &[Transaction]) -> PoolAdmissionResult {
        self.index += 1;
        let batch = TxAdmissionBatch { transactions: transactions.to_vec() };
        let accounts = &self.accounts;
        let account_of = |a| accounts.get(&a).copied().unwrap_or_default();
        let mut rules = rules();
        rules.cluster_version = self.version;
        self.pool.admit(self.index, &batch, account_of, &rules)
    }

    fn admit_one(&mut self, tx: &Transaction) -> Result<PoolAdmissionId, PoolError> {
        self.admit(std::slice::from_ref(tx)).remove(0)
    }

    /// Returns a block entry with these transactions. It advances each sender's nonce and sets the
    /// given `balances`.
    fn entry(
        &self,
        ids: &[u64],
        dropped_transactions: &[u64],
        balances: &[(u64, u64)],
    ) -> BlockLogEntry {
        let mut accounts = BTreeMap::new();
        for (s, balance) in balances {
            let nonce = self.accounts.get(&test_sender_address(*s)).map_or(0, |a| a.nonce);
            accounts.insert(test_sender_address(*s), account(nonce, *balance));
        }
        for &i in ids {
            let tx =
                self.pool.get_by_admission_id(id(i)).expect("the block names what the pool holds");
            let before = self.accounts.get(&tx.signer()).copied().unwrap_or_default();
            let entry = accounts.entry(tx.signer()).or_insert(before);
            entry.nonce = entry.nonce.max(tx.nonce() + 1);
        }
        let dropped_transactions = dropped_transactions
            .iter()
            .map(|i| DroppedTransaction {
                admission_id: id(*i),
                reason: TransactionDropReason::Poison,
            })
            .collect();
        BlockLogEntry {
            header: Header::default(),
            transactions: ids.iter().copied().map(id).collect(),
            dropped_transactions,
            receipts: Vec::new(),
            diff: diff_of(&accounts).into(),
            pool_log_index: self.index,
            legacy_subtrie_roots: Default::default(),
            access_list: None,
        }
    }

    fn include(
        &mut self,
        entry: &BlockLogEntry,
    ) -> Result<PoolBlockInclusionResult, BlockInclusionError> {
        let included = self.pool.include_block(self.index + 1, entry)?;
        self.index += 1;
        for change in &entry.diff.accounts {
            if let AccountChange::Set(account) = change.change {
                self.accounts.insert(change.address, account);
            }
        }
        Ok(included)
    }

    fn candidate_ids(&self, base_fee: u128, count: usize) -> Vec<u64> {
        ids_of(&self.pool.block_candidates(base_fee, count, BLOCK_GAS_LIMIT))
    }
}

fn diff_of(accounts: &BTreeMap<Address, Account>) -> StateDiff {
    let set = |(address, account): (&Address, &Account)| AccountDiff {
        address: *address,
        change: AccountChange::Set(*account),
        storage_wiped: false,
        storage: Vec::new(),
    };
    StateDiff { accounts: accounts.iter().map(set).collect(), codes: Vec::new() }
}

fn ids_of(candidates: &[(PoolAdmissionId, Transaction)]) -> Vec<u64> {
    candidates.iter().map(|(id, _)| id.0).collect()
}

#[test]
fn admitted_transaction_is_retrievable_and_a_block_candidate() {
    let mut fixture = PoolFixture::new(&[(0, LARGE_BALANCE)]);
    let tx = unsigned_value_transfer(0, 0, 10);
    assert_eq!(fixture.admit_one(&tx), Ok(id(0)));
    assert_eq!(fixture.pool.get_by_hash(tx.tx_hash()), Some((id(0), &tx)));
    assert_eq!(fixture.pool.get_by_admission_id(id(0)), Some(&tx));
    assert_eq!(fixture.pool.next_nonce(test_sender_address(0)), Some(1));
    assert_eq!(fixture.pool.next_nonce(test_sender_address(1)), None);
    assert_eq!(fixture.pool.executable_and_queued_counts(), (1, 0));
    assert_eq!((fixture.pool.len(), fixture.pool.size_bytes()), (1, tx.encode_2718_len()));
    assert_eq!(fixture.pool.block_candidates(10, 9, BLOCK_GAS_LIMIT), [(id(0), tx)]);
    assert!(fixture.pool.has_executable(10));
    assert!(!fixture.pool.has_executable(11));
    assert_eq!(fixture.candidate_ids(11, 9), [0u64; 0]);
}

#[test]
fn pool_rejections_state_the_cause() {
    let cost = U256::from(210_000);
    let mut fixture = PoolFixture::new(&[(0, 210_000 * 3), (1, 210_000 - 1)]);
    fixture.version = ClusterVersion::V1;
    fixture.accounts.insert(test_sender_address(2), account(5, LARGE_BALANCE));
    let gas = TxEip1559 {
        chain_id: TEST_CHAIN_ID,
        gas_limit: BLOCK_GAS_LIMIT + 1,
        ..TxEip1559::default()
    };
    let verdicts = fixture.admit(&[
        unsigned_value_transfer(0, 0, 10),
        unsigned_value_transfer(0, 0, 10),
        unsigned_value_transfer(0, 0, 9),
        unsigned_value_transfer(0, 65, 1),
        unsigned_value_transfer(0, 66, 1),
        unsigned_value_transfer(0, 1, 1),
        unsigned_value_transfer(0, 2, 30),
        unsigned_value_transfer(0, 0, 30),
        unsigned_value_transfer(1, 0, 10),
        unsigned_value_transfer(2, 4, 10),
        unsigned_transaction(2, gas),
    ]);
    let queued = U256::from(231_000);
    let balance = cost * U256::from(3);
    let expected = [
        Ok(id(0)),
        Err(PoolError::AlreadyKnown),
        Err(PoolError::ReplacementUnderpriced),
        Ok(id(1)),
        Err(PoolError::NonceTooHigh { nonce: 66, gapped: 1 }),
        Ok(id(2)),
        Err(PoolError::QueuedFunds { balance, queued, cost: balance }),
        Err(PoolError::BumpedFunds { balance, queued, bump: cost * U256::from(2) }),
        Err(PoolError::Funds { balance: cost - U256::from(1), cost }),
        Err(PoolError::NonceTooLow { next: 5, nonce: 4 }),
        Err(PoolError::BlockGasLimit),
    ];
    assert_eq!(verdicts, expected);
    assert_eq!(
        expected[6].as_ref().unwrap_err().to_string(),
        "insufficient funds for gas * price + value: balance 630000, queued cost 231000, tx cost 630000, overshot 231000"
    );
    assert_eq!(
        expected[7].as_ref().unwrap_err().to_string(),
        "insufficient funds for gas * price + value: balance 630000, queued cost 231000, tx bumped 420000, overshot 21000"
    );
    assert_eq!(
        expected[8].as_ref().unwrap_err().to_string(),
        "insufficient funds for gas * price + value: balance 209999, tx cost 210000, overshot 1"
    );
}

#[test]
fn queued_transactions_do_not_prevent_filling_a_nonce_gap() {
    let mut fixture = PoolFixture::new(&[(0, 210_000 * 3)]);
    // The sender can pay for either transaction, but not for both.
    let verdicts = fixture.admit(&[
        unsigned_value_transfer(0, 1, 20),
        unsigned_value_transfer(0, 0, 20),
        unsigned_value_transfer(0, 2, 1),
    ]);
    let balance = U256::from(630_000);
    let queued = U256::from(840_000);
    let refused = PoolError::QueuedFunds { balance, queued, cost: U256::from(21_000) };
    assert_eq!(verdicts, [Ok(id(0)), Ok(id(1)), Err(refused)]);
}

#[test]
fn queued_transactions_become_pending_when_the_nonce_gap_is_filled() {
    let mut fixture = PoolFixture::new(&[(0, LARGE_BALANCE)]);
    let [first, second, third, fifth] =
        [0, 1, 2, 4].map(|nonce| unsigned_value_transfer(0, nonce, 10));
    let replacement = unsigned_value_transfer(0, 1, 20);
    let rows = [
        (vec![third.clone(), second.clone(), fifth], vec![]),
        (vec![first.clone()], vec![first, second, third]),
        (vec![replacement.clone()], vec![replacement]),
    ];
    for (sent, promoted) in rows {
        let admitted = fixture.apply(&sent);
        assert!(admitted.tx_results.iter().all(Result::is_ok), "{:?}", admitted.tx_results);
        assert_eq!(admitted.promoted_transactions, promoted);
    }
}

#[test]
fn pool_prevalidation_rejects_a_used_nonce_but_accepts_any_future_nonce() {
    let fixture = PoolFixture::new(&[]);
    let early = |nonce| {
        fixture.pool.precheck_transaction(
            &unsigned_value_transfer(0, nonce, 10),
            account(3, LARGE_BALANCE),
            &rules(),
        )
    };
    assert_eq!(early(500), Ok(()));
    assert_eq!(early(3), Ok(()));
    assert_eq!(early(2), Err(PoolError::NonceTooLow { next: 3, nonce: 2 }));
}

#[test]
fn prevalidated_transaction_batch_returns_results_in_submission_order() {
    let fixture = PoolFixture::new(&[(0, LARGE_BALANCE)]);
    let account_of = |a| fixture.accounts.get(&a).copied().unwrap_or_default();
    let batch = vec![
        unsigned_value_transfer(1, 0, 10),
        unsigned_value_transfer(0, 0, 10),
        unsigned_value_transfer(1, 1, 10),
        unsigned_value_transfer(0, 1, 1),
    ];
    let prechecked = fixture.pool.precheck_batch(batch.clone(), account_of, |_| false, &rules());
    assert_eq!(prechecked.passed_transactions, [batch[1].clone(), batch[3].clone()]);
    let funds = || Err(PoolError::Funds { balance: U256::ZERO, cost: U256::from(210_000) });
    assert_eq!(
        prechecked.merge_verdicts(vec![Ok(()), Err(PoolError::PoolFull)], |_| false),
        [funds(), Ok(()), funds(), Err(PoolError::PoolFull)]
    );
}

#[test]
fn leader_reports_a_known_transaction_instead_of_a_changed_rule() {
    let fixture = PoolFixture::new(&[(0, LARGE_BALANCE)]);
    let batch = vec![unsigned_value_transfer(0, 0, 10)];
    let prechecked =
        fixture.pool.precheck_batch(batch, |a| fixture.accounts[&a], |_| false, &rules());
    for error in [
        PoolError::BlockGasLimit,
        PoolError::PriorityFee { tip: 1, needed: 2 },
        PoolError::SenderNotAuthorized,
        PoolError::DeploymentNotAllowed,
    ] {
        let verdicts =
            |is_known| prechecked.clone().merge_verdicts(vec![Err(error.clone())], |_| is_known);
        assert_eq!(verdicts(true), [Err(PoolError::AlreadyKnown)]);
        assert_eq!(verdicts(false), [Err(error.clone())]);
    }
}

/// Returns a blob transaction with the given fee caps for gas and for blob gas.
fn blob(from: u64, nonce: u64, fee: u128, blob_fee: u128) -> Transaction {
    let tx = TxEip4844 {
        chain_id: TEST_CHAIN_ID,
        nonce,
        gas_limit: 21_000,
        max_fee_per_gas: fee,
        max_priority_fee_per_gas: fee,
        max_fee_per_blob_gas: blob_fee,
        blob_versioned_hashes: vec![alloy_primitives::B256::ZERO],
        ..TxEip4844::default()
    };
    let signature = alloy_primitives::Signature::new(U256::from(from + 1), U256::from(1), false);
    let envelope = TxEnvelope::from(tx.into_signed(signature));
    std::sync::Arc::new(Recovered::new_unchecked(envelope, test_sender_address(from)))
}

#[test]
fn sender_cannot_mix_blob_and_non_blob_transactions() {
    let mut fixture = PoolFixture::new(&[(0, LARGE_BALANCE), (1, LARGE_BALANCE)]);
    fixture.admit_one(&blob(0, 0, 10, 1)).unwrap();
    assert_eq!(
        fixture.admit_one(&unsigned_value_transfer(0, 1, 10)),
        Err(PoolError::AddressReserved)
    );
    fixture.admit_one(&unsigned_value_transfer(1, 0, 10)).unwrap();
    assert_eq!(fixture.admit_one(&blob(1, 1, 10, 1)), Err(PoolError::AddressReserved));
}

#[test]
fn blob_transactions_are_capped_and_cluster_version_1_forbids_nonce_gaps() {
    let mut fixture =
        PoolFixture { version: ClusterVersion::V1, ..PoolFixture::new(&[(0, LARGE_BALANCE)]) };
    let gap = PoolError::NonceTooHigh { nonce: 1, gapped: 0 };
    assert_eq!(fixture.admit_one(&blob(0, 1, 10, 1)), Err(gap));
    for nonce in 0..16 {
        fixture.admit_one(&blob(0, nonce, 10, 1)).unwrap();
    }
    let full = PoolError::AccountLimit { pooled: 16 };
    assert_eq!(fixture.admit_one(&blob(0, 16, 10, 1)), Err(full));
}

#[test]
fn balance_must_cover_the_maximum_blob_fee() {
    let cost = 21_000 * 10 + 131_072 * 3;
    let mut fixture = PoolFixture::new(&[(0, cost - 1), (1, cost)]);
    let funds = PoolError::Funds { balance: U256::from(cost - 1), cost: U256::from(cost) };
    assert_eq!(fixture.admit_one(&blob(0, 0, 10, 3)), Err(funds));
    assert_eq!(fixture.admit_one(&blob(1, 0, 10, 3)), Ok(id(0)));
}

#[test]
fn blob_replacement_must_double_every_fee() {
    let check = |fee, blob_fee, expected| {
        let mut fixture = PoolFixture::new(&[(0, LARGE_BALANCE)]);
        fixture.admit_one(&blob(0, 0, 10, 10)).unwrap();
        assert_eq!(fixture.admit_one(&blob(0, 0, fee, blob_fee)), expected, "{fee} {blob_fee}");
    };
    check(20, 20, Ok(id(1)));
    check(19, 20, Err(PoolError::ReplacementUnderpriced));
    check(20, 19, Err(PoolError::ReplacementUnderpriced));
}

#[test]
fn sender_with_contract_code_is_rejected() {
    let fixture = PoolFixture::new(&[]);
    let code_hash = alloy_primitives::B256::repeat_byte(1);
    let account_of = |_| Account { code_hash, ..account(0, LARGE_BALANCE) };
    let precheck = |is_contract: bool| {
        let batch = vec![unsigned_value_transfer(0, 0, 10)];
        let is_contract = move |_: &Account| is_contract;
        fixture.pool.precheck_batch(batch, account_of, is_contract, &rules())
    };
    // A delegation (EIP-7702) is code too.
    assert_eq!(precheck(false).passed_transactions.len(), 1);
    let refused =
        precheck(true).merge_verdicts(Vec::new(), |_| false).remove(0).unwrap_err().to_string();
    assert_eq!(
        refused,
        format!("sender not an eoa: address {}, codehash: {code_hash}", test_sender_address(0))
    );
}

#[test]
fn replacement_must_bump_both_fees_by_ten_percent() {
    let fees = |fee_cap, tip| {
        let max_fee_per_gas = fee_cap;
        let max_priority_fee_per_gas = tip;
        unsigned_transaction(
            0,
            TxEip1559 {
                chain_id: TEST_CHAIN_ID,
                gas_limit: 21_000,
                max_fee_per_gas,
                max_priority_fee_per_gas,
                ..TxEip1559::default()
            },
        )
    };
    let check = |fee_cap, tip, expected| {
        let mut fixture = PoolFixture::new(&[(0, LARGE_BALANCE)]);
        fixture.admit_one(&fees(100, 50)).unwrap();
        assert_eq!(fixture.admit_one(&fees(fee_cap, tip)), expected, "{fee_cap} {tip}");
    };
    check(110, 55, Ok(id(1)));
    check(109, 55, Err(PoolError::ReplacementUnderpriced));
    check(110, 54, Err(PoolError::ReplacementUnderpriced));
    check(200, 50, Err(PoolError::ReplacementUnderpriced));
}

#[test]
fn replaced_transaction_is_retained_while_a_block_can_reference_it() {
    let mut fixture = PoolFixture::new(&[(0, LARGE_BALANCE), (1, LARGE_BALANCE)]);
    let old = unsigned_value_transfer(0, 0, 10);
    let new = unsigned_value_transfer(0, 0, 11);
    let other = unsigned_value_transfer(1, 0, 10);
    fixture.admit(&[old.clone(), other]);
    let cut_before = fixture.entry(&[1], &[], &[]);
    assert_eq!(fixture.admit_one(&new), Ok(id(2)));
    assert_eq!(fixture.pool.get_by_hash(old.tx_hash()), None);
    assert_eq!(fixture.pool.get_by_admission_id(id(0)), Some(&old));
    assert_eq!(fixture.candidate_ids(1, 9), [2, 1]);
    assert_eq!(fixture.pool.executable_and_queued_counts(), (2, 0));

    let included = fixture.include(&cut_before).unwrap();
    assert_eq!(included.pool_changes, [StoredPoolChange::Remove(id(1))]);
    assert_eq!(fixture.pool.get_by_admission_id(id(0)), Some(&old));

    let cut_after = fixture.entry(&[], &[], &[]);
    let included = fixture.include(&cut_after).unwrap();
    assert_eq!(included.pool_changes, [StoredPoolChange::Remove(id(0))]);
    assert_eq!(fixture.pool.get_by_admission_id(id(0)), None);
    assert_eq!(fixture.candidate_ids(1, 9), [2]);
}

#[test]
fn block_built_before_a_replacement_includes_the_original_transaction() {
    let mut fixture = PoolFixture::new(&[(0, LARGE_BALANCE)]);
    let old = unsigned_value_transfer(0, 0, 10);
    fixture.admit_one(&old).unwrap();
    let cut_before = fixture.entry(&[0], &[], &[]);
    fixture.admit_one(&unsigned_value_transfer(0, 0, 11)).unwrap();
    let included = fixture.include(&cut_before).unwrap();
    assert_eq!(included.transactions, [old]);
    assert_eq!(
        included.pool_changes,
        [StoredPoolChange::Remove(id(0)), StoredPoolChange::Remove(id(1))]
    );
    assert!(fixture.pool.is_empty());
    assert_eq!(fixture.pool.size_bytes(), 0);
}

#[test]
fn pool_changes_include_every_record_to_persist() {
    let mut fixture = PoolFixture::new(&[(0, LARGE_BALANCE)]);
    let batch = TxAdmissionBatch {
        transactions: vec![unsigned_value_transfer(0, 0, 10), unsigned_value_transfer(0, 0, 20)],
    };
    let admitted = fixture.pool.admit(7, &batch, |_| account(0, LARGE_BALANCE), &rules());
    let record = |i: u64, replaced_at_index| PoolTransactionRecord {
        admission_id: id(i),
        admitted_at_index: 7,
        replaced_at_index,
        transaction: batch.transactions[i as usize].clone(),
        inherited_queue_position: (i == 1).then_some(id(0)),
    };
    let expected = [
        StoredPoolChange::Put(record(0, None)),
        StoredPoolChange::Put(record(0, Some(7))),
        StoredPoolChange::Put(record(1, None)),
    ];
    assert_eq!(admitted.changes, expected);
    assert_eq!(admitted.tx_results, [Ok(id(0)), Ok(id(1))]);
}

#[test]
fn pool_selects_transactions_for_a_block_in_arrival_and_nonce_order() {
    let mut fixture = PoolFixture::new(&[(0, LARGE_BALANCE), (1, LARGE_BALANCE)]);
    fixture.admit(&[
        unsigned_value_transfer(0, 1, 10), // 0: behind a gap, which 2 closes
        unsigned_value_transfer(1, 0, 10), // 1
        unsigned_value_transfer(0, 0, 10), // 2
        unsigned_value_transfer(1, 1, 10), // 3
        unsigned_value_transfer(0, 3, 10), // 4: behind a gap
    ]);
    assert_eq!(fixture.pool.executable_and_queued_counts(), (4, 1));
    assert_eq!(fixture.candidate_ids(1, 9), [1, 2, 0, 3]);
    assert_eq!(fixture.candidate_ids(1, 2), [1, 2]);
    assert_eq!(fixture.pool.next_nonce(test_sender_address(0)), Some(2));
    let content = fixture.pool.content();
    let expected = SenderPoolContent {
        executable: vec![unsigned_value_transfer(0, 0, 10), unsigned_value_transfer(0, 1, 10)],
        queued: vec![unsigned_value_transfer(0, 3, 10)],
    };
    assert_eq!(content[&test_sender_address(0)], expected);
    assert_eq!(fixture.pool.content_from(test_sender_address(0)), expected);
    assert_eq!(
        content.keys().copied().collect::<Vec<_>>(),
        [test_sender_address(0), test_sender_address(1)]
    );
}

#[test]
fn underpriced_transaction_is_skipped_with_later_nonces_of_its_sender() {
    let mut fixture = PoolFixture::new(&[(0, LARGE_BALANCE), (1, LARGE_BALANCE)]);
    fixture.admit(&[
        unsigned_value_transfer(0, 0, 5),
        unsigned_value_transfer(0, 1, 50),
        unsigned_value_transfer(1, 0, 50),
        unsigned_value_transfer(1, 1, 5),
    ]);
    assert_eq!(fixture.candidate_ids(6, 9), [2]);
    assert_eq!(fixture.candidate_ids(5, 9), [0, 1, 2, 3]);
}

#[test]
fn pool_bounds_transactions_selected_for_a_block_by_minimum_gas_not_declared_gas() {
    let mut fixture =
        PoolFixture::new(&[(0, LARGE_BALANCE), (1, LARGE_BALANCE), (2, LARGE_BALANCE)]);
    let big = |from, gas_limit| {
        unsigned_transaction(
            from,
            TxEip1559 { chain_id: TEST_CHAIN_ID, gas_limit, ..TxEip1559::default() },
        )
    };
    fixture.admit(&[big(0, 60_000), big(1, 50_000), big(2, 21_000)]);
    let offered = |gas| ids_of(&fixture.pool.block_candidates(0, 9, gas));
    assert_eq!(offered(63_000), [0, 1, 2]);
    assert_eq!(offered(62_999), [0, 1]);
    assert_eq!(offered(20_999), [0u64; 0]);
}

#[test]
fn in_flight_transactions_are_not_selected_again() {
    let mut fixture = PoolFixture::new(&[(0, LARGE_BALANCE), (1, LARGE_BALANCE)]);
    let batch: Vec<_> = (0..4)
        .flat_map(|n| [unsigned_value_transfer(0, n, 10), unsigned_value_transfer(1, n, 10)])
        .collect();
    fixture.admit(&batch);
    let first = fixture.pool.block_candidates(1, 3, BLOCK_GAS_LIMIT);
    assert_eq!(ids_of(&first), [0, 1, 2]);
    let mut in_flight = InFlightNonces::new();
    in_flight.add_included(first.iter().map(|(_, tx)| tx));
    let second = fixture.pool.candidates_after_in_flight(
        &in_flight,
        CandidateTxOrder::Age,
        1,
        3,
        BLOCK_GAS_LIMIT,
    );
    assert_eq!(ids_of(&second), [3, 4, 5]);
    in_flight.add_included(second.iter().map(|(_, tx)| tx));
    let third = fixture.pool.candidates_after_in_flight(
        &in_flight,
        CandidateTxOrder::Age,
        1,
        9,
        BLOCK_GAS_LIMIT,
    );
    assert_eq!(ids_of(&third), [6, 7]);

    for ids in [&[0, 1, 2][..], &[3, 4, 5], &[6, 7]] {
        let entry = fixture.entry(ids, &[], &[]);
        fixture.include(&entry).unwrap();
    }
    assert!(fixture.pool.is_empty());
}

#[test]
fn externally_consumed_nonce_makes_pooled_transactions_stale() {
    let mut fixture = PoolFixture::new(&[(0, LARGE_BALANCE)]);
    fixture.admit(&[
        unsigned_value_transfer(0, 0, 10),
        unsigned_value_transfer(0, 1, 10),
        unsigned_value_transfer(0, 2, 10),
    ]);
    // An EIP-7702 authorization raises the nonce without a transaction of the account's own.
    let mut entry = fixture.entry(&[], &[], &[]);
    entry.diff =
        diff_of(&BTreeMap::from([(test_sender_address(0), account(2, LARGE_BALANCE))])).into();
    let included = fixture.include(&entry).unwrap();
    assert_eq!(
        included.pool_changes,
        [StoredPoolChange::Remove(id(0)), StoredPoolChange::Remove(id(1))]
    );
    assert_eq!(fixture.candidate_ids(1, 9), [2]);
    assert_eq!(fixture.pool.executable_and_queued_counts(), (1, 0));
}

#[test]
fn unaffordable_transactions_are_evicted() {
    let mut fixture = PoolFixture::new(&[(0, 21_000 * 30)]);
    fixture.admit(&[
        unsigned_value_transfer(0, 0, 10),
        unsigned_value_transfer(0, 1, 5),
        unsigned_value_transfer(0, 2, 10),
        unsigned_value_transfer(0, 3, 1),
    ]);
    let cut_before = fixture.entry(&[1, 2], &[], &[]);
    let entry = fixture.entry(&[0], &[], &[(0, 21_000 * 5)]);
    let included = fixture.include(&entry).unwrap();
    let retired = PoolTransactionRecord {
        admission_id: id(2),
        admitted_at_index: 1,
        replaced_at_index: Some(2),
        transaction: unsigned_value_transfer(0, 2, 10),
        inherited_queue_position: None,
    };
    assert_eq!(
        included.pool_changes,
        [StoredPoolChange::Remove(id(0)), StoredPoolChange::Put(retired)]
    );
    assert_eq!(fixture.candidate_ids(1, 9), [1]);
    assert_eq!(fixture.pool.executable_and_queued_counts(), (1, 1));
    assert_eq!(fixture.pool.get_by_hash(unsigned_value_transfer(0, 2, 10).tx_hash()), None);

    // The block in flight funds the sender and still includes the transaction.
    let included = fixture.include(&cut_before).unwrap();
    assert_eq!(
        included.transactions,
        [unsigned_value_transfer(0, 1, 5), unsigned_value_transfer(0, 2, 10)]
    );
    assert_eq!(fixture.candidate_ids(1, 9), [3]);
}

#[test]
fn dropped_transaction_leaves_a_nonce_gap() {
    let mut fixture = PoolFixture::new(&[(0, LARGE_BALANCE)]);
    fixture.admit(&[unsigned_value_transfer(0, 0, 10), unsigned_value_transfer(0, 1, 10)]);
    let entry = fixture.entry(&[], &[0, 77], &[]);
    let included = fixture.include(&entry).unwrap();
    assert_eq!(included.pool_changes, [StoredPoolChange::Remove(id(0))]);
    assert_eq!(fixture.candidate_ids(1, 9), [0u64; 0]);
    assert_eq!(fixture.pool.executable_and_queued_counts(), (0, 1));
    assert_eq!(fixture.admit_one(&unsigned_value_transfer(0, 0, 20)), Ok(id(2)));
    assert_eq!(fixture.candidate_ids(1, 9), [2, 1]);
}

#[test]
fn block_inconsistent_with_the_pool_leaves_it_unchanged() {
    let mut fixture = PoolFixture::new(&[(0, LARGE_BALANCE), (1, LARGE_BALANCE)]);
    fixture.admit(&[unsigned_value_transfer(0, 0, 10), unsigned_value_transfer(1, 0, 10)]);
    let before = fixture.pool.clone();
    let mut unknown = fixture.entry(&[0, 1], &[], &[]);
    unknown.transactions[1] = id(9);
    assert_eq!(
        fixture.include(&unknown),
        Err(BlockInclusionError::UnknownTransaction { number: 0, id: id(9) })
    );
    let mut unused = fixture.entry(&[0, 1], &[], &[]);
    std::sync::Arc::make_mut(&mut unused.diff)
        .accounts
        .retain(|a| a.address != test_sender_address(1));
    assert_eq!(
        fixture.include(&unused),
        Err(BlockInclusionError::NonceNotAdvanced { number: 0, id: id(1) })
    );
    assert_eq!(fixture.pool, before);
}
