//! Applies a `Settings` entry.

use crate::{
    ChainEvent, ChainView, LogEntryRejection, NonBlockUpdateStep, entry_apply_steps::TxPoolUpdate,
};
use blockraft_primitives::{
    BlockSourceChange, LogEntry, RaftLogPosition, SettingsEntryContent, SettingsError,
    SettingsLogEntry,
};
use std::sync::Arc;

/// Returns the state machine step that applies a `Settings` log entry, which changes the
/// cluster-wide settings.
pub(crate) fn settings_entry_step(
    chain: &impl ChainView,
    position: RaftLogPosition,
    entry: SettingsLogEntry,
) -> NonBlockUpdateStep {
    if let SettingsEntryContent::Source(BlockSourceChange::TakeOver(last)) = &entry.content
        && last.hash != chain.head().hash()
    {
        return NonBlockUpdateStep::rejected(
            position,
            LogEntryRejection::InvalidSettings(SettingsError::TakeOverNotAtHead),
        );
    }
    match chain.settings().apply_entry(&entry, position.index, &chain.head()) {
        Ok(settings) => {
            let mut record = settings.stored_form().clone();
            let encoded = LogEntry::Settings(Box::new(entry.clone())).encode();
            record.leaderships.record_settings_entry(position.index, &encoded);
            NonBlockUpdateStep {
                pool_update: match &record.allowlists {
                    allowlists if allowlists.allows_all_accounts() => TxPoolUpdate::None,
                    allowlists => TxPoolUpdate::RemoveUnauthorized(allowlists.clone()),
                },
                settings: Some(Arc::new(record)),
                event: Some(ChainEvent::SettingsChanged(Box::new(entry.content))),
                ..NonBlockUpdateStep::accepted(position)
            }
        }
        Err(reason) => {
            NonBlockUpdateStep::rejected(position, LogEntryRejection::InvalidSettings(reason))
        }
    }
}
