//! Applies the log entries that move the head to blocks from a consensus client or an upstream.

use crate::{
    AppendBlockStep, AppliedEntryResult, ChainView, LogEntryApplyStep, LogEntryRejection,
    NonBlockUpdateStep, UnwindChainStep,
    block_entry_validation::{is_child_header, reject_unsorted_diff},
    entry_apply_steps::AppendedBlockContent,
};
use alloy_consensus::{Header, Sealed};
use alloy_primitives::B256;
use blockraft_primitives::{
    ExecutedPayloadLogEntry, FinalityHashes, ForkchoiceEntry, NewHeadLogEntry, RaftLogPosition,
    StateReadError,
};
use std::sync::Arc;

/// Returns the state machine steps that reorganize the chain to the tip of a branch of Engine API
/// payloads.
///
/// After a crash the head may be the ancestor or a block of the branch. The entry then continues
/// from there.
pub(crate) fn new_head_entry_steps(
    chain: &impl ChainView,
    position: RaftLogPosition,
    entry: NewHeadLogEntry,
) -> Result<Vec<LogEntryApplyStep>, StateReadError> {
    let NewHeadLogEntry {
        expected_head,
        ancestor_number,
        ancestor_hash,
        payloads,
        finality,
        build_request,
    } = entry;
    let mut steps: Vec<LogEntryApplyStep> =
        build_request.map(Box::new).map(LogEntryApplyStep::StoreBuildRequest).into_iter().collect();
    let head = chain.head();
    let settings = chain.settings();
    let hashes: Vec<B256> =
        payloads.iter().map(|entry| settings.spec().hash_header(&entry.header)).collect();
    let reached = hashes.iter().position(|hash| *hash == head.hash());
    let names_head = reached.is_some() || [expected_head, ancestor_hash].contains(&head.hash());
    let target =
        if names_head { canonical_header(chain, ancestor_number, ancestor_hash)? } else { None };
    let Some(target) = target.filter(|target| payloads_form_chain(target, &hashes, &payloads))
    else {
        steps.push(NonBlockUpdateStep::rejected(position, LogEntryRejection::HeadChanged).into());
        return Ok(steps);
    };
    let unsorted =
        payloads.iter().find_map(|payload| reject_unsorted_diff(&payload.header, &payload.diff));
    if let Some(rejection) = unsorted {
        steps.push(NonBlockUpdateStep::rejected(position, rejection).into());
        return Ok(steps);
    }

    steps.push(LogEntryApplyStep::SetFinality(finality));
    let first = reached.map_or(0, |reached| reached + 1);
    let count = payloads.len();
    if reached.is_none() && target.number < head.number {
        // The transactions of all blocks return to the pool.
        let mut unwind = UnwindChainStep::new(chain, position, target, usize::MAX)?;
        unwind.result =
            (count == 0).then_some(AppliedEntryResult::Accepted { index: position.index });
        steps.push(LogEntryApplyStep::Unwind(Box::new(unwind)));
    } else if first == count {
        steps.push(NonBlockUpdateStep::accepted(position).into());
    }
    for (at, (payload, hash)) in payloads.into_iter().zip(hashes).enumerate().skip(first) {
        let content = AppendedBlockContent::Payload(Arc::unwrap_or_clone(payload));
        steps.push(LogEntryApplyStep::AppendBlock(Box::new(AppendBlockStep {
            position,
            is_last_step: at + 1 == count,
            hash,
            content,
        })));
    }
    Ok(steps)
}

/// Returns the state machine step that applies a `Payload` log entry, which only logs of earlier
/// releases contain.
pub(crate) fn legacy_payload_entry_step(
    chain: &impl ChainView,
    position: RaftLogPosition,
    entry: Box<ExecutedPayloadLogEntry>,
) -> LogEntryApplyStep {
    if !is_child_header(&entry.header, &chain.head()) {
        return NonBlockUpdateStep::rejected(position, LogEntryRejection::HeadChanged).into();
    }
    if let Some(rejection) = reject_unsorted_diff(&entry.header, &entry.diff) {
        return NonBlockUpdateStep::rejected(position, rejection).into();
    }
    let hash = entry.header.hash_slow();
    let content = AppendedBlockContent::Payload(*entry);
    LogEntryApplyStep::AppendBlock(Box::new(AppendBlockStep {
        position,
        is_last_step: true,
        hash,
        content,
    }))
}

/// Returns the state machine steps that apply a `Forkchoice` log entry, which only logs of earlier
/// releases contain. It is a new head without a branch.
pub(crate) fn legacy_forkchoice_entry_steps(
    chain: &impl ChainView,
    position: RaftLogPosition,
    entry: &ForkchoiceEntry,
) -> Result<Vec<LogEntryApplyStep>, StateReadError> {
    let ForkchoiceEntry { expected_head, head_number, head_hash: ancestor_hash, safe, finalized } =
        *entry;
    if expected_head != chain.head().hash() {
        return Ok(vec![
            NonBlockUpdateStep::rejected(position, LogEntryRejection::HeadChanged).into(),
        ]);
    }
    let payloads = Vec::new();
    let finality = FinalityHashes { safe, finalized };
    let entry = NewHeadLogEntry {
        expected_head,
        ancestor_number: head_number,
        ancestor_hash,
        payloads,
        finality,
        build_request: None,
    };
    new_head_entry_steps(chain, position, entry)
}

/// Returns the header at `number` if it has this hash.
fn canonical_header(
    chain: &impl ChainView,
    number: u64,
    hash: B256,
) -> Result<Option<Sealed<Header>>, StateReadError> {
    Ok(chain.header(number)?.filter(|header| header.hash() == hash))
}

/// Returns whether the payloads form a contiguous chain on top of `ancestor`.
fn payloads_form_chain(
    ancestor: &Sealed<Header>,
    hashes: &[B256],
    payloads: &[Arc<ExecutedPayloadLogEntry>],
) -> bool {
    let parents = std::iter::once(ancestor.hash()).chain(hashes.iter().copied());
    let expected = parents.zip(ancestor.number + 1..);
    payloads
        .iter()
        .map(|entry| (entry.header.parent_hash, entry.header.number))
        .eq(expected.take(payloads.len()))
}
