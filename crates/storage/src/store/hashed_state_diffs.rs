//! Hashes the keys of state diffs, and divides their changes among the shards.

use crate::state::shard::{HashedAccountChange, shard_index_of};
use alloy_primitives::{Address, B256, Bytes, U256};
use blockraft_keccak::keccak256_batch;
use blockraft_primitives::StateDiff;

/// The diffs of a range of blocks, with the hashes of their addresses and slots.
#[derive(Debug)]
pub(crate) struct HashedStateDiffs<'a> {
    blocks: Vec<(u64, &'a StateDiff)>,
    hashed_addresses: Vec<B256>,
    hashed_slots: Vec<B256>,
}

/// The writes of several blocks to one shard.
#[derive(Debug, Default)]
pub(crate) struct ShardWriteBatch<'a> {
    /// Account changes, which [`Self::sort`] orders by hashed address and block.
    pub(crate) changes: Vec<HashedAccountChange<'a>>,
    /// New bytecodes with their hashes, which [`Self::sort`] orders and deduplicates.
    pub(crate) codes: Vec<(B256, &'a Bytes)>,
}

impl<'a> HashedStateDiffs<'a> {
    /// Hashes all addresses and slots of the diffs in batches, which is twice as fast as hashing
    /// them one by one.
    pub(crate) fn new(blocks: Vec<(u64, &'a StateDiff)>) -> Self {
        let accounts = || blocks.iter().flat_map(|(_, diff)| &diff.accounts);
        let hashed_addresses: Vec<Address> = accounts().map(|account| account.address).collect();
        let hashed_slots: Vec<U256> =
            accounts().flat_map(|account| &account.storage).map(|change| change.slot).collect();
        let hashed_addresses = keccak256_batch(&hashed_addresses, |address, out| {
            out.extend_from_slice(address.as_slice())
        });
        let hashed_slots = keccak256_batch(&hashed_slots, |slot, out| {
            out.extend_from_slice(&slot.to_be_bytes::<32>())
        });
        Self { blocks, hashed_addresses, hashed_slots }
    }

    /// Splits the changes into one batch of writes per shard.
    pub(crate) fn split_by_shard(&self, shard_count: usize) -> Vec<ShardWriteBatch<'_>> {
        let mut work: Vec<ShardWriteBatch<'_>> =
            (0..shard_count).map(|_| ShardWriteBatch::default()).collect();
        let mut addresses = self.hashed_addresses.iter();
        let mut slots = &self.hashed_slots[..];
        for &(block_number, diff) in &self.blocks {
            for account in &diff.accounts {
                let hashed_address = *addresses.next().expect("one for each account");
                let account_slots;
                (account_slots, slots) = slots.split_at(account.storage.len());
                let change = HashedAccountChange {
                    hashed_address,
                    block_number,
                    diff: account,
                    hashed_slots: account_slots,
                };
                work[shard_index_of(&hashed_address, shard_count)].changes.push(change);
            }
            for code in &diff.codes {
                let hash = alloy_primitives::keccak256(code);
                work[shard_index_of(&hash, shard_count)].codes.push((hash, code));
            }
        }
        work
    }
}

impl ShardWriteBatch<'_> {
    /// Sorts the changes and codes into write order, and removes duplicate codes.
    pub(crate) fn sort(&mut self) {
        self.changes.sort_unstable_by_key(|change| (change.hashed_address, change.block_number));
        self.codes.sort_unstable_by_key(|(hash, _)| *hash);
        self.codes.dedup_by_key(|(hash, _)| *hash);
    }
}
