//! Read-ahead for walks over a table, and for batches of keys.
//!
//! The leaves of a B-tree are scattered over its file, so the kernel's read-ahead cannot predict
//! them, and a cursor waits for each one. This module reads the branch pages, which list the
//! leaves, and requests many leaves at once in file order. The requests are hints: an error or a
//! malformed page only ends the read-ahead.

use super::{
    PAGE_BYTES,
    env::{MdbxReadTx, TableCursor, TableRecord},
};
use crate::{ResourceBudget, StorageError, tables::TableDefinition};
use parking_lot::Mutex;
use signet_libmdbx::Ro;
use std::{borrow::Cow, collections::BTreeMap, fs::File, ops::Bound, os::unix::fs::FileExt};

/// The number of pages in a read-ahead window of a throttled scan (512 KiB).
const WINDOW_PAGES_MIN: usize = 128;
/// The maximum number of pages in a read-ahead window of a scan at full speed (64 MiB).
const WINDOW_PAGES_MAX: usize = 16_384;
/// The divisor of the available memory that gives the maximum size of a read-ahead window.
const WINDOW_MEMORY_DIVISOR: u64 = 256;
/// The maximum number of windows that [`PagePrefetcher::prefetch_from`] requests.
const LOADED_WINDOWS_MAX: usize = 16;
/// The maximum number of pages in one read-ahead request. The kernel cuts longer requests to the
/// read-ahead size of the device, 128 KiB by default.
const REQUEST_PAGES_MAX: u32 = 32;
/// The maximum number of unneeded pages that are read in order to join two requests.
const GAP_PAGES_MAX: u32 = 2;
/// The size of MDBX's page header in bytes. The offsets of the page's nodes follow it.
const PAGE_HEADER_BYTES: usize = 20;
/// The page type that marks a branch page in MDBX's page header.
const BRANCH_PAGE_TYPE: usize = 1;

/// The exclusive end of a range of keys; `None` at the end of a table.
type KeyRangeEnd = Option<Vec<u8>>;
/// The key ranges of an MDBX table whose pages were prefetched, by their first key.
type PrefetchedKeyRanges = BTreeMap<Vec<u8>, KeyRangeEnd>;

/// A page of a table's B-tree.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TreePage {
    number: u32,
    /// The end of the page's key range, and the start of the next page's.
    pub(crate) end: KeyRangeEnd,
}

/// Prefetches MDBX pages into the page cache during one pass over the tables, a window of keys at a
/// time. Each window is requested once, even if the pass spans several transactions and threads.
#[derive(Debug)]
pub struct PagePrefetcher {
    window_pages: usize,
    /// The key ranges whose pages were prefetched, by environment and table.
    windows: Mutex<BTreeMap<(usize, usize), PrefetchedKeyRanges>>,
}

impl PagePrefetcher {
    /// Creates a prefetcher for a pass at full speed. Its windows are a small fraction of the
    /// available memory.
    pub fn for_bulk_scan() -> Self {
        let pages =
            ResourceBudget::current().memory_bytes / WINDOW_MEMORY_DIVISOR / PAGE_BYTES as u64;
        Self::new((pages as usize).clamp(WINDOW_PAGES_MIN, WINDOW_PAGES_MAX))
    }

    /// Creates a prefetcher with small windows, for a pass that must leave the disk and the page
    /// cache to other work.
    pub(crate) fn for_background_scan() -> Self {
        Self::new(WINDOW_PAGES_MIN)
    }

    fn new(window_pages: usize) -> Self {
        Self { window_pages, windows: Mutex::default() }
    }

    /// Starts another pass over the tables, in which all key ranges are prefetched again.
    pub(crate) fn restart(&self) {
        self.windows.lock().clear();
    }

    /// Prefetches a bounded part of a table from `from` on, for lookups in no particular order.
    pub(crate) fn prefetch_from(&self, tx: &MdbxReadTx<'_>, table: TableDefinition, from: &[u8]) {
        (0..LOADED_WINDOWS_MAX)
            .try_fold(from.to_vec(), |from, _| self.prefetch_window(tx, table, &from));
    }

    /// Prefetches the MDBX pages of a window of keys that starts at `key`, unless an earlier window
    /// contains the key. Returns the end of the window.
    fn prefetch_window(
        &self,
        tx: &MdbxReadTx<'_>,
        table: TableDefinition,
        key: &[u8],
    ) -> KeyRangeEnd {
        let mut windows = self.windows.lock();
        let windows = windows.entry((tx.env_id(), table.index)).or_default();
        let mut earlier = windows.range::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
        if let Some((_, end)) =
            earlier.next_back().filter(|(_, end)| is_before_end(key, end.as_deref()))
        {
            return end.clone();
        }
        let end = prefetch_keys(tx, table, &[key], self.window_pages).filter(|end| key < &end[..]);
        windows.insert(key.to_vec(), end.clone());
        end
    }
}

