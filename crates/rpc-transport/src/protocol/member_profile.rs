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
    /// Whether a gas estimate reads the pool without naming the pending block.
    pub defaults_to_pending: bool,
    /// The first stored block if the member lacks some that it would retain, and otherwise 0.
    pub lacks_blocks_below: u64,
    /// The oldest stored state if the member lacks some that it would retain, and otherwise 0.
    pub lacks_states_below: u64,
    /// The node numbers and RPC addresses of the members that a forwarder may discover.
    pub replicating_members: Vec<(u64, String)>,
    /// Whether [`Self::replicating_members`] is empty because the member does not know the peer.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub withholds_addresses: bool,
    /// Whether a leader has contradicted the member's log, so that it serves no position.
    #[serde(default)]
    pub is_quarantined: bool,
    /// The configured retention.
    pub retention: HistoryRetention,
    /// The methods that clients can reach.
    pub exposure: MemberExposure,
}

/// The amount of history at a member, ordered by blocks and then by states.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HistoryRetention {
    /// The number of recent blocks.
    pub block_count: u64,
    /// The number of recent states.
    pub state_count: u64,
}

/// The access rules whose direction of change matters, which hashes do not show.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberExposure {
    /// Whether test methods need a key.
    pub has_test_key: bool,
    /// Whether the member has an admin key.
    pub has_admin_key: bool,
    /// The served namespaces; empty for all.
    pub namespaces: Vec<String>,
}

impl MemberProfile {
    /// The name of the keys in [`Self::access`].
    pub const KEYS_SETTING: &str = "the test key or admin key";
    /// The name of the release in [`Self::limits`].
    pub const VERSION_SETTING: &str = "the version";
    /// The name of the retention of states in [`Self::limits`].
    pub const STATES_SETTING: &str = "--history";
    /// The name of the retention of blocks in [`Self::limits`].
    pub const BLOCKS_SETTING: &str = "--blocks";

    /// Returns whether calls meet the same limits at both members, whatever their releases and
    /// their retention.
    pub fn has_same_limits(&self, other: &Self) -> bool {
        let ignored = [Self::VERSION_SETTING, Self::STATES_SETTING, Self::BLOCKS_SETTING];
        self.limits.differences_except(&other.limits, &ignored).is_none()
    }

    /// Returns whether this member may lack a key of `other`, or serve a further namespace.
    pub fn may_expose_more_than(&self, other: &Self) -> bool {
        let own = &self.exposure;
        let former = &other.exposure;
        let adds_namespace = !former.namespaces.is_empty()
            && (own.namespaces.is_empty()
                || own.namespaces.iter().any(|name| !former.namespaces.contains(name)));
        adds_namespace
            || (former.has_test_key && !own.has_test_key)
            || (former.has_admin_key && !own.has_admin_key)
    }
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
        self.differences_except(other, &[])
    }

    /// Like [`Self::differences`], without the settings that are named in `ignored`.
    pub fn differences_except(&self, other: &Self, ignored: &[&str]) -> Option<String> {
        let changed = self.0.keys().filter(|name| self.0.get(*name) != other.0.get(*name));
        let missing = other.0.keys().filter(|name| !self.0.contains_key(*name));
        let names: Vec<_> = changed
            .chain(missing)
            .map(String::as_str)
            .filter(|name| !ignored.contains(name))
            .collect();
        (!names.is_empty()).then(|| names.join(", "))
    }
}
