//! Random histories of a pool with blocks in flight. Two members apply the same entries.

use super::*;
use proptest::prelude::*;

const SENDER_COUNT: u64 = 4;

#[derive(Clone, Debug)]
enum PoolTestStep {
    /// Admit transactions, each given as sender, nonce relative to the state nonce (it may be too
    /// low), and fee.
    Admit(Vec<(u64, u64, u128)>),
    /// Cut a block with this number of transactions and propose it; the first may be dropped
    /// instead.
    Cut { count: usize, drop_first: bool },
    /// Evict until at most `count` transactions remain, at most `gapped` of them behind gaps.
    MakeRoom { count: usize, gapped: usize },
    /// The oldest proposed block is applied, and leaves a sender with a balance for this number of
    /// transfers.
    Apply { sender: u64, worth: u64, extra_nonces: u64 },
}

fn step() -> impl Strategy<Value = PoolTestStep> {
    let tx = (0..SENDER_COUNT, 0..9u64, prop::sample::select(vec![5u128, 10, 11, 20]));
    prop_oneof![
        4 => prop::collection::vec(tx, 0..8).prop_map(PoolTestStep::Admit),
        2 => (0..6usize, any::<bool>())
            .prop_map(|(count, drop_first)| PoolTestStep::Cut { count, drop_first }),
        1 => (0..12usize, 0..4usize)
            .prop_map(|(count, gapped)| PoolTestStep::MakeRoom { count, gapped }),
        2 => (0..SENDER_COUNT, 0..60u64, prop_oneof![4 => Just(0), 1 => 1..3u64]).prop_map(
            |(sender, worth, extra_nonces)| PoolTestStep::Apply { sender, worth, extra_nonces }
        ),
    ]
}

struct ProposedBlock {
    chosen: Vec<(PoolAdmissionId, Transaction)>,
    dropped: Vec<(PoolAdmissionId, Transaction)>,
    pool_index: u64,
}

/// The cluster: two nodes that apply the same log, one of which also leads.
struct ReplicatedPoolModel {
    leader: PoolFixture,
    follower: TransactionPool,
    proposed: std::collections::VecDeque<ProposedBlock>,
    /// Hashes of the transactions that were admitted and are in no block.
    requested: BTreeSet<B256>,
}

impl ReplicatedPoolModel {
    fn new(capacity: usize, version: ClusterVersion) -> Self {
        let pool = TransactionPool::new().with_capacity(capacity);
        let balances: Vec<_> = (0..SENDER_COUNT).map(|s| (s, 21_000 * 100)).collect();
        Self {
            leader: PoolFixture { pool: pool.clone(), version, ..PoolFixture::new(&balances) },
            follower: pool,
            proposed: Default::default(),
            requested: BTreeSet::new(),
        }
    }

    fn run(&mut self, step: PoolTestStep) {
        match step {
            PoolTestStep::Admit(offers) => self.admit(&offers),
            PoolTestStep::Cut { count, drop_first } => self.cut(count, drop_first),
            PoolTestStep::MakeRoom { count, gapped } => self.make_room(count, gapped),
            PoolTestStep::Apply { sender, worth, extra_nonces } => {
                self.apply(sender, worth, extra_nonces)
            }
        }
    }

    fn admit(&mut self, offers: &[(u64, u64, u128)]) {
        let tx = |(s, ahead, fee): &(u64, u64, u128)| {
            let nonce = self.leader.accounts[&test_sender_address(*s)].nonce + ahead;
            unsigned_value_transfer(*s, nonce.saturating_sub(1), *fee)
        };
        let transactions: Vec<_> = offers.iter().map(tx).collect();
        let admitted = self.leader.apply(&transactions);
        let verdicts = transactions.iter().zip(&admitted.tx_results);
        self.requested
            .extend(verdicts.filter(|(_, verdict)| verdict.is_ok()).map(|(tx, _)| *tx.tx_hash()));
        let accounts = self.leader.accounts.clone().into_iter().collect();
        let mut rules = rules();
        rules.cluster_version = self.leader.version;
        let index = self.leader.index;
        let batch = TxAdmissionBatch { transactions };
        assert_eq!(self.follower.admit_with_accounts(index, &batch, &accounts, &rules), admitted);
    }

