//! Finalizes a block after parallel execution: joins its receipts, makes the post-execution system
//! calls, and computes the state diff.

use super::runner::BlockOutput;
use crate::{
    evm::{
        access_list::AccessListBuilder,
        error::ExecutionError,
        input::BlockInput,
        system::{PostBlockRules, deposit_requests},
        system_calls::calls_after,
    },
    parallel::{progress::Progress, receipts::ReceiptChunk},
    rules::may_have_deposits,
    state::commit_state::CommitState,
};
use alloy_eips::eip7685::Requests;
use alloy_evm::{EvmEnv, block::BlockExecutionError};
use alloy_primitives::{B256, Bloom};
use blockraft_primitives::{Receipt, StateDiff};
use blockraft_validation::HashedReceipts;
use std::mem::take;

/// A block's receipts root and logs bloom.
pub(super) type ReceiptRoots = (B256, Bloom);

/// Finalizes a block whose transactions are committed. For an existing block it also returns the
/// receipts root and bloom; for a block being built, the transactions are known only now. Returns
/// `None` if the state [needs serial execution](CommitState::needs_serial).
pub(super) fn finish(
    input: &BlockInput<'_>,
    env: &EvmEnv,
    state: CommitState<'_>,
    progress: &mut Progress,
    access_list: Option<AccessListBuilder>,
    threads: usize,
) -> Result<Option<(BlockOutput, Option<ReceiptRoots>)>, ExecutionError> {
    let chunks = take(&mut progress.hashed);
    let unhashed_receipts = take(&mut progress.receipts);
    let is_existing_block = progress.selection.is_none();
    let tx_count = progress.tx_count;
    let finalize_state = || BlockEnd::new(input, env, state, access_list, tx_count);
    let finalize_receipts =
        || BlockReceipts::new(input, chunks, unhashed_receipts, is_existing_block);
    let (post_execution, receipts) = if threads == 1 {
        (finalize_state(), finalize_receipts())
    } else {
        rayon::join(finalize_state, finalize_receipts)
    };
    let BlockReceipts { receipts, hashed: hashed_receipts, roots: receipt_roots, deposits } =
        receipts;
    let mut requests = deposits.map_err(ExecutionError::System)?;
    let Some(BlockEnd { requests: system_requests, diff, access_list }) = post_execution? else {
        return Ok(None);
    };
    requests.extend(system_requests);
    let gas_used = progress.gas.used.in_header();
    let blob_gas_used = progress.blob_gas_used;
    let output = BlockOutput {
        receipts,
        hashed: hashed_receipts,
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
struct BlockEnd {
    requests: Requests,
    diff: StateDiff,
    access_list: Option<AccessListBuilder>,
}

impl BlockEnd {
    fn new(
        input: &BlockInput<'_>,
        env: &EvmEnv,
        state: CommitState<'_>,
        mut access_list: Option<AccessListBuilder>,
        tx_count: usize,
    ) -> Result<Option<Self>, ExecutionError> {
        if let Some(bal) = &mut access_list {
            bal.begin_step(tx_count as u64 + 1);
        }
        let requests = calls_after(input, env, &state, &mut access_list)?;
        if state.needs_serial() {
            return Ok(None);
        }
        access_list.iter().try_for_each(|bal| bal.check_len(env.block_env.gas_limit))?;
        Ok(Some(Self { requests, diff: state.into_diff()?, access_list }))
    }
}

/// A block's receipts and the values derived from them.
struct BlockReceipts {
    receipts: Vec<Receipt>,
    /// Hashes of the leading receipts, if the receipts root is not computed yet.
    hashed: HashedReceipts,
    roots: Option<ReceiptRoots>,
    deposits: Result<Requests, BlockExecutionError>,
}

impl BlockReceipts {
    fn new(
        input: &BlockInput<'_>,
        chunks: Vec<ReceiptChunk>,
        unhashed_receipts: Vec<Receipt>,
        is_existing_block: bool,
    ) -> Self {
        let BlockInput { spec, header, transactions, .. } = *input;
        let (receipts, mut hashed_receipts) = ReceiptChunk::join(chunks, unhashed_receipts);
        let receipt_roots = is_existing_block
            .then(|| take(&mut hashed_receipts).root_and_bloom(transactions, &receipts));
        let has_no_deposits =
            receipt_roots.is_some_and(|(_, bloom)| !may_have_deposits(spec, &bloom));
        let searched = if has_no_deposits { &[][..] } else { &receipts };
        let deposits = deposit_requests(spec, PostBlockRules::of(spec, header), searched);
        Self { receipts, hashed: hashed_receipts, roots: receipt_roots, deposits }
    }
}
