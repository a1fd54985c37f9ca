//! Enforces the allowlists of senders and deployers.

use super::{PoolRemovalReason, TransactionPool};
use crate::stateless_validation::check_allowlists;
use blockraft_primitives::{Allowlists, PoolAdmissionId, StoredPoolChange};

impl TransactionPool {
    /// Removes the pooled transactions that the allowlists of senders and deployers forbid. No
    /// block can include them afterwards, because a block that was built before a change of
    /// settings is rejected.
    pub fn remove_unauthorized(&mut self, lists: &Allowlists) -> Vec<StoredPoolChange> {
        let denied =
            self.live_transactions().filter(|(_, tx)| check_allowlists(tx, lists).is_err());
        let denied: Vec<PoolAdmissionId> = denied.map(|(id, _)| id).collect();
        let mut changes = Vec::with_capacity(denied.len());
        for id in denied {
            self.drop_transaction(id, PoolRemovalReason::NotAuthorized, &mut changes);
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        PoolError, TxAdmissionRules,
        stateless_validation::CREATE2_DEPLOYER,
        testing::{account, rules},
    };
    use PoolError::{DeploymentNotAllowed, SenderNotAuthorized};
    use alloy_consensus::TxEip1559;
    use alloy_primitives::{Address, TxKind};
    use blockraft_primitives::{Allowlist, Transaction, TxAdmissionBatch};
    use blockraft_test_support::{
        TEST_CHAIN_ID, test_sender_address, unsigned_transaction, unsigned_value_transfer,
    };

    const LARGE_BALANCE: u64 = 1_000_000_000_000;

    fn list(senders: &[u64]) -> Option<Allowlist> {
        Some(Allowlist::new(senders.iter().copied().map(test_sender_address)).unwrap())
    }

    fn rules_with(senders: Option<Allowlist>, deployers: Option<Allowlist>) -> TxAdmissionRules {
        let mut rules = rules();
        rules.allowlists = Allowlists { senders, deployers };
        rules
    }

    fn send_to(from: u64, nonce: u64, to: TxKind) -> Transaction {
        let tx = TxEip1559 {
            chain_id: TEST_CHAIN_ID,
            nonce,
            gas_limit: 100_000,
            max_fee_per_gas: 1_000,
            to,
            ..TxEip1559::default()
        };
        unsigned_transaction(from, tx)
    }

    #[test]
    fn allowlists_are_enforced_in_both_pool_prevalidation_and_pool_insertion() {
        let call = TxKind::Call(Address::ZERO);
        let create2 = TxKind::Call(CREATE2_DEPLOYER);
        for (senders, deployers, to, expected) in [
            (None, None, TxKind::Create, Ok(())),
            (list(&[1]), None, TxKind::Create, Ok(())),
            (list(&[2]), None, call, Err(SenderNotAuthorized)),
            (list(&[]), None, call, Err(SenderNotAuthorized)),
            (list(&[2]), list(&[1]), TxKind::Create, Err(SenderNotAuthorized)),
            (None, list(&[1]), create2, Ok(())),
            (None, list(&[]), call, Ok(())),
            (None, list(&[2]), TxKind::Create, Err(DeploymentNotAllowed)),
            (list(&[1]), list(&[2]), create2, Err(DeploymentNotAllowed)),
        ] {
            let rules = rules_with(senders, deployers);
            let tx = send_to(1, 0, to);
            let mut pool = TransactionPool::new();
            assert_eq!(pool.precheck_transaction(&tx, account(0, LARGE_BALANCE), &rules), expected);
            let batch = TxAdmissionBatch { transactions: vec![tx] };
            let admitted = pool.admit(1, &batch, |_| account(0, LARGE_BALANCE), &rules);
            assert_eq!(admitted.tx_results[0].clone().map(drop), expected, "{to:?}");
        }
    }

    #[test]
    fn denied_transactions_leave_the_pool_and_do_not_return() {
        let transactions = vec![
            unsigned_value_transfer(1, 0, 1_000),
            unsigned_value_transfer(1, 5, 1_000),
            send_to(2, 0, TxKind::Create),
            unsigned_value_transfer(2, 1, 1_000),
        ];
        let mut pool = TransactionPool::new();
        let batch = TxAdmissionBatch { transactions: transactions.clone() };
        pool.admit(1, &batch, |_| account(0, LARGE_BALANCE), &rules());

        let rules = rules_with(list(&[2]), list(&[]));
        assert_eq!(pool.remove_unauthorized(&rules.allowlists).len(), 3);
        for tx in &transactions[..3] {
            assert_eq!(pool.removal_reason(tx.tx_hash()), Some(PoolRemovalReason::NotAuthorized));
        }
        assert_eq!(pool.content_from(test_sender_address(2)).queued, transactions[3..]);

        pool.unwind(2, transactions[..3].to_vec(), |_| account(0, LARGE_BALANCE), &rules);
        assert_eq!(pool.transactions().cloned().collect::<Vec<_>>(), transactions[3..]);
        pool.replace_content(3, transactions.clone(), |_| account(0, LARGE_BALANCE), &rules);
        assert_eq!(pool.transactions().cloned().collect::<Vec<_>>(), transactions[3..]);
    }
}
