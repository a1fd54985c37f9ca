//! A sorted map of changed rows that is cheap to copy, so that every reader keeps the version of
//! its snapshot.
//!
//! Rows are packed into immutable *runs* of about a kilobyte, which versions share. A row is:
//!
//! ```text
//! length of the key (1), length of the value (2), key, value
//! ```
//!
//! No stored value is empty, so a length of zero marks a deleted row.

use std::sync::Arc;

const ROW_HEADER_BYTES: usize = 3;
/// The size of the pieces into which a run is split once it has twice as many bytes. A change
/// copies its run, and a new version copies the list of all runs.
const RUN_BYTES: usize = 768;
/// The memory of a run beside its rows: its reference counts, its place in the list, and the
/// allocator's rounding.
const RUN_OVERHEAD_BYTES: usize = 128;
/// The leading bytes of a run's first key that the list of runs repeats: an account's hash, and
/// enough of a slot's to tell runs apart. A search thus reads no run but the one that it finds.
const KEY_PREFIX_BYTES: usize = 40;

/// A change to one row of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RowChange<'a> {
    pub(crate) key: &'a [u8],
    /// The new value, or `None` if the row is deleted.
    pub(crate) value: Option<&'a [u8]>,
}

/// The latest change of each of a table's rows that the table itself does not have yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct RowBuffer {
    /// The runs in key order. None is empty.
    runs: Vec<Run>,
    memory_bytes: usize,
    released_bytes: usize,
}

/// Consecutive packed rows.
#[derive(Clone, Debug)]
struct Run {
    key_prefix: [u8; KEY_PREFIX_BYTES],
    rows: Arc<[u8]>,
}

/// An iterator over packed rows. It ends early at a truncated one.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PackedRows<'a>(pub(crate) &'a [u8]);

/// An iterator over the rows of a [`RowBuffer`], in key order.
#[derive(Clone, Debug, Default)]
pub(crate) struct BufferedRows<'a> {
    current: PackedRows<'a>,
    following: std::slice::Iter<'a, Run>,
}

impl RowChange<'_> {
    /// Returns the size of the packed row.
    pub(crate) fn packed_bytes(&self) -> usize {
        ROW_HEADER_BYTES + self.key.len() + self.value.map_or(0, <[u8]>::len)
    }

    fn pack_into(&self, out: &mut Vec<u8>) {
        assert_ne!(self.value, Some(&[][..]), "no stored value is empty");
        let value = self.value.unwrap_or_default();
        let value_len = u16::try_from(value.len()).expect("a history index is bounded");
        out.push(u8::try_from(self.key.len()).expect("a key has one or two hashes"));
        out.extend_from_slice(&value_len.to_be_bytes());
        out.extend_from_slice(self.key);
        out.extend_from_slice(value);
    }
}

