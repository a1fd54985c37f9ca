//! A member's description of itself, from which the forwarder decides which requests it may get.

use super::{key_label::KeyLabelExchange, shared_state::RpcApi};
use alloy_primitives::{B128, keccak256};
use http::HeaderName;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The header with which a probe of `/readyz` requests a [`MemberProfile`], and which returns it.
pub(crate) const PROFILE_HEADER: HeaderName = HeaderName::from_static("x-blockraft-profile");

/// A member's configuration and data, as far as responses depend on them. Exactly the members that
/// report a profile also report log positions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberProfile {
    /// The keys and access rules.
    pub(crate) access: SettingHashes,
    /// The other settings on which divided requests depend.
    pub(crate) limits: SettingHashes,
    /// The signing accounts and the faucet, which only the primary's requests use.
    pub(crate) accounts: SettingHashes,
    /// Whether the chain is a fork, whose members each have their own cache of the upstream.
    pub(crate) is_fork: bool,
    /// Whether a call can read the pool without naming the pending block.
    pub(crate) defaults_to_pending: bool,
    /// The first stored block if the member lacks some that it would retain, and otherwise 0.
    pub(crate) lacks_blocks_below: u64,
    /// The oldest stored state if the member lacks some that it would retain, and otherwise 0.
    pub(crate) lacks_states_below: u64,
    /// The result of [`blockraft_api::RpcBackend::replicating_members`].
    pub(crate) replicating_members: Vec<(u64, String)>,
}

/// The hashed values of settings, by the names that log messages use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SettingHashes(BTreeMap<String, B128>);

impl MemberProfile {
    pub(crate) fn of_member(api: &RpcApi) -> Self {
        let store = &api.store;
        let key_label = api.key_exchange.as_ref().map(KeyLabelExchange::label);
        let keys = [("the test key or admin key", format!("{key_label:?}"))];
        let limits = [
            ("the version", env!("CARGO_PKG_VERSION").to_owned()),
            ("--history", store.state_retention_blocks().to_string()),
            ("--blocks", store.retained_block_count().to_string()),
        ];
        let accounts = [
            ("accounts", format!("{:?}", api.wallet.addresses())),
            ("--faucet", format!("{:?}", api.dev_chain.faucet_balance)),
        ];

        let gap_end = |first_stored: u64, retained_count: u64| {
            let first_retained = store.head_number().saturating_sub(retained_count);
            if first_stored > first_retained + 1 { first_stored } else { 0 }
        };
        let first_block = store.first_available_block().unwrap_or(u64::MAX);
        let mut replicating_members = api.backend.replicating_members();
        // No other address can be dialled, or be sent in a header.
        replicating_members.retain(|(_, address)| address.bytes().all(|it| it.is_ascii_graphic()));

        Self {
            access: SettingHashes::new(api.compared_flags.access.iter().chain(&keys)),
            limits: SettingHashes::new(api.compared_flags.limits.iter().chain(&limits)),
            accounts: SettingHashes::new(&accounts),
            is_fork: api.fork_backend().is_some(),
            defaults_to_pending: api.rules.estimates_on_pending_state,
            lacks_blocks_below: gap_end(first_block, store.retained_block_count()),
            lacks_states_below: gap_end(store.oldest_state_block(), store.state_retention_blocks()),
            replicating_members,
        }
    }
}

impl SettingHashes {
    pub(crate) fn new<'a>(settings: impl IntoIterator<Item = &'a (&'static str, String)>) -> Self {
        let hash = |value| B128::from_slice(&keccak256(value)[..B128::len_bytes()]);
        Self(settings.into_iter().map(|(name, value)| ((*name).to_owned(), hash(value))).collect())
    }

    /// Returns a list of the settings that differ from `other`, if any does.
    pub(crate) fn differences(&self, other: &Self) -> Option<String> {
        let changed = self.0.keys().filter(|name| self.0.get(*name) != other.0.get(*name));
        let missing = other.0.keys().filter(|name| !self.0.contains_key(*name));
        let names: Vec<_> = changed.chain(missing).map(String::as_str).collect();
        (!names.is_empty()).then(|| names.join(", "))
    }
}
