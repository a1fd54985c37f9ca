//! A hash table of positions in a list that only grows.

/// An open-addressing hash table that maps the hash of an item to its position in a list. Entries
/// are never removed; the caller compares the items themselves.
#[derive(Debug)]
pub(super) struct ListPositionHashTable {
    /// The hash table's cells. Each has 32 bits of an item's hash and its list position plus one; 0
    /// is free.
    cells: Vec<u64>,
    len: usize,
}

/// The result of a search in the position index. An item that was not found can be inserted with
/// it, without another search.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct HashIndexProbe {
    /// The value of the hash table's cell, without a position if the item was not found.
    cell: u64,
    /// Index of the item's cell, or of a free cell if the item was not found.
    cell_index: usize,
}

impl HashIndexProbe {
    /// Returns the result of a linear search that found the item at `position`.
    #[inline]
    pub(super) fn found_at(position: usize) -> Self {
        Self { cell: encode_position(position), cell_index: 0 }
    }

    /// Returns the item's position in the list, if it was found.
    #[inline]
    pub(super) fn position(self) -> Option<usize> {
        decode_position(self.cell)
    }
}

#[inline]
fn decode_position(cell: u64) -> Option<usize> {
    (cell as u32 as usize).checked_sub(1)
}

#[inline]
fn encode_position(position: usize) -> u64 {
    u32::try_from(position + 1).expect("a block has fewer locations").into()
}

/// Growth factor of the hash table. It is large because rehashing costs more than the memory.
const TABLE_GROWTH_FACTOR: usize = 4;

/// Minimum number of cells in the hash table.
const TABLE_CELLS_MIN: usize = 16;

impl ListPositionHashTable {
    /// Creates an index with room for about `count` items.
    pub(super) fn with_capacity(count: usize) -> Self {
        let cells = (count + count / 2).next_power_of_two().max(TABLE_CELLS_MIN);
        Self { cells: vec![0; cells], len: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Searches for an item with this hash. `is_match` tests whether the item at a position is the
    /// wanted one.
    #[inline]
    pub(super) fn find(&self, hash: u64, is_match: impl Fn(usize) -> bool) -> HashIndexProbe {
        let mut cell_index = self.first_cell_index(hash);
        loop {
            let cell = self.cells[cell_index];
            let Some(position) = decode_position(cell) else {
                return HashIndexProbe { cell: hash >> 32 << 32, cell_index };
            };
            if cell >> 32 == hash >> 32 && is_match(position) {
                return HashIndexProbe { cell, cell_index };
            }
            cell_index = self.next_cell_index(cell_index);
        }
    }

    /// Inserts an item that `probe` did not find. Nothing may have been inserted since that
    /// search.
    #[inline]
    pub(super) fn insert_probed(&mut self, probe: HashIndexProbe, position: usize) {
        let cell = probe.cell | encode_position(position);
        if self.is_full() {
            self.place_cell(cell);
        } else {
            self.cells[probe.cell_index] = cell;
        }
        self.len += 1;
    }

    /// Inserts an item's list position into the hash table, without checking whether it is present.
    pub(super) fn insert_by_hash(&mut self, hash: u64, position: usize) {
        self.place_cell(hash >> 32 << 32 | encode_position(position));
        self.len += 1;
    }

    fn place_cell(&mut self, cell: u64) {
        if self.is_full() {
            self.grow();
        }
        let mut cell_index = self.first_cell_index(cell);
        while self.cells[cell_index] != 0 {
            cell_index = self.next_cell_index(cell_index);
        }
        self.cells[cell_index] = cell;
    }

    #[inline]
    fn is_full(&self) -> bool {
        self.len * 4 >= self.cells.len() * 3
    }

    #[cold]
    fn grow(&mut self) {
        let larger = vec![0; self.cells.len() * TABLE_GROWTH_FACTOR];
        for cell in std::mem::replace(&mut self.cells, larger) {
            if cell != 0 {
                self.place_cell(cell);
            }
        }
    }

    #[inline]
    fn first_cell_index(&self, hash: u64) -> usize {
        (hash >> 32) as usize & (self.cells.len() - 1)
    }

    #[inline]
    fn next_cell_index(&self, cell_index: usize) -> usize {
        (cell_index + 1) & (self.cells.len() - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn execution_state_index_finds_exactly_the_inserted_keys() {
        let hash = |number: u64| (number % 7) << 32 | (number % 5) << 61;
        let mut index = ListPositionHashTable::with_capacity(0);
        let mut items: Vec<u64> = Vec::new();
        for number in 0..500 {
            let probe = index.find(hash(number), |at| items[at] == number);
            assert_eq!(probe.position(), None);
            if number % 3 == 0 {
                index.insert_by_hash(hash(number), items.len());
            } else {
                index.insert_probed(probe, items.len());
            }
            items.push(number);
        }
        for number in 0..500 {
            let probe = index.find(hash(number), |at| items[at] == number);
            assert_eq!(probe.position(), Some(number as usize));
        }
    }
}
