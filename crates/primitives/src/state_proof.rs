//! Proofs that an account or a slot has a value, or that there is none (EIP-1186).

use crate::Account;
use alloy_primitives::{B256, Bytes, U256};

/// An account and some of its slots with the trie nodes that prove them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccountProof {
    /// The account; `None` if the proof shows its absence.
    pub account: Option<Account>,
    /// The account's storage root; the empty trie's root if it has no storage.
    pub storage_root: B256,
    /// RLP of the nodes from the state root to the account, or to the end of its path.
    pub nodes: Vec<Bytes>,
    /// One proof for each requested slot, in the order of the request.
    pub slots: Vec<SlotProof>,
}

/// The value of one slot with the trie nodes that prove it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotProof {
    /// The storage key, not hashed.
    pub slot: U256,
    /// The slot's value; zero if the proof shows its absence.
    pub value: U256,
    /// RLP of the nodes from the storage root to the slot, or to the end of its path.
    pub nodes: Vec<Bytes>,
}
