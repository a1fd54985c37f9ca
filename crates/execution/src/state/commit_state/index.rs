//! A hash table of positions in a list that only grows.

/// Positions by hash, with open addressing. Entries are never removed; the caller compares the
/// items themselves.
#[derive(Debug)]
pub(super) struct Index {
    /// Each cell has 32 bits of the hash and the position plus one; 0 is free.
    cells: Vec<u64>,
    len: usize,
}

/// The result of a search. An item that was not found can be inserted with it, without another
/// search.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Probe {
    /// The cell's value, without a position if the item was not found.
    cell: u64,
    /// The item's cell, or a free one.
    at: usize,
}

impl Probe {
    /// The result of a search without the index.
    #[inline]
    pub(super) fn at(position: usize) -> Self {
        Self { cell: encode(position), at: 0 }
    }

    /// The position in the list, if the item was found.
    #[inline]
    pub(super) fn position(self) -> Option<usize> {
        decode(self.cell)
    }
}

#[inline]
fn decode(cell: u64) -> Option<usize> {
    (cell as u32 as usize).checked_sub(1)
}

#[inline]
fn encode(position: usize) -> u64 {
    u32::try_from(position + 1).expect("a block has fewer locations").into()
}

/// Growth factor of the table. It is large because rehashing costs more than the memory.
const GROWTH: usize = 4;

/// Cells of the smallest table.
const CELLS_MIN: usize = 16;

impl Index {
    /// Creates an index with room for about `count` items.
    pub(super) fn with_capacity(count: usize) -> Self {
        let cells = (count + count / 2).next_power_of_two().max(CELLS_MIN);
        Self { cells: vec![0; cells], len: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Searches the item with this hash for whose position `is_it` returns `true`.
    #[inline]
    pub(super) fn find(&self, hash: u64, is_it: impl Fn(usize) -> bool) -> Probe {
        let mut at = self.start(hash);
        loop {
            let cell = self.cells[at];
            let Some(position) = decode(cell) else { return Probe { cell: hash >> 32 << 32, at } };
            if cell >> 32 == hash >> 32 && is_it(position) {
                return Probe { cell, at };
            }
            at = self.next(at);
        }
    }

    /// Inserts an item that `found` says is missing. Nothing may have been inserted since that
    /// search.
    #[inline]
    pub(super) fn insert(&mut self, found: Probe, position: usize) {
        let cell = found.cell | encode(position);
        if self.is_full() {
            self.put(cell);
        } else {
            self.cells[found.at] = cell;
        }
        self.len += 1;
    }

    /// Inserts an item without a search.
    pub(super) fn add(&mut self, hash: u64, position: usize) {
        self.put(hash >> 32 << 32 | encode(position));
        self.len += 1;
    }

    fn put(&mut self, cell: u64) {
        if self.is_full() {
            self.grow();
        }
        let mut at = self.start(cell);
        while self.cells[at] != 0 {
            at = self.next(at);
        }
        self.cells[at] = cell;
    }

    #[inline]
    fn is_full(&self) -> bool {
        self.len * 4 >= self.cells.len() * 3
    }

    #[cold]
    fn grow(&mut self) {
        let larger = vec![0; self.cells.len() * GROWTH];
        for cell in std::mem::replace(&mut self.cells, larger) {
            if cell != 0 {
                self.put(cell);
            }
        }
    }

    #[inline]
    fn start(&self, hash: u64) -> usize {
        (hash >> 32) as usize & (self.cells.len() - 1)
    }

    #[inline]
    fn next(&self, at: usize) -> usize {
        (at + 1) & (self.cells.len() - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn execution_state_index_finds_exactly_the_inserted_keys() {
        let hash = |number: u64| (number % 7) << 32 | (number % 5) << 61;
        let mut index = Index::with_capacity(0);
        let mut items: Vec<u64> = Vec::new();
        for number in 0..500 {
            let found = index.find(hash(number), |at| items[at] == number);
            assert_eq!(found.position(), None);
            if number % 3 == 0 {
                index.add(hash(number), items.len());
            } else {
                index.insert(found, items.len());
            }
            items.push(number);
        }
        for number in 0..500 {
            let found = index.find(hash(number), |at| items[at] == number);
            assert_eq!(found.position(), Some(number as usize));
        }
    }
}
