//! Finalizes a block after parallel execution: joins its receipts, makes the post-execution system
//! calls, and computes the state diff.

use super::serial_runner::BlockExecutionOutput;
use crate::{
    evm::{
        bal_builder::BlockAccessListBuilder,
        block_inputs::BlockExecutionInput,
        error::ExecutionError,
        pre_post_execution::{PostExecutionRules, collect_deposit_requests},
        system_calls::run_post_execution_calls,
    },
    parallel::{commit_progress::BlockCommitProgress, receipt_hashing::ReceiptChunk},
    rules::may_have_deposits,
    state::commit_state::CommittedBlockState,
};
use alloy_eips::eip7685::Requests;
use alloy_evm::{EvmEnv, block::BlockExecutionError};
use alloy_primitives::{B256, Bloom};
use blockraft_primitives::{Receipt, StateDiff};
use blockraft_validation::ReceiptsRootPrefix;
use std::mem::take;

/// A block's receipts root and logs bloom.
pub(super) type ReceiptsRootAndBloom = (B256, Bloom);

/// Runs the post-execution steps of a block whose transactions are all committed, and returns its
/// output. For an existing block it also returns the receipts root and bloom; for a block being
/// built, the transactions are known only now. Returns `None` if the state
/// [needs serial execution](CommittedBlockState::requires_serial_execution).
pub(super) fn finalize_block(
    input: &BlockExecutionInput<'_>,
    env: &EvmEnv,
    state: CommittedBlockState<'_>,
    progress: &mut BlockCommitProgress,
    access_list: Option<BlockAccessListBuilder>,
    threads: usize,
) -> Result<Option<(BlockExecutionOutput, Option<ReceiptsRootAndBloom>)>, ExecutionError> {
    let chunks = take(&mut progress.hashed_chunks);
    let unhashed_receipts = take(&mut progress.receipts);
    let is_existing_block = progress.selection.is_none();
    let tx_count = progress.tx_count;
    let finalize_state = || PostExecutionOutput::new(input, env, state, access_list, tx_count);
    let finalize_receipts =
        || FinalizedReceipts::new(input, chunks, unhashed_receipts, is_existing_block);
    let (post_execution, receipts) = if threads == 1 {
        (finalize_state(), finalize_receipts())
    } else {
        rayon::join(finalize_state, finalize_receipts)
    };
    let FinalizedReceipts { receipts, hashed_receipts, receipt_roots, deposit_requests } = receipts;
    let mut requests = deposit_requests.map_err(ExecutionError::SystemCall)?;
    let Some(PostExecutionOutput { requests: system_requests, diff, access_list }) =
        post_execution?
    else {
        return Ok(None);
    };
    requests.extend(system_requests);
    let gas_used = progress.gas.used.header_gas_used();
    let blob_gas_used = progress.blob_gas_used;
    let output = BlockExecutionOutput {
        receipts,
        hashed_receipts,
        requests,
        gas_used,
        blob_gas_used,
        diff,
        access_list,
    };
    Ok(Some((output, receipt_roots)))
}

/// The output of a block's post-execution steps: the requests that the system calls returned, the
/// state diff, and the block access list.
struct PostExecutionOutput {
    requests: Requests,
    diff: StateDiff,
    access_list: Option<BlockAccessListBuilder>,
}

impl PostExecutionOutput {
    fn new(
        input: &BlockExecutionInput<'_>,
        env: &EvmEnv,
        state: CommittedBlockState<'_>,
        mut access_list: Option<BlockAccessListBuilder>,
        tx_count: usize,
    ) -> Result<Option<Self>, ExecutionError> {
        if let Some(bal) = &mut access_list {
            bal.set_block_access_index(tx_count as u64 + 1);
        }
        let requests = run_post_execution_calls(input, env, &state, &mut access_list)?;
        if state.requires_serial_execution() {
            return Ok(None);
        }
        access_list.iter().try_for_each(|bal| bal.validate_size(env.block_env.gas_limit))?;
        Ok(Some(Self { requests, diff: state.into_diff()?, access_list }))
    }
}

/// A block's receipts and the values derived from them.
struct FinalizedReceipts {
    receipts: Vec<Receipt>,
    /// Hashes of the block's first receipts, computed during execution, if the receipts root is not
    /// computed yet.
    hashed_receipts: ReceiptsRootPrefix,
    receipt_roots: Option<ReceiptsRootAndBloom>,
    deposit_requests: Result<Requests, BlockExecutionError>,
}

impl FinalizedReceipts {
    fn new(
        input: &BlockExecutionInput<'_>,
        chunks: Vec<ReceiptChunk>,
        unhashed_receipts: Vec<Receipt>,
        is_existing_block: bool,
    ) -> Self {
        let BlockExecutionInput { spec, header, transactions, .. } = *input;
        let (receipts, mut hashed_receipts) = ReceiptChunk::join(chunks, unhashed_receipts);
        let receipt_roots = is_existing_block
            .then(|| take(&mut hashed_receipts).root_and_bloom(transactions, &receipts));
        let has_no_deposits =
            receipt_roots.is_some_and(|(_, bloom)| !may_have_deposits(spec, &bloom));
        let searched = if has_no_deposits { &[][..] } else { &receipts };
        let deposit_requests =
            collect_deposit_requests(spec, PostExecutionRules::for_header(spec, header), searched);
        Self { receipts, hashed_receipts, receipt_roots, deposit_requests }
    }
}
