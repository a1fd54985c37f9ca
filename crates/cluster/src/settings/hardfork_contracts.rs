//! Makes sure that a chain has the system contracts of a hardfork that an operator schedules.
//! Without them, every block of that hardfork is invalid.

use super::unsupported_settings::BlockProducerKind;
use alloy_primitives::Address;
use blockraft_execution::execution_request_contracts;
use blockraft_pipeline::ChainError;
use blockraft_primitives::{SettingsChange, SettingsEntryContent, SettingsLogEntry, StateReader};
use blockraft_storage::Store;

/// The reason why a hardfork cannot be scheduled together with its contracts.
#[derive(Debug, thiserror::Error)]
pub(super) enum HardforkContractsError {
    #[error(
        "the hard fork needs system contracts, which must be installed before it begins: schedule \
         it without `--from-block`"
    )]
    InstalledTooLate,
    #[error(
        "the hard fork's blocks would be invalid without a system contract at {0}, and a consensus \
         client's blocks cannot install one: first send the deployment transaction of its EIP"
    )]
    NotDeployed(Address),
    #[error("cannot check the hard fork's system contracts: {0}")]
    Unreadable(#[from] ChainError),
}

/// Adds the installation of the missing system contracts to a validated change.
pub(super) fn with_required_contracts(
    store: &Store,
    producer: BlockProducerKind,
    change: SettingsChange,
) -> Result<SettingsChange, HardforkContractsError> {
    let missing = missing_contracts_after_change(store, &change);
    match producer {
        // The state of a fork may be unknown, and an installation keeps existing code.
        BlockProducerKind::LocalCluster if !missing.as_ref().is_ok_and(Vec::is_empty) => {
            // A hardfork's activation does not wait for `from_block`.
            if change.from_block > Some(store.head().number + 1) {
                return Err(HardforkContractsError::InstalledTooLate);
            }
            Ok(SettingsChange { install_contracts: true, ..change })
        }
        BlockProducerKind::ConsensusClient => match missing?.first() {
            Some(address) => Err(HardforkContractsError::NotDeployed(*address)),
            None => Ok(change),
        },
        // The state of a followed chain is its producer's.
        _ => Ok(change),
    }
}

/// Returns the system contracts that the head's state lacks, if a change schedules a hardfork that
/// needs more of them than the head does.
fn missing_contracts_after_change(
    store: &Store,
    change: &SettingsChange,
) -> Result<Vec<Address>, ChainError> {
    let Some(last_activation) = change.forks.values().flatten().max() else {
        return Ok(Vec::new());
    };

    let settings = store.settings();
    let head = store.head();
    let content = SettingsEntryContent::Change(change.clone());
    let entry = SettingsLogEntry { after: settings.stored_form().index, content };
    // A change that cannot be applied schedules nothing.
    let Ok(changed) = settings.apply_entry(&entry, entry.after + 1, &head) else {
        return Ok(Vec::new());
    };
    let required = execution_request_contracts(changed.spec(), *last_activation);
    if required.len() <= execution_request_contracts(settings.spec(), head.timestamp).len() {
        return Ok(Vec::new());
    }

    let state = store.state_view(head.number)?;
    let mut missing = Vec::new();
    for &address in required {
        if !state.account(address)?.is_some_and(|account| account.has_code()) {
            missing.push(address);
        }
    }
    Ok(missing)
}