/// A cursor that moves forward, and reads ahead if it has a prefetcher.
pub(crate) struct PrefetchingCursor<'tx> {
    cursor: TableCursor<'tx, Ro>,
    tx: &'tx MdbxReadTx<'tx>,
    table: TableDefinition,
    prefetcher: Option<&'tx PagePrefetcher>,
    /// The end of the key range that has been prefetched.
    window_end: KeyRangeEnd,
}

impl<'tx> PrefetchingCursor<'tx> {
    pub(crate) fn new(
        tx: &'tx MdbxReadTx<'_>,
        table: TableDefinition,
        prefetcher: Option<&'tx PagePrefetcher>,
    ) -> Result<Self, StorageError> {
        Ok(Self { cursor: tx.cursor(table)?, tx, table, prefetcher, window_end: Some(Vec::new()) })
    }

    /// Returns the value of a key.
    pub(crate) fn get(&mut self, key: &[u8]) -> Result<Option<Cow<'tx, [u8]>>, StorageError> {
        self.ensure_prefetched(key);
        self.cursor.get(key)
    }

    /// Returns the first record of the table.
    pub(crate) fn first(&mut self) -> Result<Option<TableRecord<'tx>>, StorageError> {
        self.ensure_prefetched(&[]);
        self.cursor.first()
    }

    /// Returns the first record at or after `key`.
    pub(crate) fn seek(&mut self, key: &[u8]) -> Result<Option<TableRecord<'tx>>, StorageError> {
        self.ensure_prefetched(key);
        self.cursor.seek(key)
    }

    /// Returns the next record.
    pub(crate) fn next(&mut self) -> Result<Option<TableRecord<'tx>>, StorageError> {
        Ok(self.cursor.next()?.inspect(|(key, _)| self.ensure_prefetched(key)))
    }

    fn ensure_prefetched(&mut self, key: &[u8]) {
        if let Some(prefetcher) = self.prefetcher
            && !is_before_end(key, self.window_end.as_deref())
        {
            self.window_end = prefetcher.prefetch_window(self.tx, self.table, key);
        }
    }
}

/// Prefetches the B-tree leaf pages that hold the sorted `keys`, and up to `following` leaves after
/// them. Returns the end of the last leaf.
pub(crate) fn prefetch_keys(
    tx: &MdbxReadTx<'_>,
    table: TableDefinition,
    keys: &[&[u8]],
    following: usize,
) -> KeyRangeEnd {
    let mut leaves = leaves_of_keys(tx, table, keys, following)?;
    prefetch_pages(tx, &leaves);
    leaves.pop()?.end
}

/// Returns the leaves that hold the sorted `keys`, and up to `following` leaves after them.
fn leaves_of_keys(
    tx: &MdbxReadTx<'_>,
    table: TableDefinition,
    keys: &[&[u8]],
    following: usize,
) -> Option<Vec<TreePage>> {
    if keys.is_empty() {
        return None;
    }
    find_leaves(tx, table, |file, level, levels_below| {
        // A branch has more than 16 children on average.
        let following = following.div_ceil(16_usize.saturating_pow(levels_below));
        select_children(file, level, keys, following)
    })
}

/// Returns the leaves from that of key `first` to that of key `last`, unless there are more than
/// `count_max`.
pub(crate) fn leaves_between(
    tx: &MdbxReadTx<'_>,
    table: TableDefinition,
    first: &[u8],
    last: &[u8],
    count_max: usize,
) -> Option<Vec<TreePage>> {
    find_leaves(tx, table, |file, level, _| {
        let mut children = select_children(file, level, &[first], count_max)?;
        children.truncate(children.iter().position(|child| child.ends_after(last))? + 1);
        Some(children)
    })
}

/// Returns the leaves that `select` chooses among the children of each level's pages. It also gets
/// the number of levels below those children. The branch pages of a level are requested together.
fn find_leaves(
    tx: &MdbxReadTx<'_>,
    table: TableDefinition,
    select: impl Fn(&File, &[TreePage], u32) -> Option<Vec<TreePage>>,
) -> Option<Vec<TreePage>> {
    // MDBX's record of a tree: flags (2), height (2), unused here (4), root page (4).
    let file = tx.data_file()?;
    let tree = tx.tree_record(table)?;
    let height = read_u16(&tree, 2).filter(|height| *height > 0)?;
    let mut level = vec![TreePage { number: read_u32(&tree, 8)?, end: None }];
    for levels_below in (0..height as u32 - 1).rev() {
        level = select(file, &level, levels_below)?;
        if levels_below > 0 {
            prefetch_pages(tx, &level);
        }
    }
    Some(level)
}

