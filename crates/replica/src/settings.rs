//! Applies a `Settings` entry.

use crate::{ChainEvent, ChainView, Rejection, Update, step::PoolUpdate};
use blockraft_primitives::{
    LogEntry, LogPosition, SettingsContent, SettingsEntry, SettingsError, SourceChange,
};
use std::sync::Arc;

/// Returns the step of a `Settings` entry.
pub(crate) fn step(chain: &impl ChainView, position: LogPosition, entry: SettingsEntry) -> Update {
    if let SettingsContent::Source(SourceChange::TakeOver(last)) = &entry.content
        && last.hash != chain.head().hash()
    {
        return Update::rejection(position, Rejection::Settings(SettingsError::OtherHead));
    }
    match chain.settings().apply(&entry, position.index, &chain.head()) {
        Ok(settings) => {
            let mut record = settings.record().clone();
            let encoded = LogEntry::Settings(Box::new(entry.clone())).encode();
            record.leaderships.record_settings(position.index, &encoded);
            Update {
                pool: match &record.allowlists {
                    allowlists if allowlists.is_open() => PoolUpdate::None,
                    allowlists => PoolUpdate::RemoveUnauthorized(allowlists.clone()),
                },
                settings: Some(Arc::new(record)),
                event: Some(ChainEvent::SettingsChanged(Box::new(entry.content))),
                ..Update::accepted(position)
            }
        }
        Err(reason) => Update::rejection(position, Rejection::Settings(reason)),
    }
}
