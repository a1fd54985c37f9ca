//! Inputs and options of block execution.

use super::{
    code_cache::CodeCache,
    env::BlockAttributes,
    execution_timeout::{ExecutionDeadline, TxTimeoutWatchdog},
};
use crate::rwset::tx_outcome::SpeculativeTxOutcome;
use alloy_consensus::{Header, Sealed, Transaction as _};
use alloy_eips::eip4895::Withdrawal;
use blockraft_primitives::{ChainSpec, Hardfork, Transaction};
use revm::primitives::hardfork::SpecId;
use std::{fmt, ops::RangeInclusive};

/// Hardforks in which blocks may run in parallel. Earlier hardforks keep empty accounts (before
/// EIP-161).
pub(crate) const PARALLEL_EXECUTION_HARDFORKS: RangeInclusive<SpecId> =
    SpecId::SPURIOUS_DRAGON..=SpecId::AMSTERDAM;

// A new hardfork runs serially and without fast paths until it is added to
// `PARALLEL_EXECUTION_HARDFORKS`. Its system calls and header fields belong in
// `pre_post_execution.rs` and `env.rs`.
const _: () = Hardfork::Amsterdam.assert_is_newest_supported();

/// An existing block to execute, with its chain specification.
#[derive(Clone, Copy, Debug)]
pub struct BlockExecutionInput<'a> {
    /// The chain specification.
    pub spec: &'a ChainSpec,
    /// The block's header.
    pub header: &'a Header,
    /// The transactions, in block order.
    pub transactions: &'a [Transaction],
    /// The ommers; empty from the merge on.
    pub ommers: &'a [Header],
    /// The withdrawals; empty before Shanghai.
    pub withdrawals: &'a [Withdrawal],
}

/// The parent, attributes and candidate transactions of a block to build: see
/// [`build_block`](crate::build_block).
#[derive(Clone, Copy, Debug)]
pub struct BlockBuildInput<'a> {
    /// The chain specification.
    pub spec: &'a ChainSpec,
    /// The parent block's header.
    pub parent: &'a Sealed<Header>,
    /// The header fields that the proposer chooses.
    pub attributes: &'a BlockAttributes,
    /// The candidate transactions, in execution order.
    pub candidate_transactions: &'a [Transaction],
}

/// Options for executing or building a block. Only the time limits can affect the result.
#[derive(Default)]
pub struct ExecutionOptions {
    /// Number of threads of the current rayon pool to use.
    pub threads: usize,
    /// Speculative transaction outcomes that other members computed on the same parent state, by
    /// the index of their transaction. Missing, stale and duplicate ones only cost time.
    pub remote_tx_outcomes: Vec<(usize, SpeculativeTxOutcome)>,
    /// Outcomes of the block's first transactions, from
    /// [`execute_block_prefix`](crate::execute_block_prefix). They take precedence over remote
    /// ones.
    pub pre_executed_tx_outcomes: Vec<(usize, SpeculativeTxOutcome)>,
    /// The thread that should run each transaction. The engine chooses one for a transaction
    /// without an entry.
    pub thread_by_tx: Vec<Option<usize>>,
    /// Whether to collect the accounts and slots that each transaction writes, in
    /// [`ParallelExecutionResult::written_locations`](crate::ParallelExecutionResult::written_locations).
    pub record_writes: bool,
    /// The watchdog that aborts transactions which exceed their execution time limit.
    pub watchdog: Option<TxTimeoutWatchdog>,
    /// The deadline after which a block being built takes no more transactions, and a member stops
    /// executing its share of a block.
    pub deadline: Option<ExecutionDeadline>,
    /// The cache of analysed bytecode that is shared across blocks.
    pub code_cache: Option<CodeCache>,
}

impl ExecutionOptions {
    /// Returns the default options with the given number of threads.
    pub fn with_threads(threads: usize) -> Self {
        Self { threads, ..Self::default() }
    }
}

impl fmt::Debug for ExecutionOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ExecutionOptions")
            .field("threads", &self.threads)
            .field("remote_outcomes", &self.remote_tx_outcomes.len())
            .finish_non_exhaustive()
    }
}

/// Estimates how many accounts the transactions touch: their senders, and the receivers of value
/// transfers.
pub(crate) fn estimate_account_count<'a>(
    transactions: impl IntoIterator<Item = &'a Transaction>,
) -> usize {
    transactions.into_iter().map(|tx| if tx.input().is_empty() { 2 } else { 1 }).sum()
}
