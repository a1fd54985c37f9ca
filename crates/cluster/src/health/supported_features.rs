//! The features that a binary supports, and those that the log requires.
//!
//! A feature is a name: the key of a setting or of a hardfork, or a cluster version. This program's
//! names come from the types that it decodes, so a new setting is covered without a change here.

use blockraft_primitives::{
    BlockSourceChange, ClusterOptions, ClusterVersion, SettingsChange, SettingsEntryContent,
    StoredClusterSettings, schedulable_hardfork_keys,
};
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{DeserializeOwned, Error as _, Visitor, value::Error},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

/// The protocol feature that a release needs to apply any settings entry of the log.
const SETTINGS_FEATURE: &str = "settings";
/// Features without a key of their own. Every supported release has them, and releases up to 0.4.0
/// exclude a member that does not report them.
const NAMED_FEATURES: [&str; 3] = [SETTINGS_FEATURE, "follow", "foreign rules"];
/// The cluster version that a member must support to share a cluster with this release.
const OLDEST_SUPPORTED_VERSION: ClusterVersion = ClusterVersion::V7;
/// The features of release 0.6.0, one per line. Every member that is not refused has them.
const OLDEST_SUPPORTED_FEATURES: &str = include_str!("../compat/oldest_supported_features.txt");

/// A set of named protocol features that a release supports, or that the log requires.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReleaseCapabilities(BTreeSet<String>);

impl ReleaseCapabilities {
    /// Returns the features that the running binary supports.
    pub(crate) fn local() -> &'static Self {
        static LOCAL_CAPABILITIES: LazyLock<ReleaseCapabilities> = LazyLock::new(|| {
            let keys = serde_member_names::<SettingsChange>()
                .iter()
                .chain(serde_member_names::<ClusterOptions>())
                .copied();
            let keys =
                keys.chain(schedulable_hardfork_keys()).chain(NAMED_FEATURES).map(str::to_owned);
            let versions = serde_member_names::<ClusterVersion>().iter().map(version_feature_name);
            ReleaseCapabilities(keys.chain(versions).collect())
        });
        &LOCAL_CAPABILITIES
    }

    /// Returns the features that a release needs to apply a settings entry and to obey it
    /// afterwards.
    pub(crate) fn required_for_entry(content: &SettingsEntryContent) -> Self {
        let mut needed = BTreeSet::from([SETTINGS_FEATURE.to_owned()]);
        match content {
            SettingsEntryContent::Genesis(options) => needed.extend(serialized_keys(options)),
            SettingsEntryContent::Change(change) => {
                needed.extend(serialized_keys(change));
                needed.extend(scheduled_hardfork_keys(change.forks.iter()));
            }
            SettingsEntryContent::Version(version) => {
                needed.extend(required_version_feature(*version))
            }
            SettingsEntryContent::Source(BlockSourceChange::Adopt { genesis, changes, .. }) => {
                needed.extend(genesis.iter().flat_map(serialized_keys));
                needed.extend(changes.iter().flat_map(serialized_keys));
                needed.extend(scheduled_hardfork_keys(
                    changes.iter().flat_map(|change| &change.forks),
                ));
            }
            SettingsEntryContent::Source(_) => {}
            SettingsEntryContent::InstanceId(_) => {
                needed.extend(required_version_feature(ClusterVersion::V6))
            }
        }
        Self(needed)
    }

    /// Returns the features that a release needs to run a chain with these settings.
    pub(crate) fn required_by_settings(record: &StoredClusterSettings) -> Self {
        let mut needed = BTreeSet::new();
        needed.extend((record.index > 0).then(|| SETTINGS_FEATURE.to_owned()));
        needed.extend(record.genesis.iter().flat_map(serialized_keys));
        needed.extend(record.changes.iter().flat_map(serialized_keys));
        needed.extend(scheduled_hardfork_keys(
            record.changes.iter().flat_map(|change| &change.forks),
        ));
        needed.extend(required_version_feature(record.version));
        Self(needed)
    }

    /// Returns whether a release with these features can share a cluster with this one.
    pub(crate) fn is_supported_release(&self) -> bool {
        required_version_feature(OLDEST_SUPPORTED_VERSION)
            .is_none_or(|name| self.has_feature(&name))
    }

    /// Returns this set plus the features that it implies: once the log has a settings entry, every
    /// member that takes part has those of the oldest supported release.
    pub(crate) fn with_implied_features(&self) -> Self {
        let mut features = self.0.clone();
        if self.has_feature(SETTINGS_FEATURE) {
            features.extend(OLDEST_SUPPORTED_FEATURES.lines().map(str::to_owned));
        }
        Self(features)
    }

    /// Returns whether the set contains a feature.
    pub(crate) fn has_feature(&self, feature: &str) -> bool {
        self.0.contains(feature)
    }

    /// Returns the features of `needed` that this set lacks, as text for an operator, or `None` if
    /// it has all.
    pub(crate) fn missing_features(&self, needed: &Self) -> Option<String> {
        let missing: Vec<_> = needed.0.difference(&self.0).map(String::as_str).collect();
        (!missing.is_empty()).then(|| missing.join(", "))
    }
}

fn version_feature_name(version: impl std::fmt::Display) -> String {
    format!("cluster version {version}")
}

