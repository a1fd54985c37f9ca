//! Hashes the keys of state diffs, and divides their changes among the shards.

use crate::state::shard::{Change, shard_of};
use alloy_primitives::{Address, B256, Bytes, U256};
use blockraft_keccak::hash_all;
use blockraft_primitives::StateDiff;

/// The diffs of a range of blocks, with the hashes of their addresses and slots.
#[derive(Debug)]
pub(crate) struct HashedDiffs<'a> {
    blocks: Vec<(u64, &'a StateDiff)>,
    addresses: Vec<B256>,
    slots: Vec<B256>,
}

/// The writes of several blocks to one shard.
#[derive(Debug, Default)]
pub(crate) struct ShardWork<'a> {
    /// Account changes, which [`Self::sort`] orders by hashed address and block.
    pub(crate) changes: Vec<Change<'a>>,
    /// New bytecodes with their hashes, which [`Self::sort`] orders and deduplicates.
    pub(crate) codes: Vec<(B256, &'a Bytes)>,
}

impl<'a> HashedDiffs<'a> {
    /// Hashes all addresses and slots of the diffs in batches, which is twice as fast as hashing
    /// them one by one.
    pub(crate) fn new(blocks: Vec<(u64, &'a StateDiff)>) -> Self {
        let accounts = || blocks.iter().flat_map(|(_, diff)| &diff.accounts);
        let addresses: Vec<Address> = accounts().map(|account| account.address).collect();
        let slots: Vec<U256> =
            accounts().flat_map(|account| &account.storage).map(|change| change.slot).collect();
        let addresses =
            hash_all(&addresses, |address, out| out.extend_from_slice(address.as_slice()));
        let slots = hash_all(&slots, |slot, out| out.extend_from_slice(&slot.to_be_bytes::<32>()));
        Self { blocks, addresses, slots }
    }

    /// Splits the changes into one batch of writes per shard.
    pub(crate) fn divide(&self, shard_count: usize) -> Vec<ShardWork<'_>> {
        let mut work: Vec<ShardWork<'_>> = (0..shard_count).map(|_| ShardWork::default()).collect();
        let mut addresses = self.addresses.iter();
        let mut slots = &self.slots[..];
        for &(number, diff) in &self.blocks {
            for account in &diff.accounts {
                let hashed = *addresses.next().expect("one for each account");
                let account_slots;
                (account_slots, slots) = slots.split_at(account.storage.len());
                let change = Change { hashed, number, diff: account, slots: account_slots };
                work[shard_of(&hashed, shard_count)].changes.push(change);
            }
            for code in &diff.codes {
                let hash = alloy_primitives::keccak256(code);
                work[shard_of(&hash, shard_count)].codes.push((hash, code));
            }
        }
        work
    }
}

impl ShardWork<'_> {
    /// Sorts the changes and codes into write order, and removes duplicate codes.
    pub(crate) fn sort(&mut self) {
        self.changes.sort_unstable_by_key(|change| (change.hashed, change.number));
        self.codes.sort_unstable_by_key(|(hash, _)| *hash);
        self.codes.dedup_by_key(|(hash, _)| *hash);
    }
}
