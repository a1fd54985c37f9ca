//! The Merkle tree experiment, which compares three strategies for computing the state root over
//! the same reads and writes.

use super::{
    Plan,
    figure::{Figure, Name, Panel, Style, range},
    progress::Progress,
};
use crate::{output::Format, report::page::number, stats::median};
use alloy_primitives::{Address, B256, U256, keccak256};
use alloy_trie::{EMPTY_ROOT_HASH, TrieAccount, root::state_root};
use anyhow::{Context, ensure};
use blockraft_primitives::{Account, AccountChange, AccountDiff, StateDiff};
use blockraft_trie::StateTrie;
use rand::{Rng, SeedableRng, rngs::SmallRng};
use rayon::ThreadPoolBuilder;
use std::{collections::BTreeMap, hint::black_box, time::Instant};

const VARIANTS: [&str; 3] = ["a root after each write", "one root", "one root in parallel"];
/// Percentage of operations that are writes, in the panels that do not vary it.
const WRITES_PERCENT: usize = 50;
/// Percentages of operations that are writes, in the panel that varies them.
const WRITES_PERCENTS: [usize; 5] = [10, 25, 50, 75, 100];
/// Divisors of the maximum operation count, which give the x values of the panel that varies it.
const OPERATIONS_PARTS: [usize; 5] = [100, 20, 10, 2, 1];

/// A read of an account, or a write of its balance.
type Operation = (Address, Option<U256>);

/// The operation count, write share and thread count of one trie measurement.
#[derive(Clone, Copy, Debug)]
struct Load {
    operations: usize,
    writes_percent: usize,
    /// Number of threads for the parallel root computation.
    threads: usize,
}

/// One trie for each root strategy, and the flat state that alloy-trie's root is computed from.
struct Tries {
    tries: [StateTrie; 3],
    /// Balances by hashed address.
    flat: BTreeMap<B256, U256>,
    rng: SmallRng,
}

/// Returns the number of points that [`measure`] reports.
pub(super) fn point_count(plan: &Plan) -> usize {
    WRITES_PERCENTS.len() + OPERATIONS_PARTS.len() + plan.thread_counts().len()
}

/// Measures the root strategies while varying the share of writes, the number of operations and the
/// threads.
pub(super) async fn measure(
    plan: &Plan,
    progress: &Progress,
    format: Format,
) -> anyhow::Result<Figure> {
    let operations_max = plan.operations;
    let default_load = Load {
        operations: operations_max / 10,
        writes_percent: WRITES_PERCENT,
        threads: plan.cores,
    };
    let by_writes = WRITES_PERCENTS.map(|x| (x, Load { writes_percent: x, ..default_load }));
    let by_operations = OPERATIONS_PARTS.map(|part| {
        (operations_max / part, Load { operations: operations_max / part, ..default_load })
    });
    let by_threads = plan.thread_counts().into_iter();
    let by_threads =
        by_threads.map(|x| (x, Load { threads: x, operations: operations_max, ..default_load }));
    let sweeps = [
        (format!("{} operations", default_load.operations), "writes, %", by_writes.to_vec()),
        (format!("{WRITES_PERCENT} % writes"), "operations", by_operations.to_vec()),
        (
            format!("{operations_max} operations, {WRITES_PERCENT} % writes"),
            "threads",
            by_threads.collect(),
        ),
    ];
    let mut tries = Tries::new(operations_max, plan.seed);
    let mut panels = Vec::new();
    for (title, x_label, loads) in sweeps {
        let cpu = format!("One process on {} cores.", plan.cores);
        let mut panel =
            Panel { y_label: "ms", is_logarithmic: true, ..Panel::new(title, x_label, cpu) };
        for (x, load) in loads {
            let label = format!("merkle at {x} ({x_label})");
            let mut repetitions = Vec::new();
            for repetition in 0..plan.repeats {
                repetitions.push(tries.run(load, repetition).with_context(|| label.clone())?);
                // The runtime sees a signal only while this task is suspended.
                tokio::task::yield_now().await;
            }
            let strategy_times =
                |variant: usize| repetitions.iter().map(move |times| times[variant]);
            for (index, name) in VARIANTS.into_iter().enumerate() {
                panel.add(name, "ms", Style::Line(index), x, strategy_times(index));
            }
            let [each, once, parallel] =
                [0, 1, 2].map(|variant| number(median(strategy_times(variant))));
            let time_left = progress.finish_point();
            format.note(format_args!("{label}: {each} ms, {once} ms, {parallel} ms; {time_left}"));
        }
        panels.push(panel);
    }
    let mut caption = vec![format!(
        "Random reads and writes among {operations_max} accounts in memory. All three variants give alloy-trie's root at every point."
    )];
    caption.extend(panels.iter().map(|panel| {
        format!(
            "{}: against one root on one thread, a root after each write takes {} times as long, and the parallel root {} times.",
            panel.title,
            range(&panel.ratios(VARIANTS[0], VARIANTS[1]), 1),
            range(&panel.ratios(VARIANTS[2], VARIANTS[1]), 2),
        )
    }));
    Ok(Figure::new(Name::Merkle, caption, panels))
}

