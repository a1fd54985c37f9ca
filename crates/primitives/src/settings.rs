//! Settings that all members share: what the genesis file says, and what was set since, through the log.
//!
//! A `Settings` entry either keeps the genesis file's options of the leader that wrote the first one, so that members
//! whose files differ go by the same, or changes some values from a block on. Forks have their own beginning: a time
//! or a height.
//!
//! **Invariant**: whether an entry counts depends on the entry and the chain alone, never on what a release knows. The
//! leader has checked the rest on the settings that the entry names, and it counts on those only.

use crate::{
    ChainSpec, ClusterGenesis, ClusterOptions, ClusterVersion, GenesisError, chain_spec, limits,
};
use alloy_consensus::Header;
use alloy_primitives::Address;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, sync::Arc};

/// The content of a `Settings` entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SettingsEntry {
    /// Index of the settings entry before this one; 0 where there is none. On any other it does not count.
    pub after: u64,
    /// What is new.
    pub content: SettingsContent,
}

/// The kinds of settings entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum SettingsContent {
    /// The options of a leader's genesis file, gas limit included: what holds where nothing was set.
    Genesis(ClusterOptions),
    /// Values that an operator set.
    Change(SettingsChange),
    /// A version that every member's program has.
    Version(ClusterVersion),
}

/// Values that hold from a block on. What is absent stays as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct SettingsChange {
    /// The first block that the values hold for; the next one when absent. Forks have their own beginning.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from_block: Option<u64>,
    /// Gas limit that blocks move to, by 1/1024 a block.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gas_limit: Option<u64>,
    /// Milliseconds between blocks; 0 cuts a block as soon as there is a transaction.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub block_time_ms: Option<u64>,
    /// Milliseconds between blocks while there are no transactions; 0 makes no difference between the two.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub empty_block_time_ms: Option<u64>,
    /// Wei a gas that a transaction must offer beyond the base fee.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_priority_fee: Option<u64>,
    /// Receives priority fees.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fee_recipient: Option<Address>,
    /// Bytes of code that a new contract may have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code_size_limit: Option<u64>,
    /// The first block begins by installing the system contracts that the state lacks.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub install_contracts: bool,
    /// The chain id, at once and for all blocks. Only clients of a development chain set it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub chain_id: Option<u64>,
    /// Where forks begin, by their keys of a genesis file: `amsterdamTime` at a time, `berlinBlock` at a height; `None`
    /// takes one back that has not begun.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub forks: BTreeMap<String, Option<u64>>,
    /// Blobs of a block from a fork on, by the fork's name in a genesis file's `blobSchedule`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub blob_schedule: BTreeMap<String, BlobLimits>,
}

/// How many blobs a block has, as in a genesis file's `blobSchedule` (EIP-7840).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct BlobLimits {
    /// With more, blobs become dearer.
    pub target: u64,
    /// The most.
    pub max: u64,
    /// How slowly the price follows: the higher, the slower.
    pub base_fee_update_fraction: u64,
}

/// All settings entries that counted: what storage keeps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SettingsRecord {
    /// Index of the last entry; 0 where there was none.
    pub index: u64,
    /// The options that the first entry brought.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub genesis: Option<ClusterOptions>,
    /// Later changes, in the order in which they take effect. Each has its first block.
    pub changes: Vec<SettingsChange>,
    /// The highest version that an entry named.
    #[serde(default, skip_serializing_if = "ClusterVersion::is_first")]
    pub version: ClusterVersion,
}

/// The settings in force, with the rules that follow from them.
#[derive(Clone, Debug)]
pub struct Settings {
    record: SettingsRecord,
    /// Options where nothing was set; the gas limit is there.
    base: ClusterOptions,
    genesis_spec: Arc<ChainSpec>,
    spec: Arc<ChainSpec>,
}

