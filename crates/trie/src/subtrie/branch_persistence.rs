//! Computes the weights of a subtrie's nodes, and collects the records of its heavy branches.

use super::Subtrie;
use crate::{
    arena::{TrieNodeHandle, TrieNodeKind},
    leaf::TrieLeaf,
    logical_clock::TrieLogicalTime,
    node_rlp::KEY_NIBBLES,
    node_source::KeyPrefixRange,
    stored_branch_node::{StoredTrieBranch, SubtrieLeafCount, TrieBranchTableUpdate},
};
use alloy_primitives::B256;

impl<L: TrieLeaf> Subtrie<L> {
    /// Returns the number of accounts and slots below a node of a hashed trie. Branches cache their
    /// weight until something below them changes.
    pub(crate) fn weight(&mut self, node: TrieNodeHandle) -> SubtrieLeafCount {
        let index = match node.kind() {
            TrieNodeKind::Empty => return SubtrieLeafCount::ZERO,
            TrieNodeKind::Leaf(index) => {
                return self.arena.leaves[index as usize].weight(&mut self.side_table);
            }
            TrieNodeKind::Stub(index) => return self.arena.stubs[index as usize].weight,
            TrieNodeKind::Branch(index) => index as usize,
        };
        let branch = self.arena.branches[index];
        if branch.weight != SubtrieLeafCount::ZERO {
            return branch.weight;
        }
        let mut sum = SubtrieLeafCount::ZERO;
        for position in (branch.run_start as usize..).take(branch.child_count()) {
            sum = sum.saturating_add(self.weight(self.arena.children[position]));
            if sum.is_heavy() {
                break;
            }
        }
        self.arena.branches[index].weight = sum;
        sum
    }

    /// Adds to `out` the on-disk form of the trie branches that changed after `since`, and marks
    /// the others as unchanged. The trie must be hashed.
    pub(crate) fn collect_records(
        &mut self,
        account: Option<B256>,
        since: TrieLogicalTime,
        out: &mut TrieBranchTableUpdate,
    ) {
        assert!(!self.root_dirty, "records are taken from a hashed trie");
        self.collect_records_below(self.root, account, since, out);
    }

    fn collect_records_below(
        &mut self,
        node: TrieNodeHandle,
        account: Option<B256>,
        since: TrieLogicalTime,
        out: &mut TrieBranchTableUpdate,
    ) {
        if !self.weight(node).is_heavy() {
            return;
        }
        let span =
            KeyPrefixRange::new(account, self.any_key_below(node.kind()), self.node_depth(node));
        if self.last_change(node).is_none_or(|changed| changed <= since) {
            return out.retain_existing(&span);
        }
        match node.kind() {
            TrieNodeKind::Leaf(index) => {
                self.arena.leaves[index as usize].collect_storage_records(
                    &mut self.side_table,
                    since,
                    out,
                );
            }
            TrieNodeKind::Branch(index) => {
                let branch = self.arena.branches[index as usize];
                let record = StoredTrieBranch(std::array::from_fn(|digit| {
                    branch.has_child(digit).then(|| {
                        let position = branch.child_position(digit);
                        (
                            self.arena.child_ref(&branch, digit),
                            self.weight(self.arena.children[position]),
                        )
                    })
                }));
                out.push_if_heavy(&span, &record);
                for position in (branch.run_start as usize..).take(branch.child_count()) {
                    self.collect_records_below(self.arena.children[position], account, since, out);
                }
            }
            TrieNodeKind::Empty | TrieNodeKind::Stub(_) => {
                unreachable!("these have no last change")
            }
        }
    }

    /// The number of nibbles that all keys below a node are known to share.
    pub(crate) fn node_depth(&self, node: TrieNodeHandle) -> usize {
        match node.kind() {
            TrieNodeKind::Branch(index) => self.arena.branches[index as usize].depth.into(),
            TrieNodeKind::Stub(index) => self.arena.stubs[index as usize].depth.into(),
            TrieNodeKind::Leaf(_) | TrieNodeKind::Empty => KEY_NIBBLES,
        }
    }

    /// Returns the logical time of the last change below a trie branch, or of an account with
    /// storage; `None` for other nodes.
    pub(crate) fn last_change(&self, node: TrieNodeHandle) -> Option<TrieLogicalTime> {
        match node.kind() {
            TrieNodeKind::Branch(index) => Some(self.arena.branches[index as usize].changed_at),
            TrieNodeKind::Leaf(index) => {
                self.arena.leaves[index as usize].last_change(&self.side_table)
            }
            TrieNodeKind::Stub(_) | TrieNodeKind::Empty => None,
        }
    }
}
