//! Tests of transactions as wallets send them: out of order, sped up, behind authorizations.

use super::*;
use alloy_consensus::TxEip7702;
use alloy_eips::eip7702::Authorization;
use alloy_primitives::Signature;
use alloy_signer::SignerSync;
use alloy_signer_local::PrivateKeySigner;
use std::sync::Arc;

fn authority() -> PrivateKeySigner {
    PrivateKeySigner::from_bytes(&B256::repeat_byte(7)).unwrap()
}

fn from_authority(nonce: u64) -> Transaction {
    Arc::new(Recovered::new_unchecked(
        unsigned_value_transfer(9, nonce, 10).inner().clone(),
        authority().address(),
    ))
}

/// A transaction of `from` that carries an authorization of [`authority`] for a chain and a nonce.
fn delegation(
    from: Address,
    nonce: u64,
    fee: u128,
    chain_id: u64,
    authorized_nonce: u64,
) -> Transaction {
    let authorization = Authorization {
        chain_id: U256::from(chain_id),
        address: test_sender_address(8),
        nonce: authorized_nonce,
    };
    let signature = authority().sign_hash_sync(&authorization.signature_hash()).unwrap();
    let tx = TxEip7702 {
        chain_id: TEST_CHAIN_ID,
        nonce,
        gas_limit: 50_000,
        max_fee_per_gas: fee,
        max_priority_fee_per_gas: fee,
        authorization_list: vec![authorization.into_signed(signature)],
        ..TxEip7702::default()
    };
    let envelope = tx.into_signed(Signature::test_signature()).into();
    Arc::new(Recovered::new_unchecked(envelope, from))
}

fn with_authority() -> (PoolFixture, Address) {
    let mut fixture = PoolFixture::new(&[(0, LARGE_BALANCE)]);
    fixture.accounts.insert(authority().address(), account(0, LARGE_BALANCE));
    (fixture, authority().address())
}

#[test]
fn transfers_can_fill_the_nonce_gap_before_a_blob_from_cluster_version_4() {
    let batch = [
        (blob(0, 2, 10, 1), true),
        (unsigned_value_transfer(0, 1, 10), true),
        (blob(0, 0, 10, 1), false),
        (unsigned_value_transfer(0, 0, 10), true),
        (unsigned_value_transfer(0, 1, 20), true),
        (blob(0, 1, 90, 9), false),
        (unsigned_value_transfer(0, 2, 90), false),
        (unsigned_value_transfer(0, 3, 10), false),
        (blob(0, 3, 10, 1), true),
    ];
    let mut fixture = PoolFixture::new(&[(0, LARGE_BALANCE)]);
    for (tx, is_accepted) in &batch {
        let refusal = (!is_accepted).then_some(PoolError::AddressReserved);
        assert_eq!(fixture.admit_one(tx).err(), refusal, "{tx:?}");
    }
    assert_eq!(fixture.candidate_ids(0, 10), [2, 3, 0, 4]);

    let mut older =
        PoolFixture { version: ClusterVersion::V3, ..PoolFixture::new(&[(0, LARGE_BALANCE)]) };
    older.admit_one(&batch[0].0).unwrap();
    assert_eq!(older.admit_one(&batch[1].0), Err(PoolError::AddressReserved));
}

#[test]
fn nonces_are_accepted_in_any_order() {
    let mut fixture = PoolFixture::new(&[(0, u64::MAX), (1, LARGE_BALANCE)]);
    let count_max = limits::POOL_TX_PER_SENDER_MAX as u64;
    let backwards: Vec<_> =
        (1..=count_max).rev().map(|nonce| unsigned_value_transfer(0, nonce, 10)).collect();
    assert!(fixture.admit(&backwards).iter().all(Result::is_ok));
    let full = PoolError::AccountLimit { pooled: count_max };
    assert_eq!(fixture.admit_one(&unsigned_value_transfer(0, count_max + 1, 10)), Err(full));
    fixture.admit_one(&unsigned_value_transfer(0, 0, 10)).expect("it closes the gap");
    assert_eq!(fixture.pool.executable_and_queued_counts(), (count_max as usize + 1, 0));
    assert!(fixture.admit(&[blob(1, 1, 10, 1), blob(1, 0, 10, 1)]).iter().all(Result::is_ok));
    assert_eq!(fixture.pool.next_nonce(test_sender_address(1)), Some(2));
}

#[test]
fn replacement_keeps_its_queue_position_across_restarts_from_cluster_version_2() {
    for (version, order) in [(ClusterVersion::V1, [1, 2, 4]), (ClusterVersion::V2, [4, 1, 2])] {
        let mut fixture =
            PoolFixture { version, ..PoolFixture::new(&[(0, LARGE_BALANCE), (1, LARGE_BALANCE)]) };
        fixture.admit(&[
            unsigned_value_transfer(0, 0, 10),
            unsigned_value_transfer(1, 0, 10),
            unsigned_value_transfer(1, 1, 10),
        ]);
        fixture.admit(&[unsigned_value_transfer(0, 0, 20), unsigned_value_transfer(0, 0, 30)]);
        assert_eq!(fixture.candidate_ids(1, 9), order);
        let stored =
            fixture.pool.records().map(|r| PoolTransactionRecord::decode(&r.encode()).unwrap());
        let restored =
            TransactionPool::restore(stored.collect(), id(5), |_| account(0, LARGE_BALANCE));
        assert_eq!(ids_of(&restored.block_candidates(1, 9, BLOCK_GAS_LIMIT)), order);
    }
}