/// Why settings cannot be changed so.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    /// No value is given.
    #[error("nothing to set")]
    Nothing,
    /// Another entry came first.
    #[error("the settings have been changed meanwhile: look at them and ask again")]
    Outdated,
    /// The chain is past the block.
    #[error("block {from_block} is built already: the next one is {next}")]
    Built {
        /// Where the values should begin.
        from_block: u64,
        /// The first that may be asked for.
        next: u64,
    },
    /// The chain is past the fork's beginning, old or new.
    #[error(
        "`{key}` cannot be changed: {at} is not after the last block, which has {head}; a fork that has begun stays, and a new one needs a later beginning"
    )]
    ForkBegun {
        /// The fork.
        key: String,
        /// Its time or height.
        at: u64,
        /// The last block's.
        head: u64,
    },
    /// Not a fork that can be set.
    #[error("no fork begins with `{key}`; there are {}", chain_spec::fork_keys().collect::<Vec<_>>().join(", "))]
    UnknownFork {
        /// What was asked for.
        key: String,
    },
    /// A value that makes no chain.
    #[error("`{key}` is {expected}, got {got}")]
    Range {
        /// The setting.
        key: &'static str,
        /// The value found.
        got: u64,
        /// What it may be.
        expected: &'static str,
    },
    /// Not a fork that blobs depend on.
    #[error("`{fork}` has no blobs of its own; there are {}", chain_spec::blob_forks().collect::<Vec<_>>().join(", "))]
    NoBlobFork {
        /// What was asked for.
        fork: String,
    },
    /// A fork that changes nothing but blobs, and does not say how.
    #[error("`{fork}` needs its blobs in the blob schedule")]
    NoBlobLimits {
        /// The fork.
        fork: String,
    },
    /// Too many changes wait for their block.
    #[error("{got} changes wait for their blocks already")]
    Full {
        /// How many.
        got: usize,
    },
    /// The forks do not fit together.
    #[error(transparent)]
    Forks(#[from] GenesisError),
}

impl SettingsChange {
    fn is_empty(&self) -> bool {
        Self { from_block: None, ..self.clone() } == Self::default()
    }

    /// These values over earlier ones.
    fn over(self, before: Self) -> Self {
        let (mut forks, mut blob_schedule) = (before.forks, before.blob_schedule);
        forks.extend(self.forks);
        blob_schedule.extend(self.blob_schedule);
        Self {
            from_block: self.from_block.max(before.from_block),
            gas_limit: self.gas_limit.or(before.gas_limit),
            block_time_ms: self.block_time_ms.or(before.block_time_ms),
            empty_block_time_ms: self.empty_block_time_ms.or(before.empty_block_time_ms),
            min_priority_fee: self.min_priority_fee.or(before.min_priority_fee),
            fee_recipient: self.fee_recipient.or(before.fee_recipient),
            code_size_limit: self.code_size_limit.or(before.code_size_limit),
            install_contracts: self.install_contracts,
            chain_id: self.chain_id.or(before.chain_id),
            forks,
            blob_schedule,
        }
    }

    /// Returns whether executing an old block again needs this change's own first block.
    fn changes_execution(&self) -> bool {
        self.code_size_limit.is_some() || self.install_contracts
    }

    fn check_ranges(&self) -> Result<(), SettingsError> {
        const DAY_MS: u64 = 86_400_000;
        let range = |key, value: Option<u64>, (min, max), expected| match value {
            Some(got) if !(min..=max).contains(&got) => {
                Err(SettingsError::Range { key, got, expected })
            }
            _ => Ok(()),
        };
        let day = "0 to 86400000 ms";
        range(
            "gasLimit",
            self.gas_limit,
            (21_000, i64::MAX as u64),
            "21000 to 9223372036854775807",
        )?;
        range(
            "codeSizeLimit",
            self.code_size_limit,
            (1024, u32::MAX.into()),
            "1024 to 4294967295 bytes",
        )?;
        for blobs in self.blob_schedule.values() {
            let fraction = Some(blobs.base_fee_update_fraction);
            range("max", Some(blobs.max), (1, limits::BLOCK_BLOB_COUNT_MAX), "1 to 4096 blobs")?;
            range(
                "target",
                Some(blobs.target),
                (1, blobs.max),
                "1 blob or more, and no more than `max`",
            )?;
            range("baseFeeUpdateFraction", fraction, (1, u64::MAX), "1 or more")?;
        }
        range("blockTimeMs", self.block_time_ms, (0, DAY_MS), day)?;
        range("emptyBlockTimeMs", self.empty_block_time_ms, (0, DAY_MS), day)
    }
}

impl Settings {
    /// The settings of a chain with this genesis after these entries.
    pub fn new(genesis: &ClusterGenesis, record: SettingsRecord) -> Result<Self, GenesisError> {
        Self::build(Arc::new(genesis.spec.clone()), genesis.agreed_options(), record)
    }

