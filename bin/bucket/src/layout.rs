//! The keys of backups in a bucket, and the choice of the objects that can be deleted.
//!
//! ```text
//! PREFIX/writers/NUMBER.json                      the writer, and each change of its members
//! PREFIX/SERIES/backups/NUMBER.json               the record of one backup
//! PREFIX/SERIES/data/NUMBER-ATTEMPT-FILE.INDEX    one piece of a file that a backup has added
//! ```
//! SERIES is the start of the cluster's id, and a member's Raft id or a random number. A backup
//! uses only the files that it has added and files of its predecessor.

use crate::object_store::ListedObject;
use alloy_primitives::{B256, hex};
use std::collections::{BTreeMap, BTreeSet};

/// The time without an upload after which the files of an unfinished attempt are deleted.
pub(crate) const ABANDONED_ATTEMPT_SECONDS: u64 = 24 * 3600;

/// The folder of the records that name a prefix's writer.
pub(crate) const WRITER_FOLDER: &str = "writers/";

/// Returns the start of the names of all series whose cluster has this id.
pub(crate) fn series_name_start(cluster_id: B256) -> String {
    format!("{}-", hex::encode(&cluster_id[..4]))
}

pub(crate) fn series_name(cluster_id: B256, suffix: u64) -> String {
    format!("{}{suffix:016x}", series_name_start(cluster_id))
}

pub(crate) fn is_series_name(name: &str) -> bool {
    let is_hex = |text: &str, len| text.len() == len && text.bytes().all(|c| c.is_ascii_hexdigit());
    name.split_once('-').is_some_and(|(cluster, member)| is_hex(cluster, 8) && is_hex(member, 16))
}

/// Splits the key of a URL into the prefix, and the series and the backup that it may name.
pub(crate) fn split_key(key: &str) -> (&str, Option<&str>, Option<u64>) {
    let (parent, last) = key.rsplit_once('/').unwrap_or(("", key));
    let (prefix, series) = parent.rsplit_once('/').unwrap_or(("", parent));
    match last.parse() {
        Ok(number) if is_series_name(series) => (prefix, Some(series), Some(number)),
        _ if is_series_name(last) => (parent, Some(last), None),
        _ => (key, None, None),
    }
}

/// Returns the start of the keys below a prefix.
pub(crate) fn folder_key(prefix: &str) -> String {
    if prefix.is_empty() { String::new() } else { format!("{prefix}/") }
}

pub(crate) fn record_name(number: u64) -> String {
    format!("{number:012}.json")
}

/// Returns the objects of a listing that have the name of a record, by their numbers.
pub(crate) fn numbered_records(objects: Vec<ListedObject>) -> BTreeMap<u64, ListedObject> {
    let numbered = |object: ListedObject| Some((parse_record_name(&object.name)?, object));
    objects.into_iter().filter_map(numbered).collect()
}

fn parse_record_name(name: &str) -> Option<u64> {
    let number = name.strip_suffix(".json")?.parse().ok()?;
    (record_name(number) == name).then_some(number)
}

/// Returns the start of the names of the files that one attempt adds.
pub(crate) fn attempt_name(number: u64, random: u64) -> String {
    format!("{number:012}-{random:016x}")
}

pub(crate) fn piece_name(file: &str, index: u64) -> String {
    format!("{file}.{index:06}")
}

/// An object that holds a piece of a file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FilePiece<'a> {
    pub(crate) object: &'a ListedObject,
    /// The number of the backup that the attempt was to become.
    number: u64,
    pub(crate) attempt: &'a str,
    pub(crate) file: &'a str,
}

/// Returns the objects of a `data` folder that have the name of a piece.
pub(crate) fn file_pieces(objects: &[ListedObject]) -> impl Iterator<Item = FilePiece<'_>> {
    objects.iter().filter_map(|object| {
        let (file, index) = object.name.rsplit_once('.')?;
        index.parse::<u64>().ok()?;
        let number = file.get(..12)?.parse().ok()?;
        let attempt = attempt_name(number, u64::from_str_radix(file.get(13..29)?, 16).ok()?);
        let attempt = file.get(..attempt.len()).filter(|start| *start == attempt)?;
        Some(FilePiece { object, number, attempt, file })
    })
}

/// Returns the first of `files` that is not complete among the objects that were uploaded until
/// `uploaded_until`.
pub(crate) fn find_incomplete_file<'a>(
    mut files: impl Iterator<Item = (&'a str, u64)>,
    objects: &[ListedObject],
    uploaded_until: u64,
) -> Option<&'a str> {
    let mut sizes = BTreeMap::<&str, u64>::new();
    for piece in file_pieces(objects).filter(|piece| piece.object.modified_at <= uploaded_until) {
        *sizes.entry(piece.file).or_default() += piece.object.bytes;
    }
    files.find(|(name, bytes)| sizes.get(name) != Some(bytes)).map(|(name, _)| name)
}

