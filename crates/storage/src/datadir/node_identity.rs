//! The `identity` file: the cluster, the node, and the rules that `genesis.json` must keep.
//!
//! The hash of block 0 covers neither the chain id nor the hardforks, so an edit of these would
//! change one member's rules without the log. The file therefore holds a copy of the genesis
//! without its accounts. Earlier releases ignore that key.

use super::{DataDir, GENESIS_FILE, IDENTITY_FILE, read_text_if_exists, write_file_durably};
use crate::{NodeIdentity, StorageError};
use alloy_primitives::B256;
use blockraft_primitives::ClusterGenesis;
use serde::{Deserialize, Serialize};
use std::{os::unix::fs::MetadataExt, sync::Arc};

/// The maximum number of changed genesis keys that an error message lists.
const SHOWN_KEY_COUNT_MAX: usize = 8;
/// The size up to which every start hashes the accounts of `genesis.json`. Those of a larger file
/// are hashed after it has changed.
const ALWAYS_VERIFIED_BYTES_MAX: u64 = 256 << 10;

/// The content of a data directory's `identity` file: its cluster id, node id and genesis rules.
#[derive(Debug, Serialize, Deserialize)]
struct IdentityFile {
    #[serde(flatten)]
    identity: NodeIdentity,
    /// The recorded genesis rules. They are absent until this release has opened the directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    rules: Option<StoredGenesisConfig>,
}

/// The copy of the genesis rules against which `genesis.json` is checked.
#[derive(Debug, Serialize, Deserialize)]
struct StoredGenesisConfig {
    genesis_hash: B256,
    state_root: B256,
    /// The genesis as JSON text, which preserves numbers of any size.
    genesis: String,
    /// The size and modification time of a large genesis file when its accounts were verified.
    #[serde(skip_serializing_if = "Option::is_none")]
    verified: Option<GenesisFileVersion>,
    /// Whether the accounts in `genesis.json` had already been edited under an earlier release.
    /// Such a directory still starts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_edited_accounts: bool,
}

/// The size and modification time of `genesis.json`, which reveal an edit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct GenesisFileVersion {
    bytes: u64,
    /// The time of the last modification, in seconds and nanoseconds.
    modified: (i64, i64),
}

impl DataDir {
    pub(crate) fn read_identity(&self) -> Result<NodeIdentity, StorageError> {
        Ok(self.read_identity_file()?.identity)
    }

    /// Replaces the cluster and node ids, and keeps the recorded rules.
    pub(crate) fn write_identity(&self, identity: &NodeIdentity) -> Result<(), StorageError> {
        self.write_identity_file(&IdentityFile {
            identity: *identity,
            ..self.read_identity_file()?
        })
    }

    /// Writes the identity together with the rules of `genesis`.
    pub(crate) fn write_identity_and_rules(
        &self,
        identity: &NodeIdentity,
        genesis: &ClusterGenesis,
    ) -> Result<(), StorageError> {
        self.write_rules(identity, genesis, false)
    }

    fn write_rules(
        &self,
        identity: &NodeIdentity,
        genesis: &ClusterGenesis,
        has_edited_accounts: bool,
    ) -> Result<(), StorageError> {
        let mut text = Vec::new();
        let without_accounts = ClusterGenesis { accounts: Arc::default(), ..genesis.clone() };
        without_accounts.write_json(&mut text).expect("writing to memory cannot fail");
        let rules = StoredGenesisConfig {
            genesis_hash: genesis.hash(),
            state_root: genesis.header.state_root,
            genesis: String::from_utf8_lossy(&text).lines().map(str::trim).collect(),
            verified: self.large_genesis_version().filter(|_| !has_edited_accounts),
            has_edited_accounts,
        };
        self.write_identity_file(&IdentityFile { identity: *identity, rules: Some(rules) })
    }

    /// Checks the accounts of the genesis file, unless it is large and unchanged. Records the rules
    /// instead if an earlier release has created the directory, or has reset its fork.
    pub(crate) fn verify_accounts_or_record_rules(
        &self,
        rules: &ClusterGenesis,
    ) -> Result<(), StorageError> {
        let file = self.read_identity_file()?;
        let recorded = file
            .rules
            .filter(|entry| entry.genesis_hash == rules.hash() && !entry.has_edited_accounts);
        let version = self.large_genesis_version();
        let is_recorded = recorded.as_ref().is_some_and(|entry| entry.verified == version);
        if version.is_some() {
            if is_recorded {
                return Ok(());
            }
            tracing::info!(
                "verifying that the accounts in genesis.json match this chain's genesis block"
            );
        }
        match self.read_verified_genesis(rules.hash()) {
            Ok(_) if is_recorded => Ok(()),
            Ok(_) => self.write_identity_and_rules(&file.identity, rules),
            Err(error) if recorded.is_some() => Err(error),
            Err(error) => {
                tracing::warn!(
                    "backups of this member will fail until its genesis.json is restored: {error}"
                );
                self.write_rules(&file.identity, rules, true)
            }
        }
    }

