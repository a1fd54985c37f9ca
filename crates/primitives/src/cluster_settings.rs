//! Replicated cluster settings: the genesis file's options, plus later changes made through the
//! Raft log.
//!
//! A settings entry either records the genesis options of the leader that wrote the first such
//! entry, so that members with different files agree, or changes some values from a given block on.
//! Hardforks have their own activation time or height.
//!
//! **Invariant**: whether an entry takes effect depends only on the entry and the chain, never on
//! the release that applies it. The leader has validated the rest against the settings that the
//! entry names, and the entry takes effect only on those.

mod block_source;
mod chain_kind;
mod change;
mod hardfork_upgrade;
mod restored_settings;

pub use block_source::{BlockSourceChange, LastFollowedBlock, ReplicatedBlockSource};
pub use chain_kind::{ChainKindFlags, LoggedChainKind, MemberChainKind, MemberMode};
pub use change::SettingsChange;
pub use hardfork_upgrade::HardforkUpgrade;
pub use restored_settings::RestoredSettings;

use crate::{
    AllowlistChange, AllowlistError, Allowlists, ChainSpec, ChainSpecError, ClusterOptions,
    ClusterVersion, KeyChange, KeyTable, LeadershipTable, ReplicatedPoaRules, hardfork, limits,
};
use alloy_consensus::Header;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, sync::Arc};

/// A Raft log entry that changes the replicated settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SettingsLogEntry {
    /// Log index of the previous settings entry, or 0 if there is none. If the current settings
    /// have another index, this entry has no effect.
    pub after: u64,
    /// The change of the replicated settings that this log entry makes.
    pub content: SettingsEntryContent,
}

/// The content of a settings entry: genesis options, an operator's change, a cluster version, a
/// block source, an instance id or a change of keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum SettingsEntryContent {
    /// The options of a leader's genesis file, including the gas limit. They are the defaults for
    /// values that were never set.
    Genesis(ClusterOptions),
    /// A change of settings that an operator requested.
    Change(SettingsChange),
    /// Raises the version of the replicated protocol to one that every member's binary supports.
    Version(ClusterVersion),
    /// Starts or stops importing blocks from another chain's node, or changes how they are
    /// executed.
    Source(BlockSourceChange),
    /// Records the instance id of a development chain, unless it has one. It needs cluster version
    /// 6.
    InstanceId(u64),
    /// Changes the clients' keys. It needs cluster version 10.
    Keys(KeyChange),
}

/// The stored form of the cluster's replicated settings: the result of all settings entries in the
/// Raft log that took effect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct StoredClusterSettings {
    /// The log index of the last settings entry that took effect; 0 if there was none.
    pub index: u64,
    /// The genesis options that the first settings entry in the Raft log recorded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub genesis: Option<ClusterOptions>,
    /// The settings changes after genesis, in the order in which they take effect. Each has its
    /// first block.
    pub changes: Vec<SettingsChange>,
    /// The highest version of the replicated protocol that any settings entry has set.
    #[serde(default, skip_serializing_if = "ClusterVersion::is_first")]
    pub version: ClusterVersion,
    /// Whether the cluster imports blocks from another chain's node, or has taken over building
    /// that chain's blocks.
    #[serde(default, skip_serializing_if = "ReplicatedBlockSource::is_unrecorded")]
    pub source: ReplicatedBlockSource,
    /// The height after which a followed BlockRaFT cluster began to build its own blocks, if it
    /// once followed a chain itself. Later blocks follow post-merge rules.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopted_take_over: Option<u64>,
    /// The client deviations and later transitions that are recorded for a proof-of-authority
    /// chain.
    #[serde(default, skip_serializing_if = "ReplicatedPoaRules::is_empty")]
    pub foreign: ReplicatedPoaRules,
    /// The allowlists of senders and deployers that the Raft log records. Neither `genesis` nor
    /// `changes` repeats them.
    #[serde(default, skip_serializing_if = "Allowlists::allows_all_accounts")]
    pub allowlists: Allowlists,
    /// The records of recent Raft leaders and their terms. They are not a setting, but are stored
    /// and transferred with the settings.
    #[serde(default, skip_serializing_if = "LeadershipTable::is_empty")]
    pub leaderships: LeadershipTable,
    /// The number by which deployment tools tell this development chain from others with its
    /// genesis.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance_id: Option<u64>,
    /// The clients' keys, and the groups of clients without one.
    #[serde(default, skip_serializing_if = "KeyTable::is_unused")]
    pub key_table: KeyTable,
}

