//! Measurements of the execution engine on synthetic blocks.

use super::block_workloads::{BlockWorkload, BlockWorkloadBuilder};
use crate::performance_targets::{NO_BOUNDS, ThresholdReport, lower_bounds, upper_bounds};
use alloy_eips::eip7002::WITHDRAWAL_REQUEST_PREDEPLOY_ADDRESS;
use alloy_evm::EvmEnv;
use alloy_primitives::{Address, B256, Bytes, U256, map::U256Set};
use anyhow::{Context, ensure};
use blockraft_execution::{
    ExecutedBlock, ExecutionOptions, ParallelExecutionResult, RevmBaselineOutput,
    RevmBaselineState, SpeculativeTxOutcome, decode_tx_outcomes, encode_tx_outcomes, execute_block,
    execute_block_parallel, execute_tx_subset,
};
use blockraft_harness::{
    cpu_time::{clock_seconds, measure_seconds},
    stats::SampleSpread,
};
use blockraft_primitives::{Account, MemoryState, Receipt, StateReadError, StateReader};
use blockraft_validation::receipts_root_and_bloom;
use nix::time::ClockId;
use rayon::{ThreadPool, ThreadPoolBuilder};
use std::sync::OnceLock;

/// The clock that measures the calling thread's CPU time.
const THREAD_CPU_CLOCK: ClockId = ClockId::CLOCK_THREAD_CPUTIME_ID;

/// Number of simulated remote executors whose outcomes the leader receives.
const REMOTE_EXECUTOR_COUNT: usize = 4;

fn measure_thread_cpu_seconds<T>(run: impl FnOnce() -> T) -> (f64, T) {
    measure_seconds(ClockId::CLOCK_THREAD_CPUTIME_ID, run)
}

/// The durations of the repetitions of one measurement, in seconds.
#[derive(Debug, Default)]
struct TimingSamples(Vec<f64>);

impl TimingSamples {
    fn ratios_to(&self, other: &Self) -> SampleSpread {
        SampleSpread::from_values(
            self.0.iter().zip(&other.0).map(|(seconds, other)| seconds / other),
        )
    }

    /// Returns the median duration per transaction, in microseconds.
    fn median_us_per_tx(&self, workload: &BlockWorkload) -> f64 {
        SampleSpread::from_values(self.0.iter().copied()).value * 1e6 / workload.len() as f64
    }
}

/// A block to execute, with the state and EVM environment that the baseline loop needs.
struct BlockExecutionBenchmark {
    workload: BlockWorkload,
    baseline_state: RevmBaselineState,
    env: EvmEnv,
}

impl BlockExecutionBenchmark {
    fn new(workload: BlockWorkload) -> Self {
        let baseline_state = RevmBaselineState::new(&workload.state);
        let env = workload.evm_env();
        Self { workload, baseline_state, env }
    }

    /// Times the baseline revm loop on a fresh copy of the state, in seconds.
    fn time_baseline_loop(&self, clock: ClockId) -> anyhow::Result<f64> {
        let BlockWorkload { transactions, receipts: expected, .. } = &self.workload;
        let mut database = self.baseline_state.clone();
        let (time, result) = measure_seconds(clock, || database.run(&self.env, transactions));
        ensure!(&result? == expected, "the baseline revm loop produced unexpected receipts");
        Ok(time)
    }

    /// Times the baseline revm loop plus the post-processing that every node needs: receipts root,
    /// bloom and state diff. Like the engine, it runs on the caller's pool.
    fn time_baseline_block(&self, clock: ClockId) -> anyhow::Result<f64> {
        let BlockWorkload { transactions, receipts: expected, header, .. } = &self.workload;
        let mut database = self.baseline_state.clone();
        let (time, result) = measure_seconds(clock, || {
            let block = database.run_collecting_changes(&self.env, transactions)?;
            let roots = receipts_root_and_bloom(transactions, &block.receipts);
            anyhow::Ok((block, roots))
        });
        let (RevmBaselineOutput { receipts, touched_accounts, changed_slots }, (root, _)) = result?;
        ensure!(&receipts == expected, "the baseline revm loop produced unexpected receipts");
        ensure!(
            root == header.receipts_root,
            "the baseline revm loop produced an unexpected receipts root"
        );
        ensure!(
            touched_accounts.len() + changed_slots.len() > transactions.len(),
            "the baseline revm loop's state changes are incomplete: the changed accounts and slots must outnumber the \
             transactions"
        );
        Ok(time)
    }