#[test]
fn anvil_ordering_ranks_transactions_by_when_they_became_executable() {
    let mut fixture =
        PoolFixture::new(&[(0, LARGE_BALANCE), (1, LARGE_BALANCE), (2, LARGE_BALANCE)]);
    fixture.admit(&[
        unsigned_value_transfer(0, 0, 10),
        unsigned_value_transfer(0, 1, 20),
        unsigned_value_transfer(1, 1, 20),
        unsigned_value_transfer(2, 0, 20),
    ]);
    // One closes a gap, and one replaces the first.
    fixture.admit(&[unsigned_value_transfer(1, 0, 30), unsigned_value_transfer(0, 0, 40)]);
    let order = |priority| {
        ids_of(&fixture.pool.candidates_after_in_flight(
            &InFlightNonces::new(),
            priority,
            1,
            9,
            BLOCK_GAS_LIMIT,
        ))
    };
    assert_eq!(order(CandidateTxOrder::Age), [5, 1, 3, 4, 2]);
    assert_eq!(order(CandidateTxOrder::Tip), [5, 4, 1, 2, 3]);
    assert_eq!(order(CandidateTxOrder::FirstExecutable), [3, 4, 2, 5, 1]);
    assert_eq!(order(CandidateTxOrder::FeeCap), [5, 4, 1, 3, 2]);
}

#[test]
fn self_sponsored_authorization_consumes_a_nonce() {
    let (mut fixture, address) = with_authority();
    fixture.admit_one(&delegation(address, 0, 10, TEST_CHAIN_ID, 1)).unwrap();
    assert_eq!(fixture.pool.pending_nonce(address, 0, 1), 2);
    let used = PoolError::NonceTooLow { next: 2, nonce: 1 };
    assert_eq!(fixture.admit_one(&from_authority(1)), Err(used));
    fixture.admit_one(&from_authority(2)).unwrap();
    assert_eq!(fixture.pool.pending_nonce(address, 0, 1), 3);
    assert!(!fixture.pool.is_behind_nonce_gap(&from_authority(2), 1));
    assert_eq!(fixture.candidate_ids(1, 9), [0, 1], "both go into one block");

    // For another chain it uses none.
    fixture.admit_one(&delegation(address, 0, 20, TEST_CHAIN_ID + 1, 1)).unwrap();
    assert_eq!(fixture.pool.pending_nonce(address, 0, 1), 1);
    fixture.admit_one(&from_authority(1)).unwrap();
    let again = delegation(address, 0, 30, 0, 1);
    assert_eq!(fixture.admit_one(&again), Err(PoolError::AuthorityReserved));
}

#[test]
fn sponsored_authorization_consumes_a_nonce_while_its_transaction_is_executable() {
    let (mut fixture, address) = with_authority();
    fixture.admit_one(&delegation(test_sender_address(0), 1, 10, 0, 0)).unwrap();
    assert_eq!(fixture.pool.pending_nonce(address, 0, 1), 0, "the sponsor's is behind a gap");
    fixture.admit_one(&unsigned_value_transfer(0, 0, 10)).unwrap();
    assert_eq!([10, 11].map(|base_fee| fixture.pool.pending_nonce(address, 0, base_fee)), [1, 0]);
    fixture.admit_one(&unsigned_value_transfer(0, 1, 20)).unwrap();
    assert_eq!(
        (fixture.pool.pending_nonce(address, 0, 1), fixture.pool.authorizations.len()),
        (0, 0)
    );
}

#[test]
fn every_pool_removal_records_its_reason() {
    let mut fixture = PoolFixture::new(&[
        (0, LARGE_BALANCE),
        (1, LARGE_BALANCE),
        (2, LARGE_BALANCE),
        (3, LARGE_BALANCE),
        (4, LARGE_BALANCE),
    ]);
    let sent = [
        unsigned_value_transfer(0, 0, 10),
        unsigned_value_transfer(0, 0, 20),
        unsigned_value_transfer(1, 0, 10),
        unsigned_value_transfer(2, 0, 10),
        unsigned_value_transfer(3, 0, 10),
        unsigned_value_transfer(4, 1, 10),
        unsigned_value_transfer(4, 2, 10),
    ];
    fixture.admit(&sent);
    fixture.accounts.insert(test_sender_address(3), account(1, LARGE_BALANCE));
    fixture.include(&fixture.entry(&[1], &[2], &[(2, 0), (3, LARGE_BALANCE)])).unwrap();
    assert_eq!([5, 6].map(|below| fixture.pool.has_expired_transactions(id(below))), [false, true]);
    fixture.pool.expire_nonce_gapped(3, id(6));
    let expected = [
        Some(PoolRemovalReason::Replaced { by: *sent[1].tx_hash() }),
        None,
        Some(PoolRemovalReason::Dropped(TransactionDropReason::Poison)),
        Some(PoolRemovalReason::Unaffordable),
        Some(PoolRemovalReason::NonceUsed),
        Some(PoolRemovalReason::Expired),
        None,
    ];
    assert_eq!(sent.map(|tx| fixture.pool.removal_reason(tx.tx_hash())), expected);
    assert_eq!(fixture.pool.executable_and_queued_counts(), (0, 1));
}

#[test]
fn underpriced_sender_waits_only_if_the_base_fee_can_fall_far_enough() {
    for (fee_cap, base_fee, waits) in
        [(6, 100, false), (7, 8, true), (99, 100, true), (100, 100, false), (7, 0, false)]
    {
        let mut fixture = PoolFixture::new(&[(0, LARGE_BALANCE)]);
        let tx = unsigned_value_transfer(0, 0, fee_cap);
        fixture.admit_one(&tx).unwrap();
        let mut in_flight = InFlightNonces::new();
        assert_eq!(fixture.pool.waits_for_base_fee(&in_flight, base_fee), waits, "{fee_cap}");
        in_flight.add_included([&tx]);
        assert!(!fixture.pool.waits_for_base_fee(&in_flight, base_fee));
    }
}