/// Packs rows into consecutive pieces of at most `bytes_max`, or of one larger row.
pub(crate) fn pack_rows(
    mut rows: &[RowChange<'_>],
    bytes_max: usize,
) -> impl Iterator<Item = Vec<u8>> {
    std::iter::from_fn(move || {
        let mut piece = Vec::with_capacity(bytes_max);
        rows.split_off_first()?.pack_into(&mut piece);
        while let Some((row, rest)) = rows.split_first()
            && piece.len() + row.packed_bytes() <= bytes_max
        {
            row.pack_into(&mut piece);
            rows = rest;
        }
        Some(piece)
    })
}

impl RowBuffer {
    /// A buffer without rows.
    pub(crate) const EMPTY: &Self = &Self { runs: Vec::new(), memory_bytes: 0, released_bytes: 0 };

    pub(crate) const fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Returns the estimated memory of the rows.
    pub(crate) const fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Returns an upper bound on the memory that `earlier`, from which this buffer was derived,
    /// does not share with it.
    pub(crate) fn unshared_bytes_of(&self, earlier: &Self) -> usize {
        earlier.memory_bytes.min(self.released_bytes.wrapping_sub(earlier.released_bytes))
    }

    /// Returns the buffered change of a row.
    pub(crate) fn get(&self, key: &[u8]) -> Option<RowChange<'_>> {
        self.runs.get(run_index(&self.runs, key))?.rows().find(|row| row.key == key)
    }

    /// Returns the rows at and after `key`.
    pub(crate) fn rows_from(&self, key: &[u8]) -> BufferedRows<'_> {
        let mut following = self.runs[run_index(&self.runs, key)..].iter();
        let mut current = following.next().map_or_default(Run::rows);
        let mut ahead = current;
        while ahead.next().is_some_and(|row| row.key < key) {
            current = ahead;
        }
        BufferedRows { current, following }
    }

    /// Inserts rows, which must be sorted and distinct. They replace earlier changes of their keys.
    pub(crate) fn insert(&mut self, mut rows: &[RowChange<'_>]) {
        let mut old_runs = std::mem::take(&mut self.runs).into_iter();
        self.runs.reserve(old_runs.len() + rows.len() / 4);
        while let Some(first) = rows.first() {
            let unchanged_count = run_index(old_runs.as_slice(), first.key);
            self.runs.extend(old_runs.by_ref().take(unchanged_count));
            let run = old_runs.next();
            let end = old_runs.as_slice().first().map(|next| first_key(&next.rows));
            let count = rows.iter().take_while(|row| end.is_none_or(|end| row.key < end)).count();
            let (added, rest) = rows.split_at(count);
            rows = rest;

            let mut kept = run.as_ref().map_or_default(Run::rows).peekable();
            let mut merged = Vec::with_capacity(added.len() + 32);
            for row in added {
                merged.extend(std::iter::from_fn(|| kept.next_if(|old| old.key < row.key)));
                kept.next_if(|old| old.key == row.key);
                merged.push(*row);
            }
            merged.extend(kept);
            self.push_rows(&merged);
            if let Some(run) = &run {
                self.release(run);
            }
        }
        self.runs.extend(old_runs);
    }

    /// Removes the rows from key `first` to key `last`.
    pub(crate) fn remove(&mut self, first: &[u8], last: &[u8]) {
        if self.is_empty() {
            return;
        }

        let following = self.runs.split_off(run_index(&self.runs, last) + 1);
        let affected = self.runs.split_off(run_index(&self.runs, first));
        let rows = affected.iter().flat_map(Run::rows);
        let kept: Vec<_> = rows.filter(|row| !(first..=last).contains(&row.key)).collect();
        self.push_rows(&kept);
        for run in &affected {
            self.release(run);
        }
        self.runs.extend(following);
    }

    fn push_rows(&mut self, rows: &[RowChange<'_>]) {
        let bytes: usize = rows.iter().map(RowChange::packed_bytes).sum();
        for run in pack_rows(rows, if bytes < 2 * RUN_BYTES { bytes } else { RUN_BYTES }) {
            self.memory_bytes += run.len() + RUN_OVERHEAD_BYTES;
            self.runs.push(Run { key_prefix: key_prefix(first_key(&run)), rows: run.into() });
        }
    }

    fn release(&mut self, run: &Run) {
        let bytes = run.rows.len() + RUN_OVERHEAD_BYTES;
        self.memory_bytes -= bytes;
        self.released_bytes = self.released_bytes.wrapping_add(bytes);
    }
}

impl Run {
    fn rows(&self) -> PackedRows<'_> {
        PackedRows(&self.rows)
    }
}

/// Returns the position of the run to which `key` belongs, or 0 if there is no run.
fn run_index(runs: &[Run], key: &[u8]) -> usize {
    let prefix = key_prefix(key);
    let order = |run: &Run| run.key_prefix.cmp(&prefix).then_with(|| first_key(&run.rows).cmp(key));
    runs.partition_point(|run| order(run).is_le()).saturating_sub(1)
}

/// Cuts a key, or pads it with zeros. Keys with different prefixes keep their order.
fn key_prefix(key: &[u8]) -> [u8; KEY_PREFIX_BYTES] {
    let mut prefix = [0; KEY_PREFIX_BYTES];
    let len = key.len().min(KEY_PREFIX_BYTES);
    prefix[..len].copy_from_slice(&key[..len]);
    prefix
}

fn first_key(run: &[u8]) -> &[u8] {
    &run[ROW_HEADER_BYTES..][..usize::from(run[0])]
}