    /// Times two independent baseline loops in parallel, each on half of the block. This is not a
    /// valid execution, but gives an upper bound for two threads on this machine.
    fn time_parallel_baseline_halves(&self) -> anyhow::Result<f64> {
        let BlockWorkload { transactions, receipts, .. } = &self.workload;
        let halves = transactions.split_at(self.workload.len() / 2);
        let mut databases = [self.baseline_state.clone(), self.baseline_state.clone()];
        let [first, second] = &mut databases;
        let (time, ((one, other), _)) = measure_seconds(ClockId::CLOCK_MONOTONIC, || {
            let ran = rayon::join(
                || first.run_collecting_changes(&self.env, halves.0),
                || second.run_collecting_changes(&self.env, halves.1),
            );
            (ran, receipts_root_and_bloom(transactions, receipts))
        });
        let count = one?.receipts.len() + other?.receipts.len();
        ensure!(
            count == receipts.len(),
            "the two baseline revm threads together executed {count} transactions, which differs from the workload's \
             transaction count"
        );
        Ok(time)
    }

    fn time_engine(
        &self,
        outcomes: Vec<(usize, SpeculativeTxOutcome)>,
        threads: usize,
        clock: ClockId,
    ) -> anyhow::Result<(f64, ParallelExecutionResult<ExecutedBlock>)> {
        let input = self.workload.block_input();
        let state = &self.workload.state;
        let options = ExecutionOptions {
            remote_tx_outcomes: outcomes,
            ..ExecutionOptions::with_threads(threads)
        };
        let (time, result) =
            measure_seconds(clock, || execute_block_parallel(&input, state, options));
        Ok((time, result?))
    }

    /// Runs the parallel execution engine on one thread. Returns its CPU seconds until all
    /// transaction outcomes are merged, and for the whole block.
    fn measure_commit(
        &self,
        outcomes: Vec<(usize, SpeculativeTxOutcome)>,
    ) -> anyhow::Result<(f64, f64)> {
        let count = outcomes.iter().filter(|(index, _)| *index < self.workload.len()).count();
        let state = TimingStateReader {
            state: &self.workload.state,
            post_block_calls_started_s: OnceLock::new(),
        };
        let options =
            ExecutionOptions { remote_tx_outcomes: outcomes, ..ExecutionOptions::with_threads(1) };
        let start = clock_seconds(THREAD_CPU_CLOCK);
        let result = execute_block_parallel(&self.workload.block_input(), &state, options)?;
        let whole = clock_seconds(THREAD_CPU_CLOCK) - start;
        let reused = result.valid_remote_outcome_count;
        ensure!(
            reused == count,
            "cannot time the merging of execution results: the engine reused {reused} of the {count} precomputed \
             results, but must reuse all"
        );
        ensure!(
            result.block.receipts == self.workload.receipts,
            "the engine's receipts differ from the expected receipts"
        );
        let after = state.post_block_calls_started_s.get().context(
            "cannot time the merging of execution results: the block made no final system call, which marks the end of \
             that stage",
        )?;
        Ok((after - start, whole))
    }

    /// Executes each executor's share of the block's transactions separately, as remote executors
    /// would, and returns all execution outcomes.
    fn execute_shares(
        &self,
        shares: &[Vec<usize>],
    ) -> anyhow::Result<Vec<(usize, SpeculativeTxOutcome)>> {
        let input = self.workload.block_input();
        let state = &self.workload.state;
        let mut outcomes = Vec::new();
        for share in shares {
            outcomes.extend(execute_tx_subset(&input, state, share, ExecutionOptions::default())?);
        }
        Ok(outcomes)
    }

    /// Assigns transactions to executors round-robin, which is the worst case for conflicting
    /// transactions.
    fn round_robin_shares(&self) -> Vec<Vec<usize>> {
        let share =
            |executor| (executor..self.workload.len()).step_by(REMOTE_EXECUTOR_COUNT).collect();
        (0..REMOTE_EXECUTOR_COUNT).map(share).collect()
    }
}

/// A state wrapper that records when the post-block system calls begin, which is the first read of
/// the EIP-7002 contract.
struct TimingStateReader<'a> {
    state: &'a MemoryState,
    post_block_calls_started_s: OnceLock<f64>,
}

