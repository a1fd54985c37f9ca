//! Checks and prepares the meta pages of a closed environment, before MDBX opens it.
//!
//! If MDBX finds no usable meta page, and the last one has a wrong commit number or signature, it
//! takes its own error for success and crashes. Such a file is refused here.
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
/// Identify the older formats that MDBX also opens. Here only damage produces them.
const LEGACY_MAGICS: [u64; 2] = [0x5965_9dbd_ef4c_1102, 0x5965_9dbd_ef4c_11ff];

/// The offsets of the fields of MDBX's page header, and of the `meta_t` that follows it.
const PAGE_FLAGS_OFFSET: usize = 10;
const PAGE_NUMBER_OFFSET: usize = 16;
const MAGIC_OFFSET: usize = 20;
const TXN_ID_OFFSET: usize = 28;
const PAGE_COUNT_MIN_OFFSET: usize = 44;
const PAGE_COUNT_MAX_OFFSET: usize = 48;
const PAGE_COUNT_OFFSET: usize = 52;
const USED_PAGE_COUNT_OFFSET: usize = 56;
const FREE_TREE_OFFSET: usize = 60;
const PAGE_SIZE_OFFSET: usize = 64;
const MAIN_TREE_OFFSET: usize = 108;
const SIGNATURE_OFFSET: usize = 188;
const TXN_ID_COPY_OFFSET: usize = 196;
const BOOT_ID_OFFSET: usize = 212;

/// The offsets of the fields of MDBX's `tree_t`, which begins with its flags.
const TREE_HEIGHT_OFFSET: usize = 2;
const TREE_ROOT_OFFSET: usize = 8;
const TREE_PAGE_COUNT_OFFSETS: [usize; 3] = [12, 16, 20];
const TREE_ITEM_COUNT_OFFSET: usize = 32;
const TREE_TXN_ID_OFFSET: usize = 40;

const META_PAGE_FLAGS: u16 = 8;
const FREE_TREE_FLAGS: u16 = 8;
const MAIN_TREE_FLAGS: u16 = 0;
/// The root of an empty tree.
const NO_PAGE: u32 = u32::MAX;
const PAGE_COUNT_MAX: u32 = 1 << 31;
const TXN_ID_MAX: u64 = 0xffff_fffe_ffff_ffff;
/// The signature of a synced commit. MDBX computes no checksum.
const SYNCED_SIGNATURE: u64 = u64::MAX;
/// The highest signature that marks a commit as not synced.
const UNSYNCED_SIGNATURE_MAX: u64 = 1;

/// The meta pages of a data file, each of which describes one commit.
pub(super) struct MetaPages {
    file: File,
    file_bytes: u64,
    bytes: Vec<u8>,
}

/// The bytes of one meta page, and its position in the file.
#[derive(Clone, Copy)]
struct MetaPage<'a> {
    number: usize,
    bytes: &'a [u8],
}

impl MetaPages {
    /// Reads the meta pages. Returns `None` for a missing or unrecognised file, which is left to
    /// MDBX. A short file is padded with zeros.
    #[expect(clippy::disallowed_methods, reason = "a rollback changes a file of MDBX in place")]
    pub(super) fn read(path: &Path) -> io::Result<Option<Self>> {
        let file = match File::options().read(true).write(true).open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        let file_bytes = file.metadata()?.len();
        let mut bytes = vec![0; META_PAGE_COUNT * PAGE_BYTES];
        let stored_bytes = file_bytes.min(bytes.len() as u64) as usize;
        file.read_exact_at(&mut bytes[..stored_bytes], 0)?;

        let pages = Self { file, file_bytes, bytes };
        let is_recognised = pages.pages().any(|page| page.has_magic() || page.has_legacy_magic());
        Ok(is_recognised.then_some(pages))
    }

    /// Returns whether damage has left no synced commit to start from. While one is intact, MDBX
    /// skips or reports the other pages itself.
    pub(super) fn are_unusable(&self) -> bool {
        self.newest_commit(true).is_none() && self.intact_pages().count() < META_PAGE_COUNT
    }

