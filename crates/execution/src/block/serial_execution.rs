//! Executes existing blocks on one thread.

use super::{
    header_commitments::HeaderCommitments,
    serial_runner::{BlockExecutionOutput, EvmHandlerKind, SerialBlockRunner, SerialRunnerOptions},
};
use crate::evm::{
    bal_builder::BlockAccessListBuilder, block_inputs::BlockExecutionInput, env::evm_env,
    error::ExecutionError, keccak_precomputation::TxPrefetcher,
};
use alloy_consensus::Header;
use alloy_eips::eip7685::Requests;
use alloy_primitives::{B256, Bloom, Bytes, Sealed};
use blockraft_primitives::{ChainSpec, Receipt, StateDiff, StateReader};
use blockraft_validation::receipts_root_and_bloom;

/// The result of executing an existing block.
#[derive(Clone, Debug, PartialEq)]
pub struct ExecutedBlock {
    /// One receipt per transaction, in block order.
    pub receipts: Vec<Receipt>,
    /// The net state change that the block causes.
    pub diff: StateDiff,
    /// Total gas used by the block, as in the header's `gasUsed`.
    pub gas_used: u64,
    /// The blob gas used (EIP-4844); zero before Cancun.
    pub blob_gas_used: u64,
    /// The execution requests (EIP-7685); empty before Prague.
    pub requests: Requests,
    /// RLP of the block access list (EIP-7928), whose hash is in the header; `None` before
    /// Amsterdam.
    pub access_list: Option<Bytes>,
}

/// Executes an existing block on this thread.
pub(crate) fn execute_serially(
    input: &BlockExecutionInput<'_>,
    state: &dyn StateReader,
    options: SerialRunnerOptions,
) -> Result<ExecutedBlock, ExecutionError> {
    let BlockExecutionInput { spec, header, transactions, ommers, withdrawals } = *input;
    let env = evm_env(spec, header);
    let is_fast = options.handler == EvmHandlerKind::Fast;
    let mut runner = SerialBlockRunner::start_block(spec, env, state, header, options)?;
    let prefetch = is_fast.then(|| TxPrefetcher::new(transactions.iter()));
    for (index, tx) in transactions.iter().enumerate() {
        if let Some(prefetch) = &prefetch {
            prefetch.prepare(index);
        }
        runner
            .execute_transaction(tx)
            .map_err(|rejection| rejection.into_execution_error(index, tx))?;
    }
    let mut output = runner.finish(ommers, withdrawals)?;
    let receipt_roots = || receipts_root_and_bloom(transactions, &output.receipts);
    let (bal, receipt_roots) =
        BlockAccessListBuilder::seal_in_parallel_with(output.access_list.take(), receipt_roots);
    verify_block_output(spec, header, output, receipt_roots, bal)
}

/// Checks the header against the execution output and returns the executed block. `receipt_roots`
/// are the receipts root and the logs bloom.
pub(crate) fn verify_block_output(
    spec: &ChainSpec,
    header: &Header,
    output: BlockExecutionOutput,
    receipt_roots: (B256, Bloom),
    access_list: Option<Sealed<Bytes>>,
) -> Result<ExecutedBlock, ExecutionError> {
    let (access_list, bal_hash) = access_list.map(Sealed::into_parts).unzip();
    let (receipts_root, logs_bloom) = receipt_roots;
    HeaderCommitments::new(spec, header.timestamp, &output, receipts_root, logs_bloom, bal_hash)
        .verify_header(spec, header)?;
    Ok(ExecutedBlock {
        receipts: output.receipts,
        diff: output.diff,
        gas_used: output.gas_used,
        blob_gas_used: output.blob_gas_used,
        requests: output.requests,
        access_list,
    })
}
