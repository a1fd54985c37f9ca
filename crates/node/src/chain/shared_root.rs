//! The state root of a new block. If that pays, the members hash the subtries of their own partitions (decision 0014).

use super::{
    BlockBuilder,
    trie::{BlockChanges, SubtrieRoots, TrieLease},
};
use crate::{
    clock::Stopwatch,
    error::NodeError,
    sharing::root_distributor::{RootDistributor, RootJob},
};
use alloy_primitives::{B256, Bytes};
use alloy_rlp::Decodable;
use blockraft_keccak::hash_all;
use blockraft_primitives::{PartitionSet, StateDiff, encode_diff};
use blockraft_protocol::{PARTITION_COUNT, RootWork};
use blockraft_trie::{SubtrieRoot, assemble_root};
use std::sync::Arc;

/// The position of the block whose root is computed.
#[derive(Clone, Copy, Debug)]
pub(super) struct RootPosition {
    pub(super) term: u64,
    pub(super) height: u64,
    pub(super) parent: B256,
}

/// The state root of a block, and which subtries of this node have its changes.
pub(super) struct BlockRoot {
    pub(super) state_root: B256,
    partitions: PartitionSet,
    /// The roots of all subtries, if hashing was shared out.
    subtries: Option<SubtrieRoots>,
}

/// A block's changes with the partition of each account.
pub(super) struct PartitionedDiff<'d> {
    diff: &'d StateDiff,
    /// One for each account.
    partitions: Vec<u8>,
}

impl<'d> PartitionedDiff<'d> {
    pub(super) fn new(diff: &'d StateDiff) -> Self {
        let hashes = hash_all(&diff.accounts, |account, out| {
            out.extend_from_slice(account.address.as_slice());
        });
        Self { diff, partitions: hashes.iter().map(|hash| hash[0]).collect() }
    }

    /// Number of changed keys by partition.
    fn keys(&self) -> Vec<u32> {
        let mut keys = vec![0; PARTITION_COUNT];
        for (account, partition) in self.diff.accounts.iter().zip(&self.partitions) {
            keys[usize::from(*partition)] += 1 + account.storage.len() as u32;
        }
        keys
    }

    /// Number of changed keys in some partitions.
    fn count(&self, wanted: &PartitionSet) -> u64 {
        let keys = self.keys();
        wanted.iter().map(|partition| u64::from(keys[usize::from(partition)])).sum()
    }

    /// The changes in some partitions, without code: the trie needs only its hash.
    pub(super) fn within(&self, wanted: &PartitionSet) -> StateDiff {
        let accounts = self.diff.accounts.iter().zip(&self.partitions);
        let within = accounts.filter(|(_, partition)| wanted.contains(**partition));
        let accounts = within.map(|(account, _)| account.clone()).collect();
        StateDiff { accounts, codes: Vec::new() }
    }
}

impl BlockBuilder {
    /// The distributor of hashing, if it may be used: not while subtries may not lag.
    fn root_distributor(&self) -> Option<&RootDistributor> {
        let may_share = |roots: &&RootDistributor| self.chain.trie.may_lag() && roots.may_share();
        self.root_distributor.get().filter(may_share)
    }

    /// Writes a block's changes into the trie and computes the state root.
    pub(super) fn state_root(
        &self,
        trie: &mut TrieLease<'_>,
        position: RootPosition,
        diff: &StateDiff,
    ) -> Result<BlockRoot, NodeError> {
        if let Some(distributor) = self.root_distributor() {
            let diff = self.workers.install(|| PartitionedDiff::new(diff));
            let RootPosition { term, height, parent } = position;
            let work = RootWork { term, height, parent, keys: diff.keys() };
            let encode = |wanted: &PartitionSet| encode_diff(&diff.within(wanted));
            if let Some(job) = distributor.begin(&work, encode) {
                return shared_state_root(trie, distributor, &job, &diff);
            }
        }
        let hashing = Stopwatch::start();
        let state_root = trie.update(diff)?;
        if let Some(distributor) = self.root_distributor() {
            distributor.record_hashing(diff.key_count() as u64, hashing.elapsed_ns());
        }
        Ok(BlockRoot { state_root, partitions: PartitionSet::ALL, subtries: None })
    }
}