    fn large_genesis_version(&self) -> Option<GenesisFileVersion> {
        let file = self
            .root
            .join(GENESIS_FILE)
            .metadata()
            .ok()
            .filter(|metadata| metadata.len() > ALWAYS_VERIFIED_BYTES_MAX)?;
        Some(GenesisFileVersion { bytes: file.len(), modified: (file.mtime(), file.mtime_nsec()) })
    }

    /// Undoes the edits of the genesis file's `config` that do not affect the rules, because the
    /// cluster id is a hash of that whole section.
    pub(super) fn without_neutral_edits(&self, mut file: ClusterGenesis) -> ClusterGenesis {
        if let Ok(Some(recorded)) = self.recorded_rules(file.hash())
            && changed_rules(&file, &recorded).is_empty()
        {
            file.genesis.config = recorded.genesis.config;
        }
        file
    }

    /// Fails unless the content of `genesis.json` has the recorded rules, and the hash of the
    /// stored chain's genesis block.
    pub(crate) fn verify_genesis(
        &self,
        file: &ClusterGenesis,
        expected: B256,
    ) -> Result<(), StorageError> {
        let recorded = self.recorded_rules(expected)?;
        let mut changes =
            recorded.map(|recorded| changed_rules(file, &recorded)).unwrap_or_default();
        changes.truncate(SHOWN_KEY_COUNT_MAX);
        if file.hash() != expected {
            return Err(self.wrong_genesis_file_error(file.hash(), expected, &changes));
        }
        if changes.is_empty() {
            return Ok(());
        }
        Err(StorageError::GenesisEdited {
            path: self.root.join(GENESIS_FILE),
            changes: changes.join("; "),
        })
    }

    /// Returns the recorded genesis, if it has this hash.
    fn recorded_rules(&self, hash: B256) -> Result<Option<ClusterGenesis>, StorageError> {
        let recorded = self.read_identity_file()?.rules.filter(|entry| entry.genesis_hash == hash);
        recorded
            .map(|entry| {
                ClusterGenesis::from_stored_json_without_accounts(
                    entry.genesis.as_bytes(),
                    entry.state_root,
                )
            })
            .transpose()
            .map_err(|error| self.damaged_identity_error(&error.to_string()))
    }

    fn read_identity_file(&self) -> Result<IdentityFile, StorageError> {
        let missing = || {
            if self.has_genesis() {
                self.damaged_identity_error("it is missing")
            } else {
                StorageError::NotInitialised { datadir: self.root.clone(), missing: IDENTITY_FILE }
            }
        };
        let text = read_text_if_exists(&self.root.join(IDENTITY_FILE))?.ok_or_else(missing)?;
        serde_json::from_str(&text).map_err(|error| self.damaged_identity_error(&error.to_string()))
    }

    fn write_identity_file(&self, file: &IdentityFile) -> Result<(), StorageError> {
        let json = serde_json::to_vec_pretty(file).expect("an identity is plain data");
        write_file_durably(&self.root.join(IDENTITY_FILE), &json)
    }

    fn damaged_identity_error(&self, problem: &str) -> StorageError {
        StorageError::unrepairable(self.root.join(IDENTITY_FILE).display().to_string(), problem)
    }
}

/// Describes the differences between two genesis files that affect the chain.
fn changed_rules(file: &ClusterGenesis, recorded: &ClusterGenesis) -> Vec<String> {
    let has_extra_key =
        |key: &str| [file, recorded].map(|it| it.genesis.config.extra_fields.contains_key(key));
    let is_rule = |key: &str| {
        let Some(key) = key.strip_prefix("config.") else { return file.hash() != recorded.hash() };
        let section = key.split('.').next().unwrap_or(key);
        match section {
            "blockraft" => key != "blockraft.ignoredKeys",
            "ethash" | "parlia" => false,
            // Of other clients' keys, a stored genesis uses only those that describe signers.
            _ if [key, section].iter().any(|key| has_extra_key(key).contains(&true)) => {
                file.spec.poa_schedule() != recorded.spec.poa_schedule()
            }
            _ => true,
        }
    };
    let differences = file.differences(recorded).into_iter().filter(|it| is_rule(&it.key));
    let mut changes: Vec<_> = differences.map(|it| it.to_string()).collect();
    for (key, [is_set, was_set]) in [
        ("config.blockraft", has_extra_key("blockraft")),
        ("signersRules", [file.has_poa_rules, recorded.has_poa_rules]),
    ] {
        if is_set != was_set {
            changes.push(format!("{key}: {}", if is_set { "added" } else { "removed" }));
        }
    }
    if file.header.state_root != recorded.header.state_root {
        changes.push("alloc: different accounts".to_owned());
    }
    changes
}
