//! Tracks which balances a transaction depends on.
//!
//! revm loads whole accounts, but most transactions do not depend on the balance: they run the
//! code, or add ether. Such a balance is not recorded as a read, and its change is recorded as a
//! delta, so that transactions do not conflict over it. A balance is read by BALANCE, SELFBALANCE
//! and SELFDESTRUCT, and by creations. A call that sends ether only needs a balance that is large
//! enough. The sender has [rules of its own](super::sender).

use crate::rwset::{BalanceDelta, Read};
use alloy_primitives::{Address, U256};
use revm::state::{Account as EvmAccount, EvmState};

/// Tracks which account balances the current transaction depends on.
#[derive(Debug, Default)]
pub(crate) struct BalanceReads {
    /// Whether the transaction tried to create a contract, which depends on the nonce at its
    /// address.
    creates: bool,
    read: Vec<Address>,
    payments: Vec<Payment>,
}

/// A call that sends ether.
#[derive(Debug)]
struct Payment {
    from: Address,
    wei: U256,
    /// The paying account's balance before the call.
    balance: U256,
}

impl BalanceReads {
    /// Resets the tracker for the next transaction.
    pub(crate) fn clear(&mut self) {
        self.creates = false;
        self.read.clear();
        self.payments.clear();
    }

    /// Records that the transaction depends on the exact balance of `address`.
    pub(crate) fn read(&mut self, address: Address) {
        if !self.read.contains(&address) {
            self.read.push(address);
        }
    }

    /// Records a contract creation, which depends on the creator's balance and nonce.
    pub(crate) fn create(&mut self, creator: Address) {
        self.read(creator);
        self.creates = true;
    }

    /// Records a call that sends ether. If the balance is insufficient, it counts as read.
    pub(crate) fn spend(&mut self, from: Address, wei: U256, balance: U256) {
        if balance < wei {
            self.read(from);
        } else {
            self.payments.push(Payment { from, wei, balance });
        }
    }

    /// Returns whether the transaction's code read the account's balance, or spent from it.
    pub(crate) fn is_observed(&self, address: Address) -> bool {
        self.read.contains(&address) || self.payments.iter().any(|payment| payment.from == address)
    }

    /// Weakens the reads of accounts whose balance was not read to [`Read::Shape`], and moves their
    /// balance changes from `state` to `deltas`.
    pub(crate) fn release(
        &self,
        sender: Address,
        reads: &mut [Read],
        state: &mut EvmState,
        deltas: &mut Vec<BalanceDelta>,
    ) {
        for read in reads {
            let Read::Account(address, Some(seen)) = read else { continue };
            let address = *address;
            let seen = *seen;
            if address == sender || seen.is_empty() || self.read.contains(&address) {
                continue;
            }
            if self.creates && !seen.has_code() {
                continue;
            }
            let Some(account) = state.get_mut(&address) else { continue };
            let info = &account.info;
            if info.nonce != seen.nonce || info.code_hash != seen.code_hash || is_replaced(account)
            {
                continue;
            }
            let wei = account.info.balance.wrapping_sub(seen.balance);
            if !wei.is_zero() {
                account.info.balance = seen.balance;
                deltas.push(BalanceDelta { address, wei });
            }
            *read =
                Read::Shape(address, seen.code_hash, self.balance_needed(address, seen.balance));
        }
    }

    /// Returns the minimum starting balance with which every recorded payment from `address`
    /// succeeds.
    fn balance_needed(&self, address: Address, seen: U256) -> U256 {
        let payments = self.payments.iter().filter(|payments| payments.from == address);
        // Ether received before the call reduces the required starting balance. On a stale state a
        // balance may have wrapped below zero to nearly 2^256, so the sum must saturate.
        let needed = payments.map(|Payment { wei, balance, .. }| match balance.checked_sub(seen) {
            Some(received) => wei.saturating_sub(received),
            None => wei.saturating_add(seen - balance),
        });
        needed.max().unwrap_or_default()
    }
}

/// Returns whether the account was created or destroyed since it was loaded.
fn is_replaced(account: &EvmAccount) -> bool {
    account.is_created() || account.is_selfdestructed()
}

#[cfg(test)]
mod tests;
