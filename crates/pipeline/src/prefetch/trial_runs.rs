//! Trial runs of the calls that this member is about to execute. They bring the calls' slots into
//! the page cache, and their results are discarded.
//!
//! Their gas budget grows with the pages that they read from disk. A cold state alone funds only a
//! small sample, so a node whose state is in memory makes next to no trial runs.

use crate::{clock::Stopwatch, threads::lazy_thread_pool::LazyThreadPool};
use alloy_consensus::Transaction as _;
use alloy_primitives::{Address, B256, Bytes, U256, map::U256Set};
use blockraft_execution::{
    BlockExecutionInput, CodeCache, ExecutionDeadline, ExecutionOptions, execute_tx_subset,
};
use blockraft_primitives::{Account, StateReadError, StateReader};
use blockraft_storage::{
    StateKey, Store, is_state_cold, record_used_state_keys, thread_page_read_count,
};
use parking_lot::Mutex;
use rayon::prelude::*;
use std::{ops::RangeInclusive, time::Duration};

/// The number of threads, and thus of concurrent reads of slots that depend on other slots.
const THREAD_COUNT: usize = 16;
/// Maximum number of calls that share an EVM and a batch of reads.
const GROUP_LEN_MAX: usize = 64;
/// Maximum number of calls that run on the caller's thread before a cold state can be detected.
const SERIAL_GROUP_LEN_MAX: usize = 4;
/// The gas limits of calls that get a trial run. A plain transfer runs no code, and the upper end
/// bounds the time and the memory of one run.
const CALL_GAS_LIMITS: RangeInclusive<u64> = 21_001..=1 << 25;
/// The time after which no further trial run of a block starts.
const TIME_MAX: Duration = Duration::from_millis(500);
/// Gas added to the budget for each page that a trial run reads from disk. Executing it takes about
/// as long as reading the page.
const GAS_PER_PAGE: u64 = 1 << 17;
/// Maximum gas budget.
const GAS_BUDGET_MAX: u64 = 1 << 27;
/// The gas for a sample of trial runs, which shows whether the slots of calls come from disk.
const SAMPLE_GAS: u64 = 1 << 21;
/// The number of state keys that this much gas can read.
const SAMPLE_KEY_COUNT: usize = 1_000;
/// Minimum interval between two samples.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// Makes trial runs within a gas budget.
pub(crate) struct TrialRunner {
    store: Store,
    code_cache: CodeCache,
    threads: LazyThreadPool,
    time_max: Duration,
    budget: Mutex<TrialGasBudget>,
}

impl TrialRunner {
    pub(crate) fn new(store: Store, code_cache: CodeCache) -> Self {
        Self {
            store,
            code_cache,
            threads: LazyThreadPool::default(),
            time_max: TIME_MAX,
            budget: Mutex::default(),
        }
    }

    /// Reads the slots that the calls at the ascending `indices` of a block use on the head's
    /// state. Returns whether trials ran, and have found the state cold.
    pub(crate) fn prefetch_slots(
        &self,
        block: &BlockExecutionInput<'_>,
        indices: impl Iterator<Item = usize>,
    ) -> bool {
        if !self.budget.lock().refill(is_state_cold, record_used_state_keys) {
            return false;
        }

        let is_call = |index: &usize| {
            let tx = &block.transactions[*index];
            CALL_GAS_LIMITS.contains(&tx.gas_limit()) && tx.to().is_some()
        };
        let calls: Vec<_> = indices.filter(is_call).collect();
        !calls.is_empty()
            && self.run_within_budget(block, &calls, &thread_page_read_count) > 0
            && self.budget.lock().has_earned_gas()
    }