impl TreePage {
    /// Returns whether the page's key range ends after `key`.
    pub(crate) fn ends_after(&self, key: &[u8]) -> bool {
        is_before_end(key, self.end.as_deref())
    }
}

/// Returns the children of `branches` that lead to `keys`, and up to `following` children after
/// them.
fn select_children(
    file: &File,
    branches: &[TreePage],
    mut keys: &[&[u8]],
    mut following: usize,
) -> Option<Vec<TreePage>> {
    let mut selected = Vec::new();
    let mut page = [0; PAGE_BYTES];
    for TreePage { number, end: branch_end } in branches {
        file.read_exact_at(&mut page, u64::from(*number) * PAGE_BYTES as u64).ok()?;
        // The header has the page's type at byte 10, and the length of the list of nodes at
        // byte 12.
        read_u16(&page, 10).filter(|kind| *kind == BRANCH_PAGE_TYPE)?;
        let count = read_u16(&page, 12)? / 2;
        for index in 0..count {
            let end = if index + 1 < count {
                Some(branch_node(&page, index + 1)?.1)
            } else {
                branch_end.as_deref()
            };
            match keys.iter().take_while(|key| is_before_end(key, end)).count() {
                0 if !keys.is_empty() => continue,
                0 if following == 0 => return Some(selected),
                0 => following -= 1,
                within => keys = &keys[within..],
            }
            let number = branch_node(&page, index)?.0;
            selected.push(TreePage { number, end: end.map(<[u8]>::to_vec) });
        }
    }
    Some(selected)
}

/// Returns the page and the lowest key of a branch's child. A node is: page (4), flags (2), length
/// of the key (2), key.
fn branch_node(page: &[u8], index: usize) -> Option<(u32, &[u8])> {
    let node = page.get(PAGE_HEADER_BYTES + read_u16(page, PAGE_HEADER_BYTES + 2 * index)?..)?;
    Some((read_u32(node, 0)?, node.get(8..8 + read_u16(node, 6)?)?))
}

/// Prefetches MDBX pages into the page cache in file order, adjacent ones together.
pub(crate) fn prefetch_pages(tx: &MdbxReadTx<'_>, pages: &[TreePage]) {
    let Some(file) = tx.data_file() else { return };
    let mut pages: Vec<u32> = pages.iter().map(|page| page.number).collect();
    pages.sort_unstable();
    for run in pages.chunk_by(|a, b| {
        b - a <= GAP_PAGES_MAX + 1 && a / REQUEST_PAGES_MAX == b / REQUEST_PAGES_MAX
    }) {
        let first = run[0];
        let count = run[run.len() - 1] - run[0] + 1;
        advise_will_need(
            file,
            i64::from(first) * PAGE_BYTES as i64,
            i64::from(count) * PAGE_BYTES as i64,
        );
    }
}

/// Advises the kernel to read a range of a file into the page cache, without waiting for it.
#[cfg(all(target_os = "linux", not(portable)))]
fn advise_will_need(file: &File, offset: i64, len: i64) {
    use nix::fcntl::{PosixFadviseAdvice::POSIX_FADV_WILLNEED, posix_fadvise};
    // The read that needs the page reports any error.
    let _ = posix_fadvise(file, offset, len, POSIX_FADV_WILLNEED);
}

/// Does nothing: other systems read each page when it is needed.
#[cfg(not(all(target_os = "linux", not(portable))))]
fn advise_will_need(_file: &File, _offset: i64, _len: i64) {}

fn is_before_end(key: &[u8], end: Option<&[u8]>) -> bool {
    end.is_none_or(|end| key < end)
}

fn read_u16(bytes: &[u8], offset: usize) -> Option<usize> {
    Some(u16::from_le_bytes(*bytes.get(offset..)?.first_chunk()?).into())
}

