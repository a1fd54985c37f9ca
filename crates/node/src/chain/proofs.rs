//! Proofs at the head and at earlier blocks, and state roots of simulated blocks.

use super::head_trie::{HeadTrie, loses_unnamed_storage, values_at};
use crate::error::NodeError;
use alloy_consensus::{Header, Sealed};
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
    ) -> Result<AccountProof, NodeError> {
        let prove = |trie: &mut StateTrie| trie.prove(address, slots);
        let none = StateDiff::default();
        match self.with_trie_at(number, edits.unwrap_or(&none), prove) {
            Ok(Some(proof)) => Ok(proof),
            // So far back, the proof is of the block as it was sealed.
            Ok(None) => self.prove_past(number, address, slots),
            Err(error) => Err(error),
        }
    }

    /// The state root after `changes` on top of a block's state.
    pub(crate) fn simulated_root(
        &self,
        number: u64,
        changes: &StateDiff,
    ) -> Result<B256, NodeError> {
        match self.with_trie_at(number, changes, |trie| Ok(trie.root())) {
            Ok(Some(root)) => Ok(root),
            Ok(None) => self
                .persisted(number)
                .and_then(|block| self.past.root(&self.store, &block, changes)),
            Err(error) => Err(error),
        }
    }

    /// The trie nodes of a witness, from the state after a block.
    pub(super) fn witness_nodes(
        &self,
        number: u64,
        keys: &WitnessKeys,
    ) -> Result<BTreeSet<Bytes>, NodeError> {
        let collect = |trie: &mut StateTrie| keys.nodes(|key| trie.path_to(key));
        let nodes = self.with_trie_at(number, &StateDiff::default(), collect)?;
        nodes.map_or_else(|| self.past_witness_nodes(number, keys), Ok)
    }

    /// The same nodes from a trie that is built beside the head's.
    pub(super) fn past_witness_nodes(
        &self,
        number: u64,
        keys: &WitnessKeys,
    ) -> Result<BTreeSet<Bytes>, NodeError> {
        self.past.witness_nodes(&self.store, &self.persisted(number)?, keys)
    }

    /// Proves in a trie that is built beside the head's.
    pub(super) fn prove_past(
        &self,
        number: u64,
        address: Address,
        slots: &[U256],
    ) -> Result<AccountProof, NodeError> {
        self.past.prove(&self.store, &self.persisted(number)?, address, slots)
    }

    /// The header of a block. Writes blocks to disk until this one is there.
    pub(super) fn persisted(&self, number: u64) -> Result<Sealed<Header>, NodeError> {
        while self.store.persisted_head() < number {
            self.store.persist()?;
        }
        Ok(self.store.header(number)?.ok_or(StateError::UnknownBlock(number))?)
    }

    /// Runs `read` on the head's trie, moved back to an earlier block with `changes` on top. Returns `None` if too much has changed
    /// since that block; its subtries must then be built beside the head's trie.
    fn with_trie_at<T>(
        &self,
        number: u64,
        changes: &StateDiff,
        read: impl FnOnce(&mut StateTrie) -> Result<T, TrieError>,
    ) -> Result<Option<T>, NodeError> {
        let mut slot = self.lock();
        let head = self.store.head().number;
        // This drops unapplied blocks from the trie. If one is committed, its changes are written again, as on any other
        // member.
        self.take_back(&mut slot)?;
        let back = match number == head {
            true => Ok(StateDiff::default()),
            false => self.store.changes_since(number, RPC_PROOF_REWIND_KEY_COUNT_MAX),
        };
        let back = match back {
            Err(StateError::Pruned { .. }) if number >= self.store.oldest_state() => {
                return Ok(None);
            }
            back => back?,
        };
        let now = self.store.view_with(head, None)?;
        let forth = [values_at(&now, &back)?, values_at(&now, changes)?];
        let unnamed = partitions_that_lose_storage(&now, changes)?;
        let trie = slot.trie()?;
        let kept: Vec<BuiltSubtrie> = unnamed.iter().map(|p| trie.copy_subtrie(p)).collect();
        let result = read_with(trie, [&back, changes], read, &forth);
        if result.is_err() {
            slot.invalidate();
        } else {
            kept.into_iter().for_each(|subtrie| trie.replace_subtrie(subtrie));
        }
        Ok(Some(result??))
    }
}

/// Writes some diffs, runs `read`, and undoes them with others. After an outer error the trie's content is unknown.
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
