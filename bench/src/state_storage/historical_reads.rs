//! Measures historical reads: balances at earlier blocks, and log queries through the index.

use super::{
    BenchThresholdReport, clock_seconds,
    synthetic_chain::{SyntheticChainStore, numbered_address, numbered_topic},
};
use crate::{
    performance_targets::{NO_BOUNDS, lower_bounds, upper_bounds},
    stats::{SampleSpread, median},
};
use alloy_primitives::{Bytes, Log, LogData, U256};
use blockraft_primitives::{
    Account, AccountChange, AccountDiff, StateDiff, StateReader, limits::RPC_LOGS_BLOCK_RANGE_MAX,
};
use blockraft_storage::{EventLogQuery, Store};
use nix::time::ClockId;
use rand::{Rng, SeedableRng, rngs::SmallRng};
use std::{hint::black_box, path::Path};

const ACCOUNT_COUNT: usize = 100_000;
/// Number of accounts that each block changes. Over 100,000 blocks, each account changes about
/// twenty times.
const CHANGED_ACCOUNTS_PER_BLOCK: usize = 20;
/// Index of an account that every block changes.
const HOT_ACCOUNT_INDEX: usize = ACCOUNT_COUNT;
const LOGS_PER_BLOCK: usize = 8;
/// Number of contracts that emit logs.
const LOG_EMITTER_COUNT: usize = 500;
/// Number of distinct accounts that appear in log topics.
const TOPIC_ACCOUNT_COUNT: usize = 10_000;
const BLOCKS_PER_PERSIST: u64 = 1_000;
const READS_PER_ROUND: usize = 20_000;
const ROUND_COUNT: usize = 11;

/// Measures historical reads on a chain of `blocks` blocks, and adds the results to the report.
pub(super) fn measure_history_reads(
    dir: &Path,
    blocks: u64,
    report: &mut BenchThresholdReport,
) -> anyhow::Result<()> {
    let dir = tempfile::tempdir_in(dir)?;
    let mut chain = SyntheticChainStore::new(&dir.path().join("store"))?;
    build_history(&mut chain, blocks)?;
    let store = &chain.store;
    measure_balance_reads(store, blocks, report)?;
    measure_log_queries(store, blocks, report)
}

fn build_history(chain: &mut SyntheticChainStore, blocks: u64) -> anyhow::Result<()> {
    let mut rng = SmallRng::seed_from_u64(6);
    for number in 1..=blocks {
        let mut picks =
            rand::seq::index::sample(&mut rng, ACCOUNT_COUNT, CHANGED_ACCOUNTS_PER_BLOCK)
                .into_vec();
        picks.push(HOT_ACCOUNT_INDEX);
        picks.sort_unstable();
        let accounts = picks.into_iter().map(|n| AccountDiff {
            address: numbered_address(n),
            change: AccountChange::Set(Account {
                nonce: number,
                balance: U256::from(rng.random::<u64>()),
                ..Account::default()
            }),
            storage_wiped: false,
            storage: Vec::new(),
        });
        let diff = StateDiff { accounts: accounts.collect(), codes: Vec::new() };
        let logs = (0..LOGS_PER_BLOCK).map(|_| random_log(&mut rng)).collect();
        chain.apply_diff(diff, logs);
        if number % BLOCKS_PER_PERSIST == 0 || number == blocks {
            chain.store.persist()?;
        }
    }
    anyhow::ensure!(
        chain.store.unpersisted_backlog().block_count == 0,
        "cannot prepare the history benchmark: some generated blocks were not persisted to disk"
    );
    Ok(())
}

fn random_log(rng: &mut SmallRng) -> Log {
    let emitter = rng.random_range(0..LOG_EMITTER_COUNT);
    let topics =
        vec![numbered_topic(emitter % 7), numbered_topic(rng.random_range(0..TOPIC_ACCOUNT_COUNT))];
    let data = Bytes::copy_from_slice(&rng.random::<[u8; 32]>());
    Log { address: numbered_address(emitter), data: LogData::new_unchecked(topics, data) }
}

