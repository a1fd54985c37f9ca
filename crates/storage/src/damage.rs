//! Describes on-disk corruption and its location, as `blockraft db` reports it.

use crate::StorageError;
use alloy_primitives::B256;
use serde::Serialize;
use std::fmt;

/// A report of damaged data on disk, with its location as far as it is known.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct DataCorruptionReport {
    /// The index of the damaged state shard; `None` if the damage is in the chain's database.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shard: Option<usize>,
    /// The damaged partition, which is the first byte of its hashed addresses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partition: Option<u8>,
    /// The table, named as in `tables.rs`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub table: Option<&'static str>,
    /// The hashed address or the code hash of the damaged record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<B256>,
    /// The hashed storage slot of the damaged record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slot: Option<B256>,
    /// The number of the block that a damaged history or chain record belongs to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub block: Option<u64>,
    /// Description of the problem.
    pub problem: String,
}

impl DataCorruptionReport {
    /// Creates a report of damage that affects a whole state shard.
    pub fn in_shard(shard: usize, problem: impl Into<String>) -> Self {
        Self { shard: Some(shard), problem: problem.into(), ..Self::default() }
    }

    /// Creates a report of damage in the chain's database.
    pub fn in_chain(problem: impl Into<String>) -> Self {
        Self { problem: problem.into(), ..Self::default() }
    }

    pub(crate) fn in_table(shard: usize, table: &'static str, problem: impl Into<String>) -> Self {
        Self { table: Some(table), ..Self::in_shard(shard, problem) }
    }

    /// Creates a report of damage at a key of a state table. The parts that a truncated key lacks
    /// are omitted.
    pub(crate) fn at_key(
        shard: usize,
        table: &'static str,
        key: &[u8],
        problem: impl Into<String>,
    ) -> Self {
        let hash = |from: usize| key.get(from..from + 32).map(B256::from_slice);
        Self {
            partition: key.first().copied(),
            key: hash(0),
            slot: hash(32),
            ..Self::in_table(shard, table, problem)
        }
    }

    pub(crate) fn from_error(shard: usize, table: &'static str, error: &StorageError) -> Self {
        Self::in_table(shard, table, error.to_string())
    }
}

impl fmt::Display for DataCorruptionReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.shard {
            Some(shard) => write!(f, "shard {shard}")?,
            None => f.write_str("chain")?,
        }
        if let Some(partition) = self.partition {
            write!(f, ", partition {partition:#04x}")?;
        }
        if let Some(table) = self.table {
            write!(f, ", table {table}")?;
        }
        if let Some(key) = self.key {
            write!(f, ", key {key}")?;
        }
        if let Some(slot) = self.slot {
            write!(f, ", slot {slot}")?;
        }
        if let Some(block) = self.block {
            write!(f, ", block {block}")?;
        }
        write!(f, ": {}", self.problem)
    }
}
