//! Nonces that pooled authorizations will use (EIP-7702), and the pending nonce that follows from
//! them.

use super::TransactionPool;
use alloy_consensus::{Transaction as _, crypto::secp256k1::recover_signer};
use alloy_primitives::{Address, U256};
use blockraft_primitives::{PoolAdmissionId, Transaction};

impl TransactionPool {
    /// Returns the nonce for an account's next transaction: the first that neither the state, nor
    /// its pooled transactions, nor pooled authorizations use. An authorization in another sender's
    /// transaction counts only while that transaction is executable and pays `base_fee`, so that a
    /// sponsor cannot hold up the account.
    pub fn pending_nonce(&self, address: Address, state_nonce: u64, base_fee: u128) -> u64 {
        let sender = self.senders.get(&address);
        let will_run = |id: PoolAdmissionId| {
            self.get_by_admission_id(id).is_some_and(|tx| {
                let is_executable = self.next_nonce(tx.signer()) > Some(tx.nonce());
                tx.signer() == address || (is_executable && tx.max_fee_per_gas() >= base_fee)
            })
        };
        let is_taken = |nonce: u64| {
            let carriers =
                (address, nonce, PoolAdmissionId(0))..=(address, nonce, PoolAdmissionId(u64::MAX));
            sender.is_some_and(|sender| sender.get(nonce).is_some())
                || self.authorizations.range(carriers).any(|(.., id)| will_run(*id))
        };
        let mut nonce = sender.map_or(state_nonce, |sender| sender.next_nonce.max(state_nonce));
        while nonce < u64::MAX && is_taken(nonce) {
            nonce += 1;
        }
        nonce
    }

    /// Returns whether a pooled transaction waits for a nonce that nothing in the pool will use.
    pub fn is_behind_nonce_gap(&self, tx: &Transaction, base_fee: u128) -> bool {
        tx.nonce() >= self.pending_nonce(tx.signer(), 0, base_fee)
    }
}

/// Returns the authority and nonce of each of the transaction's authorizations that is valid on its
/// chain.
pub(super) fn authorized_nonces(tx: &Transaction) -> Vec<(Address, u64)> {
    let chain_id = U256::from(tx.chain_id().unwrap_or_default());
    let authorizations = tx.authorization_list().unwrap_or_default().iter();
    authorizations
        .filter(|signed| signed.chain_id.is_zero() || signed.chain_id == chain_id)
        .filter_map(|signed| {
            let authority = recover_signer(&signed.signature().ok()?, signed.signature_hash());
            Some((authority.ok()?, signed.nonce)).filter(|(_, nonce)| *nonce < u64::MAX)
        })
        .collect()
}

/// Returns the sender's nonce after the transaction, whose [`authorized_nonces`] are given: the
/// sender's own authorizations use one each.
pub(super) fn sender_nonce_after(tx: &Transaction, authorized: &[(Address, u64)]) -> u64 {
    let first = tx.nonce().saturating_add(1);
    authorized.iter().fold(first, |next, used| next + u64::from(*used == (tx.signer(), next)))
}
