//! Checks for the system contracts that process execution requests (EIP-7002, EIP-7251, EIP-8282)
//! when a hardfork that needs them is scheduled.

use crate::error::ChainError;
use alloy_hardforks::{EthereumHardfork, EthereumHardforks, ForkCondition};
use alloy_primitives::Address;
use blockraft_execution::execution_request_contracts;
use blockraft_primitives::StateReader;
use blockraft_storage::Store;

/// Logs a warning for each missing system contract, because other clients reject every block
/// without it. There is none if the next block installs them.
pub(crate) fn warn_of_missing_system_contracts(store: &Store) -> Result<(), ChainError> {
    if store.settings().spec().installs_system_contracts_at(store.head().number + 1) {
        return Ok(());
    }
    for address in missing_system_contracts(store)? {
        tracing::warn!(
            %address,
            "a system contract that the Amsterdam fork requires is missing, so other clients will reject this chain's \
             Amsterdam blocks; install it with `blockraft settings set --install-contracts`"
        );
    }
    Ok(())
}

/// Returns the system contracts that Amsterdam requires and the head's state lacks. The result is
/// empty if Amsterdam is not scheduled.
pub fn missing_system_contracts(store: &Store) -> Result<Vec<Address>, ChainError> {
    let settings = store.settings();
    let spec = settings.spec();
    let ForkCondition::Timestamp(activation_time) =
        spec.ethereum_fork_activation(EthereumHardfork::Amsterdam)
    else {
        return Ok(Vec::new());
    };
    let view = store.state_view(store.head().number)?;
    let mut missing = Vec::new();
    for &address in execution_request_contracts(spec, activation_time) {
        if !view.account(address)?.is_some_and(|account| account.has_code()) {
            missing.push(address);
        }
    }
    Ok(missing)
}