impl Tries {
    fn new(accounts: usize, seed: u64) -> Self {
        let balances: BTreeMap<_, _> = (0..accounts).map(|n| (address(n), U256::from(1))).collect();
        let flat =
            balances.iter().map(|(address, balance)| (keccak256(address), *balance)).collect();
        let diff = diff_of(balances);
        let tries = std::array::from_fn(|_| {
            let mut trie = StateTrie::new();
            trie.update(&diff);
            trie.root();
            trie
        });
        Self { tries, flat, rng: SmallRng::seed_from_u64(seed) }
    }

    /// Runs new random operations with each strategy, starting with the one at index `first`.
    /// Returns the milliseconds of each, and fails unless each root is alloy-trie's.
    fn run(&mut self, load: Load, first: usize) -> anyhow::Result<[f64; 3]> {
        let rng = &mut self.rng;
        let accounts = self.flat.len();
        let operation = |_| {
            let is_write = rng.random_range(0..100) < load.writes_percent;
            let balance = U256::from(rng.random_range(1..u64::MAX));
            (address(rng.random_range(0..accounts)), is_write.then_some(balance))
        };
        let operations: Vec<Operation> = (0..load.operations).map(operation).collect();
        let writes = operations.iter().filter_map(|(at, write)| Some((keccak256(at), (*write)?)));
        self.flat.extend(writes);
        let expected = state_root(self.flat.iter().map(|(key, balance)| {
            let Account { nonce, code_hash, .. } = Account::default();
            (
                *key,
                TrieAccount { nonce, balance: *balance, storage_root: EMPTY_ROOT_HASH, code_hash },
            )
        }));
        let mut times = [0.0; 3];
        for variant in (first..first + 3).map(|index| index % 3) {
            let threads = if variant == 2 { load.threads } else { 1 };
            let run = if variant == 0 { root_after_each_write } else { one_root };
            let trie = &mut self.tries[variant];
            let (root, elapsed) =
                ThreadPoolBuilder::new().num_threads(threads).build()?.install(|| {
                    let started_at = Instant::now();
                    (run(trie, &operations), started_at.elapsed())
                });
            let name = VARIANTS[variant];
            ensure!(
                root == expected,
                "{name} computed the root {root}, but alloy-trie computed {expected}"
            );
            times[variant] = elapsed.as_secs_f64() * 1e3;
        }
        Ok(times)
    }
}

fn root_after_each_write(trie: &mut StateTrie, operations: &[Operation]) -> B256 {
    for &(address, write) in operations {
        match write {
            Some(balance) => {
                trie.update(&diff_of([(address, balance)]));
                black_box(trie.root());
            }
            None => _ = black_box(trie.account(address)),
        }
    }
    trie.root()
}

/// Collects the writes as a block's execution does, and hashes once, on the caller's thread pool.
fn one_root(trie: &mut StateTrie, operations: &[Operation]) -> B256 {
    let mut written = BTreeMap::new();
    for &(address, write) in operations {
        match write {
            Some(balance) => _ = written.insert(address, balance),
            None if written.contains_key(&address) => {}
            None => _ = black_box(trie.account(address)),
        }
    }
    trie.update(&diff_of(written));
    trie.root()
}

fn address(index: usize) -> Address {
    Address::left_padding_from(&index.to_be_bytes())
}

/// Returns the diff that sets these balances, which are sorted by address.
fn diff_of(balances: impl IntoIterator<Item = (Address, U256)>) -> StateDiff {
    let set = |(address, balance)| AccountDiff {
        address,
        change: AccountChange::Set(Account { balance, ..Account::default() }),
        storage_wiped: false,
        storage: Vec::new(),
    };
    StateDiff { accounts: balances.into_iter().map(set).collect(), codes: Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn benchmarked_state_root_algorithms_match_alloy_trie_and_mismatches_are_reported() {
        let mut tries = Tries::new(300, 1);
        for (repetition, writes_percent) in [0, 50, 100].into_iter().enumerate() {
            tries.run(Load { operations: 200, writes_percent, threads: 2 }, repetition).unwrap();
        }
        tries.tries[2].update(&diff_of([(address(300), U256::from(1))]));
        let load = Load { operations: 10, writes_percent: 50, threads: 2 };
        let error = tries.run(load, 0).unwrap_err().to_string();
        assert!(error.starts_with("one root in parallel computed the root 0x"), "{error}");
    }
}