impl<'a> Iterator for PackedRows<'a> {
    type Item = RowChange<'a>;

    fn next(&mut self) -> Option<Self::Item> {
        let (&[key_len, high, low], rest) = self.0.split_first_chunk()?;
        let (key, rest) = rest.split_at_checked(key_len.into())?;
        let (value, rest) = rest.split_at_checked(u16::from_be_bytes([high, low]).into())?;
        self.0 = rest;
        Some(RowChange { key, value: (!value.is_empty()).then_some(value) })
    }
}

impl<'a> Iterator for BufferedRows<'a> {
    type Item = RowChange<'a>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.current.0.is_empty() {
            self.current = self.following.next()?.rows();
        }
        self.current.next()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt, SeedableRng, rngs::SmallRng};
    use std::collections::BTreeMap;

    type Model = BTreeMap<[u8; 2], Option<Vec<u8>>>;

    fn rows_of(model: &Model) -> Vec<RowChange<'_>> {
        model.iter().map(|(key, value)| RowChange { key, value: value.as_deref() }).collect()
    }

    #[test]
    fn every_version_matches_a_sorted_map() {
        let mut rng = SmallRng::seed_from_u64(1);
        let random_key = |rng: &mut SmallRng| rng.random_range(0..3_000_u16).to_be_bytes();
        let mut versions = vec![(RowBuffer::default(), Model::new())];
        for _ in 0..200 {
            let (mut buffer, mut model) = versions.last().unwrap().clone();
            let mut added = Model::new();
            for _ in 0..rng.random_range(0..200) {
                let value = vec![rng.random(); rng.random_range(1..120)];
                added.insert(random_key(&mut rng), rng.random_bool(0.9).then_some(value));
            }
            buffer.insert(&rows_of(&added));
            model.extend(added);
            let mut removed = [random_key(&mut rng), random_key(&mut rng)];
            removed.sort_unstable();
            if rng.random_bool(0.2) {
                buffer.remove(&removed[0], &removed[1]);
                model.retain(|key, _| !(removed[0]..=removed[1]).contains(key));
            }
            versions.push((buffer, model));
        }

        for (buffer, model) in &versions {
            let rows = rows_of(model);
            assert_eq!(buffer.rows_from(&[]).collect::<Vec<_>>(), rows);
            for key in (0..20).map(|_| random_key(&mut rng)) {
                let next = rows.iter().copied().find(|row| row.key >= &key[..]);
                assert_eq!(buffer.rows_from(&key).next(), next);
                assert_eq!(buffer.get(&key), next.filter(|row| row.key == key));
            }
            let run_bytes = buffer.runs.iter().map(|run| run.rows.len() + RUN_OVERHEAD_BYTES);
            assert_eq!(buffer.memory_bytes(), run_bytes.sum::<usize>());
        }
    }

    #[test]
    fn keys_that_differ_only_after_their_prefix_are_found() {
        let keys: Vec<_> =
            (0..=u8::MAX).map(|last| [&[7; KEY_PREFIX_BYTES][..], &[last]].concat()).collect();
        let rows: Vec<_> = keys.iter().map(|key| RowChange { key, value: Some(key) }).collect();
        let mut buffer = RowBuffer::default();
        buffer.insert(&rows);

        assert!(buffer.runs.len() > 10);
        for row in rows {
            assert_eq!(buffer.get(row.key), Some(row));
        }
    }

    #[test]
    fn earlier_version_counts_only_the_runs_that_were_replaced() {
        let model: Model =
            (0..1_000_u16).map(|key| (key.to_be_bytes(), Some(vec![1; 95]))).collect();
        let mut earlier = RowBuffer::default();
        earlier.insert(&rows_of(&model));
        let mut buffer = earlier.clone();
        assert_eq!(buffer.unshared_bytes_of(&earlier), 0);

        buffer.insert(&[RowChange { key: &[1, 1], value: None }]);
        assert_eq!(buffer.unshared_bytes_of(&earlier), 700 + RUN_OVERHEAD_BYTES);

        buffer.remove(&[], &[0xff]);
        assert_eq!(buffer.memory_bytes(), 0);
        assert_eq!(buffer.unshared_bytes_of(&earlier), earlier.memory_bytes());
    }
}
