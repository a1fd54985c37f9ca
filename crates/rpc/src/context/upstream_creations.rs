//! Asks the upstream of a fork whether the transaction of a record has created its contract.

use alloy_primitives::{Address, B256, Bytes, U64};
use blockraft_contract_abi::ContractCatalog;
use blockraft_upstream::{ForkBackend, UpstreamCall, UpstreamError};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use std::{
    cell::Cell,
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::Instant;

/// How long a record stays unconfirmed after the upstream has failed to respond.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The result of the last check of each record, by its transaction and address.
#[derive(Debug, Default)]
pub(super) struct UpstreamCreationCache {
    /// The catalog that has the records.
    catalog: Weak<ContractCatalog>,
    checks: Mutex<BTreeMap<(B256, Address), CreationCheck>>,
}

#[derive(Clone, Copy, Debug)]
enum CreationCheck {
    Done { forked_block: B256, has_created: bool },
    Failed { at: Instant },
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct UpstreamReceipt {
    block_number: U64,
    /// `None` before Byzantium.
    status: Option<U64>,
    to: Option<Address>,
    contract_address: Option<Address>,
}

impl UpstreamCreationCache {
    /// Returns the `current` cache, after replacing it if it belongs to another catalog.
    pub(super) fn for_catalog(
        current: &Mutex<Arc<Self>>,
        catalog: &Arc<ContractCatalog>,
    ) -> Arc<Self> {
        let catalog = Arc::downgrade(catalog);
        let mut current = current.lock();
        if !current.catalog.ptr_eq(&catalog) {
            *current = Arc::new(Self { catalog, checks: Mutex::default() });
        }
        Arc::clone(&current)
    }

    /// Returns whether a transaction up to the forked block has created a contract. A failed call
    /// sets `has_failed`, which prevents further calls. Blocking.
    pub(super) fn has_created(
        &self,
        fork: &ForkBackend,
        hash: B256,
        address: Address,
        has_failed: &Cell<bool>,
    ) -> bool {
        let origin = fork.origin().hash;
        match self.checks.lock().get(&(hash, address)).copied() {
            Some(CreationCheck::Done { forked_block, has_created }) if forked_block == origin => {
                return has_created;
            }
            Some(CreationCheck::Failed { at }) if at.elapsed() < RETRY_DELAY => return false,
            _ if has_failed.get() => return false,
            _ => {}
        }

        let check = match check_creation(fork, hash, address) {
            Ok(has_created) => CreationCheck::Done { forked_block: origin, has_created },
            Err(error) => {
                tracing::debug!(%error, %address, "cannot check a deployment on the forked chain");
                has_failed.set(true);
                CreationCheck::Failed { at: Instant::now() }
            }
        };
        self.checks.lock().insert((hash, address), check);
        matches!(check, CreationCheck::Done { has_created: true, .. })
    }
}

fn check_creation(fork: &ForkBackend, hash: B256, address: Address) -> Result<bool, UpstreamError> {
    let parse_before_fork = |json: &str| {
        let receipt: UpstreamReceipt = serde_json::from_str(json).ok()?;
        (receipt.block_number.to::<u64>() <= fork.origin().number).then_some(receipt)
    };
    let call = UpstreamCall::new("eth_getTransactionReceipt", json!([hash]));
    let response = fork.call_cached_blocking(call, |json| parse_before_fork(json).is_some())?;
    let Some(receipt) = parse_before_fork(response.get()) else { return Ok(false) };
    if receipt.status == Some(U64::ZERO) {
        return Ok(false);
    }
    if receipt.contract_address == Some(address) {
        return Ok(true);
    }

    // A factory's contract must have appeared in that block, as far as its state is retained.
    let block = receipt.block_number;
    // Without the earlier state, a call to the contract suggests that it already existed.
    let existed = has_code_at(fork, address, block.saturating_sub(U64::ONE))?
        .unwrap_or_else(|| receipt.to == Some(address));
    Ok(!existed && has_code_at(fork, address, block)? != Some(false))
}

/// Returns whether an account had code after a block; `None` if the upstream lacks that state.
fn has_code_at(
    fork: &ForkBackend,
    address: Address,
    block: U64,
) -> Result<Option<bool>, UpstreamError> {
    let call = UpstreamCall::new("eth_getCode", json!([address, block]));
    match fork.upstream().decode_result::<Bytes>(fork.call_cached_blocking(call, |_| true)) {
        Ok(code) => Ok(Some(!code.is_empty())),
        Err(UpstreamError::Remote { .. } | UpstreamError::StateGone { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}
