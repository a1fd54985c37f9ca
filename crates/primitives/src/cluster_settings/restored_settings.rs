//! The settings of a chain that is restored to an earlier block.
//!
//! A change has no date but its first block, so that block decides whether the restore undoes it.
//! The keys and the allowlists belong to no block, and stay as they are.

use super::{ReplicatedSettings, SettingsChange, StoredClusterSettings};
use crate::{ChainSpecError, hardfork::number_or_timestamp_for_key};
use alloy_consensus::Header;

/// The settings with which a restored chain continues.
#[derive(Clone, Debug)]
pub struct RestoredSettings {
    /// The settings in force.
    pub settings: ReplicatedSettings,
    /// The changes that the restore undoes, in order.
    pub dropped_changes: Vec<SettingsChange>,
}

impl ReplicatedSettings {
    /// Returns the settings of a chain that goes back from block `old_head` to `block`. Changes
    /// that took effect in between are undone, and those for later blocks stay scheduled.
    ///
    /// # Errors
    /// The hardforks that remain are not a valid schedule.
    pub fn at_restored_block(
        &self,
        block: &Header,
        old_head: u64,
    ) -> Result<RestoredSettings, ChainSpecError> {
        // Such a chain may get the dropped blocks again, and then needs their rules.
        if self.logged_kind().is_following() || self.default_options.engine {
            return Ok(RestoredSettings { settings: self.clone(), dropped_changes: Vec::new() });
        }

        // The changes for the first block after a take-over are a part of it.
        let is_take_over = self.logged_kind().taken_over_at() == Some(block.number);
        let last_kept = block.number + u64::from(is_take_over);
        let changes = &self.record.changes;
        let count_up_to = |last| changes.partition_point(|change| change.from_block <= Some(last));
        let (earlier, later) = changes.split_at(count_up_to(last_kept));
        let (dropped, pending) = later.split_at(count_up_to(old_head + 1) - earlier.len());

        let rules = self.rules_of_kept_blocks(earlier, later, block);
        let mut kept = earlier.to_vec();
        if !rules.is_empty() {
            kept.push(SettingsChange { from_block: Some(last_kept), ..rules });
        }
        match self.with_changes([&kept[..], pending].concat()) {
            Ok(settings) => Ok(RestoredSettings { settings, dropped_changes: dropped.to_vec() }),
            // A scheduled hardfork needs one that was dropped.
            Err(_) => Ok(RestoredSettings {
                settings: self.with_changes(kept)?,
                dropped_changes: later.to_vec(),
            }),
        }
    }

    /// Returns the part of the `later` changes that concerns the blocks up to `block`. A hardfork
    /// has its own activation point, which may precede the first block of its change.
    fn rules_of_kept_blocks(
        &self,
        earlier: &[SettingsChange],
        later: &[SettingsChange],
        block: &Header,
    ) -> SettingsChange {
        let is_active = |key: &str, activation: Option<u64>| {
            let point = number_or_timestamp_for_key(key, block.number, block.timestamp);
            activation.is_some_and(|activation| activation <= point)
        };
        let activations = self.hardfork_activations();

        let mut rules = SettingsChange::default();
        for key in later.iter().flat_map(|change| change.forks.keys()) {
            let activation = activations.get(key).copied();
            let before = earlier.iter().rev().find_map(|change| change.forks.get(key).copied());
            let before =
                before.unwrap_or_else(|| self.genesis_spec.hardfork_activation_by_key(key));
            if is_active(key, activation) || is_active(key, before) {
                rules.forks.insert(key.clone(), activation);
            }
        }
        for (hardfork, blobs) in later.iter().flat_map(|change| &change.blob_schedule) {
            let key = format!("{hardfork}Time");
            if is_active(&key, activations.get(&key).copied()) {
                rules.blob_schedule.insert(hardfork.clone(), *blobs);
            }
        }
        rules
    }

    fn with_changes(&self, changes: Vec<SettingsChange>) -> Result<Self, ChainSpecError> {
        let record = StoredClusterSettings { changes, ..self.record.clone() };
        Self::new(self.genesis_spec.clone(), self.default_options.clone(), record)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ChainSpec, ClusterOptions, LastFollowedBlock, ReplicatedBlockSource};
    use alloy_primitives::B256;
    use serde_json::json;
    use std::sync::Arc;

    const OLD_HEAD: u64 = 20;

    fn gas_limit(from_block: u64) -> SettingsChange {
        let gas_limit = Some(1_000_000 + from_block);
        SettingsChange { from_block: Some(from_block), gas_limit, ..SettingsChange::default() }
    }

    fn hardfork(from_block: u64, key: &str, activation: u64) -> SettingsChange {
        let forks = [(key.to_owned(), Some(activation))].into();
        SettingsChange { from_block: Some(from_block), forks, ..SettingsChange::default() }
    }

    /// Goes back to block 10, whose time is 100. Returns the kept and the dropped changes.
    fn restore(
        source: ReplicatedBlockSource,
        changes: &[SettingsChange],
    ) -> (Vec<SettingsChange>, Vec<SettingsChange>) {
        let config = json!({
            "chainId": 7, "homesteadBlock": 0, "eip150Block": 0, "eip155Block": 0, "eip158Block": 0,
            "byzantiumBlock": 0, "constantinopleBlock": 0, "petersburgBlock": 0, "istanbulBlock": 0,
            "berlinBlock": 0, "londonBlock": 0, "terminalTotalDifficulty": 0, "mergeNetsplitBlock": 0,
        });
        let spec = Arc::new(ChainSpec::new(&serde_json::from_value(config).unwrap()).unwrap());
        let record =
            StoredClusterSettings { changes: changes.to_vec(), source, ..Default::default() };
        let settings = ReplicatedSettings::new(spec, ClusterOptions::default(), record).unwrap();

        let block = Header { number: 10, timestamp: 100, ..Header::default() };
        let restored = settings.at_restored_block(&block, OLD_HEAD).unwrap();
        (restored.settings.record.changes, restored.dropped_changes)
    }

    #[test]
    fn restore_undoes_the_changes_that_took_effect_after_its_block() {
        let taken_over = LastFollowedBlock { number: 10, hash: B256::ZERO };
        for (source, kept, dropped) in [
            (ReplicatedBlockSource::Unrecorded, &[10, 22][..], &[11, 21][..]),
            (ReplicatedBlockSource::TakenOver(taken_over), &[10, 11, 22], &[21]),
            (ReplicatedBlockSource::Following, &[10, 11, 21, 22], &[]),
        ] {
            let changes =
                |blocks: &[u64]| blocks.iter().copied().map(gas_limit).collect::<Vec<_>>();
            let restored = restore(source, &changes(&[10, 11, 21, 22]));
            assert_eq!(restored, (changes(kept), changes(dropped)), "{source:?}");
        }
    }

    #[test]
    fn restore_keeps_the_hardforks_of_its_blocks_and_a_valid_schedule() {
        let shanghai = |from_block, time| hardfork(from_block, "shanghaiTime", time);
        let cancun = hardfork(30, "cancunTime", 900);
        for (changes, kept) in [
            (vec![shanghai(5, 150)], vec![shanghai(5, 150)]),
            (vec![shanghai(15, 150)], vec![]),
            (vec![shanghai(15, 80)], vec![shanghai(10, 80)]),
            (vec![shanghai(5, 80), shanghai(15, 150)], vec![shanghai(5, 80), shanghai(10, 150)]),
            (vec![shanghai(15, 150), cancun], vec![]),
        ] {
            assert_eq!(restore(ReplicatedBlockSource::Unrecorded, &changes).0, kept, "{changes:?}");
        }
    }
}
