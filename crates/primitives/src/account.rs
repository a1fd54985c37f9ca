//! The account record of the flat state.

use alloy_primitives::{B256, KECCAK256_EMPTY, U256};
use alloy_rlp::{RlpDecodable, RlpEncodable};

/// An account's nonce, balance and code hash. It has no storage root, because the trie derives
/// that. A fork's base values store it as the RLP list of these fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, RlpEncodable, RlpDecodable)]
pub struct Account {
    /// The account nonce: the number of transactions sent, or of contracts created by a contract
    /// (EIP-161).
    pub nonce: u64,
    /// Balance in wei.
    pub balance: U256,
    /// The keccak256 hash of the account's code; [`KECCAK256_EMPTY`] for an account without code.
    pub code_hash: B256,
}

impl Account {
    /// Returns whether the account is empty (EIP-161): zero nonce, zero balance and no code.
    pub fn is_empty(&self) -> bool {
        self.nonce == 0 && self.balance.is_zero() && !self.has_code()
    }

    /// Returns whether the account has code.
    pub fn has_code(&self) -> bool {
        self.code_hash != KECCAK256_EMPTY
    }
}

impl Default for Account {
    fn default() -> Self {
        Self { nonce: 0, balance: U256::ZERO, code_hash: KECCAK256_EMPTY }
    }
}
