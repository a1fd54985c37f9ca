//! Proofs and roots at blocks far behind the head: the subtries are built anew from the flat state and the history,
//! beside the head's trie, on threads of their own. Making blocks does not wait for it.

use crate::error::NodeError;
use alloy_consensus::{Header, Sealed};
use alloy_primitives::{Address, B256, Bytes, U256, keccak256};
use blockraft_primitives::{
    AccountProof, PartitionSet, StateDiff, limits::PROOF_BLOCK_CACHE_COUNT_MAX,
};
use blockraft_storage::Store;
use blockraft_trie::{
    BuiltSubtrie, StateTrie, SubtrieBuilder, SubtrieRoot, WitnessKeys, assemble_root,
};
use parking_lot::Mutex;
use rayon::prelude::*;
use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
};

/// The roots of all subtries at some recently requested blocks. One block is built at a time; other requests wait.
#[derive(Debug, Default)]
pub(crate) struct PastTries {
    built: Mutex<PastTriesState>,
}

#[derive(Debug, Default)]
struct PastTriesState {
    /// Half of the cores, so that the other half is left for the head.
    pool: Option<Arc<rayon::ThreadPool>>,
    /// By block hash, newest last.
    roots: VecDeque<(B256, Arc<Vec<SubtrieRoot>>)>,
}

impl PastTries {
    /// Proves an account and some of its slots at a block that is on disk.
    pub(crate) fn prove(
        &self,
        store: &Store,
        block: &Sealed<Header>,
        address: Address,
        slots: &[U256],
    ) -> Result<AccountProof, NodeError> {
        let (pool, roots) = self.roots(store, block)?;
        let prefix = StateTrie::subtrie_of_proof(&roots, &keccak256(address));
        let built = pool.install(|| subtrie(store, prefix, block.number))?;
        let mut trie = StateTrie::of_one_subtrie(built, &roots);
        check_root(block, trie.root())?;
        Ok(trie.prove(address, slots)?)
    }

    /// The trie nodes of a witness, from the state after a block that is on disk. One subtrie is in memory at a time.
    pub(crate) fn witness_nodes(
        &self,
        store: &Store,
        block: &Sealed<Header>,
        keys: &WitnessKeys,
    ) -> Result<BTreeSet<Bytes>, NodeError> {
        let (pool, roots) = self.roots(store, block)?;
        let (mut trie, mut trie_prefix) = (StateTrie::default(), None);
        keys.nodes(|key| {
            let prefix = StateTrie::subtrie_of_proof(&roots, &key.account);
            if trie_prefix.replace(prefix) != Some(prefix) {
                let built = pool.install(|| subtrie(store, prefix, block.number))?;
                trie = StateTrie::of_one_subtrie(built, &roots);
                check_root(block, trie.root())?;
            }
            Ok(trie.path_to(key)?)
        })
    }

    /// The state root that `changes` would give on top of a block that is on disk.
    pub(crate) fn root(
        &self,
        store: &Store,
        block: &Sealed<Header>,
        changes: &StateDiff,
    ) -> Result<B256, NodeError> {
        let (pool, roots) = self.roots(store, block)?;
        check_root(block, assemble_root(&roots)?)?;
        let touched: BTreeSet<u8> =
            changes.accounts.iter().map(|account| keccak256(account.address)[0]).collect();
        let root = |prefix: u8| {
            let built = subtrie(store, prefix, block.number)?;
            let mut trie = StateTrie::of_one_subtrie(built, &roots);
            trie.push_to(changes, &PartitionSet::from_iter([prefix]))?;
            Ok(trie.subtrie_root(prefix))
        };
        let changed: Vec<SubtrieRoot> =
            pool.install(|| touched.into_par_iter().map(root).collect::<Result<_, NodeError>>())?;
        let mut roots = roots.to_vec();
        for root in changed {
            let prefix = usize::from(root.prefix());
            roots[prefix] = root;
        }
        Ok(assemble_root(&roots)?)
    }

    fn roots(
        &self,
        store: &Store,
        block: &Sealed<Header>,
    ) -> Result<(Arc<rayon::ThreadPool>, Arc<Vec<SubtrieRoot>>), NodeError> {
        let mut past = self.built.lock();
        let pool = match &past.pool {
            Some(pool) => pool.clone(),
            None => {
                let threads = rayon::current_num_threads().div_ceil(2);
                let pool = rayon::ThreadPoolBuilder::new()
                    .num_threads(threads)
                    .thread_name(|index| format!("past-trie-{index}"))
                    .build()
                    .map_err(|error| NodeError::Thread(std::io::Error::other(error)))?;
                past.pool.insert(Arc::new(pool)).clone()
            }
        };
        if let Some((_, roots)) = past.roots.iter().find(|(hash, _)| *hash == block.hash()) {
            return Ok((pool, roots.clone()));
        }
        let roots = pool.install(|| {
            let root = |prefix| subtrie(store, prefix, block.number).map(|built| built.root());
            (0..=u8::MAX).into_par_iter().map(root).collect::<Result<Vec<_>, _>>()
        })?;
        let roots = Arc::new(roots);
        past.roots.push_back((block.hash(), roots.clone()));
        if past.roots.len() > PROOF_BLOCK_CACHE_COUNT_MAX {
            past.roots.pop_front();
        }
        Ok((pool, roots))
    }
}

fn check_root(block: &Header, got: B256) -> Result<(), NodeError> {
    let (number, expected) = (block.number, block.state_root);
    match got == expected {
        true => Ok(()),
        false => Err(NodeError::WrongRoot { number, got, expected }),
    }
}

/// A partition built from the flat state as it was after a block that is on disk.
pub(crate) fn subtrie(store: &Store, prefix: u8, number: u64) -> Result<BuiltSubtrie, NodeError> {
    let mut builder = SubtrieBuilder::new(prefix);
    let mut refused = None;
    store.for_each_account_at(prefix, number, &mut |hashed_address, account, storage| {
        if refused.is_none() {
            refused = builder.add_account(hashed_address, &account, storage).err();
        }
    })?;
    refused.map_or_else(|| Ok(builder.finish()), |error| Err(error.into()))
}
