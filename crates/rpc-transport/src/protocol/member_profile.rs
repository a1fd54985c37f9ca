//! A member's description of itself, from which the forwarder decides which requests it may get.

use alloy_primitives::{B128, keccak256};
use http::HeaderName;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The header with which a probe of `/readyz` requests a [`MemberProfile`], and which returns it.
pub const PROFILE_HEADER: HeaderName = HeaderName::from_static("x-blockraft-profile");

/// A member's configuration and data, as far as responses depend on them. Exactly the members that
/// report a profile also report log positions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberProfile {
    /// The keys and access rules.
    pub access: SettingHashes,
    /// The other settings on which divided requests depend.
    pub limits: SettingHashes,
    /// The signing accounts and the faucet, which only the primary's requests use.
    pub accounts: SettingHashes,
    /// Whether the chain is a fork, whose members each have their own cache of the upstream.
    pub is_fork: bool,
    /// Whether a call can read the pool without naming the pending block.
    pub defaults_to_pending: bool,
    /// The first stored block if the member lacks some that it would retain, and otherwise 0.
    pub lacks_blocks_below: u64,
    /// The oldest stored state if the member lacks some that it would retain, and otherwise 0.
    pub lacks_states_below: u64,
    /// The node numbers and RPC addresses of the members that a forwarder may discover.
    pub replicating_members: Vec<(u64, String)>,
}

/// The hashed values of settings, by the names that log messages use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingHashes(BTreeMap<String, B128>);

impl SettingHashes {
    /// Hashes the values of named settings.
    pub fn new<'a>(settings: impl IntoIterator<Item = &'a (&'static str, String)>) -> Self {
        let hash = |value| B128::from_slice(&keccak256(value)[..B128::len_bytes()]);
        Self(settings.into_iter().map(|(name, value)| ((*name).to_owned(), hash(value))).collect())
    }

    /// Returns a list of the settings that differ from `other`, if any does.
    pub fn differences(&self, other: &Self) -> Option<String> {
        let changed = self.0.keys().filter(|name| self.0.get(*name) != other.0.get(*name));
        let missing = other.0.keys().filter(|name| !self.0.contains_key(*name));
        let names: Vec<_> = changed.chain(missing).map(String::as_str).collect();
        (!names.is_empty()).then(|| names.join(", "))
    }
}
