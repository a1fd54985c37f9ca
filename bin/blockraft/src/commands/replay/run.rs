//! Runs one block with the serial executor and the engine alternately, and reports differences.

use super::{
    blocks::PreparedBlock,
    cluster::Cluster,
    report::{BlockReport, Difference, Share, Stages, Times},
};
use alloy_consensus::Header;
use alloy_eips::{
    eip7002::WITHDRAWAL_REQUEST_PREDEPLOY_ADDRESS, eip7251::CONSOLIDATION_REQUEST_PREDEPLOY_ADDRESS,
};
use alloy_primitives::keccak256;
use blockraft_api::ReplayRound;
use blockraft_execution::{
    BlockInput, BlockResult, CodeCache, ExecutedBlock, ExecutionError, ExecutionOptions,
    HeaderMismatch, PlainState, decode_outcomes, encode_outcomes, evm_env, execute, execute_block,
    execute_share,
};
use blockraft_node::{
    BlockFeedback, PartitionMap, PlanMode, PlanOptions, Planner, Worker, gas_used_of,
};
use blockraft_primitives::{ChainSpec, ClusterVersion, Receipt, Transaction, Variant};
use blockraft_upstream::WitnessState;
use blockraft_validation::receipts_root_and_bloom;
use nix::time::{ClockId, clock_gettime};
use rayon::prelude::*;
use std::{
    path::Path,
    sync::{Mutex, MutexGuard},
};

/// Maximum number of execution-derived header fields that are patched to diagnose an engine
/// failure.
const EXECUTED_FIELDS: usize = 5;

/// Replays blocks with the serial executor and the parallel engine, and compares and times them.
#[derive(Debug)]
pub(super) struct Set {
    pub(super) spec: ChainSpec,
    pub(super) pool: rayon::ThreadPool,
    /// The cluster that runs the engine. If `None`, executors are simulated.
    pub(super) cluster: Option<Cluster>,
    pub(super) executors: usize,
    pub(super) threads: usize,
    pub(super) repeats: usize,
    /// Bytecode cache that is kept across blocks, as in a node.
    pub(super) codes: CodeCache,
    /// The planner of the simulated executors.
    pub(super) planner: Mutex<Planner>,
}

/// The result and duration of one execution of a block by the parallel engine.
struct Run {
    result: BlockResult<ExecutedBlock>,
    remote_outcomes: usize,
    shares: Vec<Share>,
    seconds: f64,
}

/// The reason why a block's repetitions stopped early.
enum Stop {
    Differs(Difference),
    /// The cluster cannot be used, so no further block can be replayed.
    NoCluster(anyhow::Error),
}

impl From<Difference> for Stop {
    fn from(failure: Difference) -> Self {
        Self::Differs(failure)
    }
}

impl Set {
    /// Replays a block: one run to verify and warm up, then the measured repetitions. Fails if the
    /// cluster cannot be used.
    pub(super) fn replay(
        &self,
        folder: &Path,
        block: &PreparedBlock,
    ) -> anyhow::Result<BlockReport> {
        let mut report = BlockReport::new(folder, block);
        // Run both executors on the same thread, whose pool also provides the engine's workers.
        let result = self.pool.install(|| self.rounds(block, &mut report));
        report.conflicts = report.conflicts.max(report.executed_again).div_ceil(self.repeats);
        report.executed_again = report.executed_again.div_ceil(self.repeats);
        match result {
            Ok(()) => Ok(report.passed()),
            Err(Stop::Differs(failure)) => Ok(report.failed(failure)),
            Err(Stop::NoCluster(error)) => Err(error),
        }
    }

