//! The settings record of a chain file.
//!
//! A chain that a cluster has taken over gets its later forks from settings, and no genesis file can describe those. Its export
//! therefore begins with one RLP list that is no block: a tag, and the settings as JSON.

use super::{ImportError, SourceError};
use alloy_consensus::Header;
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::Bytes;
use blockraft_primitives::{BlockSource, Settings, SettingsChange, SettingsRecord};
use blockraft_storage::Store;

/// The first item of the record. That of a block is a list.
const TAG: &[u8] = b"blockraft settings";

/// Returns the record that an export up to `last` needs, or `None` if the genesis file describes its blocks.
pub(super) fn encode(settings: &Settings, last: &Header) -> Option<Vec<u8>> {
    let (SettingsRecord { changes, source, .. }, spec) = (settings.record(), settings.spec());
    let is_changed = changes.iter().any(decides_validity);
    let is_needed = match settings.taken_over_at() {
        Some(height) => last.number > height && (is_changed || spec.signers().is_none()),
        None => is_changed && spec.is_merged(last) && !spec.is_paris_active_at_block(last.number),
    };
    is_needed.then(|| {
        let source = if settings.is_following() { BlockSource::Unrecorded } else { *source };
        let record = SettingsRecord { changes: changes.clone(), source, ..Default::default() };
        let json = serde_json::to_vec(&record).expect("settings are plain data");
        alloy_rlp::encode(vec![Bytes::from_static(TAG), json.into()])
    })
}

/// Returns whether a change affects which blocks are valid, and not only which ones the leader builds.
fn decides_validity(change: &SettingsChange) -> bool {
    let rest = SettingsChange {
        from_block: None,
        gas_limit: None,
        block_time_ms: None,
        empty_block_time_ms: None,
        min_priority_fee: None,
        fee_recipient: None,
        ..change.clone()
    };
    rest != SettingsChange::default()
}

/// Returns whether the payload of an RLP list begins as that of a settings record.
pub(super) fn is_tagged(mut payload: &[u8]) -> bool {
    alloy_rlp::Header::decode_bytes(&mut payload, false).is_ok_and(|tag| tag == TAG)
}

/// Decodes the first list of a chain file. Returns `None` if it is not a settings record.
pub(super) fn decode(mut rlp: &[u8]) -> Option<Result<SettingsRecord, SourceError>> {
    let list = alloy_rlp::Header::decode_bytes(&mut rlp, true).ok()?;
    let mut rest = is_tagged(list).then(|| &list[1 + TAG.len()..])?;
    let json = alloy_rlp::Header::decode_bytes(&mut rest, false).unwrap_or_default();
    Some(serde_json::from_slice(json).map_err(SourceError::Settings))
}

/// Returns the settings of a directory after it has adopted those of a chain file.
///
/// # Errors
/// [`ImportError::OtherSettings`] if the file's settings do not continue the directory's.
pub(super) fn merge(store: &Store, file: SettingsRecord) -> Result<Settings, ImportError> {
    let own = store.settings().record().clone();
    let has_same_source = own.source.is_unrecorded() || own.source == file.source;
    // An older export of the same chain has fewer changes.
    let changes = match own.changes.starts_with(&file.changes) {
        true => own.changes.clone(),
        false => file.changes,
    };
    if !has_same_source || !own.changes.iter().all(|change| changes.contains(change)) {
        return Err(ImportError::OtherSettings);
    }
    Ok(Settings::new(&store.genesis(), SettingsRecord { changes, source: file.source, ..own })?)
}