fn read_u32(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(offset..)?.first_chunk()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{mdbx::env::MdbxEnv, tables::LOG_TABLES};
    use rand::{RngExt, SeedableRng, rngs::SmallRng};
    use signet_libmdbx::SyncMode;
    use std::collections::BTreeSet;

    const TABLE: TableDefinition = LOG_TABLES[0];
    const VALUE: [u8; 300] = [0xee; 300];

    /// Returns a table of random keys that was written in several transactions, and its keys in
    /// order.
    fn table(rng: &mut SmallRng, count: usize) -> (tempfile::TempDir, MdbxEnv, Vec<[u8; 32]>) {
        let dir = tempfile::tempdir().unwrap();
        let env = MdbxEnv::open(dir.path(), LOG_TABLES, SyncMode::UtterlyNoSync, 1 << 30).unwrap();
        let mut keys: Vec<[u8; 32]> = (0..count).map(|_| rng.random()).collect();
        for keys in keys.chunks(1_000) {
            let tx = env.begin_write().unwrap();
            keys.iter().for_each(|key| tx.put(TABLE, key, &VALUE).unwrap());
            tx.commit().unwrap();
        }
        keys.sort_unstable();
        (dir, env, keys)
    }

    /// Returns the keys in these pages of the file, page by page.
    fn keys_in(tx: &MdbxReadTx<'_>, leaves: &[TreePage]) -> Vec<Vec<Vec<u8>>> {
        let keys = |TreePage { number, .. }: &TreePage| {
            let mut page = [0; PAGE_BYTES];
            let offset = u64::from(*number) * PAGE_BYTES as u64;
            tx.data_file().unwrap().read_exact_at(&mut page, offset).unwrap();
            let count = read_u16(&page, 12).unwrap() / 2;
            (0..count).map(|index| branch_node(&page, index).unwrap().1.to_vec()).collect()
        };
        leaves.iter().map(keys).collect()
    }

    /// Also fails if a new version of MDBX changes the layout of its pages.
    #[test]
    fn mdbx_read_ahead_ranges_are_bounded_and_cover_every_record_once() {
        for (count, window) in [(1, 4), (100, 0), (5_000, 7), (5_000, 200)] {
            let (_dir, env, keys) = table(&mut SmallRng::seed_from_u64(1), count);
            let tx = env.begin_read().unwrap();
            let mut from = Some(Vec::new());
            let mut found = Vec::new();
            while let Some(key) = from {
                let leaves = leaves_of_keys(&tx, TABLE, &[&key[..]], window).unwrap();
                from = leaves.last().unwrap().end.clone();
                assert!(leaves.len() == window + 1 || (from.is_none() && leaves.len() <= window));
                found.extend(keys_in(&tx, &leaves).concat());
            }
            assert!(found == keys, "{count} keys, window {window}");
        }
    }

    #[test]
    fn key_prefetch_selects_exactly_the_matching_leaf_pages() {
        let mut rng = SmallRng::seed_from_u64(2);
        let (_dir, env, keys) = table(&mut rng, 5_000);
        let tx = env.begin_read().unwrap();
        for share in [0.002, 0.05, 1.0] {
            let wanted: Vec<&[u8]> =
                keys.iter().filter(|_| rng.random_bool(share)).map(|key| &key[..]).collect();
            let leaves = keys_in(&tx, &leaves_of_keys(&tx, TABLE, &wanted, 0).unwrap());
            let is_wanted = |key: &Vec<u8>| wanted.binary_search(&&key[..]).is_ok();
            assert!(leaves.iter().all(|keys| keys.iter().any(is_wanted)), "{share}");
            let found: BTreeSet<_> = leaves.concat().into_iter().filter(is_wanted).collect();
            assert_eq!(found.len(), wanted.len(), "{share}");
        }
    }

    #[test]
    fn mdbx_table_scan_prefetches_each_range_of_leaf_pages_once_as_it_advances() {
        let (_dir, env, keys) = table(&mut SmallRng::seed_from_u64(3), 5_000);
        let tx = env.begin_read().unwrap();
        let prefetcher = PagePrefetcher::new(49);
        let windows = || prefetcher.windows.lock().values().map(BTreeMap::len).sum::<usize>();
        let leaves = leaves_of_keys(&tx, TABLE, &[&[]], keys.len()).unwrap().len();
        for after_first_record in [1, leaves.div_ceil(50)] {
            let mut scan = PrefetchingCursor::new(&tx, TABLE, Some(&prefetcher)).unwrap();
            let first = scan.first().unwrap();
            assert_eq!(windows(), after_first_record);
            let records = first.into_iter().chain(std::iter::from_fn(|| scan.next().unwrap()));
            assert!(records.map(|(key, _)| key.to_vec()).eq(keys.iter().map(|key| key.to_vec())));
            assert_eq!(windows(), leaves.div_ceil(50));
        }
        assert_eq!(prefetch_keys(&tx, LOG_TABLES[1], &[&[]], 9), None, "an empty table");
    }

    #[test]
    fn malformed_branch_page_stops_read_ahead() {
        let file = tempfile::tempfile().unwrap();
        let mut rng = SmallRng::seed_from_u64(4);
        for _ in 0..200 {
            let mut page = [0; PAGE_BYTES];
            rng.fill(&mut page[..]);
            page[10..14].copy_from_slice(&[1, 0, 200, 0]);
            file.write_all_at(&page, 0).unwrap();
            assert_eq!(
                select_children(&file, &[TreePage { number: 0, end: None }], &[&[]], 1_000),
                None
            );
        }
        assert_eq!(
            select_children(&file, &[TreePage { number: u32::MAX, end: None }], &[&[]], 0),
            None
        );
    }
}
