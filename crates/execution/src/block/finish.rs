//! The end of a block: its receipts, the system calls after its transactions, and the state diff.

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

/// Receipts root and bloom.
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
    let last = take(&mut progress.receipts);
    let is_given = progress.selection.is_none();
    let tx_count = progress.tx_count;
    let end_state = || BlockEnd::new(input, env, state, access_list, tx_count);
    let end_receipts = || BlockReceipts::new(input, chunks, last, is_given);
    let (end, receipts) = match threads {
        1 => (end_state(), end_receipts()),
        _ => rayon::join(end_state, end_receipts),
    };
    let BlockReceipts { receipts, hashed, roots, deposits } = receipts;
    let mut requests = deposits.map_err(ExecutionError::System)?;
    let Some(BlockEnd { requests: others, diff, access_list }) = end? else { return Ok(None) };
    requests.extend(others);
    let gas_used = progress.gas.used.in_header();
    let blob_gas_used = progress.blob_gas_used;
    let output =
        BlockOutput { receipts, hashed, requests, gas_used, blob_gas_used, diff, access_list };
    Ok(Some((output, roots)))
}

/// Requests of the system calls, the state diff, and the block access list.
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
        if let Some(list) = &mut access_list {
            list.begin_step(tx_count as u64 + 1);
        }
        let requests = calls_after(input, env, &state, &mut access_list)?;
        if state.needs_serial() {
            return Ok(None);
        }
        access_list.iter().try_for_each(|list| list.check_len(env.block_env.gas_limit))?;
        Ok(Some(Self { requests, diff: state.into_diff()?, access_list }))
    }
}

/// A block's receipts and the values derived from them.
struct BlockReceipts {
    receipts: Vec<Receipt>,
    /// Hashes of the leading receipts, if `roots` is not computed yet.
    hashed: HashedReceipts,
    roots: Option<ReceiptRoots>,
    deposits: Result<Requests, BlockExecutionError>,
}

impl BlockReceipts {
    fn new(
        &BlockInput { spec, header, transactions, .. }: &BlockInput<'_>,
        chunks: Vec<ReceiptChunk>,
        last: Vec<Receipt>,
        is_given: bool,
    ) -> Self {
        let (receipts, mut hashed) = ReceiptChunk::join(chunks, last);
        let roots = is_given.then(|| take(&mut hashed).root_and_bloom(transactions, &receipts));
        let has_none = roots.is_some_and(|(_, bloom)| !may_have_deposits(spec, &bloom));
        let searched = if has_none { &[][..] } else { &receipts };
        let deposits = deposit_requests(spec, PostBlockRules::of(spec, header), searched);
        Self { receipts, hashed, roots, deposits }
    }
}
