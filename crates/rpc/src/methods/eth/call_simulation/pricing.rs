//! The price that a call's sender must be able to pay, and the gas that this leaves a call.

use super::CallSimulation;
use crate::error::RpcResult;
use alloy_primitives::U256;
use alloy_rpc_types_eth::TransactionRequest;
use blockraft_primitives::VALUE_TRANSFER_GAS;

impl CallSimulation<'_> {
    /// Returns the price per gas that a request's sender must be able to pay, or zero if it names
    /// none. A tip without a fee cap is paid on top of the base fee.
    pub(crate) fn required_fee_cap(&self, request: &TransactionRequest) -> U256 {
        match lone_tip(request) {
            Some(tip @ 1..) => U256::from(tip) + U256::from(self.env.block_env.basefee),
            Some(0) | None => request_fee_cap(request),
        }
    }

    /// Returns the gas limit of a request that names none.
    pub(super) fn default_gas(&mut self, request: &TransactionRequest) -> RpcResult<u64> {
        let default = if self.call_rules.defaults_to_block_gas {
            self.env.block_env.gas_limit
        } else {
            self.default_gas_max()
        };
        if lone_tip(request).is_none_or(|tip| tip == 0) {
            return Ok(default);
        }

        // The node chooses both price and gas here, so the sender must be able to afford them.
        let balance = self.account(request.from.unwrap_or_default())?.balance;
        let available = balance.saturating_sub(request.value.unwrap_or_default());
        let affordable: u64 = (available / self.required_fee_cap(request)).saturating_to();
        Ok(default.min(affordable.max(VALUE_TRANSFER_GAS)))
    }
}

/// Returns the tip of a request that names neither a fee cap nor a gas price.
pub(super) fn lone_tip(request: &TransactionRequest) -> Option<u128> {
    let names_price = request.max_fee_per_gas.or(request.gas_price).is_some();
    request.max_priority_fee_per_gas.filter(|_| !names_price)
}

/// Returns a request's fee cap or gas price, or zero if it names neither.
pub(super) fn request_fee_cap(request: &TransactionRequest) -> U256 {
    U256::from(request.max_fee_per_gas.or(request.gas_price).unwrap_or(0))
}