fn required_version_feature(version: ClusterVersion) -> Option<String> {
    (version != ClusterVersion::default())
        .then(|| version_feature_name(format_args!("{version:?}")))
}

/// Returns the keys of the hardforks that these changes leave scheduled, without those that a later
/// change cancels.
fn scheduled_hardfork_keys<'a>(
    changes: impl Iterator<Item = (&'a String, &'a Option<u64>)>,
) -> Vec<String> {
    let last: BTreeMap<_, _> = changes.collect();
    last.into_iter()
        .filter(|(_, activation)| activation.is_some())
        .map(|(key, _)| key.clone())
        .collect()
}

/// Returns the JSON keys with which a value is serialized in the log.
fn serialized_keys(value: &impl Serialize) -> Vec<String> {
    match serde_json::to_value(value) {
        Ok(serde_json::Value::Object(fields)) => fields.into_iter().map(|(key, _)| key).collect(),
        _ => unreachable!("settings serialize as objects"),
    }
}

/// Returns the field names of a struct, or the variant names of an enum, as its derived
/// `Deserialize` declares them.
fn serde_member_names<T: DeserializeOwned>() -> &'static [&'static str] {
    let mut names: &[&str] = &[];
    // The recorder fails once it has the names.
    let _ = T::deserialize(SerdeNameRecorder(&mut names));
    names
}

/// A deserializer that only captures the field or variant names of a type.
struct SerdeNameRecorder<'a>(&'a mut &'static [&'static str]);

impl<'de> Deserializer<'de> for SerdeNameRecorder<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom(
            "this deserializer only lists field and variant names and cannot read values",
        ))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        *self.0 = fields;
        self.deserialize_any(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_struct(name, variants, visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hardfork_change(key: &str, activation: Option<u64>) -> SettingsChange {
        SettingsChange { forks: [(key.to_owned(), activation)].into(), ..SettingsChange::default() }
    }

    #[test]
    fn current_release_has_every_capability_of_the_oldest_supported_release() {
        assert_eq!(
            ReleaseCapabilities::local().with_implied_features(),
            *ReleaseCapabilities::local()
        );
    }

    #[test]
    fn release_lacks_only_capabilities_added_after_it() {
        use SettingsEntryContent::{Change, Genesis, Version};
        let previous =
            ReleaseCapabilities([SETTINGS_FEATURE.to_owned()].into()).with_implied_features();
        let code_size = ClusterOptions { code_size_limit: Some(1 << 16), ..Default::default() };
        for (content, missing) in [
            (Genesis(code_size), None),
            (Change(SettingsChange { install_contracts: true, ..Default::default() }), None),
            (Change(hardfork_change("amsterdamTime", Some(9))), None),
            (Change(hardfork_change("laterTime", Some(9))), Some("laterTime")),
            (Version(ClusterVersion::V7), None),
            (Version(ClusterVersion::V8), Some("cluster version V8")),
        ] {
            let needed = ReleaseCapabilities::required_for_entry(&content);
            assert!(
                ReleaseCapabilities::default()
                    .with_implied_features()
                    .missing_features(&needed)
                    .is_some(),
                "{content:?}"
            );
            assert_eq!(previous.missing_features(&needed).as_deref(), missing, "{content:?}");
            assert_eq!(
                ReleaseCapabilities::local().missing_features(&needed).as_deref(),
                missing.filter(|feature| *feature == "laterTime"),
                "{content:?}"
            );
        }
    }

    #[test]
    fn release_is_supported_from_cluster_version_7_on() {
        let release = |features| serde_json::from_str::<ReleaseCapabilities>(features).unwrap();
        assert!(ReleaseCapabilities::local().is_supported_release());
        assert!(release(r#"["cluster version V7"]"#).is_supported_release());
        assert!(!release(r#"["settings","cluster version V6"]"#).is_supported_release());
    }

    #[test]
    fn raised_cluster_version_excludes_the_oldest_supported_release() {
        let oldest =
            ReleaseCapabilities([SETTINGS_FEATURE.to_owned()].into()).with_implied_features();
        let record = StoredClusterSettings {
            version: ClusterVersion::V8,
            ..StoredClusterSettings::default()
        };
        let needed = ReleaseCapabilities::required_by_settings(&record);
        assert_eq!(oldest.missing_features(&needed).as_deref(), Some("cluster version V8"));
        assert_eq!(ReleaseCapabilities::local().missing_features(&needed), None);
    }

    #[test]
    fn required_capabilities_cover_used_settings_and_scheduled_hardforks() {
        assert_eq!(
            ReleaseCapabilities::required_by_settings(&StoredClusterSettings::default()),
            ReleaseCapabilities::default()
        );
        let changes = vec![hardfork_change("laterTime", Some(9))];
        let mut record =
            StoredClusterSettings { index: 5, changes, ..StoredClusterSettings::default() };
        let lacks = |record: &_| {
            ReleaseCapabilities::local()
                .missing_features(&ReleaseCapabilities::required_by_settings(record))
        };
        assert_eq!(lacks(&record).as_deref(), Some("laterTime"));
        record.changes.push(hardfork_change("laterTime", None));
        assert_eq!(lacks(&record), None);
    }
}
