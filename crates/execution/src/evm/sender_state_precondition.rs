//! Lets the transactions of one sender run on different workers.
//!
//! A worker may not have run the earlier transactions of a sender, or those that fund it. It
//! therefore assumes the transaction's own nonce and a balance that covers the upfront cost. The
//! assumption is recorded as a [`StateRead::Sender`], which the committer compares with the actual
//! account. If the transaction observes the account, the read stays exact.

use crate::rwset::{StateRead, requires_serial_execution};
use alloy_consensus::{Transaction as _, TxEnvelope};
use alloy_primitives::{Address, U256};
use blockraft_primitives::Account;

/// Maximum bit length of the balance that speculative execution assumes for a sender. With more
/// ether in a worker's state, a payment could overflow the balance of its recipient, which no read
/// records.
const ASSUMED_BALANCE_BITS_MAX: usize = 128;

/// The nonce and the funds that a transaction requires of its sender.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequiredNonceAndFunds {
    nonce: u64,
    /// The transaction's maximum cost in wei: its value, plus its gas and blob gas at their fee
    /// caps.
    upfront_cost: U256,
}

impl RequiredNonceAndFunds {
    pub(crate) fn from_tx(tx: &TxEnvelope) -> Self {
        let fee = U256::from(tx.gas_limit()) * U256::from(tx.max_fee_per_gas());
        let blob_fee = U256::from(tx.blob_gas_used().unwrap_or_default())
            * U256::from(tx.max_fee_per_blob_gas().unwrap_or_default());
        Self { nonce: tx.nonce(), upfront_cost: tx.value().saturating_add(fee + blob_fee) }
    }

    /// Returns the sender's account with its nonce and balance raised to what the transaction
    /// requires, or `None` if the transaction should run on `account` as it is.
    pub(crate) fn assumed_account(&self, account: Option<Account>) -> Option<Account> {
        let known = account.unwrap_or_default();
        let nonce = known.nonce.max(self.nonce);
        let assumed = Account { nonce, balance: known.balance.max(self.upfront_cost), ..known };
        let is_allowed = self.upfront_cost.bit_len() <= ASSUMED_BALANCE_BITS_MAX
            && !account.is_some_and(requires_serial_execution);
        (is_allowed && assumed != known).then_some(assumed)
    }

    /// Relaxes the recorded read of a sender whose balance the transaction did not observe, so that
    /// any balance that covers the upfront cost passes validation.
    pub(crate) fn relax_sender_read(&self, sender: Address, reads: &mut [StateRead]) {
        for read in reads {
            if let StateRead::Account(address, Some(seen)) = *read
                && address == sender
            {
                if !requires_serial_execution(seen) {
                    *read = StateRead::Sender(sender, seen, self.upfront_cost);
                }
                return;
            }
        }
    }
}