impl StateReader for TimingStateReader<'_> {
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError> {
        if address == WITHDRAWAL_REQUEST_PREDEPLOY_ADDRESS {
            self.post_block_calls_started_s.get_or_init(|| clock_seconds(THREAD_CPU_CLOCK));
        }
        self.state.account(address)
    }
    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError> {
        self.state.storage(address, slot)
    }
    fn has_storage_except(
        &self,
        address: Address,
        cleared: &U256Set,
    ) -> Result<bool, StateReadError> {
        self.state.has_storage_except(address, cleared)
    }
    fn code(&self, code_hash: B256) -> Result<Bytes, StateReadError> {
        self.state.code(code_hash)
    }
    fn block_hash(&self, number: u64) -> Result<B256, StateReadError> {
        self.state.block_hash(number)
    }
}

fn build_thread_pool(threads: usize) -> anyhow::Result<ThreadPool> {
    Ok(ThreadPoolBuilder::new().num_threads(threads).build()?)
}

/// Measures the overhead of recording state reads and writes during execution on one thread,
/// against a plain revm loop.
pub(super) fn measure_read_write_tracking(
    repeats: usize,
    report: &mut ThresholdReport,
) -> anyhow::Result<()> {
    // Use a single thread, because only that thread's CPU time is measured.
    build_thread_pool(1)?.install(|| measure_tracking_on_one_thread(repeats, report))
}

fn measure_tracking_on_one_thread(
    repeats: usize,
    report: &mut ThresholdReport,
) -> anyhow::Result<()> {
    let builder = BlockWorkloadBuilder::new()?;
    let kinds = [
        (builder.clone().value_transfer_block()?, upper_bounds(1.5, 1.0)),
        (builder.clone().token_transfer_block()?, upper_bounds(1.1, 1.04)),
        (builder.independent_swap_block()?, upper_bounds(1.25, 1.1)),
    ];
    for (workload, bounds) in kinds {
        let bench = BlockExecutionBenchmark::new(workload);
        let workload = &bench.workload;
        let input = workload.block_input();
        let state = &workload.state;
        let all: Vec<usize> = (0..workload.len()).collect();
        let [mut plain, mut tracked, mut encoded] = [const { TimingSamples(Vec::new()) }; 3];
        let [mut with_roots, mut whole, mut serial] = [const { TimingSamples(Vec::new()) }; 3];
        for repetition in 0..=repeats {
            let times = [
                bench.time_baseline_loop(ClockId::CLOCK_THREAD_CPUTIME_ID)?,
                {
                    let (time, outcomes) = measure_thread_cpu_seconds(|| {
                        execute_tx_subset(&input, state, &all, ExecutionOptions::default())
                    });
                    let (encoding, bytes) = measure_thread_cpu_seconds(|| {
                        encode_tx_outcomes(&outcomes.unwrap_or_default())
                    });
                    ensure!(
                        bytes.len() > workload.len(),
                        "cannot benchmark distributed execution: `execute_share` failed or returned too few results \
                         for the workload's transactions"
                    );
                    encoded.0.push(time + encoding);
                    time
                },
                bench.time_baseline_block(ClockId::CLOCK_THREAD_CPUTIME_ID)?,
                bench.time_engine(Vec::new(), 1, ClockId::CLOCK_THREAD_CPUTIME_ID)?.0,
                {
                    let header = &workload.header;
                    let txs = &workload.transactions;
                    let (time, block) = measure_thread_cpu_seconds(|| {
                        execute_block(&workload.spec, state, header, txs, &[], &[])
                    });
                    ensure!(
                        block?.receipts == workload.receipts,
                        "the serial executor's receipts differ from the expected receipts"
                    );
                    time
                },
            ];
            if repetition == 0 {
                // Warms caches and allocator.
                encoded.0.clear();
                continue;
            }
            let sinks = [&mut plain, &mut tracked, &mut with_roots, &mut whole, &mut serial];
            sinks.into_iter().zip(times).for_each(|(sink, time)| sink.0.push(time));
        }
        let name = workload.name;
        let gas = workload.header.gas_used as usize / workload.len();
        let us = |times: &TimingSamples| format!("{:.2} µs", times.median_us_per_tx(workload));
        let detail = format!("{} to {}, {gas} gas", us(&plain), us(&tracked));
        report.add_row(
            format!("1 thread, traced, CPU against plain loop: {name}"),
            tracked.ratios_to(&plain),
            "x",
            detail,
            bounds,
        );
        let detail = format!("{} to {}", us(&plain), us(&encoded));
        let what = format!("the same with outcomes encoded: {name}");
        report.add_row(what, encoded.ratios_to(&plain), "x", detail, NO_BOUNDS);
        let detail = format!("{} to {}", us(&with_roots), us(&whole));
        let what = format!("whole block by the engine, 1 thread, CPU against plain loop: {name}");
        report.add_row(what, whole.ratios_to(&with_roots), "x", detail, upper_bounds(1.05, 1.0));
        let detail = format!("{} to {}", us(&with_roots), us(&serial));
        let what = format!("whole block by the serial oracle, CPU against plain loop: {name}");
        report.add_row(what, serial.ratios_to(&with_roots), "x", detail, NO_BOUNDS);
    }
    Ok(())
}

