//! Members with different genesis files use the same settings. Settings are a function of the log,
//! and every leader builds a block with the settings in effect for it.

use super::{SimulationInvariant, SimulationObservation};
use blockraft_primitives::StoredClusterSettings;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(super) struct ChainSettingsInvariant {
    /// The cluster's replicated settings, by log index.
    records: BTreeMap<u64, StoredClusterSettings>,
}

impl SimulationInvariant for ChainSettingsInvariant {
    fn name(&self) -> &'static str {
        "settings_hold"
    }

    fn check(&mut self, observation: &SimulationObservation<'_>) -> Result<(), String> {
        let SimulationObservation::EntryApplied { index, settings, block, .. } = observation else {
            return Ok(());
        };
        let record = settings.stored_form();
        let first = self.records.entry(*index).or_insert_with(|| record.clone());
        if first != record {
            return Err(format!("at index {index}: {record:?}, before {first:?}"));
        }
        // Before the first entry each leader has only its own genesis file.
        let Some(block) = block.filter(|_| record.genesis.is_some()) else { return Ok(()) };
        let got = block.header.beneficiary;
        let expected = settings.options_at(block.number()).fee_recipient;
        if got != expected {
            return Err(format!("block {} pays {got}, not {expected}", block.number()));
        }
        Ok(())
    }
}