/// Returns the pieces that may have become unused, by the only one of the `kept` backups that
/// decides that. The last of these has just been saved.
///
/// A file is used by consecutive backups, from the one that has added it. So it is needed only if
/// the first kept backup from its number on uses it. An attempt with a later number may still
/// succeed, and an earlier save has checked the pieces that have the number of an older kept
/// backup.
pub(crate) fn pieces_by_first_user<'a>(
    objects: &'a [ListedObject],
    kept: &BTreeSet<u64>,
) -> BTreeMap<u64, Vec<FilePiece<'a>>> {
    let mut pieces = BTreeMap::<u64, Vec<_>>::new();
    for piece in file_pieces(objects) {
        let Some(user) = kept.range(piece.number..).next() else { continue };
        if *user != piece.number || Some(user) == kept.last() {
            pieces.entry(*user).or_default().push(piece);
        }
    }
    pieces
}

/// Returns the objects of the attempts after the backup `newest` that have stopped uploading.
pub(crate) fn abandoned_objects(objects: &[ListedObject], newest: u64, now: u64) -> Vec<&str> {
    let is_recent =
        |piece: &FilePiece<'_>| piece.object.modified_at + ABANDONED_ATTEMPT_SECONDS > now;
    let active: BTreeSet<_> =
        file_pieces(objects).filter(is_recent).map(|piece| piece.attempt).collect();
    file_pieces(objects)
        .filter(|piece| piece.number > newest && !active.contains(piece.attempt))
        .map(|piece| piece.object.name.as_str())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object_store::StorageTier;

    fn file(number: u64, attempt: u64, name: &str) -> String {
        format!("{}-{name}.parts", attempt_name(number, attempt))
    }

    fn piece(file: &str, index: u64, modified_at: u64) -> ListedObject {
        ListedObject {
            name: piece_name(file, index),
            bytes: 10,
            modified_at,
            tier: StorageTier::Online,
        }
    }

    #[test]
    fn keys_are_stable() {
        let series = series_name(B256::repeat_byte(0xab), 0x102);
        assert_eq!(series, "abababab-0000000000000102");
        assert_eq!(record_name(7), "000000000007.json");
        assert_eq!(
            piece(&file(7, 9, "a"), 1, 0).name,
            "000000000007-0000000000000009-a.parts.000001"
        );
        assert_eq!(split_key("a/7"), ("a/7", None, None));
        assert_eq!(split_key(&series), ("", Some(&series[..]), None));
        assert_eq!(split_key(&format!("a/b/{series}/7")), ("a/b", Some(&series[..]), Some(7)));
    }

    #[test]
    fn first_kept_backup_from_a_file_on_decides_whether_it_is_needed() {
        let kept = BTreeSet::from([2, 5, 6]);
        for (case, file, expected) in [
            ("before the oldest", file(1, 1, "state"), Some(2)),
            ("added by an older kept backup", file(2, 1, "blocks"), None),
            ("in a gap", file(3, 1, "position"), Some(5)),
            ("with the number of the newest", file(6, 9, "position"), Some(6)),
            ("of an attempt that may succeed", file(7, 1, "blocks"), None),
            ("of another program", "000000000001-notes-of-the-operator.txt".to_owned(), None),
        ] {
            let objects = [piece(&file, 0, 0)];
            let user = pieces_by_first_user(&objects, &kept).into_keys().next();
            assert_eq!(user, expected, "{case}");
        }
    }

    #[test]
    fn attempt_is_abandoned_a_day_after_its_last_upload() {
        let objects = [
            piece(&file(4, 1, "state"), 0, 0),
            piece(&file(5, 1, "state"), 0, 0),
            piece(&file(5, 2, "state"), 0, 0),
            piece(&file(5, 2, "blocks"), 0, 1),
        ];
        assert_eq!(abandoned_objects(&objects, 4, ABANDONED_ATTEMPT_SECONDS), [&objects[1].name]);
    }

    #[test]
    fn file_is_incomplete_if_a_piece_is_missing_or_was_rewritten() {
        let name = file(1, 1, "state");
        let objects = [piece(&name, 0, 5), piece(&name, 1, 6)];
        let check =
            |bytes, until| find_incomplete_file([(&name[..], bytes)].into_iter(), &objects, until);
        assert_eq!(check(20, 6), None);
        assert_eq!(check(30, 6), Some(&name[..]));
        assert_eq!(check(20, 5), Some(&name[..]));
    }
}
