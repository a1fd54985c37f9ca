//! Stubs: nodes that were evicted from memory, leaving only their hash. They are reloaded when a
//! change or a proof needs them.
//!
//! A node is evicted only when everything below it is on disk, and is reloaded before anything
//! below it changes. The disk's content below a stub is therefore current, however far it lags
//! elsewhere. Reloaded nodes must hash to the parent's reference.

use super::{Subtrie, TrieWalk};
use crate::{
    TrieError,
    arena::{EvictedTrieNodeStub, TrieNodeHandle, TrieNodeKind},
    leaf::TrieLeaf,
    logical_clock::TrieLogicalTime,
    node_rlp::{self, TrieNodeRef},
};
use alloy_primitives::B256;

/// The context of a change to a subtrie: the current logical time, and a way to reload evicted
/// nodes.
pub(crate) trait SubtrieUpdateContext<L: TrieLeaf>: Sync {
    /// Returns the logical time of the trie change.
    fn clock(&self) -> TrieLogicalTime;

    /// Returns whether a reload keeps only the path to its key, because memory is scarce.
    fn keeps_only_paths(&self) -> bool {
        false
    }

    /// Loads from disk the subtrie of an evicted node, whose hash or inline RLP at nibble `start`
    /// is `expected`.
    fn load_stub(
        &self,
        stub: &EvictedTrieNodeStub,
        start: usize,
        expected: TrieNodeRef,
    ) -> Result<Subtrie<L>, TrieError>;
}

/// The update context of a trie that is entirely in memory and has no stubs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InMemorySubtrieContext;

impl<L: TrieLeaf> SubtrieUpdateContext<L> for InMemorySubtrieContext {
    fn clock(&self) -> TrieLogicalTime {
        TrieLogicalTime::ZERO
    }

    fn load_stub(
        &self,
        _: &EvictedTrieNodeStub,
        _: usize,
        _: TrieNodeRef,
    ) -> Result<Subtrie<L>, TrieError> {
        unreachable!("this trie has no stubs")
    }
}

/// The logical times up to which a trie's changes are on disk, which determine the nodes that may
/// be evicted from memory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TrieEvictionBounds {
    /// The logical time up to which the trie's changes are in the flat state on disk.
    pub(crate) persisted: TrieLogicalTime,
    /// The logical time up to which the trie's changes are in the branches stored on disk.
    pub(crate) flushed: TrieLogicalTime,
}

impl<L: TrieLeaf> Subtrie<L> {
    /// Walks down the trie towards `key`, reloading the evicted nodes on the path.
    pub(crate) fn reload_path(
        &mut self,
        key: &B256,
        context: &impl SubtrieUpdateContext<L>,
    ) -> Result<TrieWalk, TrieError> {
        loop {
            let walk = self.walk(key);
            let TrieNodeKind::Stub(stub) = walk.end_node else { return Ok(walk) };
            self.reload_stub(walk.path(), stub, Some(key), context)?;
        }
    }

    /// Reloads the sibling of the leaf of `key` if it is the only one, because it moves up when the
    /// leaf is removed.
    pub(crate) fn reload_only_sibling(
        &mut self,
        walk: &TrieWalk,
        key: &B256,
        context: &impl SubtrieUpdateContext<L>,
    ) -> Result<(), TrieError> {
        let Some(parent) = walk.path().last() else { return Ok(()) };
        let branch = self.arena.branches[*parent as usize];
        if branch.child_count() > 2 {
            return Ok(());
        }
        let digit = node_rlp::nibble_at(key, usize::from(branch.depth));
        let sibling = (branch.child_mask & !(1 << digit)).trailing_zeros() as usize;
        match self.arena.children[branch.child_position(sibling)].kind() {
            TrieNodeKind::Stub(stub) => self.reload_stub(walk.path(), stub, None, context),
            _ => Ok(()),
        }
    }

