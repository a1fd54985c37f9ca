//! Checks for the system contracts that process execution requests (EIP-7002, EIP-7251, EIP-8282)
//! when a fork needing them is scheduled.

use crate::error::NodeError;
use alloy_hardforks::{EthereumHardfork, EthereumHardforks, ForkCondition};
use alloy_primitives::Address;
use blockraft_execution::request_contracts;
use blockraft_primitives::StateReader;
use blockraft_storage::Store;

/// Warns of [`missing_contracts`]: to other clients every block without them is invalid.
pub(super) fn warn_of_missing(store: &Store) -> Result<(), NodeError> {
    for address in missing_contracts(store)? {
        tracing::warn!(
            %address,
            "a system contract that the Amsterdam fork requires is missing, so other clients will reject this chain's \
             Amsterdam blocks; install it with `blockraft settings set --install-contracts`"
        );
    }
    Ok(())
}

/// The contracts that blocks call from Amsterdam on and that the head's state lacks; none if the
/// fork is not scheduled.
pub(crate) fn missing_contracts(store: &Store) -> Result<Vec<Address>, NodeError> {
    let settings = store.settings();
    let spec = settings.spec();
    let ForkCondition::Timestamp(begins) =
        spec.ethereum_fork_activation(EthereumHardfork::Amsterdam)
    else {
        return Ok(Vec::new());
    };
    let view = store.view(store.head().number)?;
    let mut missing = Vec::new();
    for &address in request_contracts(spec, begins) {
        if !view.account(address)?.is_some_and(|account| account.has_code()) {
            missing.push(address);
        }
    }
    Ok(missing)
}
