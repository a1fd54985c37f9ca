//! Proofs at the head and at earlier blocks, and state roots of simulated blocks.

use super::{
    head::HeadTrie,
    past::IsCancelled,
    undo::{loses_unnamed_storage, values_at},
};
use crate::error::NodeError;
use alloy_primitives::{Address, B256, Bytes, U256, keccak256};
use blockraft_primitives::{
    AccountProof, PartitionSet, StateDiff, StateError, StateReader,
    limits::RPC_PROOF_REWIND_KEY_COUNT_MAX,
};
use blockraft_trie::{BuiltSubtrie, StateTrie, TrieError, WitnessKeys};
use std::collections::BTreeSet;

impl HeadTrie {
    /// Proves an account and some of its slots at a block (EIP-1186), with `edits` on top of it.
    pub(crate) fn prove(
        &self,
        number: u64,
        edits: Option<&StateDiff>,
        address: Address,
        slots: &[U256],
        is_cancelled: IsCancelled<'_>,
    ) -> Result<AccountProof, NodeError> {
        let none = StateDiff::default();
        self.read_at(number, edits.unwrap_or(&none), is_cancelled, |trie| {
            trie.prove(address, slots)
        })
    }

    /// The state root after `changes` on top of a block's state.
    pub(crate) fn simulated_root(
        &self,
        number: u64,
        changes: &StateDiff,
        is_cancelled: IsCancelled<'_>,
    ) -> Result<B256, NodeError> {
        self.read_at(number, changes, is_cancelled, |trie| Ok(trie.root()))
    }

    /// The trie nodes of a witness, from the state after a block.
    pub(crate) fn witness_nodes(
        &self,
        number: u64,
        keys: &WitnessKeys,
        is_cancelled: IsCancelled<'_>,
    ) -> Result<BTreeSet<Bytes>, NodeError> {
        let collect = |trie: &mut StateTrie| keys.nodes(|key| trie.path_to(key));
        self.read_at(number, &StateDiff::default(), is_cancelled, collect)
    }

    /// Runs `read` on the trie of a block with `changes` on top: on the head's if little has
    /// changed since, else on a private one.
    fn read_at<T: Send>(
        &self,
        number: u64,
        changes: &StateDiff,
        is_cancelled: IsCancelled<'_>,
        read: impl Fn(&mut StateTrie) -> Result<T, TrieError> + Sync,
    ) -> Result<T, NodeError> {
        if let Some(result) = self.with_trie_at(number, changes, &read)? {
            return Ok(result);
        }
        self.with_past_trie(number, is_cancelled, |trie| {
            trie.push(changes)?;
            read(trie)
        })
    }

    /// Runs `read` on the head's trie, moved back to an earlier block with `changes` on top.
    /// Returns `None` if too much has changed since that block.
    fn with_trie_at<T>(
        &self,
        number: u64,
        changes: &StateDiff,
        read: impl FnOnce(&mut StateTrie) -> Result<T, TrieError>,
    ) -> Result<Option<T>, NodeError> {
        let mut slot = self.lock();
        let head = self.store.head().number;
        // This drops unapplied blocks from the trie. If one is committed, its changes are written
        // again, as on any other member.
        self.revert_pending(&mut slot)?;
        let back = if number == head {
            Ok(StateDiff::default())
        } else {
            self.store.changes_since(number, RPC_PROOF_REWIND_KEY_COUNT_MAX)
        };
        let back = match back {
            Err(StateError::Pruned { .. }) if number >= self.store.oldest_state() => {
                return Ok(None);
            }
            back => back?,
        };
        let now = self.store.view_with(head, None)?.without_base();
        let forth = [values_at(&now, &back)?, values_at(&now, changes)?];
        let unnamed = partitions_that_lose_storage(&now, changes)?;
        let trie = slot.trie()?;
        let kept: Vec<BuiltSubtrie> = unnamed.iter().map(|p| trie.copy_subtrie(p)).collect();
        let result = read_with(trie, [&back, changes], read, &forth);
        if result.is_err() {
            slot.invalidate();
        } else {
            kept.into_iter().for_each(|subtrie| trie.replace_subtrie(subtrie));
            self.run_maintenance(&mut slot)?;
        }
        Ok(Some(result??))
    }
}

/// Applies the `written` diffs, runs `read`, and reverts them with the `undone` diffs. After an
/// outer error the trie's content is unknown.
fn read_with<T>(
    trie: &mut StateTrie,
    written: [&StateDiff; 2],
    read: impl FnOnce(&mut StateTrie) -> Result<T, TrieError>,
    undone: &[StateDiff; 2],
) -> Result<Result<T, TrieError>, TrieError> {
    written.into_iter().try_for_each(|diff| trie.push(diff))?;
    let result = read(trie);
    undone.iter().try_for_each(|diff| trie.push(diff))?;
    Ok(result)
}

/// The partitions in which writing the present values over `diff` does not undo it.
fn partitions_that_lose_storage(
    now: &impl StateReader,
    diff: &StateDiff,
) -> Result<PartitionSet, StateError> {
    let mut partitions = PartitionSet::NONE;
    for account in &diff.accounts {
        if loses_unnamed_storage(now, account)? {
            partitions.insert(keccak256(account.address)[0]);
        }
    }
    Ok(partitions)
}