/// Returns the ratio of a plain revm loop's wall time to the parallel execution engine's, over
/// alternating runs.
fn measure_speedup(
    bench: &BlockExecutionBenchmark,
    repeats: usize,
    threads: usize,
    outcomes: &[(usize, SpeculativeTxOutcome)],
) -> anyhow::Result<(SampleSpread, String, usize)> {
    let pool = build_thread_pool(threads)?;
    let [mut plain, mut engine] = [const { TimingSamples(Vec::new()) }; 2];
    let mut reexecuted = 0;
    for repetition in 0..=repeats {
        let baseline_seconds =
            pool.install(|| bench.time_baseline_block(ClockId::CLOCK_MONOTONIC))?;
        let outcomes = outcomes.to_vec();
        let (engine_seconds, result) =
            pool.install(|| bench.time_engine(outcomes, threads, ClockId::CLOCK_MONOTONIC))?;
        ensure!(
            result.block.receipts == bench.workload.receipts,
            "the engine's receipts differ from the expected receipts"
        );
        if repetition > 0 {
            plain.0.push(baseline_seconds);
            engine.0.push(engine_seconds);
            reexecuted += result.reexecuted_tx_count;
        }
    }
    let us = |times: &TimingSamples| format!("{:.2} µs", times.median_us_per_tx(&bench.workload));
    let reexecuted = reexecuted / repeats;
    let detail = format!("{} to {}, {reexecuted} run again", us(&plain), us(&engine));
    Ok((plain.ratios_to(&engine), detail, reexecuted))
}

/// Measures the speedup of executing non-conflicting transactions on two threads.
pub(super) fn measure_two_threads(
    repeats: usize,
    report: &mut ThresholdReport,
) -> anyhow::Result<()> {
    let builder = BlockWorkloadBuilder::new()?;
    let kinds = [
        (builder.clone().token_transfer_block()?, lower_bounds(1.6, 1.85)),
        (builder.clone().independent_swap_block()?, lower_bounds(1.6, 1.85)),
        (builder.value_transfer_block()?, lower_bounds(0.95, 1.0)),
    ];
    for (workload, bounds) in kinds {
        let bench = BlockExecutionBenchmark::new(workload);
        let (spread, detail, _) = measure_speedup(&bench, repeats, 2, &[])?;
        let what = format!(
            "2 threads, independent, wall, plain loop over engine: {}",
            bench.workload.name
        );
        report.add_row(what, spread, "x", detail, bounds);
        let [mut plain, mut halves, mut serial] = [const { TimingSamples(Vec::new()) }; 3];
        let single_thread_pool = build_thread_pool(1)?;
        let pool = build_thread_pool(2)?;
        for repetition in 0..=repeats {
            let times = [
                single_thread_pool
                    .install(|| bench.time_baseline_block(ClockId::CLOCK_MONOTONIC))?,
                pool.install(|| bench.time_baseline_block(ClockId::CLOCK_MONOTONIC))?,
                pool.install(|| bench.time_parallel_baseline_halves())?,
            ];
            if repetition > 0 {
                let sinks = [&mut serial, &mut plain, &mut halves];
                sinks.into_iter().zip(times).for_each(|(sink, time)| sink.0.push(time));
            }
        }
        let us =
            |times: &TimingSamples| format!("{:.2} µs", times.median_us_per_tx(&bench.workload));
        let what = format!(
            "2 threads, wall, plain loop over two plain loops with half a block each: {}",
            bench.workload.name
        );
        let detail = format!("{} to {}", us(&plain), us(&halves));
        report.add_row(what, plain.ratios_to(&halves), "x", detail, NO_BOUNDS);
        let what = format!("plain loop with one thread over one with two: {}", bench.workload.name);
        let detail = format!("{} to {}", us(&serial), us(&plain));
        report.add_row(what, serial.ratios_to(&plain), "x", detail, NO_BOUNDS);
    }
    Ok(())
}

