//! Applies a `Settings` entry.

use crate::{ChainEvent, ChainView, EntryRejection, StateUpdateStep, entry_steps::TxPoolUpdate};
use blockraft_primitives::{
    BlockSourceChange, LogEntry, LogPosition, SettingsEntry, SettingsEntryContent, SettingsError,
};
use std::sync::Arc;

/// Returns the state machine step that applies a `Settings` log entry, which changes the
/// cluster-wide settings.
pub(crate) fn settings_entry_step(
    chain: &impl ChainView,
    position: LogPosition,
    entry: SettingsEntry,
) -> StateUpdateStep {
    if let SettingsEntryContent::Source(BlockSourceChange::TakeOver(last)) = &entry.content
        && last.hash != chain.head().hash()
    {
        return StateUpdateStep::rejected(
            position,
            EntryRejection::InvalidSettings(SettingsError::TakeOverNotAtHead),
        );
    }
    match chain.settings().apply_entry(&entry, position.index, &chain.head()) {
        Ok(settings) => {
            let mut record = settings.record().clone();
            let encoded = LogEntry::Settings(Box::new(entry.clone())).encode();
            record.leaderships.record_settings_entry(position.index, &encoded);
            StateUpdateStep {
                pool_update: match &record.allowlists {
                    allowlists if allowlists.allows_all_accounts() => TxPoolUpdate::None,
                    allowlists => TxPoolUpdate::RemoveUnauthorized(allowlists.clone()),
                },
                settings: Some(Arc::new(record)),
                event: Some(ChainEvent::SettingsChanged(Box::new(entry.content))),
                ..StateUpdateStep::accepted(position)
            }
        }
        Err(reason) => StateUpdateStep::rejected(position, EntryRejection::InvalidSettings(reason)),
    }
}
