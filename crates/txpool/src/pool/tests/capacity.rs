//! The limits on the number and size of pooled transactions.

use super::*;

#[test]
fn pool_count_limits_are_enforced() {
    let mut fixture = PoolFixture::new(&[(0, u64::MAX)]);
    let count_max = limits::POOL_TX_PER_SENDER_MAX as u64;
    let batch: Vec<_> = (0..count_max).map(|n| unsigned_value_transfer(0, n, 10)).collect();
    assert!(fixture.admit(&batch).iter().all(Result::is_ok));
    assert_eq!(
        fixture.admit_one(&unsigned_value_transfer(0, count_max, 10)),
        Err(PoolError::AccountLimit { pooled: count_max })
    );
    assert_eq!(fixture.admit_one(&unsigned_value_transfer(0, 5, 20)), Ok(id(count_max)));

    let left = limits::POOL_TX_COUNT_MAX as u64 - count_max - 1;
    fixture
        .accounts
        .extend((1..=left + 1).map(|s| (test_sender_address(s), account(0, LARGE_BALANCE))));
    let batch: Vec<_> = (1..=left).map(|s| unsigned_value_transfer(s, 0, 10)).collect();
    assert!(fixture.admit(&batch).iter().all(Result::is_ok));
    assert_eq!(fixture.pool.len(), limits::POOL_TX_COUNT_MAX);
    assert_eq!(
        fixture.admit_one(&unsigned_value_transfer(left + 1, 0, 10)),
        Err(PoolError::PoolFull)
    );
    assert_eq!(fixture.admit_one(&unsigned_value_transfer(0, 6, 20)), Err(PoolError::PoolFull));
    assert_eq!(fixture.pool.block_candidates(1, 20_000, u64::MAX).len(), 20_000);
}

#[test]
fn pool_byte_limit_is_enforced() {
    let mut fixture = PoolFixture::new(&[(0, u64::MAX)]);
    let big = |nonce| {
        let input = vec![0; 120_000].into();
        unsigned_transaction(
            0,
            TxEip1559 {
                chain_id: TEST_CHAIN_ID,
                nonce,
                gas_limit: 1,
                input,
                ..TxEip1559::default()
            },
        )
    };
    let fits = (limits::POOL_BYTES_MAX / big(1000).encode_2718_len()) as u64;
    let refused = (0..fits + 10).find(|n| fixture.admit_one(&big(*n)).is_err());
    assert_eq!(refused, Some(fits));
    assert!(fixture.pool.size_bytes() <= limits::POOL_BYTES_MAX);
    assert_eq!(fixture.admit_one(&big(fits)), Err(PoolError::PoolFull));
}

/// Fills the pool with transactions from `next` as long as a leader would propose them, evicting
/// when eviction is due.
fn fill(fixture: &mut PoolFixture, mut next: impl FnMut(u64) -> Transaction) {
    for n in 0..limits::POOL_TX_COUNT_MAX as u64 + 10_000 {
        let tx = next(n);
        let account = fixture.accounts[&tx.signer()];
        if fixture.pool.precheck_transaction(&tx, account, &rules()).is_err() {
            return;
        }
        fixture.admit_one(&tx).unwrap();
        if fixture.pool.needs_eviction() {
            let applied = fixture.index;
            fixture.index += 1;
            fixture.pool.evict_to_low_watermark(fixture.index, applied);
        }
    }
}

#[test]
fn nonce_gapped_transactions_cannot_exhaust_the_pool() {
    let per_sender = 64;
    let senders = (limits::POOL_TX_COUNT_MAX as u64 + 10_000).div_ceil(per_sender);
    let balances: Vec<_> = (0..=senders).map(|s| (s, LARGE_BALANCE)).collect();
    let mut fixture = PoolFixture::new(&balances);
    // Nonce 0 never comes.
    fill(&mut fixture, |n| unsigned_value_transfer(n / per_sender, 1 + n % per_sender, 1_000));
    let (executable, queued) = fixture.pool.executable_and_queued_counts();
    assert!(executable == 0 && queued <= limits::POOL_GAPPED_TX_COUNT_MAX, "{queued}");
    // The oldest transactions were evicted.
    assert_eq!(fixture.pool.content_from(test_sender_address(0)), SenderPoolContent::default());
    assert_eq!(
        fixture.pool.content_from(test_sender_address(senders - 2)).queued.len() as u64,
        per_sender
    );
    assert!(fixture.admit_one(&unsigned_value_transfer(senders, 0, 1)).is_ok());
}

#[test]
fn one_low_fee_account_cannot_exhaust_the_pool() {
    let mut fixture = PoolFixture::new(&[(0, LARGE_BALANCE), (1, LARGE_BALANCE)]);
    let large = |nonce, fee| {
        let input = vec![0; 120_000].into();
        let tx = TxEip1559 {
            chain_id: TEST_CHAIN_ID,
            nonce,
            gas_limit: 2_000_000,
            max_fee_per_gas: fee,
            max_priority_fee_per_gas: fee,
            input,
            ..TxEip1559::default()
        };
        unsigned_transaction(0, tx)
    };
    fill(&mut fixture, |nonce| large(nonce, 1));
    let mut offer = |tx: &Transaction| {
        let account = fixture.accounts[&tx.signer()];
        fixture.pool.precheck_transaction(tx, account, &rules())?;
        fixture.admit_one(tx)
    };
    assert_eq!(
        offer(&unsigned_value_transfer(1, 0, 1)),
        Err(PoolError::PoolFull),
        "it pays no more"
    );
    assert!(offer(&unsigned_value_transfer(1, 0, 2)).is_ok());
    assert!(offer(&large(0, 2)).is_ok(), "the sender replaces the first");
}