/// The replicated settings in force, with the chain specification derived from them.
#[derive(Clone, Debug)]
pub struct ReplicatedSettings {
    record: StoredClusterSettings,
    /// The default options, for values that were never set. Its gas limit is always present.
    default_options: ClusterOptions,
    genesis_spec: Arc<ChainSpec>,
    spec: Arc<ChainSpec>,
}

/// The reason why a settings change is rejected.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    /// The settings change sets no value.
    #[error("nothing to set: specify at least one setting to change")]
    EmptyChange,
    /// The settings change is outdated, because another settings entry was applied first.
    #[error(
        "the settings were changed by another request in the meantime: check them with `blockraft \
         settings show`, and try again"
    )]
    Outdated,
    /// The cluster has already taken over building the blocks of the chain that it followed, which
    /// is final.
    #[error("the chain was taken over after block {number}")]
    AlreadyTakenOver {
        /// The number of the last block imported from the followed chain.
        number: u64,
    },
    /// A request to take over building a followed chain's blocks names a block that is not the
    /// head.
    #[error("cannot take over the chain: the requested block is not the current head")]
    TakeOverNotAtHead,
    /// The block from which the settings change should apply has already been built.
    #[error(
        "cannot schedule the change: block {from_block} has already been built, and the next block is {next}"
    )]
    BlockAlreadyBuilt {
        /// The block from which the settings change should apply.
        from_block: u64,
        /// The earliest block from which a settings change may apply.
        next: u64,
    },
    /// The chain has passed the hardfork's old or new activation point.
    #[error(
        "`{key}` cannot be changed: {at} is not after the latest block, which is at {head}; an \
         active fork cannot be rescheduled, and a new fork must activate in the future"
    )]
    HardforkAlreadyActive {
        /// The hardfork's genesis key.
        key: String,
        /// The hardfork's activation time or height.
        at: u64,
        /// The head block's time or height.
        head: u64,
    },
    /// The key does not name a hardfork that can be scheduled.
    #[error("unknown fork activation key `{key}`; valid keys are {}", hardfork::schedulable_hardfork_keys().collect::<Vec<_>>().join(", "))]
    UnknownHardfork {
        /// The unknown genesis key.
        key: String,
    },
    /// A setting's value is out of range.
    #[error("`{key}` must be {expected}, got {got}")]
    OutOfRange {
        /// The name of the setting.
        key: &'static str,
        /// The value that was requested for the setting.
        got: u64,
        /// The setting's allowed range.
        expected: &'static str,
    },
    /// The hardfork has no blob parameters of its own.
    #[error("fork `{fork}` has no blob parameters; they can be set only for {}", hardfork::blob_hardfork_names().collect::<Vec<_>>().join(", "))]
    NotBlobHardfork {
        /// The name of the requested hardfork.
        fork: String,
    },
    /// A blob-parameter-only hardfork has no entry in the blob schedule.
    #[error("fork `{fork}` requires an entry in the blob schedule")]
    MissingBlobLimits {
        /// The name of the hardfork that lacks blob limits.
        fork: String,
    },
    /// Too many settings changes are scheduled for future blocks.
    #[error(
        "too many settings changes are scheduled already ({got}): wait until one has taken effect"
    )]
    TooManyPendingChanges {
        /// The number of settings changes that are scheduled for future blocks.
        got: usize,
    },
    /// An allowlist change is invalid for the current allowlist.
    #[error("{error}")]
    Allowlist {
        /// The name of the allowlist: `senders` or `deployers`.
        list: &'static str,
        /// The reason why the allowlist change is invalid.
        error: AllowlistError,
    },
    /// An allowlist cannot be changed before the log has the genesis options.
    #[error("the members have not agreed on their genesis options yet: start all of them first")]
    GenesisNotAgreed,
    /// The change has a `from_block`, but one of its settings cannot be scheduled.
    #[error("allowlists and `--hardfork` apply from the next block: omit `--from-block`")]
    NotSchedulable,
    /// The cluster follows another chain, whose hardfork schedule applies.
    #[error(
        "`--hardfork` cannot be used while this cluster follows another chain: run `blockraft \
         take-over` first"
    )]
    FollowingUpstream,
    /// Free gas cannot be enabled once the chain has a base fee, and cannot be disabled.
    #[error("`--free-gas` can be set only while the chain has no base fee, and cannot be undone")]
    InvalidFreeGasChange,
    /// The hardfork schedule is inconsistent.
    #[error(transparent)]
    InvalidHardforkSchedule(#[from] ChainSpecError),
}

