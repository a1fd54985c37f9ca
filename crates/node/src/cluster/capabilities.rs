//! The features that a binary supports, and those that the log requires.
//!
//! A feature is a name: the key of a setting or of a fork, or a cluster version. This program's names come from the types that it
//! decodes, so a new setting is covered without a change here.

use blockraft_primitives::{
    ClusterOptions, ClusterVersion, SettingsChange, SettingsContent, SettingsRecord, fork_keys,
};
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{DeserializeOwned, Error as _, Visitor, value::Error},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

/// Log entries of version 4, which the first release lacks. Settings are among them.
const SETTINGS: &str = "settings";

/// The features of the release that has settings and does not report its features.
const UNREPORTED: &str = "settings fromBlock gasLimit blockTimeMs emptyBlockTimeMs minPriorityFee feeRecipient forks \
    blobSchedule shards gasless engine development txGasCap homesteadBlock eip150Block eip155Block eip158Block byzantiumBlock \
    constantinopleBlock petersburgBlock istanbulBlock muirGlacierBlock berlinBlock londonBlock arrowGlacierBlock \
    grayGlacierBlock shanghaiTime cancunTime pragueTime osakaTime bpo1Time bpo2Time bpo3Time bpo4Time bpo5Time amsterdamTime";

/// The settings that were released together with cluster version 2.
const WITH_V2: [&str; 2] = ["codeSizeLimit", "installContracts"];

/// A set of features. The first release has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Capabilities(BTreeSet<String>);

impl Capabilities {
    /// The features of this program.
    pub(crate) fn own() -> &'static Self {
        static OWN: LazyLock<Capabilities> = LazyLock::new(|| {
            let keys = names::<SettingsChange>().iter().chain(names::<ClusterOptions>()).copied();
            let keys = keys.chain(fork_keys()).chain([SETTINGS]).map(str::to_owned);
            let versions = names::<ClusterVersion>().iter().map(version_name);
            Capabilities(keys.chain(versions).collect())
        });
        &OWN
    }

    /// The features of a program that has settings and does not report its features.
    pub(crate) fn unreported() -> Self {
        Self(UNREPORTED.split_whitespace().map(str::to_owned).collect())
    }

    /// The features that a program needs to apply a settings entry and to follow it.
    pub(crate) fn needed_for(content: &SettingsContent) -> Self {
        let mut needed = BTreeSet::from([SETTINGS.to_owned()]);
        match content {
            SettingsContent::Genesis(options) => needed.extend(keys(options)),
            SettingsContent::Change(change) => {
                needed.extend(keys(change));
                needed.extend(scheduled(change.forks.iter()));
            }
            SettingsContent::Version(version) => needed.extend(version_feature(*version)),
        }
        Self(needed)
    }

    /// The features that a program needs to follow a chain with these settings.
    pub(crate) fn needed_by(record: &SettingsRecord) -> Self {
        let mut needed = BTreeSet::new();
        needed.extend((record.index > 0).then(|| SETTINGS.to_owned()));
        needed.extend(record.genesis.iter().flat_map(keys));
        needed.extend(record.changes.iter().flat_map(keys));
        needed.extend(scheduled(record.changes.iter().flat_map(|change| &change.forks)));
        needed.extend(version_feature(record.version));
        Self(needed)
    }

    /// The features that every program with these also has.
    pub(crate) fn implied(&self) -> Self {
        let mut implied = self.clone();
        if self.has_settings() {
            implied.0.extend(Self::unreported().0);
        }
        if self.has(&version_name("V2")) {
            implied.0.extend(WITH_V2.map(str::to_owned));
        }
        implied
    }

    /// Whether the program reads the log entries that came after the first release.
    pub(crate) fn has_settings(&self) -> bool {
        self.has(SETTINGS)
    }

    /// Whether the program has a feature.
    pub(crate) fn has(&self, feature: &str) -> bool {
        self.0.contains(feature)
    }

    /// The needed features that this set lacks, as text for an operator; `None` if it has all.
    pub(crate) fn lacks(&self, needed: &Self) -> Option<String> {
        if needed.has_settings() && !self.has_settings() {
            return Some(SETTINGS.to_owned());
        }
        let missing: Vec<_> = needed.0.difference(&self.0).map(String::as_str).collect();
        (!missing.is_empty()).then(|| missing.join(", "))
    }
}

