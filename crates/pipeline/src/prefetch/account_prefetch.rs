//! Reads the accounts of a block's value transfers before the block is executed.
//!
//! Value transfers run on one thread, and spend most of their time reading two accounts. Those are
//! known in advance, so all threads read them in batches.

use alloy_consensus::Transaction as _;
use alloy_primitives::{
    Address, B256, Bytes, U256,
    map::{AddressMap, AddressSet, U256Set},
};
use blockraft_primitives::{Account, StateReadError, StateReader, Transaction};
use rayon::{ThreadPool, prelude::*};

/// The fewest candidate transactions in a block for which accounts are prefetched.
const PREFETCH_CANDIDATE_COUNT_MIN: usize = 64;
/// Number of accounts that a thread reads in one batch.
const PREFETCH_CHUNK_LEN: usize = 512;

/// A state reader that serves prefetched accounts from memory.
pub(crate) struct PrefetchedStateReader<S> {
    state: S,
    accounts: AddressMap<Option<Account>>,
}

impl<S: StateReader> PrefetchedStateReader<S> {
    /// Reads the senders and recipients of the candidate transactions that have no calldata. Read
    /// errors are ignored here, because execution repeats those reads and reports them.
    pub(crate) fn new(state: S, candidates: &[Transaction], workers: &ThreadPool) -> Self {
        let mut accounts = AddressMap::default();
        if candidates.len() >= PREFETCH_CANDIDATE_COUNT_MIN {
            let transfers = candidates.iter().filter(|tx| tx.input().is_empty());
            let mut addresses: Vec<Address> =
                transfers.flat_map(|tx| [Some(tx.signer()), tx.to()]).flatten().collect();
            let mut seen =
                AddressSet::with_capacity_and_hasher(addresses.len(), Default::default());
            addresses.retain(|address| seen.insert(*address));
            let read = |chunk: &[Address]| state.accounts(chunk).unwrap_or_default();
            let chunks: Vec<_> = if addresses.len() > PREFETCH_CHUNK_LEN {
                workers.install(|| addresses.par_chunks(PREFETCH_CHUNK_LEN).map(read).collect())
            } else {
                vec![read(&addresses)]
            };
            accounts.reserve(addresses.len());
            for (addresses, chunk) in addresses.chunks(PREFETCH_CHUNK_LEN).zip(chunks) {
                accounts.extend(addresses.iter().copied().zip(chunk));
            }
        }
        Self { state, accounts }
    }
}

impl<S: StateReader> StateReader for PrefetchedStateReader<S> {
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError> {
        self.accounts.get(&address).map_or_else(|| self.state.account(address), |it| Ok(*it))
    }

    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError> {
        self.state.storage(address, slot)
    }

    fn has_storage_except(
        &self,
        address: Address,
        cleared: &U256Set,
    ) -> Result<bool, StateReadError> {
        self.state.has_storage_except(address, cleared)
    }

    fn code(&self, code_hash: B256) -> Result<Bytes, StateReadError> {
        self.state.code(code_hash)
    }

    fn block_hash(&self, number: u64) -> Result<B256, StateReadError> {
        self.state.block_hash(number)
    }
}
