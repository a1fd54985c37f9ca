//! Computes the weights of a subtrie's nodes, and collects the records of its heavy branches.

use super::Subtrie;
use crate::{
    arena::{NodeHandle, NodeKind},
    branch_record::{BranchRecord, BranchTableUpdate, NodeWeight},
    leaf::TrieLeaf,
    node_rlp::KEY_NIBBLES,
    source::KeyPrefixRange,
    tick::TrieTick,
};
use alloy_primitives::B256;

impl<L: TrieLeaf> Subtrie<L> {
    /// Returns the number of accounts and slots below a node of a hashed trie. Branches cache their
    /// weight until something below them changes.
    pub(crate) fn weight(&mut self, node: NodeHandle) -> NodeWeight {
        let index = match node.kind() {
            NodeKind::Empty => return NodeWeight::ZERO,
            NodeKind::Leaf(index) => {
                return self.arena.leaves[index as usize].weight(&mut self.side_table);
            }
            NodeKind::Stub(index) => return self.arena.stubs[index as usize].weight,
            NodeKind::Branch(index) => index as usize,
        };
        let branch = self.arena.branches[index];
        if branch.weight != NodeWeight::ZERO {
            return branch.weight;
        }
        let mut sum = NodeWeight::ZERO;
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
        since: TrieTick,
        out: &mut BranchTableUpdate,
    ) {
        assert!(!self.root_dirty, "records are taken from a hashed trie");
        self.collect_records_below(self.root, account, since, out);
    }

    fn collect_records_below(
        &mut self,
        node: NodeHandle,
        account: Option<B256>,
        since: TrieTick,
        out: &mut BranchTableUpdate,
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
            NodeKind::Leaf(index) => {
                self.arena.leaves[index as usize].collect_storage_records(
                    &mut self.side_table,
                    since,
                    out,
                );
            }
            NodeKind::Branch(index) => {
                let branch = self.arena.branches[index as usize];
                let record = BranchRecord(std::array::from_fn(|digit| {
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
            NodeKind::Empty | NodeKind::Stub(_) => unreachable!("these have no last change"),
        }
    }

    /// The number of nibbles that all keys below a node are known to share.
    pub(crate) fn node_depth(&self, node: NodeHandle) -> usize {
        match node.kind() {
            NodeKind::Branch(index) => self.arena.branches[index as usize].depth.into(),
            NodeKind::Stub(index) => self.arena.stubs[index as usize].depth.into(),
            NodeKind::Leaf(_) | NodeKind::Empty => KEY_NIBBLES,
        }
    }

    /// Returns the logical time of the last change below a trie branch, or of an account with
    /// storage; `None` for other nodes.
    pub(crate) fn last_change(&self, node: NodeHandle) -> Option<TrieTick> {
        match node.kind() {
            NodeKind::Branch(index) => Some(self.arena.branches[index as usize].changed_at),
            NodeKind::Leaf(index) => {
                self.arena.leaves[index as usize].last_change(&self.side_table)
            }
            NodeKind::Stub(_) | NodeKind::Empty => None,
        }
    }
}
