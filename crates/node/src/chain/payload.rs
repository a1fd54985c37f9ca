//! Payloads of a consensus client that are not in the chain: reading them back from the log, and
//! computing their state roots.

use super::{Chain, HeadTrie, trie::values_at};
use crate::error::NodeError;
use alloy_primitives::B256;
use blockraft_primitives::{
    LogEntry, StateDiff, is_named_payload, is_new_head,
    limits::{ENGINE_BUILD_COUNT_MAX, ENGINE_PAYLOAD_KEY_COUNT_MAX, ENGINE_REORG_BLOCK_COUNT_MAX},
};
use blockraft_raft::application_part;
use blockraft_replica::{Branch, ReplicaError};
use std::sync::Arc;

impl Chain {
    /// Restores candidate payloads and started builds from the applied log at startup.
    pub(crate) fn restore_named(&self) -> Result<(), NodeError> {
        let Some(last) = self.store.applied().position else { return Ok(()) };
        let read_back = |is_kind: fn(&[u8]) -> bool, count_max| {
            let is_wanted = |record: &[u8]| application_part(record).is_some_and(is_kind);
            self.store.raft_log().read_back(last.index, count_max, is_wanted)
        };
        let payloads = read_back(is_named_payload, ENGINE_REORG_BLOCK_COUNT_MAX as usize)?;
        let heads = read_back(is_new_head, ENGINE_BUILD_COUNT_MAX)?;
        let mut submitted = self.named.lock();
        for record in payloads.into_iter().chain(heads.into_iter().rev()) {
            let bytes = application_part(&record.bytes).unwrap_or_default();
            match LogEntry::decode(bytes).map_err(ReplicaError::from)? {
                LogEntry::NamedPayload(payload) => submitted.insert(*payload),
                LogEntry::NewHead(head) => head.build.into_iter().for_each(|b| submitted.begin(b)),
                _ => {}
            }
        }
        submitted.prune(self.store.head().number);
        Ok(())
    }
}

impl HeadTrie {
    /// Returns the state root after applying `diff` at the tip of `branch`. `seal` derives the
    /// payload's hash from that root. If the payload extends the head, its changes stay in the
    /// trie: it will probably become the next block.
    pub(crate) fn root_after(
        &self,
        branch: &Branch,
        diff: &Arc<StateDiff>,
        seal: impl FnOnce(B256) -> B256,
    ) -> Result<B256, NodeError> {
        let mut cell = self.lock();
        let head = self.store.head();
        // The blocks of a followed chain become the head in batches.
        let is_next = branch.payloads.is_empty() || self.store.settings().is_following();
        if is_next && branch.ancestor.1 == head.hash() {
            let blocks = branch.payloads.iter().map(|it| (it.header.hash(), &it.entry.diff));
            self.advance_to(&mut cell, blocks)?;
            let trie = cell.trie()?;
            trie.push(diff)?;
            let root = trie.root();
            cell.note_ahead(seal(root), diff.clone());
            return Ok(root);
        }
        self.revert_pending(&mut cell)?;
        let (number, hash) = branch.ancestor;
        if self.store.header(number)?.is_none_or(|header| header.hash() != hash) {
            return Err(ReplicaError::HeadMoved { got: head.hash(), expected: hash }.into());
        }
        let view = self.store.view_with(head.number, None)?;
        let unwind_diff = if number < head.number {
            Some(self.store.changes_since(number, ENGINE_PAYLOAD_KEY_COUNT_MAX)?)
        } else {
            None
        };
        let on_branch = branch.payloads.iter().map(|payload| &payload.entry.diff);
        let diffs: Vec<&StateDiff> = unwind_diff.iter().chain(on_branch).chain([&**diff]).collect();
        let undo =
            diffs.iter().map(|diff| values_at(&view, diff)).collect::<Result<Vec<_>, _>>()?;
        let trie = cell.trie()?;
        diffs.into_iter().try_for_each(|diff| trie.push(diff))?;
        let root = trie.root();
        seal(root);
        undo.iter().try_for_each(|diff| trie.push(diff))?;
        // This does not undo a diff that removes slots without naming them (a self-destruct before
        // Cancun).
        if trie.root() != head.state_root {
            self.reopen(&mut cell)?;
        }
        Ok(root)
    }
}
