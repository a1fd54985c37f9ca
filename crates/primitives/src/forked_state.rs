//! The state of a fork: local changes over the state of another chain, the *base*.
//!
//! The store holds the local changes as an ordinary state, in which zero and absent are the same.
//! So a slot that was set to zero and an account that was removed each get a *tombstone*: a slot of
//! one reserved account, which hides the base value. Trie, history and scrub are unaware of forks,
//! and the state root does not depend on which base values were fetched.

use crate::{
    Account, AccountChange, AccountDiff, SlotChange, StateDiff, StateReadError, StateReader,
};
use alloy_primitives::{
    Address, B256, Bytes, KECCAK256_EMPTY, U256, address, keccak256, map::U256Set,
};
use alloy_rlp::{RlpDecodable, RlpEncodable};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The reserved account in which a chain forked from a remote one stores tombstones: markers that
/// hide remote values that were deleted locally. Slot 0 holds the state root of the forked block.
pub const FORK_TOMBSTONE_ADDRESS: Address = address!("0xffffffffffffffffffffffffffffff666f726b73");

/// The block of a remote chain from which a local development chain is forked. Its number, time and
/// fees are in the genesis file's own fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ForkedBlock {
    /// The id of the remote chain that was forked. The fork may use a different one.
    pub chain_id: u64,
    /// The block's hash on the upstream chain, which is the parent hash of the first local block.
    pub hash: B256,
    /// The gas used by the forked block, which determines the first local base fee.
    pub gas_used: u64,
    /// PREVRANDAO of every local block, for chains on which that opcode still gives the difficulty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prev_randao: Option<B256>,
    /// The Unix time in milliseconds at which the fork's clock was set to the block's timestamp.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forked_at_ms: Option<u64>,
    /// The number of the block at which the fork first began, if it has been reset to another
    /// block.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_number: Option<u64>,
    /// The block hash and the rules hash of the original genesis, if the forked chain has been
    /// reset. The cluster's id is still derived from them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_hashes: Option<[B256; 2]>,
}

/// A state value that a forked chain has fetched from the remote chain's node, as the Raft log and
/// the store hold it. The upstream crate defines the encoding of key and bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, RlpEncodable, RlpDecodable)]
pub struct ForkBaseValue {
    /// The key that identifies the value fetched from the remote chain.
    pub key: B256,
    /// The encoded value fetched from the remote chain.
    pub bytes: Bytes,
}

/// The state of a chain that was forked from a remote one: local changes over the remote (base)
/// state. A read returns the local value if there is one, zero if there is a tombstone, and
/// otherwise the base value.
#[derive(Debug)]
pub struct ForkedState<L, B> {
    /// The local state changes, with the tombstones that hide deleted remote values.
    pub local_changes: L,
    /// The upstream chain's state after the forked block.
    pub base: B,
    /// The number of the forked block.
    pub forked_block_number: u64,
}

impl<L: StateReader, B: StateReader> ForkedState<L, B> {
    fn has_tombstone(&self, tombstone: U256) -> Result<bool, StateReadError> {
        Ok(!self.local_changes.storage(FORK_TOMBSTONE_ADDRESS, tombstone)?.is_zero())
    }
}

impl<L: StateReader, B: StateReader> StateReader for ForkedState<L, B> {
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError> {
        match self.local_changes.account(address)? {
            None if !self.has_tombstone(account_tombstone(address))? => self.base.account(address),
            local => Ok(local),
        }
    }

    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError> {
        let local = self.local_changes.storage(address, slot)?;
        let is_local = !local.is_zero()
            || self.has_tombstone(account_tombstone(address))?
            || self.has_tombstone(slot_tombstone(address, slot))?;
        if is_local { Ok(local) } else { self.base.storage(address, slot) }
    }

    fn has_storage_except(
        &self,
        address: Address,
        cleared: &U256Set,
    ) -> Result<bool, StateReadError> {
        self.local_changes.has_storage_except(address, cleared)
    }

    /// Returns contract code, from the remote chain's state first, because the local state reports
    /// unknown code as corruption.
    fn code(&self, code_hash: B256) -> Result<Bytes, StateReadError> {
        self.base.code(code_hash).or_else(|_| self.local_changes.code(code_hash))
    }

    fn block_hash(&self, number: u64) -> Result<B256, StateReadError> {
        if number < self.forked_block_number {
            self.base.block_hash(number)
        } else {
            self.local_changes.block_hash(number)
        }
    }
}

