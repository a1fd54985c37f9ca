//! Decides whether a genesis may found a chain for production.

use crate::published_accounts::published_addresses;
use alloy_primitives::Address;
use anyhow::{bail, ensure};
use blockraft_genesis::{ClusterGenesis, GenesisEntry};
use blockraft_primitives::Allowlist;
use std::cell::LazyCell;

/// Fails if every client could change the chain's accounts, or use one that has ether or a
/// privilege. The genesis must have its accounts. `opt_out` is the option that the refusal names.
pub fn check(genesis: &ClusterGenesis, opt_out: &str) -> anyhow::Result<()> {
    ensure!(
        !genesis.options.development,
        "the genesis sets `config.blockraft.development`, so clients can change any account \
         without its key: remove that setting, or give {opt_out} for a chain without value"
    );

    if let Some((address, role)) = find_published_account(genesis)? {
        bail!(
            "the genesis {role} {address}, a development account whose private key is published: \
             use accounts of your own, or give {opt_out} for a chain without value"
        );
    }
    Ok(())
}

/// Returns a published account, and the words for its role in the genesis.
fn find_published_account(
    genesis: &ClusterGenesis,
) -> anyhow::Result<Option<(Address, &'static str)>> {
    // Deriving the addresses takes about a second.
    let published = LazyCell::new(|| published_addresses().expect("the published keys are valid"));
    for entry in genesis.accounts.entries("checked") {
        if let GenesisEntry::AccountStart { address, account, .. } = entry?
            && !account.balance.is_zero()
            && published.contains(&address)
        {
            return Ok(Some((address, "funds")));
        }
    }

    let options = &genesis.options;
    if !options.fee_recipient.is_zero() && published.contains(&options.fee_recipient) {
        return Ok(Some((options.fee_recipient, "pays fees to")));
    }
    let mut listed =
        options.senders.iter().chain(&options.deployers).flat_map(Allowlist::to_sorted_vec);
    let allowed = listed.find(|address| published.contains(address));
    Ok(allowed.map(|address| (address, "has an allowlist with")))
}
