//! The order in which a search returns blocks.

/// The direction of a search over blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockSearchOrder {
    /// Oldest block first.
    Ascending,
    /// Newest block first.
    Descending,
}

impl BlockSearchOrder {
    /// Returns the first `count` items in this order. `items` must be ascending.
    pub(super) fn take<T>(self, items: impl DoubleEndedIterator<Item = T>, count: usize) -> Vec<T> {
        match self {
            Self::Ascending => items.take(count).collect(),
            Self::Descending => items.rev().take(count).collect(),
        }
    }
}