impl ReplicatedSettings {
    /// Builds the settings of a chain from the specification and the options of its genesis, whose
    /// gas limit must be present, and from its stored settings record.
    pub fn new(
        genesis_spec: Arc<ChainSpec>,
        local_options: ClusterOptions,
        record: StoredClusterSettings,
    ) -> Result<Self, ChainSpecError> {
        let hardforks = record.changes.iter().flat_map(|change| &change.forks);
        let hardforks: Vec<_> =
            hardforks.filter(|(key, _)| hardfork::is_supported_hardfork_key(key)).collect();
        let blobs = record.changes.iter().flat_map(|change| &change.blob_schedule);
        let blobs: Vec<_> = blobs.collect();
        let spec = genesis_spec.with_take_over(record.first_take_over_height());
        let spec = if hardforks.is_empty() && blobs.is_empty() {
            spec
        } else {
            spec.with_hardfork_changes(hardforks.into_iter(), blobs.into_iter())?
        };
        let default_options = match &record.genesis {
            // Options that affect only this member's data directory keep their local values.
            Some(agreed) => {
                let Allowlists { senders, deployers } = record.allowlists.clone();
                let shards = local_options.shards;
                let engine = local_options.engine;
                ClusterOptions { shards, engine, senders, deployers, ..agreed.clone() }
            }
            None => local_options,
        };
        let chain_id = record.changes.iter().rev().find_map(|change| change.chain_id);
        let spec = spec
            .with_chain_id(chain_id.unwrap_or(spec.chain_id))
            .with_recorded_poa_rules(record.foreign.clone());

        let first_block = |change: &SettingsChange| change.from_block.unwrap_or(0);
        let changes = record.changes.iter();
        let limits = changes
            .clone()
            .filter_map(|change| Some((first_block(change), change.code_size_limit?)));
        let installs = changes.filter(|change| change.install_contracts).map(first_block);
        let spec = spec.with_rules_from_options(&default_options).with_execution_settings(
            &default_options,
            limits.collect(),
            installs.collect(),
        );
        Ok(Self { record, default_options, genesis_spec, spec: Arc::new(spec) })
    }

    /// Returns the stored form of the settings.
    pub fn stored_form(&self) -> &StoredClusterSettings {
        &self.record
    }