    fn rounds(&self, block: &PreparedBlock, report: &mut BlockReport) -> Result<(), Stop> {
        let variant = self.other_variant(block);
        let variant_spec = variant.clone().map(|variant| self.spec.with_variant(0, variant));
        let spec = variant_spec.as_ref().unwrap_or(&self.spec);
        let (header, serial) = Self::first_repetition(spec, block)?;
        if let Some(witness) = &block.witness {
            check_state_root(witness, &header, &serial)?;
            report.state_root_checked = true;
        }
        let input = input(spec, block, &header);
        let baseline_state = PlainState::new(block.state.known());
        let (upload_seconds, upload) = measure_seconds(|| {
            self.cluster
                .as_ref()
                .map(|cluster| {
                    cluster.upload(block, &header, variant.as_ref()).map(|hash| (cluster, hash))
                })
                .transpose()
        });
        let upload = upload.map_err(Stop::NoCluster)?;
        for round in 0..=self.repeats {
            let baseline_seconds = plain_run(&input, baseline_state.clone(), &serial)?;
            let (serial_seconds, _) = measure_seconds(|| serial_run(&input, block));
            let (engine, conflicts, executed_again) = match upload {
                Some((cluster, hash)) => {
                    let (call_seconds, run) = measure_seconds(|| cluster.round(hash));
                    let run = run.map_err(|error| match error.remote() {
                        Some(error) => Difference::of_cluster(&error.message).into(),
                        None => Stop::NoCluster(error.into()),
                    })?;
                    report.as_in_header = check_repetition(&run, &input, &serial)?;
                    let stages = report.stages.get_or_insert_default();
                    let seconds = run.dispatch_seconds + run.commit_seconds;
                    self.add_stages(
                        stages,
                        &run,
                        (round == 0).then_some(upload_seconds + call_seconds - seconds),
                    );
                    report.shares = shares_of(&run);
                    (seconds, run.conflicts, run.executed_again)
                }
                None => {
                    let run = self
                        .engine(&input, block)
                        .map_err(|error| self.engine_difference(&input, block, &serial, error))?;
                    differs(&block.transactions, &serial, &run.result.block).map_or(Ok(()), Err)?;
                    report.shares = run.shares;
                    // No repetition is planned with knowledge of the block's own results.
                    if round == self.repeats {
                        let gas_used = gas_used_of(&serial.receipts).enumerate().collect();
                        let writes = run.result.writes;
                        let feedback = BlockFeedback { gas_used, writes, ..Default::default() };
                        self.planner().learn(&block.transactions, &feedback);
                    }
                    (
                        run.seconds,
                        run.remote_outcomes - run.result.remote_outcomes_kept,
                        run.result.executed_again,
                    )
                }
            };
            if round > 0 {
                report.times.push(Times {
                    plain: baseline_seconds,
                    serial: serial_seconds,
                    engine,
                });
                report.conflicts += conflicts;
                report.executed_again += executed_again;
            }
        }
        Ok(())
    }

    /// Records the stage times of a repetition. The first repetition loads the block and
    /// contributes only its load time.
    fn add_stages(&self, stages: &mut Stages, run: &ReplayRound, load_seconds: Option<f64>) {
        match load_seconds {
            Some(seconds) => stages.load_seconds = seconds,
            None => {
                stages.dispatch_seconds += run.dispatch_seconds / self.repeats as f64;
                stages.commit_seconds += run.commit_seconds / self.repeats as f64;
            }
        }
    }

    /// Returns the client variant under which a Clique, IBFT or QBFT block matches its header,
    /// unless it is the default one.
    fn other_variant(&self, block: &PreparedBlock) -> Option<Variant> {
        let matches_header = |spec: &ChainSpec| {
            Self::first_repetition(spec, block).is_ok_and(|(header, serial)| {
                block
                    .witness
                    .as_ref()
                    .is_none_or(|it| check_state_root(it, &header, &serial).is_ok())
            })
        };
        let variants = self.spec.other_variants(&block.header);
        if variants.is_empty() || matches_header(&self.spec) {
            return None;
        }
        variants
            .into_iter()
            .find(|variant| matches_header(&self.spec.with_variant(0, variant.clone())))
    }

