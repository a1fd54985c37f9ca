//! Stubs: nodes that were evicted from memory, leaving only their hash. They are reloaded when a
//! change or a proof needs them.
//!
//! A node is evicted only when everything below it is on disk, and is reloaded before anything
//! below it changes. The disk's content below a stub is therefore current, however far it lags
//! elsewhere. Reloaded nodes must hash to the parent's reference.

use super::{Subtrie, Walk};
use crate::{
    TrieError,
    arena::{Kind, Node, Stub},
    encode::{self, NodeRef},
    leaf::Leaf,
    tick::Tick,
};
use alloy_primitives::B256;

/// The context of a change to a subtrie: the current tick, and a way to reload stubs.
pub(crate) trait Context<L: Leaf>: Sync {
    /// The tick of the change.
    fn clock(&self) -> Tick;

    /// Loads the trie of a stub whose reference at nibble `start` is `expected`.
    fn read_back(
        &self,
        stub: &Stub,
        start: usize,
        expected: NodeRef,
    ) -> Result<Subtrie<L>, TrieError>;
}

/// The update context of a trie that is entirely in memory and has no stubs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CompleteTrie;

impl<L: Leaf> Context<L> for CompleteTrie {
    fn clock(&self) -> Tick {
        Tick::ZERO
    }

    fn read_back(&self, _: &Stub, _: usize, _: NodeRef) -> Result<Subtrie<L>, TrieError> {
        unreachable!("this trie has no stubs")
    }
}

/// The bounds that determine which nodes may be evicted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Eviction {
    /// The tick up to which changes are in the flat state on disk.
    pub(crate) persisted: Tick,
    /// The tick up to which changes are in the branch table on disk.
    pub(crate) flushed: Tick,
}

impl<L: Leaf> Subtrie<L> {
    /// Walks towards `key`, reloading the stubs on the path.
    pub(crate) fn reveal(
        &mut self,
        key: &B256,
        context: &impl Context<L>,
    ) -> Result<Walk, TrieError> {
        loop {
            let walk = self.walk(key);
            let Kind::Stub(stub) = walk.end else { return Ok(walk) };
            self.read_back(walk.path(), stub, context)?;
        }
    }

    /// Reloads the sibling of the leaf of `key` if it is the only one, because it moves up when the
    /// leaf is removed.
    pub(crate) fn reveal_sibling(
        &mut self,
        walk: &Walk,
        key: &B256,
        context: &impl Context<L>,
    ) -> Result<(), TrieError> {
        let Some(parent) = walk.path().last() else { return Ok(()) };
        let branch = self.arena.branches[*parent as usize];
        if branch.child_count() > 2 {
            return Ok(());
        }
        let digit = encode::nibble(key, usize::from(branch.depth));
        let sibling = (branch.mask & !(1 << digit)).trailing_zeros() as usize;
        match self.arena.children[branch.place(sibling)].kind() {
            Kind::Stub(stub) => self.read_back(walk.path(), stub, context),
            _ => Ok(()),
        }
    }

    /// Replaces a stub under the last branch of `path` by its node, whose children may be stubs
    /// again.
    pub(crate) fn read_back(
        &mut self,
        path: &[u32],
        index: u32,
        context: &impl Context<L>,
    ) -> Result<(), TrieError> {
        let parent = self.arena.branches[*path.last().expect("a root is not evicted") as usize];
        let stub = self.arena.stubs[index as usize];
        let depth = usize::from(parent.depth);
        let expected = self.arena.child_ref(&parent, encode::nibble(&stub.key, depth));
        let mut loaded = context.read_back(&stub, depth + 1, expected)?;
        self.arena.remove_stub(index);
        let node = loaded.move_node(loaded.root, self, None);
        self.set_child(path, &stub.key, node);
        Ok(())
    }

    /// Evicts nodes below the root of a hashed trie, and frees their memory.
    pub(crate) fn evict(&mut self, bounds: &Eviction) {
        assert!(!self.root_dirty, "a trie is hashed before an eviction");
        let mut old = std::mem::take(self);
        self.root_dirty = false;
        self.root = old.move_node(old.root, self, Some(bounds));
    }

    /// Moves a node and everything below it to another trie, except for the descendants that
    /// `eviction` allows to evict.
    pub(crate) fn move_node(
        &mut self,
        node: Node,
        to: &mut Self,
        bounds: Option<&Eviction>,
    ) -> Node {
        let index = match node.kind() {
            Kind::Empty => return Node::EMPTY,
            Kind::Leaf(index) => {
                let leaf = self.arena.leaves[index as usize].move_to(&mut self.side, &mut to.side);
                return to.arena.insert_leaf(leaf);
            }
            Kind::Stub(index) => return to.arena.insert_stub(self.arena.stubs[index as usize]),
            Kind::Branch(index) => index,
        };
        let branch = self.arena.branches[index as usize];
        let run = branch.run as usize;
        let count = branch.child_count();
        let mut children = [Node::EMPTY; 16];
        for (offset, child) in children.iter_mut().enumerate().take(count) {
            let old = self.arena.children[run + offset];
            *child = match bounds.and_then(|bounds| self.stub_for(old, bounds)) {
                Some(stub) => to.arena.insert_stub(stub),
                None => self.move_node(old, to, bounds),
            };
        }
        to.arena.insert_copy(&branch, &children[..count], &self.arena.refs[run..run + count])
    }

    /// Returns the stub that replaces a node, or `None` if the node must stay in memory. A leaf
    /// without storage is no larger than a stub, and stays.
    fn stub_for(&mut self, node: Node, bounds: &Eviction) -> Option<Stub> {
        let changed = self.last_change(node).filter(|changed| *changed <= bounds.persisted)?;
        let key = *self.any_key(node.kind());
        let depth = self.depth_of(node) as u8;
        let weight = self.weight(node);
        (!weight.is_heavy() || changed <= bounds.flushed).then_some(Stub { key, depth, weight })
    }
}