    /// Returns the cluster version, which selects the rules by which members apply the log.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.record.version
    }

    /// Returns the kind of chain that the log records.
    pub fn logged_kind(&self) -> LoggedChainKind {
        let is_development = self.record.genesis.as_ref().is_some_and(|agreed| agreed.development);
        LoggedChainKind { source: self.record.source, is_development }
    }

    /// Returns the options before any change of settings: those that the members have agreed on.
    ///
    /// Until the log has them, they come from this member's genesis file. Replicated outcomes must
    /// therefore take the kind of chain from [`Self::logged_kind`].
    pub fn default_options(&self) -> &ClusterOptions {
        &self.default_options
    }

    /// Returns the allowlists that this member enforces as leader: the agreed ones, or those of its
    /// genesis file until the log has any. Replicated outcomes depend only on
    /// [`StoredClusterSettings::allowlists`].
    pub fn effective_allowlists(&self) -> Allowlists {
        Allowlists {
            senders: self.default_options.senders.clone(),
            deployers: self.default_options.deployers.clone(),
        }
    }

    /// Returns the minimum timestamp of `block` if a `hardfork` change takes effect there, so that
    /// its hardforks are active. Otherwise returns 0.
    pub fn earliest_upgrade_timestamp(&self, block: u64) -> u64 {
        let changes = self.record.changes.iter().filter(|change| change.from_block == Some(block));
        let upgrades = changes.filter(|change| change.hardfork.is_some());
        let times =
            upgrades.flat_map(|change| &change.forks).filter(|(key, _)| key.ends_with("Time"));
        times.filter_map(|(_, activation)| *activation).min().unwrap_or(0)
    }

    /// Returns the chain specification for all blocks, including the hardforks that settings have
    /// scheduled.
    pub fn spec(&self) -> &Arc<ChainSpec> {
        &self.spec
    }

    /// Returns the merged operator changes of settings that are in effect at `block`.
    pub fn merged_changes_at(&self, block: u64) -> SettingsChange {
        let is_in_effect =
            |change: &&SettingsChange| change.from_block.is_none_or(|from| from <= block);
        let changes = self.record.changes.iter().filter(is_in_effect).cloned();
        changes.fold(SettingsChange::default(), |before, change| change.merge_over(before))
    }

    /// Returns all cluster options in effect at `block`. The gas limit is always present.
    pub fn options_at(&self, block: u64) -> ClusterOptions {
        // There is no `..`, so that a new setting must be classified here.
        let SettingsChange {
            block_time_ms,
            empty_block_time_ms,
            fee_recipient,
            gas_limit,
            min_priority_fee,
            code_size_limit,
            free_gas,
            // These are in the chain specification, or in the record's allowlists.
            from_block: _,
            install_contracts: _,
            chain_id: _,
            forks: _,
            blob_schedule: _,
            hardfork: _,
            senders: _,
            deployers: _,
        } = self.merged_changes_at(block);
        let defaults = &self.default_options;
        ClusterOptions {
            block_time_ms: block_time_ms.unwrap_or(defaults.block_time_ms),
            empty_block_time_ms: empty_block_time_ms.unwrap_or(defaults.empty_block_time_ms),
            fee_recipient: fee_recipient.unwrap_or(defaults.fee_recipient),
            gas_limit: gas_limit.or(defaults.gas_limit),
            min_priority_fee: min_priority_fee.unwrap_or(defaults.min_priority_fee),
            code_size_limit: code_size_limit.or(defaults.code_size_limit),
            gasless: defaults.gasless || free_gas == Some(true),
            ..defaults.clone()
        }
    }

    /// Returns the activation time or height of each hardfork, by genesis file key.
    pub fn hardfork_activations(&self) -> BTreeMap<String, u64> {
        let supported = hardfork::schedulable_hardfork_keys()
            .filter_map(|key| Some((key.to_owned(), self.spec.hardfork_activation_by_key(key)?)));
        let mut hardforks: BTreeMap<String, u64> = supported.collect();
        // Hardforks that this release cannot run are missing from the chain spec, so take them from
        // the changes.
        for (key, activation) in self.record.changes.iter().flat_map(|change| &change.forks) {
            match activation {
                Some(activation) => drop(hardforks.insert(key.clone(), *activation)),
                None => drop(hardforks.remove(key)),
            }
        }
        hardforks
    }

    /// Returns the keys of the scheduled hardforks that are not yet active at `head`.
    pub fn pending_hardforks(&self, head: &Header) -> Vec<String> {
        let head_point =
            |key: &str| hardfork::number_or_timestamp_for_key(key, head.number, head.timestamp);
        let pending = self
            .hardfork_activations()
            .into_iter()
            .filter(|(key, activation)| *activation > head_point(key));
        pending.map(|(key, _)| key).collect()
    }

    /// Returns whether a block built at Raft log index `pool_index` was built with these settings.
    /// A block built with earlier settings is rejected, and its leader builds it again.
    pub fn accepts_block_built_at(&self, pool_index: u64) -> bool {
        pool_index >= self.record.index
    }

    /// Returns a hardfork that is active at the given block but that this release cannot run, if
    /// there is one.
    pub fn unsupported_active_hardfork(&self, number: u64, timestamp: u64) -> Option<&str> {
        let scheduled = self.record.changes.iter().flat_map(|change| &change.forks);
        let scheduled: BTreeMap<_, _> = scheduled.collect();
        let active = |(key, activation): &(&String, &Option<u64>)| {
            activation.is_some_and(|activation| {
                activation <= hardfork::number_or_timestamp_for_key(key, number, timestamp)
            })
        };
        let mut active = scheduled.into_iter().filter(active);
        active
            .find(|(key, _)| !hardfork::is_supported_hardfork_key(key))
            .map(|(key, _)| key.as_str())
    }

    /// Validates an operator's request to change settings, and returns the change that the leader
    /// proposes for it.
    pub fn prepare_change(
        &self,
        request: &SettingsChange,
        head: &Header,
    ) -> Result<SettingsChange, SettingsError> {
        let resolve = |list, change: &Option<AllowlistChange>, current| {
            let resolved = change.as_ref().map(|change| change.resolve_against(current));
            resolved.transpose().map_err(|error| SettingsError::Allowlist { list, error })
        };
        let lists = &self.record.allowlists;
        let change = SettingsChange {
            senders: resolve("senders", &request.senders, lists.senders.as_ref())?,
            deployers: resolve("deployers", &request.deployers, lists.deployers.as_ref())?,
            ..request.clone()
        };
        self.validate_change(&change, head)?;
        Ok(change)
    }

    /// Validates a settings change before the leader proposes it, including the checks that
    /// [`Self::apply_entry`] omits.
    pub fn validate_change(
        &self,
        change: &SettingsChange,
        head: &Header,
    ) -> Result<(), SettingsError> {
        if change.is_empty() {
            return Err(SettingsError::EmptyChange);
        }
        change.validate_ranges()?;
        if change.from_block.is_some() && (change.changes_allowlists() || change.hardfork.is_some())
        {
            return Err(SettingsError::NotSchedulable);
        }
        self.validate_upgrade_and_free_gas(change, head)?;
        for key in change.forks.keys() {
            if !hardfork::is_supported_hardfork_key(key) {
                return Err(SettingsError::UnknownHardfork { key: key.clone() });
            }
        }
        for hardfork in change.blob_schedule.keys() {
            if !hardfork::blob_hardfork_names().any(|known| known == hardfork) {
                return Err(SettingsError::NotBlobHardfork { fork: hardfork.clone() });
            }
        }
        let is_pending = |change: &&SettingsChange| change.from_block > Some(head.number + 1);
        let got = self.record.changes.iter().filter(is_pending).count();
        if got >= limits::SETTINGS_PENDING_CHANGE_COUNT_MAX {
            return Err(SettingsError::TooManyPendingChanges { got });
        }
        let entry = SettingsLogEntry {
            after: self.record.index,
            content: SettingsEntryContent::Change(change.clone()),
        };
        let after = self.apply_entry(&entry, self.record.index + 1, head)?;
        // Earlier releases reject later hardforks without Paris. Either record proves that no
        // member runs such a release.
        let is_agreed = self.record.genesis.as_ref().is_some_and(|options| options.signers);
        if !is_agreed
            && self.record.source.is_unrecorded()
            && self.spec.validate_paris_scheduled().is_ok()
        {
            after.spec.validate_paris_scheduled()?;
        }
        for (key, activation) in &change.forks {
            let hardfork = key.trim_end_matches("Time");
            let has_blobs = after.spec.config().blob_schedule.contains_key(hardfork);
            if activation.is_some() && hardfork.starts_with("bpo") && !has_blobs {
                return Err(SettingsError::MissingBlobLimits { fork: hardfork.to_owned() });
            }
        }
        Ok(())
    }

    /// Returns the settings after applying the settings entry at log index `index` on top of the
    /// block `head`.
    pub fn apply_entry(
        &self,
        entry: &SettingsLogEntry,
        index: u64,
        head: &Header,
    ) -> Result<Self, SettingsError> {
        if entry.after != self.record.index {
            return Err(SettingsError::Outdated);
        }
        let mut record = StoredClusterSettings { index, ..self.record.clone() };
        match &entry.content {
            SettingsEntryContent::Genesis(options) => record.set_genesis_options(options.clone()),
            SettingsEntryContent::Version(version) => record.version = record.version.max(*version),
            SettingsEntryContent::Keys(change) => record.key_table.apply(change),
            SettingsEntryContent::InstanceId(id) => {
                record.instance_id.get_or_insert(*id);
            }
            SettingsEntryContent::Source(BlockSourceChange::Transitions(added))
                if !added
                    .iter()
                    .all(|transition| transition.starts_after_head(&self.spec, head)) =>
            {
                return Err(SettingsError::Outdated);
            }
            SettingsEntryContent::Source(change) => change.apply(&mut record, head)?,
            SettingsEntryContent::Change(change) => {
                let next = head.number + 1;
                let from_block = change.from_block.unwrap_or(next);
                if from_block < next {
                    return Err(SettingsError::BlockAlreadyBuilt { from_block, next });
                }
                self.validate_hardforks_not_active(change, head)?;
                let mut change = SettingsChange { from_block: Some(from_block), ..change.clone() };
                record.apply_allowlist_changes(&mut change)?;
                if let Some(upgrade) = &change.hardfork {
                    change.forks.extend(upgrade.missing_activations(&self.spec, head));
                    change.install_contracts |= upgrade.includes_hardfork("cancunTime");
                }
                if !change.is_empty() {
                    record.insert_change(change);
                }
            }
        }
        Ok(Self::new(self.genesis_spec.clone(), self.default_options.clone(), record)?)
    }

    /// Validates the `hardfork` and `free_gas` fields of a settings change.
    fn validate_upgrade_and_free_gas(
        &self,
        change: &SettingsChange,
        head: &Header,
    ) -> Result<(), SettingsError> {
        if let Some(upgrade) = &change.hardfork {
            if !upgrade.includes_hardfork(&upgrade.key) {
                return Err(SettingsError::UnknownHardfork { key: upgrade.key.clone() });
            }
            if self.logged_kind().is_following() {
                return Err(SettingsError::FollowingUpstream);
            }
        }
        // Blocks are validated with one rule for the whole chain, so no earlier block may have a
        // base fee.
        let has_base_fee = head.base_fee_per_gas.is_some_and(|fee| fee > 0);
        match (change.free_gas, self.options_at(u64::MAX).gasless) {
            (Some(true), false) if has_base_fee => Err(SettingsError::InvalidFreeGasChange),
            (Some(false), true) => Err(SettingsError::InvalidFreeGasChange),
            _ => Ok(()),
        }
    }

    /// Checks that no hardfork is moved from or to a point that the chain has already passed.
    fn validate_hardforks_not_active(
        &self,
        change: &SettingsChange,
        head: &Header,
    ) -> Result<(), SettingsError> {
        for (key, activation) in &change.forks {
            let head_point =
                hardfork::number_or_timestamp_for_key(key, head.number, head.timestamp);
            let scheduled = self.spec.hardfork_activation_by_key(key);
            if let Some(activation) = scheduled
                .into_iter()
                .chain(*activation)
                .find(|activation| *activation <= head_point)
            {
                return Err(SettingsError::HardforkAlreadyActive {
                    key: key.clone(),
                    at: activation,
                    head: head_point,
                });
            }
        }
        for hardfork in change.blob_schedule.keys() {
            let key = format!("{hardfork}Time");
            if let Some(activation) = self
                .spec
                .hardfork_activation_by_key(&key)
                .filter(|activation| *activation <= head.timestamp)
            {
                return Err(SettingsError::HardforkAlreadyActive {
                    key,
                    at: activation,
                    head: head.timestamp,
                });
            }
        }
        Ok(())
    }
}

