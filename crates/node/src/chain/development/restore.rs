//! Appends the blocks of a saved state to a development chain.

use crate::{chain::Chain, error::NodeError};
use alloy_consensus::Header;
use alloy_rlp::Decodable;
use blockraft_primitives::{
    PayloadEntry, RestoredBlock, StateDiff, changes_of, decode_receipts, decode_transactions,
};

impl Chain {
    /// Appends the blocks that are above the head, as part of the entry at `index`. Returns the problem of the first one that
    /// cannot join the chain.
    ///
    /// The entry is not marked as applied yet: after a crash it resumes after the blocks already stored. A block keeps its hash if
    /// its parent and its changes are those of the chain that was saved.
    pub(super) fn restore_blocks(
        &self,
        index: u64,
        blocks: Vec<RestoredBlock>,
    ) -> Result<Option<String>, NodeError> {
        for block in blocks {
            let (head, number) = (self.store.head(), block.header.number);
            if number <= head.number {
                continue;
            }
            let mut payload = match decode(&block, &head) {
                Ok(payload) => payload,
                Err(problem) => return Ok(Some(format!("block {number} {problem}"))),
            };
            let state = self.store.view(head.number)?.for_edits();
            let changes = changes_of(&state, &block.edits)?;
            payload.header.parent_hash = head.hash();
            let diff = match self.store.development().edits_on(head.number) {
                Some(edits) => edits.diff().followed_by(&changes),
                None => changes,
            };
            payload.diff = self.stored_changes(diff, &state)?;
            payload.header.state_root =
                self.simulated_root(head.number, &payload.diff, &|| false)?;
            self.append(self.store.applied(), index, payload.header.hash_slow(), payload)?;
        }
        Ok(None)
    }
}

/// Checks what storage and responses rely on, and returns the block without its changes.
fn decode(block: &RestoredBlock, parent: &Header) -> Result<PayloadEntry, &'static str> {
    let header = block.header.clone();
    if header.number != parent.number + 1 {
        return Err("does not follow the last block");
    }
    if Header::decode(&mut alloy_rlp::encode(&header).as_slice()).as_ref() != Ok(&header) {
        return Err("has a header with fields of a fork and without those of an earlier one");
    }
    let transactions = decode_transactions(&mut block.transactions.as_ref());
    let transactions = transactions.map_err(|_| "has malformed transactions")?;
    let receipts = decode_receipts(&block.receipts).map_err(|_| "has malformed receipts")?;
    let is_sorted = receipts.is_sorted_by_key(|receipt| receipt.cumulative_gas_used);
    if receipts.len() != transactions.len() || !is_sorted {
        return Err("has receipts that do not fit its transactions");
    }
    let withdrawals = header.withdrawals_root.map(|_| Vec::new());
    let diff = StateDiff::default();
    Ok(PayloadEntry { header, transactions, withdrawals, receipts, diff, access_list: None })
}