    fn make_room(&mut self, count: usize, gapped: usize) {
        let capacity = eviction::PoolCapacity { count, bytes: usize::MAX, gapped };
        let is_idle = self.proposed.is_empty();
        let pool_index = if is_idle { self.leader.index } else { 0 };
        self.leader.index += 1;
        let index = self.leader.index;
        let changes = self.leader.pool.evict_down_to(&capacity, index, pool_index);
        assert_eq!(self.follower.evict_down_to(&capacity, index, pool_index), changes);
        let (executable, queued) = self.leader.pool.executable_and_queued_counts();
        assert!(executable + queued <= count && queued <= gapped);
        assert!(!is_idle || self.leader.pool.retired.iter().all(|(at, _)| *at == index));
    }

    fn cut(&mut self, count: usize, drop_first: bool) {
        let mut in_flight = InFlightNonces::new();
        for cut in &self.proposed {
            in_flight.add_included(cut.chosen.iter().map(|(_, tx)| tx));
            in_flight.add_dropped(cut.dropped.iter().map(|(_, tx)| tx));
        }
        let mut chosen = self.leader.pool.candidates_after_in_flight(
            &in_flight,
            CandidateTxOrder::Age,
            6,
            count,
            u64::MAX,
        );
        let mut next: BTreeMap<Address, u64> = BTreeMap::new();
        for (_, tx) in &chosen {
            let state = self.leader.accounts[&tx.signer()].nonce;
            let from = in_flight.next_nonce(tx.signer()).unwrap_or(0).max(state);
            let expected = next.entry(tx.signer()).or_insert(from);
            assert_eq!(tx.nonce(), *expected, "a gap is offered");
            assert!(tx.max_fee_per_gas() >= 6);
            *expected += 1;
        }
        let mut dropped = Vec::new();
        if drop_first && !chosen.is_empty() {
            let (id, first) = chosen.remove(0);
            chosen.retain(|(_, tx)| tx.signer() != first.signer());
            dropped.push((id, first));
        }
        self.proposed.push_back(ProposedBlock { chosen, dropped, pool_index: self.leader.index });
    }

    fn apply(&mut self, touched: u64, worth: u64, extra_nonces: u64) {
        let Some(cut) = self.proposed.pop_front() else { return };
        let mut accounts = BTreeMap::new();
        let runnable: Vec<_> = cut
            .chosen
            .into_iter()
            .filter(|(_, tx)| {
                // Execution skips a transaction that an earlier block made stale, and its sender's
                // later ones.
                let state = self.leader.accounts[&tx.signer()];
                let account = accounts.entry(tx.signer()).or_insert(state);
                let runs = account.nonce == tx.nonce();
                account.nonce += u64::from(runs);
                runs
            })
            .map(|(admission_id, _)| admission_id)
            .collect();
        let state = self.leader.accounts[&test_sender_address(touched)];
        let account = accounts.entry(test_sender_address(touched)).or_insert(state);
        account.balance = U256::from(worth * 21_000);
        account.nonce += extra_nonces;
        let dropped = cut.dropped.into_iter();
        let entry = BlockLogEntry {
            header: Header::default(),
            transactions: runnable,
            dropped_transactions: dropped
                .map(|(admission_id, _)| DroppedTransaction {
                    admission_id,
                    reason: TransactionDropReason::Invalid,
                })
                .collect(),
            receipts: Vec::new(),
            diff: diff_of(&accounts).into(),
            pool_log_index: cut.pool_index,
            legacy_subtrie_roots: Default::default(),
            access_list: None,
        };
        let included = self.leader.include(&entry).expect("what is on its way can be resolved");
        let index = self.leader.index;
        self.requested.retain(|hash| included.transactions.iter().all(|tx| tx.tx_hash() != hash));
        assert_eq!(self.follower.include_checked_block(index, &entry), included);
    }

