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
mod tests {
    use super::*;
    use alloy_primitives::B256;
    use blockraft_primitives::Account;
    use revm::state::AccountInfo;

    const POOL: Address = Address::repeat_byte(1);
    const CODE: B256 = B256::repeat_byte(2);

    /// The pool had 100 wei and has `now`.
    fn release(balances: &BalanceReads, now: u64) -> (Vec<Read>, Vec<BalanceDelta>) {
        let seen = Account { nonce: 1, balance: U256::from(100), code_hash: CODE };
        let mut reads = vec![Read::Account(POOL, Some(seen))];
        let mut info = AccountInfo { nonce: 1, balance: seen.balance, ..Default::default() };
        info.code_hash = CODE;
        let mut account = EvmAccount::from(info);
        account.info.balance = U256::from(now);
        account.mark_touch();
        let mut state = EvmState::from_iter([(POOL, account)]);
        let mut deltas = Vec::new();
        balances.release(Address::ZERO, &mut reads, &mut state, &mut deltas);
        assert!(deltas.is_empty() || !state[&POOL].is_changed());
        (reads, deltas)
    }

    fn cleared() -> BalanceReads {
        let mut balances = BalanceReads::default();
        balances.clear();
        balances
    }

    #[test]
    fn received_ether_is_a_delta() {
        let (reads, deltas) = release(&cleared(), 130);
        assert_eq!(reads, [Read::Shape(POOL, CODE, U256::ZERO)]);
        assert_eq!(deltas, [BalanceDelta { address: POOL, wei: U256::from(30) }]);
    }

    #[test]
    fn sent_ether_needs_a_balance() {
        let mut balances = cleared();
        // 20 came in before 50 went out, then 80 could be sent of what was left.
        balances.spend(POOL, U256::from(50), U256::from(120));
        balances.spend(POOL, U256::from(60), U256::from(70));
        let (reads, deltas) = release(&balances, 10);
        assert_eq!(reads, [Read::Shape(POOL, CODE, U256::from(90))]);
        assert_eq!(deltas[0].wei, U256::from(90).wrapping_neg());
    }

    #[test]
    fn an_account_that_may_prevent_a_creation_stays_a_read() {
        let mut balances = cleared();
        balances.create(Address::ZERO);
        let (reads, deltas) = release(&balances, 130);
        assert_eq!((reads.len(), deltas.len()), (1, 1), "a contract prevents it by its code");
        let seen = Account { nonce: 1, balance: U256::from(100), ..Account::default() };
        let mut reads = vec![Read::Account(POOL, Some(seen))];
        let info = AccountInfo { nonce: 1, balance: seen.balance, ..Default::default() };
        let mut state = EvmState::from_iter([(POOL, EvmAccount::from(info))]);
        balances.release(Address::ZERO, &mut reads, &mut state, &mut Vec::new());
        assert_eq!(reads, [Read::Account(POOL, Some(seen))]);
    }

    #[test]
    fn a_balance_below_zero_does_not_wrap() {
        let below = U256::from(100).wrapping_neg();
        let mut balances = cleared();
        balances.spend(POOL, U256::from(400), below + U256::from(3));
        assert_eq!(balances.balance_needed(POOL, below), U256::from(397));
        balances.spend(POOL, U256::from(150), U256::from(200));
        assert!(balances.balance_needed(POOL, below) > U256::from(1_000));
    }

    #[test]
    fn a_balance_that_is_read_stays_a_read() {
        let mut read = cleared();
        read.read(POOL);
        let mut short = cleared();
        short.spend(POOL, U256::from(101), U256::from(100));
        for balances in [read, short] {
            let (reads, deltas) = release(&balances, 130);
            assert!(matches!(reads[..], [Read::Account(_, Some(_))]));
            assert!(deltas.is_empty());
        }
    }
}
