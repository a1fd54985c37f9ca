//! Finds the latest blocks that have transactions, which the live page lists. They may lie behind
//! any number of empty blocks, so each report continues the search for a limited number of blocks.

use alloy_consensus::EMPTY_ROOT_HASH;
use alloy_primitives::B256;
use blockraft_api::BlockReport;
use blockraft_replica::BlockProposer;
use blockraft_storage::{StorageError, Store, TransactionSelector};

/// The maximum number of non-empty blocks that a report lists. The live page has as many rows.
const TRANSACTION_BLOCK_COUNT_MAX: usize = 8;
/// The maximum number of headers that one step reads in each direction.
const STEP_BLOCK_COUNT_MAX: u64 = 5_000;

/// The progress of the search through the stored blocks.
#[derive(Debug, Default)]
pub(super) struct TransactionBlockSearch {
    /// The blocks that were found, newest first.
    pub(super) blocks: Vec<BlockReport>,
    /// Whether older blocks that belong in the list may still be found.
    pub(super) is_searching: bool,
    /// The number and hash of the head at the last step.
    head: Option<(u64, B256)>,
    /// The lowest block that was searched.
    lowest: u64,
}

impl TransactionBlockSearch {
    /// Searches the blocks that are new since the last step, and then older ones. Blocking.
    pub(super) fn step(mut self, store: &Store) -> Result<Self, StorageError> {
        let head = store.head_arc();
        let searched_head = match self.head {
            Some((number, hash))
                if head.number.checked_sub(number).is_some_and(|it| it <= STEP_BLOCK_COUNT_MAX)
                    && store.block_number_by_hash(&hash)? == Some(number) =>
            {
                number
            }
            _ => {
                self = Self { lowest: head.number + 1, ..Self::default() };
                head.number
            }
        };
        self.head = Some((head.number, head.hash()));

        let mut blocks = Vec::new();
        search_down(store, searched_head + 1..head.number + 1, &mut blocks)?;
        blocks.append(&mut self.blocks);
        blocks.truncate(TRANSACTION_BLOCK_COUNT_MAX);

        let first = store.first_available_block()?.max(store.genesis().header.number + 1);
        let from = self.lowest.saturating_sub(STEP_BLOCK_COUNT_MAX).max(first).min(self.lowest);
        search_down(store, from..self.lowest, &mut blocks)?;
        let is_searching = from > first && blocks.len() < TRANSACTION_BLOCK_COUNT_MAX;
        Ok(Self { blocks, is_searching, lowest: from, ..self })
    }
}

/// Appends the non-empty blocks of a range, newest first, until the list is full.
fn search_down(
    store: &Store,
    numbers: std::ops::Range<u64>,
    blocks: &mut Vec<BlockReport>,
) -> Result<(), StorageError> {
    for number in numbers.rev() {
        if blocks.len() == TRANSACTION_BLOCK_COUNT_MAX {
            break;
        }
        if store.header(number)?.is_some_and(|header| header.transactions_root != EMPTY_ROOT_HASH)
            && let Some(block) = store.partial_block(number, TransactionSelector::Nothing)?
        {
            let header = block.header;
            blocks.push(BlockReport {
                number,
                hash: header.hash(),
                timestamp: header.timestamp,
                applied_unix_ms: header.timestamp.saturating_mul(1000),
                transaction_count: block.transaction_count as u64,
                gas_used: header.gas_used,
                gas_limit: header.gas_limit,
                builder_id: BlockProposer::from_header(&header).map(|it| it.member_number),
                ..BlockReport::default()
            });
        }
    }
    Ok(())
}
