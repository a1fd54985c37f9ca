//! Value transfers whose gas limit times fee cap is 2^128 wei or more.
//!
//! revm computes fees in 128 bits and rejects such a transaction, and so does the pool. Releases up
//! to 0.4.0 included those that their fast paths executed, so stored chains may have them. Every
//! path therefore accepts these transfers, and no other transaction with such a fee.

use super::{
    block_inputs::PARALLEL_EXECUTION_HARDFORKS,
    database::from_account_info,
    value_transfer::{VALUE_TRANSFER_GAS, is_in_precompile_range},
};
use crate::rwset::requires_serial_execution;
use alloy_evm::{Database, EthEvm, Evm, eth::EthEvmContext, precompiles::PrecompilesMap};
use alloy_primitives::{Address, U256};
use blockraft_primitives::Account;
use revm::{
    Inspector,
    context::{Transaction as _, TransactionType, TxEnv},
    context_interface::result::{EVMError, InvalidTransaction, ResultAndState},
    primitives::hardfork::SpecId,
    state::EvmState,
};

/// Runs a transaction without committing it, and accepts a value transfer with an oversized fee as
/// block execution does. Tracers need this to execute stored blocks again.
pub fn transact_as_in_block<DB: Database, I: Inspector<EthEvmContext<DB>>>(
    evm: &mut EthEvm<DB, I, PrecompilesMap>,
    tx: TxEnv,
) -> Result<ResultAndState, EVMError<DB::Error>> {
    let result = evm.transact_raw(tx);
    if !result.as_ref().is_err_and(is_fee_overflow) {
        return result;
    }
    match OversizedFeeTransfer::from_rejected(evm.ctx_mut()).map_err(EVMError::Database)? {
        Some(transfer) => transfer.execute(|tx| evm.transact_raw(tx)),
        None => result,
    }
}

/// Returns whether revm has rejected a transaction because its cost overflows.
pub(crate) fn is_fee_overflow<E>(error: &EVMError<E>) -> bool {
    matches!(error, EVMError::Transaction(InvalidTransaction::OverflowPaymentInTransaction))
}

/// A valid value transfer whose fee revm cannot compute. It runs at the base fee, and its tip is
/// paid afterwards.
#[derive(Debug)]
pub(crate) struct OversizedFeeTransfer {
    at_base_fee: TxEnv,
    fee_recipient: Address,
    tip: U256,
}

impl OversizedFeeTransfer {
    /// Returns the transfer if blocks accept the transaction that revm has just rejected with a
    /// [fee overflow](is_fee_overflow). It has passed revm's other checks by then.
    pub(crate) fn from_rejected<DB: Database>(
        context: &mut EthEvmContext<DB>,
    ) -> Result<Option<Self>, DB::Error> {
        let tx = &context.tx;
        let hardfork = context.cfg.spec;
        let Some(&receiver) = tx.kind.to() else { return Ok(None) };
        let is_plain_transfer = tx.tx_type <= TransactionType::Eip1559 as u8
            && tx.data.is_empty()
            && tx.access_list.is_empty()
            && tx.gas_limit >= VALUE_TRANSFER_GAS
            && !is_in_precompile_range(&receiver);
        if !is_plain_transfer || !PARALLEL_EXECUTION_HARDFORKS.contains(&hardfork) {
            return Ok(None);
        }

        let base_fee = u128::from(context.block.basefee);
        let tip_per_gas = tx.effective_gas_price(base_fee).saturating_sub(base_fee);
        let transfer = Self {
            at_base_fee: TxEnv {
                gas_price: base_fee,
                gas_priority_fee: tx.gas_priority_fee.map(|_| 0),
                ..tx.clone()
            },
            fee_recipient: context.block.beneficiary,
            tip: U256::from(tip_per_gas) * U256::from(VALUE_TRANSFER_GAS),
        };

        let database = &mut context.journaled_state.database;
        let mut read = |address| Ok(database.basic(address)?.as_ref().map(from_account_info));
        let accounts = [read(tx.caller)?, read(receiver)?, read(transfer.fee_recipient)?];
        let is_accepted = transfer.was_accepted_by_a_fast_path(tx, receiver, accounts, hardfork);
        Ok(is_accepted.then_some(transfer))
    }

    /// Runs the transfer with `transact`, which must not commit it.
    pub(crate) fn execute<E>(
        self,
        transact: impl FnOnce(TxEnv) -> Result<ResultAndState, E>,
    ) -> Result<ResultAndState, E> {
        let sender = self.at_base_fee.caller;
        let mut executed = transact(self.at_base_fee)?;
        *balance_of(&mut executed.state, sender) -= self.tip;
        *balance_of(&mut executed.state, self.fee_recipient) += self.tip;
        Ok(executed)
    }

    /// Returns whether release 0.4.0 executed the transfer without the EVM. `accounts` are those of
    /// the sender, the receiver and the fee recipient.
    fn was_accepted_by_a_fast_path(
        &self,
        tx: &TxEnv,
        receiver: Address,
        accounts: [Option<Account>; 3],
        hardfork: SpecId,
    ) -> bool {
        let [Some(payer), payee, fee_recipient] = accounts else { return false };
        let fee_max = U256::from(tx.gas_price) * U256::from(tx.gas_limit);
        let can_pay = payer.nonce < u64::MAX - 1
            && !payer.has_code()
            && tx.value.checked_add(fee_max).is_some_and(|cost| cost <= payer.balance);

        let moves_ether = !tx.value.is_zero();
        let pays_existing_account =
            moves_ether && receiver != tx.caller && payee.is_some_and(|it| !it.is_empty());
        let has_fixed_gas = !payee.is_some_and(|it| it.has_code())
            && (hardfork < SpecId::AMSTERDAM || pays_existing_account);
        if !can_pay || !has_fixed_gas {
            return false;
        }

        // The serial path took transfers among three accounts, and the parallel engine the others.
        let [first, second, third] = [tx.caller, receiver, self.fee_recipient];
        if first != second && second != third && first != third {
            can_credit(payee, tx.value) && can_credit(fee_recipient, self.tip)
        } else {
            moves_ether && !accounts.into_iter().flatten().any(requires_serial_execution)
        }
    }
}

/// Returns whether a payment neither overflows the account's balance nor deletes it (EIP-161).
fn can_credit(account: Option<Account>, wei: U256) -> bool {
    account.is_none_or(|account| {
        account.balance.checked_add(wei).is_some() && !(wei.is_zero() && account.is_empty())
    })
}

fn balance_of(state: &mut EvmState, address: Address) -> &mut U256 {
    let account = state.get_mut(&address).expect("revm loads the sender and the fee recipient");
    account.mark_touch();
    &mut account.info.balance
}
