//! Builds blocks on one thread, and completes headers.

use super::{
    header_commitments::HeaderCommitments,
    serial_runner::{BlockExecutionOutput, SerialBlockRunner, SerialRunnerOptions},
};
use crate::{
    evm::{
        bal_builder::BlockAccessListBuilder,
        block_inputs::{BlockBuildInput, ExecutionOptions},
        env::{BlockAttributes, evm_env, next_block_header},
        error::ExecutionError,
        execution_timeout::ExecutionDeadline,
        keccak_precomputation::TxPrefetcher,
        tx_rejection::TxRejection,
    },
    rules::gas::tx_gas_min,
    state::tx_selection::BlockTxSelection,
};
use alloy_consensus::{
    Header, Sealable, Sealed, Transaction as _, TxEnvelope, transaction::Recovered,
};
use alloy_eips::{
    eip4895::{Withdrawal, Withdrawals},
    eip7685::Requests,
};
use alloy_primitives::{B256, Bytes, U256};
use blockraft_primitives::{
    ChainSpec, CommittedBlock, Receipt, SealedBlock, StateDiff, StateReader, Transaction,
    TransactionDropReason,
};
use blockraft_validation::transactions_root;
use std::sync::Arc;

/// An executed block whose state root, and therefore its hash, is not known yet.
#[derive(Clone, Debug, PartialEq)]
pub struct BuiltBlock {
    /// The header. Its state root is zero until [`BuiltBlock::seal`].
    pub header: Header,
    /// Indices of the candidate transactions that are in the block, ascending.
    pub included_indices: Vec<usize>,
    /// Indices of the candidate transactions that stay in the pool for a later block, ascending.
    pub skipped_indices: Vec<usize>,
    /// Indices of the candidate transactions to drop from the pool, ascending, each with the
    /// reason.
    pub dropped_transactions: Vec<(usize, TransactionDropReason)>,
    /// The included transactions, in block order.
    pub transactions: Vec<Transaction>,
    /// One receipt per included transaction.
    pub receipts: Vec<Receipt>,
    /// The net state change that the block causes.
    pub diff: StateDiff,
    /// Total gas used by the block, as in the header's `gasUsed`.
    pub gas_used: u64,
    /// The withdrawals (EIP-4895); `None` before Shanghai.
    pub withdrawals: Option<Withdrawals>,
    /// The execution requests (EIP-7685); empty before Prague.
    pub requests: Requests,
    /// RLP of the block access list (EIP-7928), whose hash is in the header; `None` before
    /// Amsterdam.
    pub access_list: Option<Bytes>,
}

impl BuiltBlock {
    /// Returns the total priority fees that the fee recipient earns, in wei.
    pub fn total_priority_fees(&self) -> U256 {
        let base_fee = self.header.base_fee_per_gas.unwrap_or_default();
        let mut gas_before = 0;
        let tips = self.transactions.iter().zip(&self.receipts).map(|(tx, receipt)| {
            let gas = receipt.cumulative_gas_used - gas_before;
            gas_before = receipt.cumulative_gas_used;
            U256::from(tx.effective_tip_per_gas(base_fee).unwrap_or_default()) * U256::from(gas)
        });
        tips.fold(U256::ZERO, |sum, tip| sum + tip)
    }

    /// Sets the state root and computes the block hash.
    pub fn seal(mut self, state_root: B256) -> CommittedBlock {
        self.header.state_root = state_root;
        let block = SealedBlock {
            header: self.header.seal_slow(),
            transactions: self.transactions,
            receipts: self.receipts,
            ommers: Vec::new(),
            withdrawals: self.withdrawals,
        };
        CommittedBlock {
            block: Arc::new(block),
            diff: Arc::new(self.diff),
            access_list: self.access_list,
        }
    }
}

/// Builds the block that follows `parent`, whose state is `state`.
///
/// `candidates` are in execution order, with each sender's in nonce order. A candidate that cannot
/// run in this block is skipped, along with its sender's later ones. A candidate that can never
/// run, or that makes the EVM panic, is dropped without affecting the block. The block may be
/// empty. Fails only if the state cannot be read or the attributes are invalid.
pub fn build_block(
    spec: &ChainSpec,
    state: &dyn StateReader,
    parent: &Sealed<Header>,
    attributes: &BlockAttributes,
    candidate_transactions: &[Transaction],
) -> Result<BuiltBlock, ExecutionError> {
    let input = BlockBuildInput { spec, parent, attributes, candidate_transactions };
    let options = SerialRunnerOptions::with_fast_paths(
        candidate_transactions.len(),
        &ExecutionOptions::default(),
    );
    build_serially(&input, state, options, None)
}