fn measure_balance_reads(
    store: &Store,
    blocks: u64,
    report: &mut BenchThresholdReport,
) -> anyhow::Result<()> {
    let mut rng = SmallRng::seed_from_u64(7);
    let random: Vec<(usize, u64)> = (0..READS_PER_ROUND)
        .map(|_| (rng.random_range(0..ACCOUNT_COUNT), rng.random_range(0..=blocks)))
        .collect();
    let latest: Vec<_> = random.iter().map(|(account, _)| (*account, blocks)).collect();
    let hot: Vec<_> = random.iter().map(|(_, number)| (HOT_ACCOUNT_INDEX, *number)).collect();
    let hot_latest = vec![(HOT_ACCOUNT_INDEX, blocks); READS_PER_ROUND];
    for (what, past, now, bounds) in [
        ("a balance at a random block", &random, &latest, upper_bounds(4.0, 2.0)),
        ("the balance of an account that every block changed", &hot, &hot_latest, NO_BOUNDS),
    ] {
        let mut ratios = Vec::new();
        let mut latest_min = f64::MAX;
        let mut past_min = f64::MAX;
        for _ in 0..ROUND_COUNT {
            let now = cpu_seconds_per_read(store, now)?;
            let past = cpu_seconds_per_read(store, past)?;
            ratios.push(past / now);
            latest_min = latest_min.min(now);
            past_min = past_min.min(past);
        }
        let SampleSpread { min, value, max } = SampleSpread::from_values(ratios);
        report.add(
            format!("{what} of {blocks} against at the latest, warm, by StateView"),
            value,
            "x",
            format!(
                "{min:.2} to {max:.2}; {:.0} ns against {:.0} ns",
                past_min * 1e9,
                latest_min * 1e9
            ),
            bounds,
        );
    }
    Ok(())
}

/// Reads each account at its block, and returns the mean CPU time of a read in seconds.
fn cpu_seconds_per_read(store: &Store, reads: &[(usize, u64)]) -> anyhow::Result<f64> {
    let start = clock_seconds(ClockId::CLOCK_THREAD_CPUTIME_ID);
    for (account, number) in reads {
        black_box(store.state_view(*number)?.account(numbered_address(*account))?);
    }
    Ok((clock_seconds(ClockId::CLOCK_THREAD_CPUTIME_ID) - start) / reads.len() as f64)
}

/// Compares log queries through the index with reading the receipts of every block.
fn measure_log_queries(
    store: &Store,
    blocks: u64,
    report: &mut BenchThresholdReport,
) -> anyhow::Result<()> {
    let mut rng = SmallRng::seed_from_u64(8);
    let from_block = (blocks + 1).saturating_sub(RPC_LOGS_BLOCK_RANGE_MAX);
    let range_query =
        |addresses, topics| EventLogQuery { from_block, to_block: blocks, addresses, topics };
    let start = clock_seconds(ClockId::CLOCK_THREAD_CPUTIME_ID);
    let sample = (blocks / 50).max(1);
    for number in from_block..from_block + sample {
        black_box(store.block(number)?);
    }
    let scan = (clock_seconds(ClockId::CLOCK_THREAD_CPUTIME_ID) - start)
        * (blocks - from_block + 1) as f64
        / sample as f64;
    for (what, by_topic) in [("an address", false), ("an account in topic 2", true)] {
        let mut times = Vec::new();
        let mut found = 0;
        for _ in 0..ROUND_COUNT {
            let mut topics = <[Vec<_>; 4]>::default();
            let mut addresses = Vec::new();
            if by_topic {
                topics[1].push(numbered_topic(rng.random_range(0..TOPIC_ACCOUNT_COUNT)))
            } else {
                addresses.push(numbered_address(rng.random_range(0..LOG_EMITTER_COUNT)))
            }
            let query = range_query(addresses, topics);
            let start = clock_seconds(ClockId::CLOCK_THREAD_CPUTIME_ID);
            let candidates = store.blocks_with_logs(&query)?.collect::<Result<Vec<_>, _>>()?;
            for number in &candidates {
                black_box(store.block(*number)?);
            }
            times.push(clock_seconds(ClockId::CLOCK_THREAD_CPUTIME_ID) - start);
            found = candidates.len();
        }
        let SampleSpread { min, value, max } =
            SampleSpread::from_values(times.iter().map(|time| scan / time));
        report.add(
            format!("logs of {what} in {} blocks by the index, against reading all receipts", blocks - from_block + 1),
            value,
            "x",
            format!(
                "{min:.0} to {max:.0}; {:.2} ms, of which {found} blocks were read, against {:.0} ms",
                median(times) * 1e3,
                scan * 1e3
            ),
            lower_bounds(10.0, 50.0),
        );
    }
    Ok(())
}
