//! Decides which backups of a series stay, and deletes the others with their files.
//!
//! Each record lists the backups that its save has kept. So the next save finishes an interrupted
//! deletion, and learns from one record which backups were made by hand.

use crate::{
    layout,
    object_store::ListedObject,
    series::{BackupOrigin, BackupRecord, BackupSeries, KeptBackups},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU32,
};

/// The older backups that a save deletes.
#[derive(Clone, Copy, Debug)]
pub struct BackupRetention {
    /// The origin of the save. A schedule counts and deletes only scheduled backups.
    pub origin: BackupOrigin,
    /// The number of backups to keep; `None` keeps all.
    pub keep: Option<NonZeroU32>,
}

impl BackupRetention {
    /// Returns the backups that stay when the one with `number` is added.
    pub(crate) fn apply(self, mut backups: KeptBackups, number: u64) -> KeptBackups {
        backups.insert(number, self.origin);
        let Some(keep) = self.keep else { return backups };

        let counted = backups.iter().rev().filter(|(_, origin)| {
            self.origin == BackupOrigin::Command || **origin == BackupOrigin::Schedule
        });
        let excess: Vec<u64> =
            counted.map(|(number, _)| *number).skip(keep.get() as usize).collect();
        for number in excess {
            backups.remove(&number);
        }
        backups
    }
}

/// Returns the listed backups of a series that no save has decided to delete.
pub(crate) fn read_kept_backups(
    series: &BackupSeries,
    records: &BTreeMap<u64, ListedObject>,
) -> anyhow::Result<KeptBackups> {
    let mut kept = KeptBackups::new();
    for (&number, listed) in records.iter().rev() {
        if series.is_record_archived(number, listed)? {
            // Any of them may have been made by hand.
            kept.extend(
                records.range(..=number).map(|(number, _)| (*number, BackupOrigin::Command)),
            );
            break;
        }
        let Some(backup) = series.read(number, listed)? else { continue };
        if let Some(earlier) = backup.record.kept {
            kept.extend(earlier.into_iter().filter(|(number, _)| records.contains_key(number)));
            break;
        }
        kept.insert(number, BackupOrigin::Schedule);
    }
    Ok(kept)
}

/// Deletes the backups that the new one with `number` does not keep, and then the unused files.
pub(crate) fn delete_unkept_backups(
    series: &BackupSeries,
    number: u64,
    record: &BackupRecord,
) -> anyhow::Result<()> {
    let kept: BTreeSet<u64> = record.kept.iter().flat_map(KeptBackups::keys).copied().collect();
    let records = series.list_records()?;
    for (older, _) in records.range(..number).filter(|(older, _)| !kept.contains(older)) {
        series.store.delete(&series.record_key(*older))?;
    }

    let objects = series.list_data()?.objects;
    let mut unused = Vec::new();
    for (user, pieces) in layout::pieces_by_first_user(&objects, &kept) {
        let older;
        let manifest = match records.get(&user) {
            _ if user == number => &record.manifest,
            Some(listed) if !series.is_record_archived(user, listed)? => {
                let Some(backup) = series.read(user, listed)? else { continue };
                older = backup.record.manifest;
                &older
            }
            _ => continue,
        };
        let used: BTreeSet<_> = manifest.files().map(|(name, _)| name).collect();
        let pieces = pieces.into_iter().filter(|piece| !used.contains(piece.file));
        unused.extend(pieces.map(|piece| piece.object.name.as_str()));
    }

    // After a later save, a slow one may have reused the number of a record that was read above.
    // The later save deletes the files.
    if series.list_records()?.range(number + 1..).next().is_some() {
        return Ok(());
    }
    series.delete_data(unused)
}

#[cfg(test)]
mod tests {
    use super::*;
    use BackupOrigin::{Command, Schedule};

    #[test]
    fn schedule_deletes_only_scheduled_backups() {
        let backups = KeptBackups::from([(1, Schedule), (2, Command), (3, Schedule), (4, Command)]);
        for (origin, keep, expected) in [
            (Schedule, 1, &[2, 4, 5][..]),
            (Schedule, 2, &[2, 3, 4, 5]),
            (Command, 0, &[1, 2, 3, 4, 5]),
            (Command, 2, &[4, 5]),
        ] {
            let retention = BackupRetention { origin, keep: NonZeroU32::new(keep) };
            let kept = retention.apply(backups.clone(), 5);
            assert_eq!(Vec::from_iter(kept.into_keys()), expected, "{retention:?}");
        }
    }
}
