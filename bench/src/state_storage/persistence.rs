//! Compares the cost of persisting a changed key with that of a write to a bare table.

use super::{
    BenchThresholdReport, process_cpu_seconds,
    synthetic_chain::{SyntheticChainStore, numbered_address},
};
use crate::{
    performance_targets::upper_bounds,
    stats::{SampleSpread, median},
};
use alloy_primitives::{B256, U256, keccak256};
use blockraft_primitives::{
    Account, AccountChange, AccountDiff, SlotChange, StateDiff, limits::MDBX_MAP_BYTES_MAX,
};
use blockraft_storage::MdbxBenchmarkTables;
use rand::{Rng, SeedableRng, rngs::SmallRng};
use rayon::ThreadPoolBuilder;
use std::{collections::BTreeMap, path::Path};

/// Number of changed state keys that are persisted in one batch: half of them accounts, half
/// storage slots.
const KEYS_PER_BATCH: usize = 50_000;
/// Number of blocks over which a batch's changes are spread.
const BLOCKS_PER_BATCH: usize = 50;
const BATCH_COUNT: usize = 12;
/// Number of contracts that own the storage slots.
const CONTRACT_COUNT: usize = 200;

/// Measures the cost of persisting changes to a state of `keys` keys, and adds it to the report.
pub(super) fn measure_persistence(
    dir: &Path,
    keys: usize,
    report: &mut BenchThresholdReport,
) -> anyhow::Result<()> {
    let dir = tempfile::tempdir_in(dir)?;
    let mut chain = SyntheticChainStore::new(&dir.path().join("store"))?;
    let plain = MdbxBenchmarkTables::open(&dir.path().join("plain"), MDBX_MAP_BYTES_MAX)?;
    // Run all work on one thread, because the comparison uses the CPU time of the whole process.
    let pool = ThreadPoolBuilder::new().num_threads(1).build()?;
    let mut rng = SmallRng::seed_from_u64(4);
    let mut batch = |picks: Vec<usize>, blocks: usize| -> anyhow::Result<(f64, f64)> {
        let diffs: Vec<StateDiff> = picks
            .chunks(picks.len().div_ceil(blocks))
            .map(|picks| random_state_diff(&mut rng, picks))
            .collect();
        let (accounts, slots) = bare_table_records(&diffs);
        for diff in diffs {
            chain.apply_diff(diff, Vec::new());
        }
        let store = &chain.store;
        let store_seconds = process_cpu_seconds(|| pool.install(|| persist_backlog(store)))?;
        let bare_table_seconds = process_cpu_seconds(|| plain.upsert(&accounts, &slots))?;
        Ok((store_seconds, bare_table_seconds))
    };
    // Odd numbers are slots, even ones accounts.
    for start in (0..keys).step_by(KEYS_PER_BATCH) {
        batch((start..(start + KEYS_PER_BATCH).min(keys)).collect(), 1)?;
    }
    let mut pick = SmallRng::seed_from_u64(5);
    let mut times = Vec::new();
    for _ in 0..BATCH_COUNT {
        let count = KEYS_PER_BATCH.min(keys);
        times.push((
            batch(rand::seq::index::sample(&mut pick, keys, count).into_vec(), BLOCKS_PER_BATCH)?,
            count,
        ));
    }
    let ratios = times
        .iter()
        .map(|((store_seconds, bare_table_seconds), _)| store_seconds / bare_table_seconds);
    let SampleSpread { min, value, max } = SampleSpread::from_values(ratios);
    let micros = |of: fn(&((f64, f64), usize)) -> f64| {
        median(times.iter().map(|t| of(t) * 1e6 / t.1 as f64))
    };
    report.add(
        format!("persistence CPU per changed key, batches of {KEYS_PER_BATCH} of {keys} keys, against plain sorted MDBX upserts"),
        value,
        "x",
        format!(
            "{min:.2} to {max:.2} in {BATCH_COUNT} batches; {:.2} us against {:.2} us a key",
            micros(|((store_seconds, _), _)| *store_seconds),
            micros(|((_, bare_table_seconds), _)| *bare_table_seconds)
        ),
        upper_bounds(1.3, 1.1),
    );
    Ok(())
}

fn persist_backlog(store: &blockraft_storage::Store) -> anyhow::Result<()> {
    while store.unpersisted_backlog().block_count > 0 {
        store.persist()?;
    }
    Ok(())
}

/// Returns a state diff that sets the given keys to random values.
fn random_state_diff(rng: &mut SmallRng, picks: &[usize]) -> StateDiff {
    let mut accounts = BTreeMap::new();
    let unchanged = |n| AccountDiff {
        address: numbered_address(n),
        change: AccountChange::Unchanged,
        storage_wiped: false,
        storage: Vec::new(),
    };
    for &key in picks {
        let n = CONTRACT_COUNT + key;
        if key % 2 == 0 {
            let balance = U256::from(rng.random::<u64>());
            let account =
                Account { nonce: rng.random_range(0..1000), balance, ..Account::default() };
            accounts.entry(n).or_insert_with(|| unchanged(n)).change = AccountChange::Set(account);
        } else {
            let contract = key / 2 % CONTRACT_COUNT;
            let value = U256::from(rng.random::<u64>() | 1);
            let slot = keccak256(n.to_be_bytes()).into();
            let change = SlotChange { slot, value };
            accounts.entry(contract).or_insert_with(|| unchanged(contract)).storage.push(change);
        }
    }
    let mut accounts: Vec<AccountDiff> = accounts.into_values().collect();
    accounts.sort_unstable_by_key(|account| account.address);
    for account in &mut accounts {
        account.storage.sort_unstable_by_key(|change| change.slot);
    }
    StateDiff { accounts, codes: Vec::new() }
}

/// The encoded account records and storage slot records, each sorted by key.
type SortedAccountAndSlotRecords = (Vec<(B256, Vec<u8>)>, Vec<(Vec<u8>, Vec<u8>)>);

/// Returns the keys and values of `diffs`, sorted, as a table without history would store them.
fn bare_table_records(diffs: &[StateDiff]) -> SortedAccountAndSlotRecords {
    let mut accounts = BTreeMap::new();
    let mut slots = BTreeMap::new();
    for account in diffs.iter().flat_map(|diff| &diff.accounts) {
        let hashed = keccak256(account.address);
        if account.change != AccountChange::Unchanged {
            let value = [account.address.to_vec(), alloy_rlp::encode(account.change)].concat();
            accounts.insert(hashed, value);
        }
        for change in &account.storage {
            let key = [hashed, keccak256(B256::from(change.slot))].concat();
            let slot = change.slot.to_be_bytes_trimmed_vec();
            let value = change.value.to_be_bytes_trimmed_vec();
            slots.insert(key, [vec![slot.len() as u8], slot, value].concat());
        }
    }
    (accounts.into_iter().collect(), slots.into_iter().collect())
}