/// Measures the speedup when transactions are assigned to remote executors round-robin. Executors
/// do not see each other's writes, so most conflicting transactions are re-executed.
fn measure_round_robin(
    bench: &BlockExecutionBenchmark,
    repeats: usize,
    report: &mut ThresholdReport,
) -> anyhow::Result<()> {
    let outcomes = bench.execute_shares(&bench.round_robin_shares())?;
    let (spread, detail, _) = measure_speedup(bench, repeats, 2, &outcomes)?;
    let name = bench.workload.name;
    let what = format!("{name}, dealt to {REMOTE_EXECUTOR_COUNT} executors, the leader's wall");
    report.add_row(what, spread, "x", detail, lower_bounds(0.95, 1.0));
    Ok(())
}

/// Measures a block in which all calls conflict: parallel execution can neither gain nor lose.
pub(super) fn measure_hot_contract(
    repeats: usize,
    report: &mut ThresholdReport,
) -> anyhow::Result<()> {
    let builder = BlockWorkloadBuilder::new()?;
    let bench = BlockExecutionBenchmark::new(builder.clone().hot_pool_swap_block()?);
    for threads in [1, 2, 4] {
        let (spread, detail, _) = measure_speedup(&bench, repeats, threads, &[])?;
        let what = format!("one hot pool, {threads} threads, wall, plain loop over engine");
        report.add_row(what, spread, "x", detail, lower_bounds(0.95, 1.0));
    }
    measure_round_robin(&bench, repeats, report)?;
    let kinds = [("ERC-20 to one receiver", 1), ("ERC-20, one of 21 to one receiver", 21)];
    for (name, interval) in kinds {
        let bench =
            BlockExecutionBenchmark::new(builder.clone().token_deposit_block(name, interval)?);
        measure_round_robin(&bench, repeats, report)?;
    }
    Ok(())
}

/// Measures the leader's cost of committing valid execution outcomes from other members, in two
/// report rows. The first is validation and merge: all of the engine's work up to the post-block
/// system calls, including memory setup and receipts, minus that cost for an empty block. The
/// second is the work that follows however the block was executed: building and sorting the state
/// diff and freeing memory, minus the time for the receipts root.
pub(super) fn measure_outcome_commit(
    repeats: usize,
    report: &mut ThresholdReport,
) -> anyhow::Result<()> {
    build_thread_pool(1)?.install(|| measure_outcome_commit_on_one_thread(repeats, report))
}

fn measure_outcome_commit_on_one_thread(
    repeats: usize,
    report: &mut ThresholdReport,
) -> anyhow::Result<()> {
    let builder = BlockWorkloadBuilder::new()?;
    let empty = BlockExecutionBenchmark::new(builder.clone().empty_block()?);
    let kinds = [
        (builder.clone().value_transfer_block()?, upper_bounds(0.3, 0.1)),
        (builder.clone().token_transfer_block()?, upper_bounds(0.3, 0.1)),
        (builder.independent_swap_block()?, upper_bounds(0.8, 0.3)),
    ];
    for (workload, bounds) in kinds {
        let bench = BlockExecutionBenchmark::new(workload);
        let workload = &bench.workload;
        let outcomes = bench.execute_shares(&bench.round_robin_shares())?;
        let encoded = encode_tx_outcomes(&outcomes);
        let [mut merging, mut diff_building, mut decoding] = [const { Vec::new() }; 3];
        let [mut all, mut roots, mut system] = [const { TimingSamples(Vec::new()) }; 3];
        for repetition in 0..=repeats {
            let (merged, whole) = bench.measure_commit(outcomes.clone())?;
            let receipts: &[Receipt] = &workload.receipts;
            let (hashing, _) = measure_thread_cpu_seconds(|| {
                receipts_root_and_bloom(&workload.transactions, receipts)
            });
            // Pass the empty block an outcome of another block, so that it also sets up a
            // committer.
            let (calls, calls_whole) = empty.measure_commit(outcomes[..1].to_vec())?;
            let (decode_seconds, decoded) =
                measure_thread_cpu_seconds(|| decode_tx_outcomes(&encoded));
            ensure!(
                decoded?.len() == outcomes.len(),
                "the number of execution results changed after encoding and decoding"
            );
            if repetition > 0 {
                let us_per_tx = |seconds: f64| seconds * 1e6 / workload.len() as f64;
                decoding.push(us_per_tx(decode_seconds));
                merging.push(us_per_tx(merged - calls));
                diff_building.push(us_per_tx(whole - merged - hashing - (calls_whole - calls)));
                all.0.push(whole);
                roots.0.push(hashing);
                system.0.push(calls_whole);
            }
        }
        let us = |times: &TimingSamples| times.median_us_per_tx(workload);
        let detail = format!(
            "{:.2} the whole block, {:.2} of it receipts root, {:.2} system calls",
            us(&all),
            us(&roots),
            us(&system)
        );
        let what = format!("validation and merge of seeds, per transaction: {}", workload.name);
        report.add_row(what, SampleSpread::from_values_using_min(merging), " µs", detail, bounds);
        let what = format!("the net change drawn up after that: {}", workload.name);
        report.add_row(
            what,
            SampleSpread::from_values(diff_building),
            " µs",
            String::new(),
            NO_BOUNDS,
        );
        let what = format!("outcomes decoded before that, per transaction: {}", workload.name);
        let detail = format!("{} bytes", encoded.len() / workload.len());
        report.add_row(
            what,
            SampleSpread::from_values_using_min(decoding),
            " µs",
            detail,
            NO_BOUNDS,
        );
    }
    Ok(())
}