    /// Returns the reference executor's result and the header that it was checked against. If the
    /// pre-state lacks the request contracts, the requests hash cannot be verified and is taken
    /// from execution.
    fn first_repetition(
        spec: &ChainSpec,
        block: &PreparedBlock,
    ) -> Result<(Header, ExecutedBlock), Difference> {
        let mut header = block.header.clone();
        let requests =
            [WITHDRAWAL_REQUEST_PREDEPLOY_ADDRESS, CONSOLIDATION_REQUEST_PREDEPLOY_ADDRESS];
        let has_requests = requests.iter().all(|address| block.state.has_code(address));
        loop {
            match serial_run(&input(spec, block, &header), block) {
                Ok(serial) => return Ok((header, serial)),
                Err(ExecutionError::Header {
                    mismatch: HeaderMismatch::RequestsHash { expected, .. },
                    ..
                }) if !has_requests && header.requests_hash != expected => {
                    header.requests_hash = expected;
                }
                Err(error) => return Err(Difference::of_serial(error, &block.state)),
            }
        }
    }

    fn engine(&self, input: &BlockInput<'_>, block: &PreparedBlock) -> Result<Run, ExecutionError> {
        let mut shares = Vec::new();
        let mut responses = Vec::new();
        let mut slowest = 0.0_f64;
        if self.executors > 1 {
            let (plan_seconds, planned) = measure_seconds(|| self.plan(input));
            for (executor, share) in planned.iter().enumerate() {
                let (seconds, response) = measure_seconds(|| {
                    let outcomes = execute_share(input, &block.state, share, self.options());
                    outcomes.map(|outcomes| encode_outcomes(&outcomes))
                });
                responses.push(response?);
                slowest = slowest.max(plan_seconds + seconds);
                shares.push(Share {
                    executor,
                    transactions: share.len(),
                    seconds: Some(seconds),
                    ..Share::default()
                });
            }
            // The leader runs the remaining transactions while it commits.
            shares[0].transactions += input.transactions.len() - planned.iter().flatten().count();
        }
        let (seconds, result) = measure_seconds(|| {
            // As on a leader, the responses are decoded on all threads.
            let decode = |bytes: &Vec<u8>| decode_outcomes(bytes).expect("they were encoded above");
            let remote_outcomes: Vec<_> = responses.par_iter().flat_map_iter(decode).collect();
            let count = remote_outcomes.len();
            let threads = self.threads;
            let record_writes = self.executors > 1;
            let options =
                ExecutionOptions { threads, remote_outcomes, record_writes, ..self.options() };
            execute(input, &block.state, options).map(|result| (count, result))
        });
        let (remote_outcomes, result) = result?;
        if shares.is_empty() {
            shares.push(Share {
                transactions: block.transactions.len(),
                seconds: Some(seconds),
                ..Share::default()
            });
        }
        Ok(Run { result, remote_outcomes, shares, seconds: slowest + seconds })
    }

    fn options(&self) -> ExecutionOptions {
        ExecutionOptions { code_cache: Some(self.codes.clone()), ..ExecutionOptions::default() }
    }

