//! Computes the weights of a subtrie's nodes, and collects the records of its heavy branches.

use super::Subtrie;
use crate::{
    arena::{Kind, Node},
    encode::KEY_NIBBLES,
    leaf::Leaf,
    record::{Record, RecordUpdate, Weight},
    source::Span,
    tick::Tick,
};
use alloy_primitives::B256;

impl<L: Leaf> Subtrie<L> {
    /// Returns the number of accounts and slots below a node of a hashed trie. Branches cache their
    /// weight until something below them changes.
    pub(crate) fn weight(&mut self, node: Node) -> Weight {
        let index = match node.kind() {
            Kind::Empty => return Weight::ZERO,
            Kind::Leaf(index) => return self.arena.leaves[index as usize].weight(&mut self.side),
            Kind::Stub(index) => return self.arena.stubs[index as usize].weight,
            Kind::Branch(index) => index as usize,
        };
        let branch = self.arena.branches[index];
        if branch.weight != Weight::ZERO {
            return branch.weight;
        }
        let mut sum = Weight::ZERO;
        for position in (branch.run as usize..).take(branch.child_count()) {
            sum = sum.plus(self.weight(self.arena.children[position]));
            if sum.is_heavy() {
                break;
            }
        }
        self.arena.branches[index].weight = sum;
        sum
    }

    /// Adds to `out` the branch records that changed after `since`, and marks the others as
    /// unchanged. The trie must be hashed.
    pub(crate) fn records(&mut self, account: Option<B256>, since: Tick, out: &mut RecordUpdate) {
        assert!(!self.root_dirty, "records are taken from a hashed trie");
        self.records_below(self.root, account, since, out);
    }

    fn records_below(
        &mut self,
        node: Node,
        account: Option<B256>,
        since: Tick,
        out: &mut RecordUpdate,
    ) {
        if !self.weight(node).is_heavy() {
            return;
        }
        let span = Span::new(account, self.any_key(node.kind()), self.depth_of(node));
        if self.last_change(node).is_none_or(|changed| changed <= since) {
            return out.keep(&span);
        }
        match node.kind() {
            Kind::Leaf(index) => {
                self.arena.leaves[index as usize].storage_records(&mut self.side, since, out);
            }
            Kind::Branch(index) => {
                let branch = self.arena.branches[index as usize];
                let record = Record(std::array::from_fn(|digit| {
                    branch.has(digit).then(|| {
                        let position = branch.place(digit);
                        (
                            self.arena.child_ref(&branch, digit),
                            self.weight(self.arena.children[position]),
                        )
                    })
                }));
                out.put(&span, &record);
                for position in (branch.run as usize..).take(branch.child_count()) {
                    self.records_below(self.arena.children[position], account, since, out);
                }
            }
            Kind::Empty | Kind::Stub(_) => unreachable!("these have no last change"),
        }
    }

    /// The number of nibbles that all keys below a node are known to share.
    pub(crate) fn depth_of(&self, node: Node) -> usize {
        match node.kind() {
            Kind::Branch(index) => self.arena.branches[index as usize].depth.into(),
            Kind::Stub(index) => self.arena.stubs[index as usize].depth.into(),
            Kind::Leaf(_) | Kind::Empty => KEY_NIBBLES,
        }
    }

    /// The tick of the last change below a branch, or of an account with storage; `None` for other
    /// nodes.
    pub(crate) fn last_change(&self, node: Node) -> Option<Tick> {
        match node.kind() {
            Kind::Branch(index) => Some(self.arena.branches[index as usize].changed),
            Kind::Leaf(index) => self.arena.leaves[index as usize].last_change(&self.side),
            Kind::Stub(_) | Kind::Empty => None,
        }
    }
}
