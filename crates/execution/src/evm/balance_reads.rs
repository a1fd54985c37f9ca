//! Tracks which balances a transaction depends on.
//!
//! revm loads whole accounts, but most transactions do not depend on the balance: they run the
//! code, or add ether. Such a balance is not recorded as a read, and its change is recorded as a
//! delta, so that transactions do not conflict over it. A balance is read by BALANCE, SELFBALANCE
//! and SELFDESTRUCT, and by creations. A call that sends ether only needs a balance that is large
//! enough. The sender has [rules of its own](super::sender_state_precondition).

use crate::rwset::{BalanceDelta, StateRead, requires_serial_execution};
use alloy_primitives::{Address, U256};
use revm::state::{Account as EvmAccount, EvmState};

/// Tracks which account balances the current transaction depends on.
#[derive(Debug, Default)]
pub(crate) struct BalanceReadTracker {
    /// Whether the transaction tried to create a contract, which depends on the nonce at its
    /// address.
    attempted_creation: bool,
    exact_reads: Vec<Address>,
    payments: Vec<CallValueTransfer>,
}

/// A call that sends ether.
#[derive(Debug)]
struct CallValueTransfer {
    from: Address,
    wei: U256,
    /// The paying account's balance before the call.
    balance_before: U256,
}

impl BalanceReadTracker {
    /// Resets the tracker for the next transaction.
    pub(crate) fn clear(&mut self) {
        self.attempted_creation = false;
        self.exact_reads.clear();
        self.payments.clear();
    }

    /// Records that the transaction depends on the exact balance of `address`.
    pub(crate) fn record_read(&mut self, address: Address) {
        if !self.exact_reads.contains(&address) {
            self.exact_reads.push(address);
        }
    }

    /// Records a contract creation by an instruction or by the transaction itself. It depends on
    /// the creator's balance and nonce.
    pub(crate) fn record_creation(&mut self, creator: Address) {
        self.record_read(creator);
        self.attempted_creation = true;
    }

    /// Records a call that sends ether. If the balance is insufficient, it counts as read.
    pub(crate) fn record_payment(&mut self, from: Address, wei: U256, balance_before: U256) {
        if balance_before < wei {
            self.record_read(from);
        } else {
            self.payments.push(CallValueTransfer { from, wei, balance_before });
        }
    }

    /// Returns whether the transaction's code read the account's balance, or spent from it.
    pub(crate) fn is_observed(&self, address: Address) -> bool {
        self.exact_reads.contains(&address)
            || self.payments.iter().any(|payment| payment.from == address)
    }

    /// Avoids false conflicts on accounts whose balance the transaction did not observe: relaxes
    /// their exact reads to [`StateRead::CodeAndMinBalance`], and moves their balance changes from
    /// `state` to `deltas`.
    pub(crate) fn relax_unread_balances(
        &self,
        sender: Address,
        reads: &mut [StateRead],
        state: &mut EvmState,
        deltas: &mut Vec<BalanceDelta>,
    ) {
        for read in reads {
            let StateRead::Account(address, Some(seen)) = read else { continue };
            let address = *address;
            let seen = *seen;
            // A payment to a very large balance may overflow, and then depends on that balance.
            if address == sender
                || requires_serial_execution(seen)
                || self.exact_reads.contains(&address)
            {
                continue;
            }
            if self.attempted_creation && !seen.has_code() {
                continue;
            }
            let Some(account) = state.get_mut(&address) else { continue };
            let info = &account.info;
            if info.nonce != seen.nonce
                || info.code_hash != seen.code_hash
                || is_created_or_destroyed(account)
            {
                continue;
            }
            let wei = account.info.balance.wrapping_sub(seen.balance);
            if !wei.is_zero() {
                account.info.balance = seen.balance;
                deltas.push(BalanceDelta { address, wei });
            }
            *read = StateRead::CodeAndMinBalance(
                address,
                seen.code_hash,
                self.required_starting_balance(address, seen.balance),
            );
        }
    }

    /// Returns the minimum starting balance with which every recorded payment from `address`
    /// succeeds.
    fn required_starting_balance(&self, address: Address, seen: U256) -> U256 {
        let payments = self.payments.iter().filter(|payments| payments.from == address);
        // Ether received before the call reduces the required starting balance. On a stale state a
        // balance may have wrapped below zero to nearly 2^256, so the sum must saturate.
        let needed = payments.map(|CallValueTransfer { wei, balance_before, .. }| {
            match balance_before.checked_sub(seen) {
                Some(received) => wei.saturating_sub(received),
                None => wei.saturating_add(seen - balance_before),
            }
        });
        needed.max().unwrap_or_default()
    }
}

/// Returns whether the account was created or destroyed since it was loaded.
fn is_created_or_destroyed(account: &EvmAccount) -> bool {
    account.is_created() || account.is_selfdestructed()
}

#[cfg(test)]
mod tests;