    fn planner(&self) -> MutexGuard<'_, Planner> {
        self.planner.lock().expect("a panic ends the replay")
    }

    /// Returns the transactions of each executor, as a cluster would plan the block.
    fn plan(&self, input: &BlockInput<'_>) -> Vec<Vec<usize>> {
        let nodes = Vec::from_iter(0..self.executors as u64);
        let workers = &Vec::from_iter(nodes.iter().copied().map(Worker::equal));
        let map = &PartitionMap::split_evenly(&nodes);
        let options = PlanOptions {
            map,
            workers,
            threads: 1,
            mode: PlanMode::Balanced,
            version: ClusterVersion::LATEST,
        };
        let plan = self.planner().plan(input.transactions, input.header.beneficiary, options);
        let mut planned = vec![Vec::new(); self.executors];
        for share in plan.into_iter().flat_map(|plan| plan.shares) {
            planned[share.node as usize].extend(share.indices);
        }
        planned.iter_mut().for_each(|indices| indices.sort_unstable());
        planned
    }

    /// Finds the first difference between the engine's and the serial executor's results for a
    /// block that only the engine rejects.
    fn engine_difference(
        &self,
        input: &BlockInput<'_>,
        block: &PreparedBlock,
        serial: &ExecutedBlock,
        mut error: ExecutionError,
    ) -> Difference {
        let mut header = input.header.clone();
        for _ in 0..EXECUTED_FIELDS {
            let ExecutionError::Header { mismatch, .. } = &error else { break };
            adopt_result(&mut header, mismatch);
            match self.engine(&BlockInput { header: &header, ..*input }, block) {
                Ok(run) => {
                    let failure = differs(&block.transactions, serial, &run.result.block);
                    return failure.unwrap_or_else(|| Difference::of_engine(&error));
                }
                Err(other) => error = other,
            }
        }
        Difference::of_engine(&error)
    }
}

/// Compares a cluster's result with the serial executor's, and returns the names of the fields that
/// also match the header. Before Byzantium the receipts root is not among them: it covers state
/// roots, which a pack cannot give.
fn check_repetition(
    run: &ReplayRound,
    input: &BlockInput<'_>,
    serial: &ExecutedBlock,
) -> Result<Vec<&'static str>, Difference> {
    let (root, bloom) = receipts_root_and_bloom(input.transactions, &serial.receipts);
    let header = input.header;
    let checks = [
        ("gasUsed", run.gas_used == serial.gas_used, run.gas_used == header.gas_used),
        ("receiptsRoot", run.receipts_root == root, run.receipts_root == header.receipts_root),
        ("logsBloom", run.logs_bloom == bloom, run.logs_bloom == header.logs_bloom),
        ("stateDiff", run.diff_hash == keccak256(alloy_rlp::encode(&serial.diff)), false),
    ];
    match checks.iter().find(|(_, matches_serial, _)| !matches_serial) {
        Some((field, ..)) => {
            Err(Difference::of_block(field, "the cluster's is not the serial loop's".to_owned()))
        }
        None => Ok(checks
            .iter()
            .filter(|(.., matches_header)| *matches_header)
            .map(|(field, ..)| *field)
            .collect()),
    }
}

fn shares_of(run: &ReplayRound) -> Vec<Share> {
    let parts = run.parts.iter().enumerate();
    parts
        .map(|(executor, part)| Share {
            executor,
            transactions: part.transactions.len(),
            seconds: None,
            member: Some(part.member),
            indices: Some(part.transactions.clone()),
        })
        .collect()
}

fn check_state_root(
    witness: &WitnessState,
    header: &Header,
    serial: &ExecutedBlock,
) -> Result<(), Difference> {
    let reason = match witness.root_after(&serial.diff) {
        Ok(root) if root == header.state_root => return Ok(()),
        Ok(root) => {
            format!("the header has {}, execution on the witness gives {root}", header.state_root)
        }
        Err(error) => error.to_string(),
    };
    Err(Difference::of_block("stateRoot", reason))
}

fn input<'a>(spec: &'a ChainSpec, block: &'a PreparedBlock, header: &'a Header) -> BlockInput<'a> {
    BlockInput {
        spec,
        header,
        transactions: &block.transactions,
        // Ommer rewards change only balances, and affect no receipt.
        ommers: &[],
        withdrawals: &block.withdrawals,
    }
}

fn serial_run(
    input: &BlockInput<'_>,
    block: &PreparedBlock,
) -> Result<ExecutedBlock, ExecutionError> {
    let BlockInput { spec, header, transactions, ommers, withdrawals } = *input;
    execute_block(spec, &block.state, header, transactions, ommers, withdrawals)
}

