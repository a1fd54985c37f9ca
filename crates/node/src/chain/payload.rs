//! Payloads of a consensus client: applying their entries, and computing their state roots.

use super::{Chain, HeadTrie, Outcome, TrieUpdate, record_block, trie::values_at};
use crate::error::NodeError;
use alloy_consensus::{Header, Sealed};
use alloy_eips::eip4895::Withdrawals;
use alloy_primitives::B256;
use blockraft_api::HeadChange;
use blockraft_primitives::{
    AppliedPosition, CommittedBlock, Finality, ForkchoiceEntry, LogEntry, NamedPayload,
    NewHeadEntry, PayloadEntry, SealedBlock, StateDiff, is_named_payload, is_new_head,
    limits::{ENGINE_BUILD_COUNT_MAX, ENGINE_PAYLOAD_KEY_COUNT_MAX, ENGINE_REORG_BLOCK_COUNT_MAX},
};
use blockraft_protocol::Branch;
use blockraft_raft::application_part;
use blockraft_storage::AppliedStep;
use std::sync::Arc;

impl Chain {
    pub(super) fn apply_payload(
        &self,
        applied: AppliedPosition,
        index: u64,
        entry: PayloadEntry,
    ) -> Result<Outcome, NodeError> {
        let head = self.store.head();
        if entry.header.parent_hash != head.hash() || entry.header.number != head.number + 1 {
            tracing::debug!(
                number = entry.header.number,
                head = head.number,
                "payload left out: it does not build on the head"
            );
            self.apply_blank(applied);
            return Ok(Outcome::Block { accepted: false });
        }
        let hash = entry.header.hash_slow();
        let block = self.append(applied, index, hash, entry)?;
        // Without a subscriber the message is dropped.
        let _ = self.heads.send(HeadChange::Added(block));
        Ok(Outcome::Block { accepted: true })
    }

    /// Puts a payload on the head, which is its parent.
    pub(super) fn append(
        &self,
        applied: AppliedPosition,
        index: u64,
        hash: B256,
        entry: PayloadEntry,
    ) -> Result<Arc<SealedBlock>, NodeError> {
        let committed = self.timelines.committed(index, &entry.diff);
        let (header, diff) = (&entry.header, &entry.diff);
        self.read_ahead.diff(diff);
        let trie = self.trie.apply(TrieUpdate { hash, header, diff })?;
        // Held until the block is visible: at every moment a transaction is in the pool or the chain.
        let mut pool = self.pool.write();
        let changes = pool.apply_diff(index, &entry.diff);
        let block = Arc::new(SealedBlock {
            header: Sealed::new_unchecked(entry.header, hash),
            transactions: entry.transactions,
            receipts: entry.receipts,
            ommers: Vec::new(),
            withdrawals: entry.withdrawals.map(Withdrawals::new),
        });
        self.store.apply(AppliedStep {
            applied,
            block: Some(CommittedBlock {
                block: block.clone(),
                diff: Arc::new(entry.diff),
                access_list: entry.access_list,
            }),
            pool: changes,
            settings: None,
            development: None,
        });
        drop(pool);
        drop(trie);
        self.timelines.applied(&block, committed);
        self.named.lock().prune(block.number());
        record_block(&block);
        self.trie.after_block()?;
        Ok(block)
    }

    pub(super) fn apply_forkchoice(
        &self,
        applied: AppliedPosition,
        index: u64,
        entry: &ForkchoiceEntry,
    ) -> Result<Outcome, NodeError> {
        let head = self.store.head();
        let target = match entry.from == head.hash() && entry.number <= head.number {
            true => self.block_of_chain(entry.number, entry.hash)?,
            false => None,
        };
        let Some(target) = target else {
            tracing::debug!(%entry.from, head = %head.hash(), "forkchoice left out: it does not name the head");
            self.apply_blank(applied);
            return Ok(Outcome::Block { accepted: false });
        };
        let finality = Finality { safe: entry.safe, finalized: entry.finalized };
        self.store.set_finality(finality);
        if target.number < head.number {
            let change = self.store.begin_head_change();
            let gone = self.leave(applied, index, head.number, &target)?;
            drop(change);
            self.publish_removed(gone);
        } else {
            self.apply_blank(applied);
        }
        self.finality.send_replace(finality);
        Ok(Outcome::Block { accepted: true })
    }

    /// Reorganizes the chain to the tip of a branch. Clients see one atomic step. It may be persisted in several steps, each ending
    /// at an intermediate block from which the entry resumes if it is applied again.
    pub(super) fn apply_new_head(
        &self,
        mut applied: AppliedPosition,
        index: u64,
        entry: NewHeadEntry,
    ) -> Result<Outcome, NodeError> {
        let NewHeadEntry { from, number, ancestor, payloads, finality, build } = entry;
        if let Some(build) = build {
            self.named.lock().begin(build);
        }
        let head = self.store.head();
        let hashes: Vec<B256> = payloads.iter().map(|entry| entry.header.hash_slow()).collect();
        let reached = hashes.iter().position(|hash| *hash == head.hash());
        let target = match reached.is_some() || [from, ancestor].contains(&head.hash()) {
            true => self.block_of_chain(number, ancestor)?,
            false => None,
        };
        let Some(target) = target.filter(|target| are_consecutive(target, &hashes, &payloads))
        else {
            tracing::debug!(%from, head = %head.hash(), "new head left out: it does not name the head");
            self.apply_blank(applied);
            return Ok(Outcome::Block { accepted: false });
        };
        self.store.set_finality(finality);
        let missing = reached.map_or(0, |reached| reached + 1)..payloads.len();
        let goes_back = reached.is_none() && head.number > target.number;
        let change = (goes_back || missing.len() > 1).then(|| self.store.begin_head_change());
        // Until the last step, the entry counts as not applied.
        let mut before = self.store.applied();
        let mut gone = Vec::new();
        if goes_back {
            let position = if missing.is_empty() { applied.clone() } else { before };
            gone = self.leave(position, index, head.number, &target)?;
            before = self.store.applied();
            applied.next_admission = before.next_admission;
        }
        let mut added = Vec::with_capacity(missing.len());
        let last = payloads.len().saturating_sub(1);
        for (at, (payload, hash)) in payloads.into_iter().zip(hashes).enumerate() {
            if !missing.contains(&at) {
                continue;
            }
            let position = if at == last { applied.clone() } else { before.clone() };
            added.push(self.append(position, index, hash, Arc::unwrap_or_clone(payload))?);
        }
        if added.is_empty() && !goes_back {
            self.apply_blank(applied);
        }
        self.finality.send_replace(finality);
        drop(change);
        self.publish_removed(gone);
        for block in added {
            // Without a subscriber the message is dropped.
            let _ = self.heads.send(HeadChange::Added(block));
        }
        Ok(Outcome::Block { accepted: true })
    }