/// Builds a block serially on the calling thread.
pub(crate) fn build_serially(
    input: &BlockBuildInput<'_>,
    state: &dyn StateReader,
    options: SerialRunnerOptions,
    deadline: Option<&ExecutionDeadline>,
) -> Result<BuiltBlock, ExecutionError> {
    let mut candidate_count = input.candidate_transactions.len();
    loop {
        match try_build_serially(input, candidate_count, state, options.clone(), deadline.cloned())
        {
            // The access list is too long for the block's gas limit: try again with half of the
            // candidates.
            Err(ExecutionError::AccessListTooLarge { .. }) if candidate_count > 0 => {
                candidate_count /= 2
            }
            result => return result,
        }
    }
}

/// Builds a block from the first `candidate_count` candidate transactions, and skips the others.
fn try_build_serially(
    input: &BlockBuildInput<'_>,
    candidate_count: usize,
    state: &dyn StateReader,
    options: SerialRunnerOptions,
    deadline: Option<ExecutionDeadline>,
) -> Result<BuiltBlock, ExecutionError> {
    let BlockBuildInput { spec, parent, attributes, candidate_transactions } = *input;
    validate_block_attributes(spec, parent, attributes)?;
    let header = next_block_header(spec, parent, attributes);
    let env = evm_env(spec, &header);
    let expected_tx_count = candidate_transactions
        .len()
        .min((header.gas_limit / tx_gas_min(spec, header.timestamp)) as usize);
    let options = SerialRunnerOptions { expected_tx_count, ..options };
    let mut runner = SerialBlockRunner::start_block(spec, env, state, &header, options)?;
    let mut selection =
        BlockTxSelection::new(spec, &header, attributes, expected_tx_count, deadline);
    let prefetch = TxPrefetcher::new(candidate_transactions.iter());
    for (index, tx) in candidate_transactions.iter().enumerate() {
        if index >= candidate_count
            || !selection.may_include(runner.gas_left(), runner.blob_gas_used(), tx)
        {
            selection.skip(index, tx.signer());
            continue;
        }
        prefetch.prepare(index);
        match runner.execute_transaction(tx) {
            Ok(()) => selection.include(index, tx),
            Err(TxRejection::State(error)) => return Err(ExecutionError::State(error)),
            Err(rejection) => {
                if matches!(rejection, TxRejection::Panicked) {
                    runner = runner.reset_evm_after_panic();
                }
                selection.skip_or_drop(index, tx, rejection);
            }
        }
    }
    let output = runner.finish(&[], &attributes.withdrawals)?;
    Ok(assemble_block(spec, header, &attributes.withdrawals, selection, output))
}

/// Assembles a block from the selected transactions and their execution output, and fills in the
/// header fields that execution determines.
pub(crate) fn assemble_block(
    spec: &ChainSpec,
    mut header: Header,
    withdrawals: &[Withdrawal],
    selection: BlockTxSelection,
    mut output: BlockExecutionOutput,
) -> BuiltBlock {
    let transactions = selection.transactions;
    let hashed_receipts = std::mem::take(&mut output.hashed_receipts);
    let envelopes: Vec<&Recovered<TxEnvelope>> = transactions.iter().map(|tx| &**tx).collect();
    let hash_transactions = || transactions_root(&envelopes);
    let hash_receipts = || hashed_receipts.root_and_bloom(&transactions, &output.receipts);
    let bal = output.access_list.take();
    // For at most one transaction, waking a thread costs more than the hashing.
    let (bal, (transactions_root, (receipts_root, logs_bloom))) = match transactions.len() {
        0 | 1 => (bal.map(BlockAccessListBuilder::seal), (hash_transactions(), hash_receipts())),
        _ => BlockAccessListBuilder::seal_in_parallel_with(bal, || {
            rayon::join(hash_transactions, hash_receipts)
        }),
    };
    let (access_list, bal_hash) = bal.map(Sealed::into_parts).unzip();
    header.transactions_root = transactions_root;
    HeaderCommitments::new(spec, header.timestamp, &output, receipts_root, logs_bloom, bal_hash)
        .write_to_header(&mut header);
    BuiltBlock {
        withdrawals: header.withdrawals_root.map(|_| Withdrawals::new(withdrawals.to_vec())),
        header,
        included_indices: selection.included_indices,
        skipped_indices: selection.skipped_indices,
        dropped_transactions: selection.dropped,
        transactions,
        receipts: output.receipts,
        diff: output.diff,
        gas_used: output.gas_used,
        requests: output.requests,
        access_list,
    }
}

/// Validates the timestamp and the extra data that the proposer chose for a new block.
pub(crate) fn validate_block_attributes(
    spec: &ChainSpec,
    parent: &Header,
    attributes: &BlockAttributes,
) -> Result<(), ExecutionError> {
    if attributes.timestamp < parent.timestamp && !spec.rules().allows_past_timestamps {
        return Err(ExecutionError::TimestampBeforeParent {
            got: attributes.timestamp,
            parent: parent.timestamp,
        });
    }
    if attributes.extra_data.len() > 32 {
        return Err(ExecutionError::ExtraDataTooLong { got: attributes.extra_data.len() });
    }
    Ok(())
}
