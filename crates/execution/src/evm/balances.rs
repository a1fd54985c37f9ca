//! Finds out which balances a transaction read.
//!
//! revm loads whole accounts, but most transactions do not depend on the balance: they run the code, or add ether. Such a
//! balance is no read, and its change is a delta, so that transactions do not conflict over it. A balance is read by BALANCE,
//! SELFBALANCE and SELFDESTRUCT, by the sender's payment and by creations. A call that sends ether only needs a balance that
//! is large enough.

use crate::rwset::{BalanceDelta, Read};
use alloy_primitives::{Address, U256};
use revm::state::{Account as EvmAccount, EvmState};

/// Balances that the present transaction read.
#[derive(Debug, Default)]
pub(crate) struct BalanceReads {
    /// Whether the transaction tried to create a contract, which depends on the nonce at its address.
    creates: bool,
    read: Vec<Address>,
    payments: Vec<Payment>,
}

/// A call that sends ether.
#[derive(Debug)]
struct Payment {
    from: Address,
    wei: U256,
    /// The balance before the call.
    balance: U256,
}

impl BalanceReads {
    /// Starts a transaction.
    pub(crate) fn clear(&mut self) {
        self.creates = false;
        self.read.clear();
        self.payments.clear();
    }

    /// The transaction depends on the balance itself.
    pub(crate) fn read(&mut self, address: Address) {
        if !self.read.contains(&address) {
            self.read.push(address);
        }
    }

    /// A contract creates another one, which depends on its balance and nonce.
    pub(crate) fn create(&mut self, creator: Address) {
        self.read(creator);
        self.creates = true;
    }

    /// A call sends ether, if the balance suffices.
    pub(crate) fn spend(&mut self, from: Address, wei: U256, balance: U256) {
        if balance < wei {
            self.read(from);
        } else {
            self.payments.push(Payment { from, wei, balance });
        }
    }

    /// Weakens the reads of accounts whose balance was not read to [`Read::Shape`], and moves their balance changes from
    /// `state` to `deltas`.
    pub(crate) fn release(
        &self,
        sender: Address,
        reads: &mut [Read],
        state: &mut EvmState,
        deltas: &mut Vec<BalanceDelta>,
    ) {
        for read in reads {
            let Read::Account(address, Some(seen)) = read else { continue };
            let (address, seen) = (*address, *seen);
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

    /// The least balance before the transaction with which every call can send its ether.
    fn balance_needed(&self, address: Address, seen: U256) -> U256 {
        let payments = self.payments.iter().filter(|payments| payments.from == address);
        // Ether that came in before the call need not have been there. A balance on a stale state may be below zero, which is
        // nearly 2^256: the sum must not wrap.
        let needed = payments.map(|Payment { wei, balance, .. }| match balance.checked_sub(seen) {
            Some(received) => wei.saturating_sub(received),
            None => wei.saturating_add(seen - balance),
        });
        needed.max().unwrap_or_default()
    }
}

/// Whether the account was created or destroyed since it was loaded.
fn is_replaced(account: &EvmAccount) -> bool {
    account.is_created() || account.is_selfdestructed()
}

#[cfg(test)]
mod tests;