    /// Reloads an evicted trie node under the last branch of `path`; its children may remain
    /// evicted. `key` is the only key below it that the caller needs, if there is one.
    pub(crate) fn reload_stub(
        &mut self,
        path: &[u32],
        index: u32,
        key: Option<&B256>,
        context: &impl SubtrieUpdateContext<L>,
    ) -> Result<(), TrieError> {
        let parent = self.arena.branches[*path.last().expect("a root is not evicted") as usize];
        let stub = self.arena.stubs[index as usize];
        let depth = usize::from(parent.depth);
        let expected = self.arena.child_ref(&parent, node_rlp::nibble_at(&stub.key, depth));
        let mut loaded = context.load_stub(&stub, depth + 1, expected)?;
        // A heavy node is loaded with evicted children already.
        if let Some(key) = key
            && context.keeps_only_paths()
            && !stub.weight.is_heavy()
        {
            loaded.evict_beside_path(key);
        }

        self.arena.remove_stub(index);
        let node = loaded.move_node(loaded.root, self, None);
        self.set_child(path, &stub.key, node);
        Ok(())
    }

    /// Replaces the siblings of all nodes on the path to `key` with stubs. The trie must be
    /// unchanged since it was loaded. The replaced nodes stay in its arena.
    fn evict_beside_path(&mut self, key: &B256) {
        for index in self.walk(key).path() {
            let branch = self.arena.branches[*index as usize];
            let kept = node_rlp::nibble_at(key, usize::from(branch.depth));
            self.arena.stubs.reserve(branch.child_count());
            for digit in (0..16).filter(|digit| *digit != kept && branch.has_child(*digit)) {
                let position = branch.child_position(digit);
                let stub = self.stub_for(self.arena.children[position]);
                self.arena.children[position] = self.arena.insert_stub(stub);
            }
        }
    }

    /// Evicts nodes below the root of a hashed trie, and frees their memory.
    pub(crate) fn evict(&mut self, bounds: &TrieEvictionBounds) {
        assert!(!self.root_dirty, "a trie is hashed before an eviction");
        let mut old = std::mem::take(self);
        self.root_dirty = false;
        self.root = old.move_node(old.root, self, Some(bounds));
    }

    /// Moves a node and everything below it to another trie, except for the descendants that
    /// `eviction` allows to evict.
    pub(crate) fn move_node(
        &mut self,
        node: TrieNodeHandle,
        to: &mut Self,
        bounds: Option<&TrieEvictionBounds>,
    ) -> TrieNodeHandle {
        let index = match node.kind() {
            TrieNodeKind::Empty => return TrieNodeHandle::EMPTY,
            TrieNodeKind::Leaf(index) => {
                let leaf = self.arena.leaves[index as usize]
                    .move_to(&mut self.side_table, &mut to.side_table);
                return to.arena.insert_leaf(leaf);
            }
            TrieNodeKind::Stub(index) => {
                return to.arena.insert_stub(self.arena.stubs[index as usize]);
            }
            TrieNodeKind::Branch(index) => index,
        };
        let branch = self.arena.branches[index as usize];
        let run = branch.run_start as usize;
        let count = branch.child_count();
        let mut children = [TrieNodeHandle::EMPTY; 16];
        for (offset, child) in children.iter_mut().enumerate().take(count) {
            let old = self.arena.children[run + offset];
            *child = match bounds.and_then(|bounds| self.stub_if_evictable(old, bounds)) {
                Some(stub) => to.arena.insert_stub(stub),
                None => self.move_node(old, to, bounds),
            };
        }
        to.arena.insert_branch_copy(
            &branch,
            &children[..count],
            &self.arena.child_refs[run..run + count],
        )
    }

    /// Returns the placeholder (stub) that replaces a trie node on eviction, or `None` if the node
    /// must stay in memory. A leaf without storage has no time of its last change, and stays.
    fn stub_if_evictable(
        &mut self,
        node: TrieNodeHandle,
        bounds: &TrieEvictionBounds,
    ) -> Option<EvictedTrieNodeStub> {
        let changed = self.last_change(node).filter(|changed| *changed <= bounds.persisted)?;
        let stub = self.stub_for(node);
        (!stub.weight.is_heavy() || changed <= bounds.flushed).then_some(stub)
    }

    fn stub_for(&mut self, node: TrieNodeHandle) -> EvictedTrieNodeStub {
        let key = *self.any_key_below(node.kind());
        EvictedTrieNodeStub { key, depth: self.node_depth(node) as u8, weight: self.weight(node) }
    }
}