    fn build(
        genesis_spec: Arc<ChainSpec>,
        own: ClusterOptions,
        record: SettingsRecord,
    ) -> Result<Self, GenesisError> {
        let forks = record.changes.iter().flat_map(|change| &change.forks);
        let forks: Vec<_> = forks.filter(|(key, _)| chain_spec::runs_fork(key)).collect();
        let blobs = record.changes.iter().flat_map(|change| &change.blob_schedule);
        let blobs: Vec<_> = blobs.collect();
        let spec = match forks.is_empty() && blobs.is_empty() {
            true => genesis_spec.clone(),
            false => Arc::new(genesis_spec.with_forks(forks.into_iter(), blobs.into_iter())?),
        };
        let base = match &record.genesis {
            // What concerns one member's directory alone stays its own.
            Some(agreed) => {
                ClusterOptions { shards: own.shards, engine: own.engine, ..agreed.clone() }
            }
            None => own,
        };
        let chain_id = record.changes.iter().rev().find_map(|change| change.chain_id);
        let spec = spec.with_chain_id(chain_id.unwrap_or(spec.chain_id));
        let spec = Arc::new(spec.with_exemptions(&base).with_settings(&base, &record.changes));
        Ok(Self { record, base, genesis_spec, spec })
    }

    /// The stored form of the settings.
    pub fn record(&self) -> &SettingsRecord {
        &self.record
    }

    /// Returns the version of the rules by which members apply the log.
    pub fn version(&self) -> ClusterVersion {
        self.record.version
    }

    /// Whether the members have agreed on a chain for development.
    pub fn is_for_development(&self) -> bool {
        self.record.genesis.as_ref().is_some_and(|agreed| agreed.development)
    }

    /// The rules of all blocks, with the forks that were set.
    pub fn spec(&self) -> &Arc<ChainSpec> {
        &self.spec
    }

    /// The operators' changes that apply to a block.
    pub fn set_at(&self, block: u64) -> SettingsChange {
        let holds = |change: &&SettingsChange| change.from_block.is_none_or(|from| from <= block);
        let changes = self.record.changes.iter().filter(holds).cloned();
        changes.fold(SettingsChange::default(), |before, change| change.over(before))
    }

    /// All values that hold for a block; the gas limit is there.
    pub fn at(&self, block: u64) -> ClusterOptions {
        let set = self.set_at(block);
        let base = &self.base;
        ClusterOptions {
            block_time_ms: set.block_time_ms.unwrap_or(base.block_time_ms),
            empty_block_time_ms: set.empty_block_time_ms.unwrap_or(base.empty_block_time_ms),
            fee_recipient: set.fee_recipient.unwrap_or(base.fee_recipient),
            gas_limit: set.gas_limit.or(base.gas_limit),
            min_priority_fee: set.min_priority_fee.unwrap_or(base.min_priority_fee),
            code_size_limit: set.code_size_limit.or(base.code_size_limit),
            ..base.clone()
        }
    }

    /// Where forks begin, by their keys of a genesis file.
    pub fn forks(&self) -> BTreeMap<String, u64> {
        let own = chain_spec::fork_keys()
            .filter_map(|key| Some((key.to_owned(), self.spec.fork_start(key)?)));
        let mut forks: BTreeMap<String, u64> = own.collect();
        // Those that this release cannot run are in no rules.
        for (key, at) in self.record.changes.iter().flat_map(|change| &change.forks) {
            match at {
                Some(at) => drop(forks.insert(key.clone(), *at)),
                None => drop(forks.remove(key)),
            }
        }
        forks
    }

    /// Forks that wait for their beginning behind a block.
    pub fn forks_after(&self, head: &Header) -> Vec<String> {
        let place = |key: &str| chain_spec::place_of(key, head.number, head.timestamp);
        let waiting = self.forks().into_iter().filter(|(key, at)| *at > place(key));
        waiting.map(|(key, _)| key).collect()
    }

    /// Whether a block cut when the log had been applied up to `pool_index` was made by these settings. One that
    /// was made by earlier ones does not join the chain; its leader makes it again.
    pub fn hold_for(&self, pool_index: u64) -> bool {
        pool_index >= self.record.index
    }

