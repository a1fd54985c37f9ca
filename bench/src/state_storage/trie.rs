//! Measures the state trie: batched keccak, updates and root computation on one and two cores, and
//! memory usage.

use super::{
    BenchThresholdReport, measure_seconds, min_thread_cpu_seconds,
    synthetic_chain::numbered_address,
};
use crate::performance_targets::{NO_BOUNDS, lower_bounds, upper_bounds};
use alloy_primitives::{B256, U256, keccak256};
use alloy_rlp::Encodable;
use alloy_trie::{EMPTY_ROOT_HASH, HashBuilder, Nibbles, TrieAccount};
use blockraft_keccak::keccak256_batch;
use blockraft_primitives::{Account, AccountChange, AccountDiff, SlotChange, StateDiff};
use blockraft_trie::{StateTrie, SubtrieBuilder, TrieError};
use nix::time::ClockId;
use rand::{Rng, SeedableRng, rngs::SmallRng, seq::SliceRandom};
use rayon::{ThreadPool, ThreadPoolBuilder};
use std::hint::black_box;

/// Number of accounts that each diff changes in the comparison of one core with two.
const CHANGED_ACCOUNTS: usize = 10_000;
/// Number of one contract's slots that each diff changes in the comparison of one core with two.
const CHANGED_SLOTS: usize = 50_000;

/// Measures the trie on a state of `accounts` accounts, and adds the results to the report.
pub(super) fn measure_trie(
    accounts: usize,
    report: &mut BenchThresholdReport,
) -> anyhow::Result<()> {
    for len in [136, 532] {
        measure_batched_keccak(len, report);
    }
    let pools = (
        ThreadPoolBuilder::new().num_threads(1).build()?,
        ThreadPoolBuilder::new().num_threads(2).build()?,
    );
    measure_account_updates(accounts, &pools, report)?;
    measure_contract_storage_updates(accounts, &pools, report);
    Ok(())
}

fn measure_batched_keccak(len: usize, report: &mut BenchThresholdReport) {
    let messages: Vec<Vec<u8>> = (0..1000usize).map(|n| vec![n as u8; len]).collect();
    let one_by_one = min_thread_cpu_seconds(15, || {
        for message in &messages {
            black_box(keccak256(black_box(message)));
        }
    });
    let batched = min_thread_cpu_seconds(15, || {
        black_box(keccak256_batch(&messages, |message, out| out.extend_from_slice(message)));
    });
    let nanos = |seconds: f64| seconds * 1e9 / messages.len() as f64;
    report.add(
        format!("batched keccak against one by one, {len} bytes"),
        one_by_one / batched,
        "x",
        format!("{:.0} ns to {:.0} ns", nanos(one_by_one), nanos(batched)),
        lower_bounds(1.6, 1.9),
    );
}

fn random_account(rng: &mut SmallRng) -> Account {
    let balance = U256::from(rng.random::<u64>());
    Account { nonce: rng.random_range(0..1000), balance, ..Account::default() }
}

/// Returns a state diff that sets the given accounts to random values.
fn random_values_diff(rng: &mut SmallRng, mut picks: Vec<usize>) -> StateDiff {
    picks.sort_unstable();
    let accounts = picks.into_iter().map(|n| AccountDiff {
        address: numbered_address(n),
        change: AccountChange::Set(random_account(rng)),
        storage_wiped: false,
        storage: Vec::new(),
    });
    StateDiff { accounts: accounts.collect(), codes: Vec::new() }
}

/// Returns a state diff that changes `count` random accounts out of `total`.
fn random_diff(rng: &mut SmallRng, total: usize, count: usize) -> StateDiff {
    let picks = rand::seq::index::sample(rng, total, count.min(total)).into_vec();
    random_values_diff(rng, picks)
}

fn measure_account_updates(
    total: usize,
    pools: &(ThreadPool, ThreadPool),
    report: &mut BenchThresholdReport,
) -> anyhow::Result<()> {
    let mut rng = SmallRng::seed_from_u64(1);
    let mut flat: Vec<(B256, Account)> =
        (0..total).map(|n| (keccak256(numbered_address(n)), random_account(&mut rng))).collect();
    flat.sort_unstable_by_key(|(key, _)| *key);
    let (full, full_root) = rebuild_with_hash_builder(&flat);

    let (build_seconds, trie) =
        pools.0.install(|| measure_seconds(ClockId::CLOCK_THREAD_CPUTIME_ID, || build_trie(&flat)));
    let mut trie = trie?;
    anyhow::ensure!(
        trie.root() == full_root,
        "the computed state root differs from alloy-trie's root"
    );
    report.add(
        format!("build {total} accounts from flat state and hash, one core, against HashBuilder"),
        full / build_seconds,
        "x",
        format!("{:.0} ns a leaf", build_seconds * 1e9 / total as f64),
        NO_BOUNDS,
    );
    let bytes_each = |trie: &StateTrie| trie.memory_bytes() as f64 / total as f64;
    let bounds = upper_bounds(220.0, 150.0);
    report.add("trie memory per account", bytes_each(&trie), " B", "just built", bounds);

    for count in [1_000, CHANGED_ACCOUNTS, 50_000] {
        let runs = if count <= CHANGED_ACCOUNTS { 40 } else { 9 };
        let diffs: Vec<_> = (0..runs).map(|_| random_diff(&mut rng, total, count)).collect();
        let one_core = pools.0.install(|| {
            let mut next = diffs.iter();
            min_thread_cpu_seconds(diffs.len(), || {
                trie.update(next.next().expect("one for each run"));
                black_box(trie.root());
            })
        });
        report.add(
            format!("update {count} random of {total} accounts and root, one core, against a full HashBuilder rebuild"),
            full / one_core,
            "x",
            format!("{:.0} ms to {:.2} ms", full * 1e3, one_core * 1e3),
            if count == CHANGED_ACCOUNTS { lower_bounds(30.0, 60.0) } else { NO_BOUNDS },
        );
    }
    let diffs: Vec<_> = (0..60).map(|_| random_diff(&mut rng, total, CHANGED_ACCOUNTS)).collect();
    let (ratio, detail) = two_core_speedup(&mut trie, &diffs, pools);
    let what = format!("the same ({CHANGED_ACCOUNTS}) on two cores against one");
    report.add(what, ratio, "x", detail, lower_bounds(1.7, 1.9));
    drop(trie);

    // Insert every account into an empty trie through the update path, in random order.
    let mut order: Vec<usize> = (0..total).collect();
    order.shuffle(&mut rng);
    let mut grown = StateTrie::new();
    for chunk in order.chunks(5_000) {
        grown.update(&random_values_diff(&mut rng, chunk.to_vec()));
    }
    grown.root();
    report.add(
        "trie memory per account",
        bytes_each(&grown),
        " B",
        "grown by 5,000 at a time",
        bounds,
    );
    Ok(())
}