fn version_name(version: impl std::fmt::Display) -> String {
    format!("cluster version {version}")
}

fn version_feature(version: ClusterVersion) -> Option<String> {
    (version != ClusterVersion::default()).then(|| version_name(format_args!("{version:?}")))
}

/// Returns the forks whose last change sets an activation point.
fn scheduled<'a>(changes: impl Iterator<Item = (&'a String, &'a Option<u64>)>) -> Vec<String> {
    let last: BTreeMap<_, _> = changes.collect();
    last.into_iter().filter(|(_, at)| at.is_some()).map(|(key, _)| key.clone()).collect()
}

/// The keys that a value has in the log.
fn keys(value: &impl Serialize) -> Vec<String> {
    match serde_json::to_value(value) {
        Ok(serde_json::Value::Object(fields)) => fields.into_iter().map(|(key, _)| key).collect(),
        _ => unreachable!("settings serialize as objects"),
    }
}

/// The field names of a struct, or the variant names of an enum, as its derived `Deserialize` declares them.
fn names<T: DeserializeOwned>() -> &'static [&'static str] {
    let mut names: &[&str] = &[];
    // The recorder fails once it has the names.
    let _ = T::deserialize(NameRecorder(&mut names));
    names
}

struct NameRecorder<'a>(&'a mut &'static [&'static str]);

impl<'de> Deserializer<'de> for NameRecorder<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom("only names are read"))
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

    fn fork(key: &str, at: Option<u64>) -> SettingsChange {
        SettingsChange { forks: [(key.to_owned(), at)].into(), ..SettingsChange::default() }
    }

    #[test]
    fn this_program_has_all_that_the_release_before_had() {
        assert_eq!(Capabilities::own().lacks(&Capabilities::unreported()), None);
    }

    #[test]
    fn each_release_lacks_what_came_after_it() {
        use SettingsContent::{Change, Genesis, Version};
        let none = SettingsChange::default;
        let code_size = ClusterOptions { code_size_limit: Some(1 << 16), ..Default::default() };
        for (content, second_lacks, own_lacks) in [
            (Genesis(ClusterOptions::default()), None, None),
            (Genesis(code_size), Some("codeSizeLimit"), None),
            (Change(SettingsChange { min_priority_fee: Some(5), ..none() }), None, None),
            (
                Change(SettingsChange { install_contracts: true, ..none() }),
                Some("installContracts"),
                None,
            ),
            (Change(fork("amsterdamTime", Some(9))), None, None),
            (Change(fork("laterTime", Some(9))), Some("laterTime"), Some("laterTime")),
            (Version(ClusterVersion::V2), Some("cluster version V2"), None),
        ] {
            let needed = Capabilities::needed_for(&content);
            assert_eq!(Capabilities::default().lacks(&needed).as_deref(), Some("settings"));
            assert_eq!(Capabilities::unreported().lacks(&needed).as_deref(), second_lacks);
            assert_eq!(Capabilities::own().lacks(&needed).as_deref(), own_lacks, "{content:?}");
        }
    }

    #[test]
    fn a_log_needs_its_settings_and_the_forks_that_are_still_scheduled() {
        assert_eq!(Capabilities::needed_by(&SettingsRecord::default()), Capabilities::default());
        let changes = vec![fork("laterTime", Some(9))];
        let mut record = SettingsRecord { index: 5, changes, ..SettingsRecord::default() };
        let lacks = |record: &_| Capabilities::own().lacks(&Capabilities::needed_by(record));
        assert_eq!(lacks(&record).as_deref(), Some("laterTime"));
        record.changes.push(fork("laterTime", None));
        assert_eq!(lacks(&record), None);
    }
}