    /// A fork that has begun at a block and that this release cannot run.
    pub fn missing_fork(&self, number: u64, timestamp: u64) -> Option<&str> {
        let scheduled = self.record.changes.iter().flat_map(|change| &change.forks);
        let scheduled: BTreeMap<_, _> = scheduled.collect();
        let begun = |(key, at): &(&String, &Option<u64>)| {
            at.is_some_and(|at| at <= chain_spec::place_of(key, number, timestamp))
        };
        let mut begun = scheduled.into_iter().filter(begun);
        begun.find(|(key, _)| !chain_spec::runs_fork(key)).map(|(key, _)| key.as_str())
    }

    /// Whether a leader may propose this change: all that [`Self::apply`] leaves to it.
    pub fn check(&self, change: &SettingsChange, head: &Header) -> Result<(), SettingsError> {
        if change.is_empty() {
            return Err(SettingsError::Nothing);
        }
        change.check_ranges()?;
        for key in change.forks.keys() {
            if !chain_spec::runs_fork(key) {
                return Err(SettingsError::UnknownFork { key: key.clone() });
            }
        }
        for fork in change.blob_schedule.keys() {
            if !chain_spec::blob_forks().any(|known| known == fork) {
                return Err(SettingsError::NoBlobFork { fork: fork.clone() });
            }
        }
        let waiting = |change: &&SettingsChange| change.from_block > Some(head.number + 1);
        let got = self.record.changes.iter().filter(waiting).count();
        if got >= limits::SETTINGS_WAITING_COUNT_MAX {
            return Err(SettingsError::Full { got });
        }
        let entry = SettingsEntry {
            after: self.record.index,
            content: SettingsContent::Change(change.clone()),
        };
        let after = self.apply(&entry, self.record.index + 1, head)?;
        for (key, at) in &change.forks {
            let fork = key.trim_end_matches("Time");
            let has_blobs = after.spec.config().blob_schedule.contains_key(fork);
            if at.is_some() && fork.starts_with("bpo") && !has_blobs {
                return Err(SettingsError::NoBlobLimits { fork: fork.to_owned() });
            }
        }
        Ok(())
    }

    /// The settings after the entry at log index `index`, which is applied on the block `head`.
    pub fn apply(
        &self,
        entry: &SettingsEntry,
        index: u64,
        head: &Header,
    ) -> Result<Self, SettingsError> {
        if entry.after != self.record.index {
            return Err(SettingsError::Outdated);
        }
        let mut record = SettingsRecord { index, ..self.record.clone() };
        match &entry.content {
            SettingsContent::Genesis(options) => record.genesis = Some(options.clone()),
            SettingsContent::Version(version) => record.version = record.version.max(*version),
            SettingsContent::Change(change) => {
                let next = head.number + 1;
                let from_block = change.from_block.unwrap_or(next);
                if from_block < next {
                    return Err(SettingsError::Built { from_block, next });
                }
                self.check_forks(change, head)?;
                record.add(SettingsChange { from_block: Some(from_block), ..change.clone() });
            }
        }
        Ok(Self::build(self.genesis_spec.clone(), self.base.clone(), record)?)
    }

    /// A fork moves neither from nor to where the chain has been.
    fn check_forks(&self, change: &SettingsChange, head: &Header) -> Result<(), SettingsError> {
        for (key, at) in &change.forks {
            let here = chain_spec::place_of(key, head.number, head.timestamp);
            let before = self.spec.fork_start(key);
            if let Some(at) = before.into_iter().chain(*at).find(|at| *at <= here) {
                return Err(SettingsError::ForkBegun { key: key.clone(), at, head: here });
            }
        }
        for fork in change.blob_schedule.keys() {
            let key = format!("{fork}Time");
            if let Some(at) = self.spec.fork_start(&key).filter(|at| *at <= head.timestamp) {
                return Err(SettingsError::ForkBegun { key, at, head: head.timestamp });
            }
        }
        Ok(())
    }
}

impl SettingsRecord {
    fn add(&mut self, change: SettingsChange) {
        let place = self.changes.partition_point(|other| other.from_block <= change.from_block);
        self.changes.insert(place, change);
        // The first ones have begun long ago: fewer may wait than are kept.
        while self.changes.len() > limits::SETTINGS_CHANGE_COUNT_MAX {
            let begun = limits::SETTINGS_CHANGE_COUNT_MAX - limits::SETTINGS_WAITING_COUNT_MAX;
            let mut oldest = self.changes[..begun].iter();
            let place = oldest.position(|change| !change.changes_execution()).unwrap_or(0);
            let first = self.changes.remove(place);
            let second = self.changes.remove(place);
            self.changes.insert(place, second.over(first));
        }
    }
}
