//! A sequence of short lists in one allocation.

/// One short list of values per transaction, all stored in a single allocation.
#[derive(Debug, Default)]
pub(super) struct FlattenedPerTxLists {
    values: Vec<u32>,
    /// The end of each list in `values`.
    ends: Vec<usize>,
}

impl FlattenedPerTxLists {
    /// Appends the next transaction's list of values.
    pub(super) fn push(&mut self, list: impl IntoIterator<Item = u32>) {
        self.values.extend(list);
        self.ends.push(self.values.len());
    }

    /// Returns each transaction's list of values, in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &[u32]> {
        let mut start = 0;
        self.ends.iter().map(move |end| &self.values[std::mem::replace(&mut start, *end)..*end])
    }
}