    /// Makes MDBX roll back unsynced commits: clears the kernel boot ids if the newest commit is
    /// unsynced and a synced one exists.
    pub(super) fn force_rollback_of_unsynced_commits(&self) -> io::Result<()> {
        let synced = self.newest_commit(true);
        if synced.is_none() || self.newest_commit(false) <= synced {
            return Ok(());
        }
        // A synced page with the current boot id would lose against a newer unsynced one, so all
        // are cleared. No sync is needed: if this write is lost, the next start repeats it.
        for page in self.pages().filter(|page| page.has_magic()) {
            self.file.write_all_at(&[0; 16], (page.number * PAGE_BYTES + BOOT_ID_OFFSET) as u64)?;
        }
        Ok(())
    }

    /// Returns the number of the newest intact commit that is synced, or of one that is not.
    fn newest_commit(&self, is_synced: bool) -> Option<u64> {
        let pages = self.intact_pages().filter(|page| page.is_synced() == is_synced);
        pages.map(|page| page.u64_at(TXN_ID_OFFSET)).max()
    }

    fn intact_pages(&self) -> impl Iterator<Item = MetaPage<'_>> {
        self.pages().filter(|page| page.is_intact(self.file_bytes))
    }

    fn pages(&self) -> impl Iterator<Item = MetaPage<'_>> {
        self.bytes.chunks(PAGE_BYTES).enumerate().map(|(number, bytes)| MetaPage { number, bytes })
    }
}