/// Measures how often parallel execution re-executes transactions when three out of ten call the
/// same contract.
pub(super) fn measure_mixed_block(
    repeats: usize,
    report: &mut ThresholdReport,
) -> anyhow::Result<()> {
    let bench = BlockExecutionBenchmark::new(BlockWorkloadBuilder::new()?.mixed_block()?);
    let count = bench.workload.len() as f64;
    let pool = build_thread_pool(2)?;
    let mut reexecuted = Vec::new();
    for _ in 0..repeats {
        let (_, result) =
            pool.install(|| bench.time_engine(Vec::new(), 2, ClockId::CLOCK_MONOTONIC))?;
        reexecuted.push(result.reexecuted_tx_count as f64 * 100.0 / count);
    }
    let detail = format!("of {count} transactions");
    let spread = SampleSpread::from_values(reexecuted);
    report.add_row(
        "run more than once, 30 % hot mix, 2 threads",
        spread,
        " %",
        detail,
        upper_bounds(5.0, 2.0),
    );
    let shares = bench.workload.shares_by_address(REMOTE_EXECUTOR_COUNT);
    let largest = shares.iter().map(Vec::len).max().unwrap_or_default();
    let outcomes = bench.execute_shares(&shares)?;
    let (_, _, reexecuted) = measure_speedup(&bench, 1, 2, &outcomes)?;
    let what =
        format!("run more than once, 30 % hot mix, {REMOTE_EXECUTOR_COUNT} executors by callee");
    let spread = SampleSpread::from_values([reexecuted as f64 * 100.0 / count]);
    let detail = format!("the largest share is {largest}");
    report.add_row(what, spread, " %", detail, upper_bounds(5.0, 2.0));
    let (spread, detail, _) = measure_speedup(&bench, repeats, 2, &[])?;
    report.add_row(
        "30 % hot mix, 2 threads, wall, plain loop over engine",
        spread,
        "x",
        detail,
        lower_bounds(0.95, 1.0),
    );
    Ok(())
}

/// Measures calls of the `ecrecover` precompile on one thread.
pub(super) fn measure_ecrecover_calls(
    repeats: usize,
    report: &mut ThresholdReport,
) -> anyhow::Result<()> {
    build_thread_pool(1)?.install(|| {
        let bench = BlockExecutionBenchmark::new(BlockWorkloadBuilder::new()?.ecrecover_block()?);
        let mut plain = TimingSamples::default();
        let mut engine = TimingSamples::default();
        for _ in 0..repeats {
            plain.0.push(bench.time_baseline_block(THREAD_CPU_CLOCK)?);
            engine.0.push(bench.time_engine(Vec::new(), 1, THREAD_CPU_CLOCK)?.0);
        }
        let [baseline_us, engine_us] =
            [&plain, &engine].map(|times| times.median_us_per_tx(&bench.workload));
        let what = "1 thread, plain loop over engine: calls of ecrecover".to_owned();
        let detail = format!("{engine_us:.1} us each instead of {baseline_us:.1}");
        report.add_row(what, plain.ratios_to(&engine), "x", detail, NO_BOUNDS);
        Ok(())
    })
}