impl StoredClusterSettings {
    /// Decodes the settings. It is not generic, so other crates do not compile the decoder again.
    pub fn from_json(json: &[u8]) -> serde_json::Result<Self> {
        serde_json::from_slice(json)
    }

    /// Records the genesis options. Allowlists are taken only from the first call, so that a later
    /// one cannot undo a change.
    pub fn set_genesis_options(&mut self, mut options: ClusterOptions) {
        let senders = options.senders.take();
        let deployers = options.deployers.take();
        if self.genesis.replace(options).is_none() {
            self.allowlists = Allowlists { senders, deployers };
        }
    }

    /// Applies the allowlist changes in `change` to this record, and removes them from `change`.
    fn apply_allowlist_changes(
        &mut self,
        change: &mut SettingsChange,
    ) -> Result<(), SettingsError> {
        if change.changes_allowlists() && self.genesis.is_none() {
            return Err(SettingsError::GenesisNotAgreed);
        }
        let Allowlists { senders, deployers } = &mut self.allowlists;
        for (list, change) in
            [(senders, change.senders.take()), (deployers, change.deployers.take())]
        {
            if let Some(change) = change {
                *list = change.apply(list.take());
            }
        }
        Ok(())
    }

    /// Inserts a settings change in the order in which changes take effect. Its `from_block` must
    /// be set.
    pub fn insert_change(&mut self, change: SettingsChange) {
        let position = self.changes.partition_point(|other| other.from_block <= change.from_block);
        self.changes.insert(position, change);
        // Merge the oldest changes. They are already in effect, because fewer changes may be
        // pending than are kept.
        while self.changes.len() > limits::SETTINGS_CHANGE_COUNT_MAX {
            let active_count =
                limits::SETTINGS_CHANGE_COUNT_MAX - limits::SETTINGS_PENDING_CHANGE_COUNT_MAX;
            let mut oldest = self.changes[..active_count].iter();
            let position = oldest.position(|change| !change.changes_execution()).unwrap_or(0);
            let first = self.changes.remove(position);
            let second = self.changes.remove(position);
            self.changes.insert(position, second.merge_over(first));
        }
    }
}