impl MetaPage<'_> {
    fn has_magic(self) -> bool {
        self.u64_at(MAGIC_OFFSET) == MAGIC_AND_VERSION
    }

    fn has_legacy_magic(self) -> bool {
        LEGACY_MAGICS.contains(&self.u64_at(MAGIC_OFFSET))
    }

    fn is_synced(self) -> bool {
        self.u64_at(SIGNATURE_OFFSET) == SYNCED_SIGNATURE
    }

    /// Returns whether the page passes the checks of MDBX's `meta_validate`.
    fn is_intact(self, file_bytes: u64) -> bool {
        let txn_id = self.u64_at(TXN_ID_OFFSET);
        self.has_magic()
            && self.u16_at(PAGE_FLAGS_OFFSET) == META_PAGE_FLAGS
            && self.u32_at(PAGE_NUMBER_OFFSET) as usize == self.number
            && self.u32_at(PAGE_SIZE_OFFSET) as usize == PAGE_BYTES
            && (1..=TXN_ID_MAX).contains(&txn_id)
            && self.u64_at(TXN_ID_COPY_OFFSET) == txn_id
            && (self.is_synced() || self.u64_at(SIGNATURE_OFFSET) <= UNSYNCED_SIGNATURE_MAX)
            && self.has_valid_geometry(file_bytes)
            && self.has_valid_tree(FREE_TREE_OFFSET, FREE_TREE_FLAGS)
            && self.has_valid_tree(MAIN_TREE_OFFSET, MAIN_TREE_FLAGS)
    }

    fn has_valid_geometry(self, file_bytes: u64) -> bool {
        let min = self.u32_at(PAGE_COUNT_MIN_OFFSET);
        let max = self.u32_at(PAGE_COUNT_MAX_OFFSET);
        if min < META_PAGE_COUNT as u32 || min > max || max > PAGE_COUNT_MAX {
            return false;
        }
        let allocated = self.u32_at(PAGE_COUNT_OFFSET).clamp(min, max);
        let used = self.u32_at(USED_PAGE_COUNT_OFFSET);
        (META_PAGE_COUNT as u32..=allocated).contains(&used)
            && u64::from(used) * PAGE_BYTES as u64 <= file_bytes
    }

    fn has_valid_tree(self, offset: usize, flags: u16) -> bool {
        let tree = MetaPage { bytes: &self.bytes[offset..], ..self };
        if tree.u16_at(0) != flags || tree.u64_at(TREE_TXN_ID_OFFSET) > self.u64_at(TXN_ID_OFFSET) {
            return false;
        }
        let root = tree.u32_at(TREE_ROOT_OFFSET);
        if root != NO_PAGE {
            return root < self.u32_at(USED_PAGE_COUNT_OFFSET);
        }
        tree.u16_at(TREE_HEIGHT_OFFSET) == 0
            && tree.u64_at(TREE_ITEM_COUNT_OFFSET) == 0
            && TREE_PAGE_COUNT_OFFSETS.iter().all(|offset| tree.u32_at(*offset) == 0)
    }

    fn u16_at(self, offset: usize) -> u16 {
        u16::from_ne_bytes(self.field(offset))
    }

    fn u32_at(self, offset: usize) -> u32 {
        u32::from_ne_bytes(self.field(offset))
    }

    fn u64_at(self, offset: usize) -> u64 {
        u64::from_ne_bytes(self.field(offset))
    }

    fn field<const N: usize>(self, offset: usize) -> [u8; N] {
        *self.bytes[offset..].first_chunk().expect("the offset is within a page")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{StorageError, datadir::MDBX_DATA_FILE, mdbx::env::MdbxEnv, tables::LOG_TABLES};
    use signet_libmdbx::SyncMode;
    use std::fs;

    /// The offset and the length of each field that MDBX checks.
    const CHECKED_FIELDS: [(usize, usize); 18] = [
        (PAGE_FLAGS_OFFSET, 2),
        (PAGE_NUMBER_OFFSET, 4),
        (MAGIC_OFFSET, 8),
        (TXN_ID_OFFSET, 8),
        (PAGE_COUNT_MIN_OFFSET, 4),
        (PAGE_COUNT_MAX_OFFSET, 4),
        (PAGE_COUNT_OFFSET, 4),
        (USED_PAGE_COUNT_OFFSET, 4),
        (FREE_TREE_OFFSET, 2),
        (PAGE_SIZE_OFFSET, 4),
        (FREE_TREE_OFFSET + TREE_ROOT_OFFSET, 4),
        (FREE_TREE_OFFSET + TREE_TXN_ID_OFFSET, 8),
        (MAIN_TREE_OFFSET, 2),
        (MAIN_TREE_OFFSET + TREE_ROOT_OFFSET, 4),
        (MAIN_TREE_OFFSET + TREE_TXN_ID_OFFSET, 8),
        (SIGNATURE_OFFSET, 8),
        (TXN_ID_COPY_OFFSET, 8),
        (BOOT_ID_OFFSET, 16),
    ];
    /// The fields whose damage in all pages crashes MDBX.
    const CRASHING_OFFSETS: [usize; 3] = [TXN_ID_OFFSET, SIGNATURE_OFFSET, TXN_ID_COPY_OFFSET];

    /// Returns the used part of a data file after three synced commits of the values 1 to 3, and
    /// some unsynced ones.
    fn data_file(unsynced_count: usize) -> Vec<u8> {
        let dir = tempfile::tempdir().unwrap();
        let env = open(dir.path());
        for value in 1..=3 {
            put(&env, value);
            env.sync().unwrap();
        }
        for _ in 0..unsynced_count {
            put(&env, u8::MAX);
        }
        let mut bytes = fs::read(dir.path().join(MDBX_DATA_FILE)).unwrap();
        bytes.truncate(32 * PAGE_BYTES);
        bytes
    }

    /// Opens a copy of a data file in which bits are flipped, and returns the stored value. Each
    /// bit is counted from the start of the file.
    fn read_damaged(
        file: &[u8],
        bits: impl IntoIterator<Item = usize>,
        mode: SyncMode,
    ) -> Result<Option<u8>, StorageError> {
        let mut bytes = file.to_vec();
        for bit in bits {
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(MDBX_DATA_FILE), bytes).unwrap();
        let env = MdbxEnv::open(dir.path(), LOG_TABLES, mode, 1 << 30)?;
        let tx = env.begin_read()?;
        Ok(tx.get(LOG_TABLES[0], b"key")?.map(|value| value[0]))
    }

    fn bit_of(page: usize, offset: usize) -> usize {
        8 * (page * PAGE_BYTES + offset)
    }

    fn is_reported_as_damage(result: &Result<Option<u8>, StorageError>) -> bool {
        matches!(result, Err(StorageError::Corrupt { .. } | StorageError::Mdbx { .. }))
    }

    fn open(path: &Path) -> MdbxEnv {
        MdbxEnv::open(path, LOG_TABLES, SyncMode::SafeNoSync, 1 << 30).unwrap()
    }

    fn put(env: &MdbxEnv, value: u8) {
        let tx = env.begin_write().unwrap();
        tx.put(LOG_TABLES[0], b"key", &[value]).unwrap();
        tx.commit().unwrap();
    }

    #[test]
    fn any_flipped_bit_of_the_commit_number_or_signature_in_all_pages_is_damage() {
        let file = data_file(0);
        for mode in [SyncMode::SafeNoSync, SyncMode::Durable, SyncMode::UtterlyNoSync] {
            assert_eq!(read_damaged(&file, [], mode).unwrap(), Some(3));
            for offset in CRASHING_OFFSETS {
                for bit in 0..64 {
                    let bits = (0..META_PAGE_COUNT).map(|page| bit_of(page, offset) + bit);
                    let error = read_damaged(&file, bits, mode).unwrap_err().to_string();
                    assert!(error.contains("meta pages are damaged"), "{offset} {bit}: {error}");
                }
            }
        }
    }

    #[test]
    fn wrong_commit_number_in_a_short_file_or_with_a_wrong_version_is_damage() {
        let file = data_file(0);
        let assert_refused = |file: &[u8], bits: Vec<usize>| {
            let error = read_damaged(file, bits, SyncMode::SafeNoSync).unwrap_err().to_string();
            assert!(error.contains("meta pages are damaged"), "{} bytes: {error}", file.len());
        };
        for offset in CRASHING_OFFSETS {
            for length in [2 * PAGE_BYTES + 256, 3 * PAGE_BYTES - 1, 3 * PAGE_BYTES] {
                assert_refused(&file[..length], vec![bit_of(2, offset)]);
            }
            let bits = (0..META_PAGE_COUNT)
                .flat_map(|page| [bit_of(page, MAGIC_OFFSET), bit_of(page, offset)]);
            assert_refused(&file[..], bits.collect());
        }
    }

    /// MDBX crashes if the last page has one of [`CRASHING_OFFSETS`] damaged, and it rejects the
    /// other two for any reason.
    #[test]
    fn different_damage_in_each_page_never_crashes() {
        let file = data_file(0);
        for (offset, length) in CHECKED_FIELDS {
            for bit in [0, 1, 4 * length, 8 * length - 1] {
                let first_pages = [0, 1].map(|page| bit_of(page, offset) + bit);
                let bits = first_pages.into_iter().chain([bit_of(2, TXN_ID_OFFSET)]);
                let result = read_damaged(&file, bits, SyncMode::SafeNoSync);
                assert!(result.is_ok() || is_reported_as_damage(&result), "{offset} {bit}");
            }
        }
    }

    /// An older commit is not an error here: the shard's marker shows that it is behind the chain.
    #[test]
    fn damage_in_any_set_of_pages_is_reported_or_leaves_a_synced_commit() {
        for unsynced_count in [0, 2] {
            let file = data_file(unsynced_count);
            for (offset, length) in CHECKED_FIELDS {
                for page_mask in 1..1 << META_PAGE_COUNT {
                    let pages = (0..META_PAGE_COUNT).filter(|page| page_mask >> page & 1 == 1);
                    let bits = pages.map(|page| bit_of(page, offset + length) - 1);
                    let result = read_damaged(&file, bits, SyncMode::SafeNoSync);
                    assert!(
                        matches!(result, Ok(Some(1..=3))) || is_reported_as_damage(&result),
                        "{unsynced_count} unsynced, offset {offset}, pages {page_mask:03b}: {result:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn damage_in_an_older_page_loses_nothing() {
        let file = data_file(0);
        let txn_id = |number: &usize| {
            MetaPage { number: *number, bytes: &file[number * PAGE_BYTES..] }.u64_at(TXN_ID_OFFSET)
        };
        let newest = (0..META_PAGE_COUNT).max_by_key(txn_id).unwrap();
        for offset in CRASHING_OFFSETS {
            let older = (0..META_PAGE_COUNT).filter(|page| *page != newest);
            let bits = older.map(|page| bit_of(page, offset));
            assert_eq!(read_damaged(&file, bits, SyncMode::SafeNoSync).unwrap(), Some(3));
        }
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
