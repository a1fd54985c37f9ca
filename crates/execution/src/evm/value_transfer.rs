//! The fast path that executes value transfers without the EVM.
//!
//! A transaction that only moves ether to an account without code amounts to a few additions.
//! [`ValueTransferRules`] recognises such transactions and computes the amounts. All others,
//! rejected ones included, run in the EVM, so that no rule and no error is stated twice.

use super::block_inputs::PARALLEL_EXECUTION_HARDFORKS;
use alloy_consensus::{Transaction as _, TxEnvelope, transaction::Recovered};
use alloy_primitives::{Address, Log, U256};
use blockraft_primitives::Account;
use revm::{
    context::{BlockEnv, Cfg, CfgEnv},
    primitives::{
        eip7708::{ETH_TRANSFER_LOG_ADDRESS, ETH_TRANSFER_LOG_TOPIC},
        hardfork::SpecId,
    },
};

/// Gas used by every value transfer on the fast path: the intrinsic 21,000, which is also the
/// EIP-7623 floor. From Amsterdam on it is the gas of a transfer of ether to another account that
/// exists.
pub(crate) const VALUE_TRANSFER_GAS: u64 = 21_000;

/// The parameters of one block that decide whether a value transfer can bypass the EVM, and what it
/// costs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ValueTransferRules {
    /// Whether value transfers may bypass the EVM, which is the case only in
    /// [`PARALLEL_EXECUTION_HARDFORKS`].
    enabled: bool,
    /// Whether Amsterdam is active: ether transfers emit a log (EIP-7708), and one that creates its
    /// receiver costs more (EIP-2780).
    is_amsterdam: bool,
    /// Whether EIP-2930 is active.
    has_access_lists: bool,
    /// Whether EIP-1559 is active. Before it, the fee recipient gets the whole fee, as with a base
    /// fee of zero.
    has_base_fee: bool,
    chain_id: u64,
    base_fee: u128,
    tx_gas_limit_max: u64,
    fee_recipient: Address,
}

/// The value, fee and tip of a value transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ValueTransferAmounts {
    /// Wei that the receiver gets.
    pub(crate) value: U256,
    /// Wei that the sender pays for gas.
    pub(crate) fee: U256,
    /// The part of the fee that the fee recipient gets; the rest is burnt.
    pub(crate) tip: U256,
}

/// The result of a value transfer: the new accounts of the sender, the receiver and the fee
/// recipient, and the logs.
pub(crate) struct ValueTransferResult {
    pub(crate) accounts: [(Address, Option<Account>); 3],
    pub(crate) logs: Vec<Log>,
}

impl ValueTransferRules {
    /// Derives the value transfer rules from a block's EVM environment.
    pub(crate) fn new(cfg: &CfgEnv, block: &BlockEnv) -> Self {
        Self {
            enabled: PARALLEL_EXECUTION_HARDFORKS.contains(&cfg.spec),
            is_amsterdam: cfg.spec >= SpecId::AMSTERDAM,
            has_access_lists: cfg.spec >= SpecId::BERLIN,
            has_base_fee: cfg.spec >= SpecId::LONDON,
            chain_id: cfg.chain_id,
            base_fee: u128::from(block.basefee),
            tx_gas_limit_max: cfg.tx_gas_limit_cap().min(block.gas_limit),
            fee_recipient: block.beneficiary,
        }
    }

    /// Returns the account that receives the block's tips.
    pub(crate) fn fee_recipient(&self) -> Address {
        self.fee_recipient
    }

    /// Returns whether a value transfer can bypass the EVM only if its receiver exists.
    pub(crate) fn requires_existing_receiver(&self) -> bool {
        self.is_amsterdam
    }

    /// Returns the logs of a value transfer: one from Amsterdam on (EIP-7708), and none before.
    pub(crate) fn logs(&self, from: Address, to: Address, wei: U256) -> Vec<Log> {
        if !self.is_amsterdam {
            return Vec::new();
        }
        let topics = vec![ETH_TRANSFER_LOG_TOPIC, from.into_word(), to.into_word()];
        let data = wei.to_be_bytes::<32>().into();
        vec![Log::new_unchecked(ETH_TRANSFER_LOG_ADDRESS, topics, data)]
    }