fn shared_state_root(
    trie: &mut TrieLease<'_>,
    distributor: &RootDistributor,
    job: &RootJob,
    diff: &PartitionedDiff<'_>,
) -> Result<BlockRoot, NodeError> {
    assemble(trie, diff, &job.own, |own_keys, own_ns| {
        distributor.record_hashing(own_keys, own_ns);
        let waiting = Stopwatch::start();
        let roots = distributor.wait_for_roots(job, own_ns);
        waiting.record_stage("root_gather");
        roots
    })
}

/// Computes the state root from subtrie roots: hashes the `own` partitions locally, takes the others from `wait_for_others`, and
/// hashes any missing ones locally. `wait_for_others` receives the number of keys hashed locally and the time taken, in
/// nanoseconds.
pub(super) fn assemble(
    trie: &mut TrieLease<'_>,
    diff: &PartitionedDiff<'_>,
    own: &PartitionSet,
    wait_for_others: impl FnOnce(u64, u64) -> Vec<(PartitionSet, Bytes)>,
) -> Result<BlockRoot, NodeError> {
    let changed: PartitionSet = diff.partitions.iter().copied().collect();
    let own = own.and(&changed);
    let mut roots = trie.roots();
    let hashing = Stopwatch::start();
    trie.push_to(diff.diff, &own)?;
    replace(&mut roots, trie.roots_of(&own));
    let mut answered = PartitionSet::NONE;
    for (partitions, bytes) in wait_for_others(diff.count(&own), hashing.elapsed_ns()) {
        match decode_roots(&bytes, &partitions) {
            Some(new) => {
                replace(&mut roots, new);
                answered = answered.or(&partitions);
            }
            None => tracing::warn!("malformed roots of a member: the leader hashes"),
        }
    }
    let missing = changed.and(&own.or(&answered).others());
    if !missing.is_empty() {
        trie.push_to(diff.diff, &missing)?;
        replace(&mut roots, trie.roots_of(&missing));
    }
    let partitions = own.or(&missing).or(&changed.others());
    let state_root = assemble_root(&roots)?;
    Ok(BlockRoot { state_root, partitions, subtries: Some(roots.into()) })
}

impl BlockRoot {
    /// The subtrie roots as the block's entry carries them; empty if the leader hashed alone.
    pub(super) fn encoded_subtries(&self) -> Bytes {
        self.subtries
            .as_ref()
            .map_or_else(Bytes::new, |roots| alloy_rlp::encode(roots.to_vec()).into())
    }

    /// The block's changes with the subtries that have them.
    pub(super) fn changes(self, diff: Arc<StateDiff>) -> BlockChanges {
        BlockChanges { diff, partitions: self.partitions, roots: self.subtries }
    }
}

/// The subtrie roots in a block's entry; `None` if there are none or they do not give the state root.
pub(super) fn roots_in_entry(bytes: &[u8], state_root: B256) -> Option<SubtrieRoots> {
    let roots = decode_roots(bytes, &PartitionSet::ALL)?;
    (assemble_root(&roots).ok()? == state_root).then(|| roots.into())
}

/// Decodes the roots of these partitions, in their order.
fn decode_roots(mut bytes: &[u8], partitions: &PartitionSet) -> Option<Vec<SubtrieRoot>> {
    let roots = Vec::<SubtrieRoot>::decode(&mut bytes).ok()?;
    let fits = bytes.is_empty() && roots.iter().map(SubtrieRoot::prefix).eq(partitions.iter());
    fits.then_some(roots)
}

fn replace(roots: &mut [SubtrieRoot], new: Vec<SubtrieRoot>) {
    for root in new {
        let at = usize::from(root.prefix());
        roots[at] = root;
    }
}
