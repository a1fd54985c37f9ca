//! The hardforks that the Engine API distinguishes.

use blockraft_primitives::{ChainSpec, Hardfork};
use std::fmt;

/// The hardforks that changed the Engine API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EngineHardfork {
    Paris,
    Shanghai,
    Cancun,
    Prague,
    Osaka,
    Amsterdam,
}

// A new hardfork that changes the Engine API needs a variant here, and method versions in
// `version_rules.rs`.
const _: () = Hardfork::Amsterdam.assert_is_newest_supported();

impl fmt::Display for EngineHardfork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl EngineHardfork {
    /// Returns the hardfork that is active at a timestamp on a post-merge chain.
    pub(super) fn active_at(spec: &ChainSpec, timestamp: u64) -> Self {
        let is_active =
            |hardfork: &Hardfork| spec.hardfork_condition(*hardfork).active_at_timestamp(timestamp);
        match Hardfork::all_non_optional().rfind(is_active) {
            Some(Hardfork::Amsterdam) => Self::Amsterdam,
            Some(Hardfork::Osaka) => Self::Osaka,
            Some(Hardfork::Prague) => Self::Prague,
            Some(Hardfork::Cancun) => Self::Cancun,
            Some(Hardfork::Shanghai) => Self::Shanghai,
            _ => Self::Paris,
        }
    }
}