    /// Keeps a payload that may become the head.
    pub(super) fn apply_named(&self, applied: AppliedPosition, payload: NamedPayload) -> Outcome {
        self.named.lock().insert(payload);
        self.apply_blank(applied);
        Outcome::Block { accepted: true }
    }

    /// Restores candidate payloads and started builds from the applied log at startup.
    pub(crate) fn restore_named(&self) -> Result<(), NodeError> {
        let Some(last) = self.store.applied().position else { return Ok(()) };
        let read_back = |is_kind: fn(&[u8]) -> bool, count_max| {
            let is_wanted = |record: &[u8]| application_part(record).is_some_and(is_kind);
            self.store.raft_log().read_back(last.index, count_max, is_wanted)
        };
        let payloads = read_back(is_named_payload, ENGINE_REORG_BLOCK_COUNT_MAX as usize)?;
        let heads = read_back(is_new_head, ENGINE_BUILD_COUNT_MAX)?;
        let mut named = self.named.lock();
        for record in payloads.into_iter().chain(heads.into_iter().rev()) {
            match LogEntry::decode(application_part(&record.bytes).unwrap_or_default())? {
                LogEntry::NamedPayload(payload) => named.insert(*payload),
                LogEntry::NewHead(head) => head.build.into_iter().for_each(|b| named.begin(b)),
                _ => {}
            }
        }
        named.prune(self.store.head().number);
        Ok(())
    }

    fn block_of_chain(&self, number: u64, hash: B256) -> Result<Option<Sealed<Header>>, NodeError> {
        Ok(self.store.header(number)?.filter(|header| header.hash() == hash))
    }

    pub(super) fn publish_removed(&self, gone: Vec<Arc<SealedBlock>>) {
        // One message for all: a deep unwind must not overrun the channel.
        let with_logs = gone.into_iter().filter(|block| !block.header.logs_bloom.is_zero());
        let with_logs: Arc<[_]> = with_logs.collect();
        if !with_logs.is_empty() {
            // Without a subscriber the message is dropped.
            let _ = self.heads.send(HeadChange::Removed(with_logs));
        }
    }

    /// Unwinds the blocks above `target` up to `last` and returns their transactions to the pool. Returns the blocks, oldest first.
    fn leave(
        &self,
        applied: AppliedPosition,
        index: u64,
        last: u64,
        target: &Sealed<Header>,
    ) -> Result<Vec<Arc<SealedBlock>>, NodeError> {
        tracing::info!(from = last, to = target.number, "the consensus client takes blocks back");
        metrics::counter!("blockraft_engine_unwound_blocks_total").increment(last - target.number);
        self.unwind(applied, index, target, None)
    }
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

impl HeadTrie {
    /// The state root after `diff` on the end of `branch`. `seal` turns it into the hash of the payload. If the payload stands on
    /// the head, its changes stay in the trie: it will probably become the next block.
    pub(crate) fn root_after(
        &self,
        branch: &Branch,
        diff: &Arc<StateDiff>,
        seal: impl FnOnce(B256) -> B256,
    ) -> Result<B256, NodeError> {
        let mut slot = self.lock();
        self.revert_pending(&mut slot)?;
        let head = self.store.head();
        if branch.payloads.is_empty() && branch.ancestor.1 == head.hash() {
            let trie = slot.trie()?;
            trie.push(diff)?;
            let root = trie.root();
            slot.note_ahead(seal(root), diff.clone());
            return Ok(root);
        }
        let (number, hash) = branch.ancestor;
        if self.store.header(number)?.is_none_or(|header| header.hash() != hash) {
            return Err(NodeError::HeadMoved { got: head.hash(), expected: hash });
        }
        let view = self.store.view_with(head.number, None)?;
        let back = match number < head.number {
            true => Some(self.store.changes_since(number, ENGINE_PAYLOAD_KEY_COUNT_MAX)?),
            false => None,
        };
        let on_branch = branch.payloads.iter().map(|payload| &payload.entry.diff);
        let forth: Vec<&StateDiff> = back.iter().chain(on_branch).chain([&**diff]).collect();
        let undo =
            forth.iter().map(|diff| values_at(&view, diff)).collect::<Result<Vec<_>, _>>()?;
        let trie = slot.trie()?;
        forth.into_iter().try_for_each(|diff| trie.push(diff))?;
        let root = trie.root();
        seal(root);
        undo.iter().try_for_each(|diff| trie.push(diff))?;
        // This does not undo a diff that removes slots without naming them (a self-destruct before Cancun).
        if trie.root() != head.state_root {
            self.reopen(&mut slot)?;
        }
        Ok(root)
    }
}
