//! Makes MDBX start from its last synced commit after every unclean shutdown.
//!
//! MDBX rolls unsynced commits back only if the kernel's boot id has changed, and otherwise assumes
//! that the page cache has kept them. A volume that drops out and returns loses them without a
//! reboot. The binding has no option for this, so the boot ids in the file are cleared instead.

use super::PAGE_BYTES;
use std::{fs::File, io, os::unix::fs::FileExt, path::Path};

/// The number of meta pages at the start of an MDBX data file.
const META_PAGE_COUNT: usize = 3;
/// Identifies MDBX and version 3 of its file format, which the offsets below belong to.
const MAGIC_AND_VERSION: u64 = 0x5965_9dbd_ef4c_1103;
/// The offset of the magic number in MDBX's `meta_t`. This offset and the following ones include
/// the page header.
const MAGIC_OFFSET: usize = 20;
const TXN_ID_OFFSET: usize = 28;
const SIGNATURE_OFFSET: usize = 188;
const BOOT_ID_OFFSET: usize = 212;
/// The highest value of an MDBX meta page's signature field that marks its commit as not synced.
const UNSYNCED_SIGNATURE_MAX: u64 = 1;

/// Makes MDBX roll back unsynced commits: clears the kernel boot ids in a closed environment's file
/// if its newest commit is unsynced and a synced one exists. Missing and unrecognised files are
/// left to MDBX.
#[expect(clippy::disallowed_methods, reason = "this changes a file of MDBX in place")]
pub(super) fn force_rollback_of_unsynced_commits(path: &Path) -> io::Result<()> {
    let file = match File::options().read(true).write(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };
    let mut pages = [0; META_PAGE_COUNT * PAGE_BYTES];
    match file.read_exact_at(&mut pages, 0) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
        read => read?,
    }
    let field = |page: usize, offset: usize| {
        let bytes = pages[page * PAGE_BYTES + offset..].first_chunk();
        u64::from_ne_bytes(*bytes.expect("the offset is within a page"))
    };
    let valid: Vec<usize> = (0..META_PAGE_COUNT)
        .filter(|page| field(*page, MAGIC_OFFSET) == MAGIC_AND_VERSION)
        .collect();
    let newest = |is_synced: bool| {
        let pages = valid
            .iter()
            .filter(|page| (field(**page, SIGNATURE_OFFSET) > UNSYNCED_SIGNATURE_MAX) == is_synced);
        pages.map(|page| field(*page, TXN_ID_OFFSET)).max()
    };
    let synced = newest(true);
    if synced.is_none() || newest(false) <= synced {
        return Ok(());
    }
    // A synced page with the current boot id would lose against a newer unsynced one, so all are
    // cleared. No sync is needed: if this write is lost, the next start repeats it.
    valid.iter().try_for_each(|page| {
        file.write_all_at(&[0; 16], (page * PAGE_BYTES + BOOT_ID_OFFSET) as u64)
    })
}

#[cfg(test)]
mod tests {
    use crate::{datadir::MDBX_DATA_FILE, mdbx::env::MdbxEnv, tables::LOG_TABLES};
    use signet_libmdbx::SyncMode;
    use std::{fs, path::Path};

    fn open(path: &Path) -> MdbxEnv {
        MdbxEnv::open(path, LOG_TABLES, SyncMode::SafeNoSync, 1 << 30).unwrap()
    }

    fn put(env: &MdbxEnv, value: u8) {
        let tx = env.begin_write().unwrap();
        tx.put(LOG_TABLES[0], b"key", &[value]).unwrap();
        tx.commit().unwrap();
    }

    /// The counts move the synced and the unsynced commits through all three meta pages. This also
    /// detects a new version of MDBX with other offsets.
    #[test]
    fn unclean_shutdown_rolls_back_to_the_last_synced_commit_without_a_reboot() {
        for synced_count in 1..=3 {
            for unsynced_count in 0..=3 {
                let [original, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
                let env = open(original.path());
                for value in 1..=synced_count {
                    put(&env, value);
                    env.sync().unwrap();
                }
                (0..unsynced_count).for_each(|_| put(&env, u8::MAX));
                fs::copy(original.path().join(MDBX_DATA_FILE), copy.path().join(MDBX_DATA_FILE))
                    .unwrap();
                let reopened = open(copy.path());
                let tx = reopened.begin_read().unwrap();
                let value = tx.get(LOG_TABLES[0], b"key").unwrap().unwrap();
                assert_eq!(*value, [synced_count], "{unsynced_count} unsynced commits");
            }
        }
    }

    #[test]
    fn commit_that_flushes_the_drive_is_synced_only_if_the_environment_is_durable() {
        for (sync_mode, expected) in [(SyncMode::Durable, 2), (SyncMode::SafeNoSync, 1)] {
            let [original, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
            let env = MdbxEnv::open_with_drive_flush(
                original.path(),
                LOG_TABLES,
                sync_mode,
                1 << 30,
                true,
            );
            let env = env.unwrap();
            put(&env, 1);
            env.sync().unwrap();
            put(&env, 2);
            fs::copy(original.path().join(MDBX_DATA_FILE), copy.path().join(MDBX_DATA_FILE))
                .unwrap();
            let reopened = open(copy.path());
            let tx = reopened.begin_read().unwrap();
            let value = tx.get(LOG_TABLES[0], b"key").unwrap().unwrap();
            assert_eq!(*value, [expected], "{sync_mode:?}");
        }
    }
}