    /// Runs `calls` in rounds, each as large as the budget allows, and returns how many it started.
    /// `page_count` returns how many pages the calling thread has read from disk.
    fn run_within_budget(
        &self,
        block: &BlockExecutionInput<'_>,
        calls: &[usize],
        page_count: &(dyn Fn() -> u64 + Sync),
    ) -> usize {
        // A fork has its own trial runs, which fetch from the other chain.
        let view = self.store.state_view(self.store.head_number()).ok();
        let Some(view) = view.filter(|view| view.fork_block_hash().is_none()) else { return 0 };

        let stopwatch = Stopwatch::start();
        let time_max = self.time_max;
        let is_late = move || stopwatch.elapsed() >= time_max;
        let deadline = ExecutionDeadline::new(is_late);
        let run_group = |group: &[usize]| {
            if !is_late() {
                let pages_before = page_count();
                let (gas, uses_slots) = self.run_twice(block, group, &view, &deadline);
                let pages = if uses_slots { page_count().saturating_sub(pages_before) } else { 0 };
                self.budget.lock().settle(pages, gas);
            }
        };

        let mut started = 0;
        while !is_late() {
            let rest = &calls[started..];
            let gas_limits = rest.iter().map(|index| block.transactions[*index].gas_limit());
            let count = self.budget.lock().affordable_count(gas_limits);
            if count == 0 {
                break;
            }

            // The threads run from the first cold sample until the budget is spent.
            if count > 1 && (self.threads.is_started() || self.budget.lock().has_earned_gas()) {
                let Ok(threads) = self.threads.get_or_start("trial", THREAD_COUNT) else { break };
                // The bridge hands out groups in order, so a deadline leaves out the last ones.
                let groups = rest[..count].chunks(count.div_ceil(THREAD_COUNT).min(GROUP_LEN_MAX));
                threads.install(|| groups.par_bridge().for_each(run_group));
                started += count;
            } else {
                let group = &rest[..count.min(SERIAL_GROUP_LEN_MAX)];
                run_group(group);
                started += group.len();
            }
        }

        if self.budget.lock().gas == 0 {
            self.threads.stop();
        }
        started
    }

    /// Runs calls on placeholders, and requests all slots that they used at once. A second run on
    /// the stored values reads the slots that depend on others. Returns the gas of both, and
    /// whether the calls use any slot.
    fn run_twice(
        &self,
        block: &BlockExecutionInput<'_>,
        calls: &[usize],
        view: &dyn StateReader,
        deadline: &ExecutionDeadline,
    ) -> (u64, bool) {
        let run = |state: &dyn StateReader| {
            let options = ExecutionOptions {
                code_cache: Some(self.code_cache.clone()),
                deadline: Some(deadline.clone()),
                ..ExecutionOptions::default()
            };
            // The real execution reports any error. A call without an outcome costs its gas limit.
            let outcomes = execute_tx_subset(block, state, calls, options).unwrap_or_default();
            let limit = |index: &usize| block.transactions[*index].gas_limit();
            let unused = outcomes.iter().map(|(at, it)| limit(at).saturating_sub(it.paid_gas()));
            calls.iter().map(limit).sum::<u64>() - unused.sum::<u64>()
        };

        let placeholders = PlaceholderSlotReader { view, slots: Mutex::default() };
        let gas = run(&placeholders);
        let slots = placeholders.slots.into_inner();
        if slots.is_empty() {
            return (gas, false);
        }

        super::count_prefetched_keys(&slots);
        self.store.prefetch_values(&slots);
        (gas + run(view), true)
    }
}

/// The gas that trial runs may still use.
#[derive(Default)]
struct TrialGasBudget {
    gas: u64,
    since_last_check: Option<Stopwatch>,
}

impl TrialGasBudget {
    /// Funds a sample if one is due and the state is cold. Returns whether there is gas.
    fn refill(&mut self, is_cold: impl FnOnce() -> bool, record_keys: impl FnOnce(usize)) -> bool {
        if self.since_last_check.is_none_or(|since| since.elapsed() >= SAMPLE_INTERVAL) {
            // The sample's keys count only afterwards. A few calls can read thousands of slots, so
            // the few pages that were read for their admission must be enough to fund it.
            if is_cold() {
                self.gas = self.gas.max(SAMPLE_GAS);
                record_keys(SAMPLE_KEY_COUNT);
            }
            self.since_last_check = Some(Stopwatch::start());
        }
        self.gas > 0
    }

    /// Returns whether the pages that trial runs read from disk have earned more gas than a sample.
    fn has_earned_gas(&self) -> bool {
        self.gas > SAMPLE_GAS
    }

    /// Returns how many calls can start before their gas limits exhaust the budget.
    fn affordable_count(&self, gas_limits: impl Iterator<Item = u64>) -> usize {
        let mut left = self.gas;
        let can_start = |limit: &u64| {
            let has_gas = left > 0;
            left = left.saturating_sub(*limit);
            has_gas
        };
        gas_limits.take_while(can_start).count()
    }