/// Converts a block's diff to the form that a fork stores: with tombstones, and with the whole
/// account and code wherever the storage or the account changes. `parent_state` is the fork's state
/// before the block.
pub fn to_fork_local_diff(
    mut diff: StateDiff,
    parent_state: &impl StateReader,
) -> Result<StateDiff, StateReadError> {
    let mut tombstones = BTreeSet::new();
    let mut codes: BTreeSet<B256> = diff.codes.iter().map(keccak256).collect();
    for change in &mut diff.accounts {
        let address = change.address;
        if change.storage_wiped || change.change == AccountChange::Deleted {
            tombstones.insert(account_tombstone(address));
        }
        let cleared = change.storage.iter().filter(|slot| slot.value.is_zero());
        tombstones.extend(cleared.map(|slot| slot_tombstone(address, slot.slot)));
        if change.change == AccountChange::Unchanged {
            change.change = AccountChange::Set(parent_state.account(address)?.unwrap_or_default());
        }
        if let AccountChange::Set(account) = change.change
            && account.has_code()
            && codes.insert(account.code_hash)
        {
            diff.codes.push(parent_state.code(account.code_hash)?);
        }
    }
    diff.codes.sort_by_cached_key(|code| keccak256(code));
    if tombstones.is_empty() {
        return Ok(diff);
    }
    let tombstone_account = Account { nonce: 1, balance: U256::ZERO, code_hash: KECCAK256_EMPTY };
    let tombstones = AccountDiff {
        address: FORK_TOMBSTONE_ADDRESS,
        change: AccountChange::Set(tombstone_account),
        storage_wiped: false,
        storage: tombstones.into_iter().map(|slot| SlotChange { slot, value: U256::ONE }).collect(),
    };
    Ok(diff.merged_with_later(&StateDiff { accounts: vec![tombstones], codes: Vec::new() }))
}

/// Returns the storage slot of the deletion marker that hides a remote chain's account and all its
/// storage.
fn account_tombstone(address: Address) -> U256 {
    keccak256(address).into()
}

fn slot_tombstone(address: Address, slot: U256) -> U256 {
    keccak256([address.as_slice(), &slot.to_be_bytes::<32>()].concat()).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemoryState;

    /// Returns a random diff of four accounts with four slots each. Zeros, removals and wipes are
    /// frequent.
    fn random_diff(full_state: &MemoryState, next: &mut impl FnMut(u64) -> u64) -> StateDiff {
        let mut diff = StateDiff::default();
        for address in (1..=4).map(Address::repeat_byte) {
            let code = Bytes::from(vec![next(250) as u8]);
            let account = Account {
                nonce: 1 + next(3),
                balance: U256::from(next(3)),
                code_hash: keccak256(&code),
            };
            let old = full_state.accounts.get(&address);
            let (change, storage_wiped) = match (next(8), old) {
                (0, _) => (AccountChange::Deleted, true),
                (1, _) => (AccountChange::Set(account), true),
                (2, Some(_)) => (AccountChange::Unchanged, false),
                (3, Some(old)) => {
                    (AccountChange::Set(Account { nonce: old.nonce + 1, ..*old }), false)
                }
                _ => continue,
            };
            if change == AccountChange::Set(account) {
                diff.codes.push(code);
            }
            let slots = (0..4).filter_map(|slot| {
                let is_written = change != AccountChange::Deleted && next(2) == 0;
                is_written
                    .then(|| SlotChange { slot: U256::from(slot), value: U256::from(next(3)) })
            });
            diff.accounts.push(AccountDiff {
                address,
                change,
                storage_wiped,
                storage: slots.collect(),
            });
        }
        diff
    }

    #[test]
    fn forked_state_reads_match_a_complete_local_state() {
        for seed in 1..=200_u64 {
            let mut random = B256::from(U256::from(seed));
            let mut next = |bound: u64| {
                random = keccak256(random);
                u64::from(random[0]) % bound
            };
            let mut full_state = MemoryState::default();
            for _ in 0..8 {
                full_state.apply(&random_diff(&full_state, &mut next));
            }
            let mut fork = ForkedState {
                local_changes: MemoryState::default(),
                base: full_state.clone(),
                forked_block_number: 0,
            };
            for _ in 0..12 {
                let diff = random_diff(&full_state, &mut next);
                full_state.apply(&diff);
                let local = to_fork_local_diff(diff, &fork).unwrap();
                local.assert_sorted();
                fork.local_changes.apply(&local);
                for address in (1..=4).map(Address::repeat_byte) {
                    assert_eq!(
                        fork.account(address).unwrap(),
                        full_state.account(address).unwrap(),
                        "seed {seed}"
                    );
                    for slot in (0..4).map(U256::from) {
                        assert_eq!(
                            fork.storage(address, slot).unwrap(),
                            full_state.storage(address, slot).unwrap(),
                            "seed {seed}"
                        );
                    }
                }
                let mut accounts =
                    fork.local_changes.accounts.values().filter(|account| account.has_code());
                assert!(
                    accounts
                        .all(|account| fork.local_changes.codes.contains_key(&account.code_hash)),
                    "seed {seed}"
                );
            }
        }
    }
}