/// Computes the root from sorted leaves with alloy's `HashBuilder`. Returns the minimum CPU time in
/// seconds, and the root.
fn rebuild_with_hash_builder(flat: &[(B256, Account)]) -> (f64, B256) {
    let leaf = |(key, account): &(B256, Account)| {
        let Account { nonce, balance, code_hash } = *account;
        let mut rlp = Vec::new();
        TrieAccount { nonce, balance, storage_root: EMPTY_ROOT_HASH, code_hash }.encode(&mut rlp);
        (Nibbles::unpack(key), rlp)
    };
    let leaves: Vec<(Nibbles, Vec<u8>)> = flat.iter().map(leaf).collect();
    let mut root = B256::ZERO;
    let min_seconds = min_thread_cpu_seconds(3, || {
        let mut builder = HashBuilder::default();
        for (path, value) in &leaves {
            builder.add_leaf(*path, value);
        }
        root = builder.root();
    });
    (min_seconds, root)
}

fn build_trie(flat: &[(B256, Account)]) -> Result<StateTrie, TrieError> {
    StateTrie::build(|prefix, builder: &mut SubtrieBuilder| {
        let from = flat.partition_point(|(key, _)| key.0[0] < prefix);
        let of_prefix = flat[from..].iter().take_while(|(key, _)| key.0[0] == prefix);
        for (key, account) in of_prefix {
            builder.add_account(*key, account, [])?;
        }
        Ok(())
    })
}

/// Returns the speedup of a trie update and root computation on two threads over one, from the best
/// wall times of alternating runs.
fn two_core_speedup(
    trie: &mut StateTrie,
    diffs: &[StateDiff],
    pools: &(ThreadPool, ThreadPool),
) -> (f64, String) {
    let mut best = [f64::MAX; 2];
    for (run, diff) in diffs.iter().enumerate() {
        let pool = if run % 2 == 0 { &pools.0 } else { &pools.1 };
        let (seconds, ()) = pool.install(|| {
            measure_seconds(ClockId::CLOCK_MONOTONIC, || {
                trie.update(diff);
                black_box(trie.root());
            })
        });
        best[run % 2] = best[run % 2].min(seconds);
    }
    (best[0] / best[1], format!("{:.2} ms to {:.2} ms", best[0] * 1e3, best[1] * 1e3))
}

fn measure_contract_storage_updates(
    total: usize,
    pools: &(ThreadPool, ThreadPool),
    report: &mut BenchThresholdReport,
) {
    let mut rng = SmallRng::seed_from_u64(2);
    let contract = Account { nonce: 1, code_hash: B256::repeat_byte(1), ..Account::default() };
    let mut change = |slots: Vec<usize>| {
        let storage = slots.into_iter().map(|n| SlotChange {
            slot: U256::from(n),
            value: U256::from(rng.random::<u64>() | 1),
        });
        let account = AccountDiff {
            address: numbered_address(1),
            change: AccountChange::Set(contract),
            storage_wiped: false,
            storage: storage.collect(),
        };
        StateDiff { accounts: vec![account], codes: Vec::new() }
    };
    let mut trie = StateTrie::new();
    for chunk in 0..20 {
        trie.update(&change((chunk * total / 20..(chunk + 1) * total / 20).collect()));
    }
    trie.root();
    let bytes = trie.memory_bytes() as f64 / total as f64;
    report.add("trie memory per slot", bytes, " B", "grown in 20 steps", NO_BOUNDS);
    let mut pick = SmallRng::seed_from_u64(3);
    let diffs: Vec<_> = (0..40)
        .map(|_| {
            let picks = rand::seq::index::sample(&mut pick, total, CHANGED_SLOTS.min(total));
            let mut slots = picks.into_vec();
            slots.sort_unstable();
            change(slots)
        })
        .collect();
    let (ratio, detail) = two_core_speedup(&mut trie, &diffs, pools);
    report.add(
        format!(
            "root of {CHANGED_SLOTS} dirty of {total} slots of one contract, two cores against one"
        ),
        ratio,
        "x",
        detail,
        lower_bounds(1.6, 1.85),
    );
}