/// Runs a block with revm alone, as a baseline, and returns the time in seconds. The time includes
/// the post-processing that a node needs: receipts with their root and bloom, and the state diff.
fn plain_run(
    input: &BlockInput<'_>,
    mut state: PlainState,
    serial: &ExecutedBlock,
) -> Result<f64, Difference> {
    let env = evm_env(input.spec, input.header);
    let (seconds, result) = measure_seconds(|| {
        let block = state.run_block(&env, input.transactions)?;
        let roots = receipts_root_and_bloom(input.transactions, &block.receipts);
        Ok((block, roots))
    });
    let (block, _) = result.map_err(|error| Difference::of_plain(&error))?;
    // From Amsterdam on, a block's gas is not the sum of its receipts'.
    let [got, expected] = [&block.receipts, &serial.receipts]
        .map(|receipts| receipts.last().map_or(0, |last| last.cumulative_gas_used));
    if got != expected {
        let reason = format!("the plain loop uses {got}, the serial loop {expected}");
        return Err(Difference::of_block("gasUsed", reason));
    }
    Ok(seconds)
}

/// Replaces a mismatching header field with the value from execution.
fn adopt_result(header: &mut Header, mismatch: &HeaderMismatch) {
    match mismatch {
        HeaderMismatch::GasUsed { expected, .. } => header.gas_used = *expected,
        HeaderMismatch::ReceiptsRoot { expected, .. } => header.receipts_root = *expected,
        HeaderMismatch::LogsBloom { expected, .. } => header.logs_bloom = **expected,
        HeaderMismatch::BlobGasUsed { expected, .. } => header.blob_gas_used = *expected,
        HeaderMismatch::RequestsHash { expected, .. } => header.requests_hash = *expected,
        HeaderMismatch::AccessListHash { expected, .. } => {
            header.block_access_list_hash = *expected;
        }
    }
}

/// Returns the first difference between the engine's result and the serial executor's.
fn differs(
    transactions: &[Transaction],
    serial: &ExecutedBlock,
    engine: &ExecutedBlock,
) -> Option<Difference> {
    if serial == engine {
        return None;
    }
    let pairs = serial.receipts.iter().zip(&engine.receipts);
    for (index, (tx, (expected, got))) in transactions.iter().zip(pairs).enumerate() {
        if let Some((field, reason)) = receipt_differs(expected, got) {
            return Some(Difference::of_receipt(index, *tx.tx_hash(), field, reason));
        }
    }
    let field = if serial.receipts.len() != engine.receipts.len() {
        "receipts"
    } else if serial.gas_used != engine.gas_used {
        "gasUsed"
    } else if serial.blob_gas_used != engine.blob_gas_used {
        "blobGasUsed"
    } else if serial.requests != engine.requests {
        "requestsHash"
    } else {
        "stateDiff"
    };
    Some(Difference::of_block(field, "the engine's is not the serial loop's".to_owned()))
}

fn receipt_differs(expected: &Receipt, got: &Receipt) -> Option<(&'static str, String)> {
    let describe = |got: &dyn std::fmt::Debug, expected: &dyn std::fmt::Debug| {
        format!("the engine has {got:?}, the serial loop {expected:?}")
    };
    if expected.status != got.status {
        return Some(("status", describe(&got.status, &expected.status)));
    }
    if expected.cumulative_gas_used != got.cumulative_gas_used {
        let gas = describe(&got.cumulative_gas_used, &expected.cumulative_gas_used);
        return Some(("cumulativeGasUsed", gas));
    }
    (expected.logs != got.logs).then(|| ("logs", describe(&got.logs, &expected.logs)))
}

/// Calls `run`, and returns the elapsed wall-clock seconds and its result.
fn measure_seconds<T>(run: impl FnOnce() -> T) -> (f64, T) {
    let now = || {
        let time = clock_gettime(ClockId::CLOCK_MONOTONIC).expect("the clock exists");
        time.tv_sec() as f64 + time.tv_nsec() as f64 / 1e9
    };
    let start = now();
    let result = run();
    (now() - start, result)
}
