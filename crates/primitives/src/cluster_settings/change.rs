//! A change of replicated settings: its values, their ranges, and how changes merge.
//!
//! The methods that treat settings differently name every field, so that a new setting must be
//! classified in each.

use super::SettingsError;
use crate::{AllowlistChange, HardforkUpgrade, chain_spec::BlobLimits, limits};
use alloy_primitives::Address;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A change of settings that applies from a given block on. Absent values stay unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct SettingsChange {
    /// The first block that the changed settings apply to; by default the next one. Hardforks have
    /// their own activation point.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from_block: Option<u64>,
    /// The target gas limit. Each block moves towards it by up to 1/1024.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gas_limit: Option<u64>,
    /// The block time in milliseconds. With 0, a block is built as soon as there is a transaction.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub block_time_ms: Option<u64>,
    /// Milliseconds between blocks while there are no transactions; 0 uses the normal block time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub empty_block_time_ms: Option<u64>,
    /// The minimum priority fee of a transaction, in wei per gas.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_priority_fee: Option<u64>,
    /// The account that receives priority fees.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fee_recipient: Option<Address>,
    /// The maximum code size of a new contract, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code_size_limit: Option<u64>,
    /// Whether the change's first block starts by installing the system contracts that the state
    /// lacks.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub install_contracts: bool,
    /// The chain id, which applies immediately and to all blocks. Only clients of a development
    /// chain set it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub chain_id: Option<u64>,
    /// Hardfork activations, by genesis file key: a time for `amsterdamTime`, a height for
    /// `berlinBlock`. `None` cancels a hardfork that is not active yet.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub forks: BTreeMap<String, Option<u64>>,
    /// Blob limits by hardfork, keyed as in a genesis file's `blobSchedule`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub blob_schedule: BTreeMap<String, BlobLimits>,
    /// The hardfork that the next block activates. Applying the change adds it and the missing
    /// earlier ones to `forks`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hardfork: Option<HardforkUpgrade>,
    /// Whether gas is free. `true` keeps the base fee at zero permanently. `false` only confirms
    /// that London may introduce one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub free_gas: Option<bool>,
    /// A change of the accounts that may send transactions. It applies immediately.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub senders: Option<AllowlistChange>,
    /// A change of the accounts that may deploy contracts. It applies immediately.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deployers: Option<AllowlistChange>,
}

impl SettingsChange {
    pub(super) fn is_empty(&self) -> bool {
        Self { from_block: None, ..self.clone() } == Self::default()
    }

    /// Merges this settings change over an earlier one. This change's values win.
    pub(super) fn merge_over(self, earlier: Self) -> Self {
        let mut forks = earlier.forks;
        let mut blob_schedule = earlier.blob_schedule;
        forks.extend(self.forks);
        blob_schedule.extend(self.blob_schedule);
        Self {
            from_block: self.from_block.max(earlier.from_block),
            gas_limit: self.gas_limit.or(earlier.gas_limit),
            block_time_ms: self.block_time_ms.or(earlier.block_time_ms),
            empty_block_time_ms: self.empty_block_time_ms.or(earlier.empty_block_time_ms),
            min_priority_fee: self.min_priority_fee.or(earlier.min_priority_fee),
            fee_recipient: self.fee_recipient.or(earlier.fee_recipient),
            code_size_limit: self.code_size_limit.or(earlier.code_size_limit),
            install_contracts: self.install_contracts,
            chain_id: self.chain_id.or(earlier.chain_id),
            forks,
            blob_schedule,
            hardfork: None,
            free_gas: self.free_gas.or(earlier.free_gas),
            senders: None,
            deployers: None,
        }
    }

    /// Returns whether the settings change affects an allowlist.
    pub fn changes_allowlists(&self) -> bool {
        self.senders.is_some() || self.deployers.is_some()
    }

    /// Returns whether the settings change affects execution, so that re-executing old blocks needs
    /// its exact first block.
    pub(super) fn changes_execution(&self) -> bool {
        let Self {
            code_size_limit,
            install_contracts,
            from_block: _,
            gas_limit: _,
            block_time_ms: _,
            empty_block_time_ms: _,
            min_priority_fee: _,
            fee_recipient: _,
            chain_id: _,
            forks: _,
            blob_schedule: _,
            hardfork: _,
            free_gas: _,
            senders: _,
            deployers: _,
        } = self;
        code_size_limit.is_some() || *install_contracts
    }

    pub(super) fn validate_ranges(&self) -> Result<(), SettingsError> {
        const DAY_MS: u64 = 86_400_000;
        let Self {
            gas_limit,
            code_size_limit,
            blob_schedule,
            block_time_ms,
            empty_block_time_ms,
            from_block: _,
            min_priority_fee: _,
            fee_recipient: _,
            install_contracts: _,
            chain_id: _,
            forks: _,
            hardfork: _,
            free_gas: _,
            senders: _,
            deployers: _,
        } = self;
        let validate_range = |key, value: Option<u64>, (min, max), expected| match value {
            Some(got) if !(min..=max).contains(&got) => {
                Err(SettingsError::OutOfRange { key, got, expected })
            }
            _ => Ok(()),
        };
        let day_range_text = "0 to 86400000 ms";
        validate_range(
            "gasLimit",
            *gas_limit,
            (21_000, i64::MAX as u64),
            "21000 to 9223372036854775807",
        )?;
        validate_range(
            "codeSizeLimit",
            *code_size_limit,
            (1024, u32::MAX.into()),
            "1024 to 4294967295 bytes",
        )?;
        for blobs in blob_schedule.values() {
            let fraction = Some(blobs.base_fee_update_fraction);
            validate_range(
                "max",
                Some(blobs.max),
                (1, limits::BLOCK_BLOB_COUNT_MAX),
                "1 to 4096 blobs",
            )?;
            validate_range(
                "target",
                Some(blobs.target),
                (1, blobs.max),
                "1 blob or more, and no more than `max`",
            )?;
            validate_range("baseFeeUpdateFraction", fraction, (1, u64::MAX), "1 or more")?;
        }
        validate_range("blockTimeMs", *block_time_ms, (0, DAY_MS), day_range_text)?;
        validate_range("emptyBlockTimeMs", *empty_block_time_ms, (0, DAY_MS), day_range_text)
    }
}