    /// Runs a value transfer on the accounts that `read_account` returns. Returns `None` if the
    /// fast path does not apply.
    pub(crate) fn try_execute<E>(
        &self,
        tx: &Recovered<TxEnvelope>,
        mut read_account: impl FnMut(Address) -> Result<Option<Account>, E>,
    ) -> Result<Option<ValueTransferResult>, E> {
        let sender = tx.signer();
        let fee_recipient = self.fee_recipient;
        let is_distinct = |receiver: &Address| *receiver != sender && *receiver != fee_recipient;
        let receiver = self.eligible_receiver(tx).filter(is_distinct);
        let Some(receiver) = receiver.filter(|_| sender != fee_recipient) else { return Ok(None) };
        let Some(mut payer) = read_account(sender)? else { return Ok(None) };
        let payee = read_account(receiver)?;
        let fee_recipient_account = read_account(fee_recipient)?;
        let Some(ValueTransferAmounts { value, fee, tip }) = self.compute_amounts(tx, &payer)
        else {
            return Ok(None);
        };
        let has_code = payee.is_some_and(|account| account.has_code());
        let is_missing = payee.is_none_or(|account| account.is_empty());
        if has_code || self.is_amsterdam && is_missing {
            return Ok(None);
        }
        let Some(payee) = add_balance(payee, value) else { return Ok(None) };
        let Some(fee_recipient_account) = add_balance(fee_recipient_account, tip) else {
            return Ok(None);
        };
        payer.nonce += 1;
        payer.balance -= value + fee;
        let accounts =
            [(sender, Some(payer)), (receiver, payee), (fee_recipient, fee_recipient_account)];
        Ok(Some(ValueTransferResult { accounts, logs: self.logs(sender, receiver, value) }))
    }

    /// Returns the receiver if the transaction's own fields qualify it for the value transfer fast
    /// path.
    pub(crate) fn eligible_receiver(&self, tx: &Recovered<TxEnvelope>) -> Option<Address> {
        if !tx.input().is_empty() {
            return None;
        }
        let has_eligible_type = match &**tx {
            TxEnvelope::Legacy(_) => true,
            TxEnvelope::Eip2930(tx) => self.has_access_lists && tx.tx().access_list.is_empty(),
            TxEnvelope::Eip1559(tx) => self.has_base_fee && tx.tx().access_list.is_empty(),
            TxEnvelope::Eip4844(_) | TxEnvelope::Eip7702(_) => false,
        };
        let has_valid_chain_id = match tx.chain_id() {
            Some(chain_id) => chain_id == self.chain_id,
            None => tx.is_legacy(),
        };
        let has_valid_gas_limit =
            (VALUE_TRANSFER_GAS..=self.tx_gas_limit_max).contains(&tx.gas_limit());
        let max_fee = tx.max_fee_per_gas();
        let has_valid_fees = max_fee >= self.base_fee
            && tx.max_priority_fee_per_gas().is_none_or(|priority| priority <= max_fee);
        let is_eligible = self.enabled
            && has_eligible_type
            && has_valid_chain_id
            && has_valid_gas_limit
            && has_valid_fees;
        let moves_ether = |to: &Address| !tx.value().is_zero() && *to != tx.signer();
        let has_fixed_gas = |to: &Address| !self.is_amsterdam || moves_ether(to);
        tx.to().filter(|to| is_eligible && !is_in_precompile_range(to) && has_fixed_gas(to))
    }

    /// Computes the value, fee and tip if the sender has no code, the right nonce and enough funds.
    /// The caller checks that the receiver has no code and that no empty account is touched
    /// (EIP-161).
    pub(crate) fn compute_amounts(
        &self,
        tx: &TxEnvelope,
        sender: &Account,
    ) -> Option<ValueTransferAmounts> {
        let value = tx.value();
        // revm rejects a product of more than 128 bits.
        let fee_max = U256::from(tx.max_fee_per_gas().checked_mul(tx.gas_limit().into())?);
        let is_valid_sender = sender.nonce == tx.nonce()
            && sender.nonce < u64::MAX - 1
            && !sender.has_code()
            && value.checked_add(fee_max).is_some_and(|total| total <= sender.balance);
        if !is_valid_sender {
            return None;
        }
        let price = tx.effective_gas_price(Some(self.base_fee as u64));
        let gas = U256::from(VALUE_TRANSFER_GAS);
        Some(ValueTransferAmounts {
            value,
            fee: U256::from(price) * gas,
            tip: U256::from(price - self.base_fee) * gas,
        })
    }
}

/// Returns the account with `wei` added to its balance. Returns `None` in rare cases that are left
/// to the EVM: a touched empty account is deleted (EIP-161), and a balance may overflow.
fn add_balance(account: Option<Account>, wei: U256) -> Option<Option<Account>> {
    if wei.is_zero() {
        return (!account.is_some_and(|account| account.is_empty())).then_some(account);
    }
    let account = account.unwrap_or_default();
    let balance = account.balance.checked_add(wei)?;
    Some(Some(Account { balance, ..account }))
}

/// Returns whether the address is in the low range that current and future precompiles use.
pub(super) fn is_in_precompile_range(address: &Address) -> bool {
    address.0[..18].iter().all(|byte| *byte == 0)
}
