//! Applies the log entries that move the head to blocks from a consensus client or an upstream.

use crate::{
    Append, ChainView, EntryResult, Rejection, Step, Unwind, Update, block::is_child, step::Body,
};
use alloy_consensus::{Header, Sealed};
use alloy_primitives::B256;
use blockraft_primitives::{
    Finality, ForkchoiceEntry, LogPosition, NewHeadEntry, PayloadEntry, StateError,
};
use std::sync::Arc;

/// Returns the steps that reorganize the chain to the tip of a branch.
///
/// After a crash the head may be the ancestor or a block of the branch. The entry then continues
/// from there.
pub(crate) fn new_head(
    chain: &impl ChainView,
    position: LogPosition,
    entry: NewHeadEntry,
) -> Result<Vec<Step>, StateError> {
    let NewHeadEntry { from, number, ancestor, payloads, finality, build } = entry;
    let mut steps: Vec<Step> = build.map(Box::new).map(Step::Build).into_iter().collect();
    let head = chain.head();
    let settings = chain.settings();
    let hashes: Vec<B256> =
        payloads.iter().map(|entry| settings.spec().hash_header(&entry.header)).collect();
    let reached = hashes.iter().position(|hash| *hash == head.hash());
    let names_head = reached.is_some() || [from, ancestor].contains(&head.hash());
    let target = if names_head { canonical(chain, number, ancestor)? } else { None };
    let Some(target) = target.filter(|target| are_consecutive(target, &hashes, &payloads)) else {
        steps.push(Update::rejection(position, Rejection::OtherHead).into());
        return Ok(steps);
    };
    steps.push(Step::Finality(finality));
    let first = reached.map_or(0, |reached| reached + 1);
    let count = payloads.len();
    if reached.is_none() && target.number < head.number {
        let mut unwind = Unwind::new(chain, position, target)?;
        unwind.result = (count == 0).then_some(EntryResult::Accepted { index: position.index });
        steps.push(Step::Unwind(Box::new(unwind)));
    } else if first == count {
        steps.push(Update::accepted(position).into());
    }
    for (at, (payload, hash)) in payloads.into_iter().zip(hashes).enumerate().skip(first) {
        let body = Body::Payload(Arc::unwrap_or_clone(payload));
        steps.push(Step::Append(Box::new(Append {
            position,
            is_last: at + 1 == count,
            hash,
            body,
        })));
    }
    Ok(steps)
}

/// Returns the step of a `Payload` entry, which only logs of earlier releases contain.
pub(crate) fn single_payload(
    chain: &impl ChainView,
    position: LogPosition,
    entry: Box<PayloadEntry>,
) -> Step {
    if !is_child(&entry.header, &chain.head()) {
        return Update::rejection(position, Rejection::OtherHead).into();
    }
    let hash = entry.header.hash_slow();
    let body = Body::Payload(*entry);
    Step::Append(Box::new(Append { position, is_last: true, hash, body }))
}

/// Returns the steps of a `Forkchoice` entry, which only logs of earlier releases contain. It is a
/// new head without a branch.
pub(crate) fn forkchoice(
    chain: &impl ChainView,
    position: LogPosition,
    entry: &ForkchoiceEntry,
) -> Result<Vec<Step>, StateError> {
    let ForkchoiceEntry { from, number, hash: ancestor, safe, finalized } = *entry;
    if from != chain.head().hash() {
        return Ok(vec![Update::rejection(position, Rejection::OtherHead).into()]);
    }
    let payloads = Vec::new();
    let finality = Finality { safe, finalized };
    let entry = NewHeadEntry { from, number, ancestor, payloads, finality, build: None };
    new_head(chain, position, entry)
}

/// Returns the header at `number` if it has this hash.
fn canonical(
    chain: &impl ChainView,
    number: u64,
    hash: B256,
) -> Result<Option<Sealed<Header>>, StateError> {
    Ok(chain.header(number)?.filter(|header| header.hash() == hash))
}

/// Returns whether the payloads form a contiguous chain on top of `ancestor`.
fn are_consecutive(
    ancestor: &Sealed<Header>,
    hashes: &[B256],
    payloads: &[Arc<PayloadEntry>],
) -> bool {
    let parents = std::iter::once(ancestor.hash()).chain(hashes.iter().copied());
    let expected = parents.zip(ancestor.number + 1..);
    payloads
        .iter()
        .map(|entry| (entry.header.parent_hash, entry.header.number))
        .eq(expected.take(payloads.len()))
}