    fn check(&self) {
        let PoolFixture { pool, accounts, .. } = &self.leader;
        assert_eq!(pool, &self.follower, "same entries, same pool");
        let indexes = |pool: &TransactionPool| {
            let sender = |(address, it): (&Address, &SenderQueue)| {
                (*address, (it.next_nonce, it.executable_cost))
            };
            let senders: BTreeMap<_, _> = pool.senders.iter().map(sender).collect();
            let candidates = pool.block_candidates(6, usize::MAX, u64::MAX);
            (
                senders,
                pool.ids_by_hash.clone(),
                pool.executable_and_queued_counts(),
                pool.size_bytes(),
                candidates,
            )
        };
        assert_eq!(indexes(pool), indexes(&self.follower));
        for hash in &self.requested {
            assert_eq!(pool.removal_reason(hash), self.follower.removal_reason(hash));
            assert!(
                pool.get_by_hash(hash).is_some() || pool.removal_reason(hash).is_some(),
                "it vanished"
            );
        }
        let records = pool.records().cloned().collect();
        let restored =
            TransactionPool::restore(records, pool.next_admission_id(), |a| accounts[&a]);
        assert_eq!(pool, &restored, "same records, same pool");
        assert_eq!(pool.executable_and_queued_counts(), restored.executable_and_queued_counts());
        assert_eq!(pool.size_bytes(), restored.size_bytes());
        assert_eq!(
            pool.block_candidates(6, usize::MAX, u64::MAX),
            restored.block_candidates(6, usize::MAX, u64::MAX)
        );
        assert_eq!(pool.has_executable(6), !pool.block_candidates(6, 1, u64::MAX).is_empty());
        for (address, live) in pool.content() {
            let nonce = accounts[&address].nonce;
            let nonces: Vec<_> = live.executable.iter().map(|tx| tx.nonce()).collect();
            let next = pool.next_nonce(address).expect("a sender with content");
            assert_eq!(nonces, (nonce..next).collect::<Vec<_>>());
            assert!(live.queued.iter().all(|tx| tx.nonce() > next));
            let costs = live.executable.iter().map(crate::pool::sender_queue::max_transaction_cost);
            assert_eq!(pool.senders.get(&address).unwrap().executable_cost, costs.sum::<U256>());
            for tx in live.executable.iter().chain(&live.queued) {
                assert!(
                    crate::pool::sender_queue::max_transaction_cost(tx)
                        <= accounts[&address].balance
                );
                assert_eq!(pool.get_by_hash(tx.tx_hash()).map(|(_, found)| found), Some(tx));
            }
        }
    }
}

#[test]
fn selection_index_is_built_on_demand_and_dropped_by_a_large_block() {
    let mut fixture = PoolFixture::new(&(0..100).map(|s| (s, LARGE_BALANCE)).collect::<Vec<_>>());
    let transactions: Vec<_> =
        (0..200).map(|n| unsigned_value_transfer(n % 100, n / 100, 10)).collect();
    fixture.apply(&transactions);
    assert!(fixture.pool.has_executable(10));
    assert!(fixture.pool.selection_index.get().is_none());

    assert_eq!(ids_of(&fixture.pool.block_candidates(10, 2, u64::MAX)), [0, 1]);
    let entry = fixture.entry(&(0..100).collect::<Vec<_>>(), &[], &[]);
    fixture.include(&entry).unwrap();
    assert!(fixture.pool.selection_index.get().is_none());
    assert_eq!(ids_of(&fixture.pool.block_candidates(10, 2, u64::MAX)), [100, 101]);
}

#[test]
fn block_that_references_a_pooled_transaction_twice_includes_it_twice() {
    let mut fixture = PoolFixture::new(&[(0, LARGE_BALANCE)]);
    let tx = unsigned_value_transfer(0, 0, 10);
    fixture.admit_one(&tx).unwrap();
    let included = fixture.include(&fixture.entry(&[0, 0], &[], &[])).unwrap();
    assert_eq!(included.transactions, [tx.clone(), tx]);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..Default::default() })]

    #[test]
    fn pool_invariants_hold_for_random_operation_sequences(
        steps in prop::collection::vec(step(), 1..60),
        capacity in prop::sample::select(vec![6, 12, limits::POOL_TX_COUNT_MAX]),
        version in prop::sample::select(vec![ClusterVersion::V1, ClusterVersion::LATEST]),
    ) {
        let mut model = ReplicatedPoolModel::new(capacity, version);
        for step in steps {
            model.run(step);
            model.check();
        }
    }
}