    /// Adds gas for the pages that a run has read from disk, and subtracts the gas that it used.
    fn settle(&mut self, pages: u64, gas: u64) {
        self.gas = (self.gas + pages * GAS_PER_PAGE).saturating_sub(gas).min(GAS_BUDGET_MAX);
    }
}

/// A state that records the slots that are read, and returns 1 for each without waiting for the
/// disk. With 0, a write would cost the gas of a new slot, and its call could end early.
struct PlaceholderSlotReader<'a> {
    view: &'a dyn StateReader,
    slots: Mutex<Vec<StateKey>>,
}

impl StateReader for PlaceholderSlotReader<'_> {
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError> {
        self.view.account(address)
    }

    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError> {
        self.slots.lock().push((address, Some(slot)));
        Ok(U256::ONE)
    }

    fn has_storage_except(
        &self,
        address: Address,
        cleared: &U256Set,
    ) -> Result<bool, StateReadError> {
        self.view.has_storage_except(address, cleared)
    }

    fn code(&self, code_hash: B256) -> Result<Bytes, StateReadError> {
        self.view.code(code_hash)
    }

    fn block_hash(&self, number: u64) -> Result<B256, StateReadError> {
        self.view.block_hash(number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_consensus::{SignableTransaction, TxEip1559, transaction::Recovered};
    use alloy_primitives::Signature;
    use blockraft_execution::{BlockAttributes, next_block_header};
    use blockraft_genesis::ClusterGenesis;
    use blockraft_primitives::{Transaction, fixture_network_config};
    use blockraft_storage::NodeIdentity;
    use std::{
        cell::Cell,
        sync::{
            Arc,
            atomic::{AtomicBool, AtomicU64, Ordering},
        },
    };

    const SENDER: Address = Address::repeat_byte(0x51);
    const CONTRACT: Address = Address::repeat_byte(0xc0);

    /// Opens a chain whose contract adds one to the slot whose number is in slot 2.
    fn store_with_contract(dir: &tempfile::TempDir) -> Store {
        let word = |number| B256::with_last_byte(number).to_string();
        let genesis = serde_json::json!({
            "config": fixture_network_config("Shanghai", 7).unwrap(), "gasLimit": "0x1c9c380", "difficulty": "0x0",
            "alloc": {
                SENDER.to_string(): { "balance": "0xffffffffffff", "nonce": "0x3" },
                CONTRACT.to_string(): {
                    "balance": "0x0",
                    "code": "0x6002548054600101905500",
                    "storage": { word(2): word(9) },
                },
            },
        });
        let genesis = ClusterGenesis::new(serde_json::from_value(genesis).unwrap()).unwrap();
        let identity = NodeIdentity { cluster_id: B256::ZERO, node_id: 1 };
        blockraft_storage::init_datadir(dir.path(), &genesis, &identity).unwrap();
        Store::open(dir.path()).unwrap()
    }

    fn contract_call(nonce: u64, gas_limit: u64) -> Transaction {
        let to = CONTRACT.into();
        let tx = TxEip1559 { chain_id: 7, nonce, gas_limit, to, ..Default::default() };
        let tx = tx.into_signed(Signature::test_signature());
        Arc::new(Recovered::new_unchecked(tx.into(), SENDER))
    }

    /// Calls `check` with a runner that has no time limit, and a block of calls.
    fn with_block(gas_limits: &[u64], check: impl FnOnce(TrialRunner, &BlockExecutionInput<'_>)) {
        let dir = tempfile::tempdir().unwrap();
        let store = store_with_contract(&dir);
        let settings = store.settings();
        let spec = settings.spec();
        let attributes =
            BlockAttributes { timestamp: 1, base_fee: Some(0), ..BlockAttributes::default() };
        let header = &next_block_header(spec, &store.head_arc(), &attributes);
        let calls = (3..).zip(gas_limits).map(|(nonce, gas)| contract_call(nonce, *gas));
        let transactions = &calls.collect::<Vec<_>>();

        let runner = TrialRunner::new(store, CodeCache::default());
        let block =
            BlockExecutionInput { spec, header, transactions, ommers: &[], withdrawals: &[] };
        check(TrialRunner { time_max: Duration::MAX, ..runner }, &block);
    }

    #[test]
    fn trial_reads_dependent_slots_once_and_only_for_the_given_calls() {
        with_block(&[100_000; 2], |runner, block| {
            let view = runner.store.state_view(0).unwrap();
            let deadline = ExecutionDeadline::new(|| false);
            // The second call waits behind another of its sender.
            for (calls, slots) in [(&[][..], &[][..]), (&[0], &[2_u64, 1]), (&[1], &[2, 1])] {
                let disk = PlaceholderSlotReader { view: &view, slots: Mutex::default() };
                runner.run_twice(block, calls, &disk, &deadline);
                let expected = slots.iter().map(|slot| (CONTRACT, Some(U256::from(*slot))));
                assert_eq!(disk.slots.into_inner(), expected.collect::<Vec<_>>());
            }
        });
    }

    #[test]
    fn any_read_from_disk_funds_a_sample_and_each_sample_uses_up_the_cold_signal() {
        for (cold_key_count, expected) in
            [(0, 0), (1, 1), (SAMPLE_KEY_COUNT, 1), (SAMPLE_KEY_COUNT + 1, 2)]
        {
            let left = Cell::new(cold_key_count);
            let record_keys = |count| left.set(left.get().saturating_sub(count));
            let is_funded =
                |_: &_| TrialGasBudget::default().refill(|| left.get() > 0, record_keys);
            assert_eq!((0..5).filter(is_funded).count(), expected, "{cold_key_count} cold keys");
        }
    }

    #[test]
    fn trial_runs_are_funded_by_their_own_disk_reads_and_end_at_their_time_limit() {
        let calls = Vec::from_iter(0..200);
        for (is_cold, pages_per_group, time_max, expected) in [
            (false, 64, Duration::MAX, 0..=0),
            (true, 0, Duration::MAX, 21..=50),
            (true, 64, Duration::MAX, 200..=200),
            (true, 64, Duration::ZERO, 0..=0),
        ] {
            with_block(&[100_000; 200], |runner, block| {
                let runner = TrialRunner { time_max, ..runner };
                runner.budget.lock().refill(|| is_cold, drop);
                let pages = AtomicU64::new(0);
                let page_count = || pages.fetch_add(pages_per_group, Ordering::Relaxed);

                let count = runner.run_within_budget(block, &calls, &page_count);
                assert!(expected.contains(&count), "{count} is not in {expected:?}");
                assert!(runner.budget.lock().gas <= GAS_BUDGET_MAX);
            });
        }
    }

    #[test]
    fn trial_threads_run_only_from_a_cold_sample_until_the_budget_is_spent() {
        let calls = Vec::from_iter(0..200);
        with_block(&[100_000; 200], |runner, block| {
            for (gas, pages_per_group, uses_threads, keeps_threads) in [
                (SAMPLE_GAS, 0, false, false),
                (SAMPLE_GAS, 1, false, false),
                (SAMPLE_GAS, 64, true, true),
                (GAS_BUDGET_MAX, 0, true, true),
                (SAMPLE_GAS, 0, true, false),
                (SAMPLE_GAS, 0, false, false),
            ] {
                runner.budget.lock().gas = gas;
                let pages = AtomicU64::new(0);
                let has_used_threads = AtomicBool::new(false);
                let page_count = || {
                    let is_pool_thread = rayon::current_thread_index().is_some();
                    has_used_threads.fetch_or(is_pool_thread, Ordering::Relaxed);
                    pages.fetch_add(pages_per_group, Ordering::Relaxed)
                };

                assert_ne!(runner.run_within_budget(block, &calls, &page_count), 0);
                let row = format!("{gas} gas, {pages_per_group} pages");
                assert_eq!(has_used_threads.into_inner(), uses_threads, "{row}");
                assert_eq!(runner.threads.is_started(), keeps_threads, "{row}");
            }
        });
    }

    #[test]
    fn transfers_and_oversized_calls_get_no_trial_run() {
        with_block(&[21_000, (1 << 25) + 1, 50_000], |runner, block| {
            runner.budget.lock().gas = GAS_BUDGET_MAX;
            assert!(!runner.prefetch_slots(block, 0..2));
            assert!(runner.prefetch_slots(block, 0..3));
        });
    }
}
