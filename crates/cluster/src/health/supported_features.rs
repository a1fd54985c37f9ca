//! The cluster versions and hardforks that a member's release supports.
//!
//! Every new setting, hardfork or log entry needs a new cluster version, so the version alone
//! decides whether a member can take part.

use blockraft_primitives::{ClusterVersion, schedulable_hardfork_keys};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, sync::LazyLock};

/// The named features that a release reports in health probes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReleaseCapabilities(BTreeSet<String>);

impl ReleaseCapabilities {
    /// Returns the features of the running program.
    pub(crate) fn local() -> &'static Self {
        static LOCAL_CAPABILITIES: LazyLock<ReleaseCapabilities> = LazyLock::new(|| {
            let names = schedulable_hardfork_keys().map(str::to_owned);
            let versions = (1..=ClusterVersion::LATEST.number()).map(version_feature_name);
            ReleaseCapabilities(names.chain(versions).collect())
        });
        &LOCAL_CAPABILITIES
    }

    /// Returns whether the release can be a member of a cluster of this version.
    pub(crate) fn supports(&self, version: ClusterVersion) -> bool {
        self.has_feature(&version_feature_name(version.number()))
    }

    /// Returns whether the set contains a feature.
    pub(crate) fn has_feature(&self, feature: &str) -> bool {
        self.0.contains(feature)
    }
}

fn version_feature_name(number: u8) -> String {
    format!("cluster version V{number}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_reports_every_version_up_to_its_own() {
        let local = ReleaseCapabilities::local();
        for feature in ["cluster version V1", "cluster version V7", "amsterdamTime"] {
            assert!(local.has_feature(feature), "{feature}");
        }
        assert!(local.supports(ClusterVersion::LATEST));

        let older: ReleaseCapabilities = serde_json::from_str(r#"["cluster version V8"]"#).unwrap();
        assert!(older.supports(ClusterVersion::V8));
        assert!(!older.supports(ClusterVersion::V9));
    }
}
