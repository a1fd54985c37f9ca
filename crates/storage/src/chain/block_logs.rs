//! Reads and counts the matching logs of a block, without decoding its transactions.

use super::{
    block_chunks::{BlockSliceInfo, TxLookupFingerprint, malformed_block_error, tag_of_key},
    block_record::StoredBlockPart,
    blocks::{BlockLocation, BlockStore},
    index_keys,
    zero_copy_rlp::{
        RlpItems, RlpReceiptView, RlpTransactionView, parse_log, parse_log_data, rlp_payload,
    },
};
use crate::{EventLogQuery, StorageError};
use alloy_consensus::{Header, Sealed};
use alloy_primitives::{Address, B256, Bytes, Log};
use blockraft_keccak::keccak256_batch;
use blockraft_primitives::SealedBlock;

/// The header of a block and those of its logs that match a filter.
#[derive(Clone, Debug, PartialEq)]
pub struct MatchingBlockLogs {
    /// The block's header.
    pub header: Sealed<Header>,
    /// The matching logs, in block order.
    pub logs: Vec<IncludedLog>,
}

/// A log with its position in a block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IncludedLog {
    /// The index of the log's transaction in the block.
    pub tx_index: usize,
    /// The hash of that transaction.
    pub tx_hash: B256,
    /// The index of the log among all logs of the block.
    pub log_index: usize,
    /// The log's address, topics and data.
    pub log: Log,
}

/// The addresses and topics of a [`EventLogQuery`], prepared for matching in many blocks.
#[derive(Debug)]
pub struct EventLogMatcher {
    /// The log filter, with its addresses and topics sorted.
    query: EventLogQuery,
    tags: Vec<Vec<TxLookupFingerprint>>,
}

impl EventLogMatcher {
    /// Prepares a log filter for matching. Its block range is ignored.
    pub fn new(mut query: EventLogQuery) -> Self {
        query.addresses.sort_unstable();
        query.topics.iter_mut().for_each(|topics| topics.sort_unstable());
        let constraints = index_keys::log_constraints(&query).into_iter();
        let tags = constraints.map(|keys| keys.into_iter().map(tag_of_key).collect()).collect();
        Self { query, tags }
    }

    /// Returns the matching logs of a block that is already decoded.
    pub(crate) fn logs_in_block(&self, block: &SealedBlock) -> MatchingBlockLogs {
        let logs = self.matches_in_block(block).map(|(log_index, tx_index, log)| IncludedLog {
            tx_index,
            tx_hash: *block.transactions[tx_index].tx_hash(),
            log_index,
            log: log.clone(),
        });
        MatchingBlockLogs { header: block.header.clone(), logs: logs.collect() }
    }

    /// Returns each matching log of a decoded block, after its index and that of its transaction.
    pub(crate) fn matches_in_block<'a>(
        &self,
        block: &'a SealedBlock,
    ) -> impl Iterator<Item = (usize, usize, &'a Log)> {
        let receipts = block.receipts.iter().enumerate();
        let logs = receipts.flat_map(|(tx, receipt)| receipt.logs.iter().map(move |log| (tx, log)));
        logs.enumerate()
            .map(|(log_index, (tx_index, log))| (log_index, tx_index, log))
            .filter(|(_, _, log)| self.matches(log.address, log.topics().iter().copied()))
    }

    fn matches(&self, address: Address, mut topics: impl Iterator<Item = B256>) -> bool {
        fn allows<T: Ord>(list: &[T], value: Option<T>) -> bool {
            list.is_empty() || value.is_some_and(|value| list.binary_search(&value).is_ok())
        }
        allows(&self.query.addresses, Some(address))
            && self.query.topics.iter().all(|list| allows(list, topics.next()))
    }

    /// Counts the matching logs of consecutive stored receipts, up to `count_max`.
    fn count_in_receipts(&self, receipts: &[u8], count_max: usize) -> usize {
        let receipts = RlpItems(receipts).filter_map(RlpReceiptView::parse);
        let logs = receipts.flat_map(|receipt| receipt.logs).filter_map(parse_log);
        let matches = logs.map(|(address, topics)| self.matches(address, topics));
        matches.filter(|is_match| *is_match).take(count_max).count()
    }

    /// Appends the matching logs of one slice to `found`; `None` if the slice is malformed.
    fn scan_slice(
        &self,
        info: &BlockSliceInfo,
        slice: &[u8],
        found: &mut Vec<IncludedLog>,
    ) -> Option<()> {
        let (transactions, receipts) = slice.split_at_checked(info.receipts_offset)?;
        let mut log_index = info.first_log_index;
        // The transactions with a match, each with the positions of its logs in `found`.
        let mut emitters = Vec::new();
        for (tx_index, (tx, receipt)) in
            (info.first_index..).zip(RlpItems(transactions).zip(RlpItems(receipts)))
        {
            let first = found.len();
            for stored in RlpReceiptView::parse(receipt)?.logs {
                let (address, topics) = parse_log(stored)?;
                if self.matches(address, topics.clone()) {
                    let data = Bytes::copy_from_slice(parse_log_data(stored)?);
                    let log = Log::new_unchecked(address, topics.collect(), data);
                    found.push(IncludedLog { tx_index, tx_hash: B256::ZERO, log_index, log });
                }
                log_index += 1;
            }
            if found.len() > first {
                emitters.push((RlpTransactionView::parse(tx)?, first..found.len()));
            }
        }

        let hashes = keccak256_batch(&emitters, |(tx, _), out| tx.write_hash_preimage(out));
        for ((tx, positions), hash) in emitters.into_iter().zip(hashes) {
            let hash = tx.saved_hash().unwrap_or(hash);
            found[positions].iter_mut().for_each(|included| included.tx_hash = hash);
        }
        Some(())
    }
}

impl BlockStore {
    /// Reads the matching logs of a stored block. See [`crate::Store::matching_logs`].
    pub(crate) fn matching_logs(
        &self,
        number: u64,
        matcher: &EventLogMatcher,
    ) -> Result<Option<MatchingBlockLogs>, StorageError> {
        self.read_sliced(number, |header, outline, read_slice| {
            let mut logs = Vec::new();
            for (slice_index, info) in outline.slices.iter().enumerate() {
                if info.may_match(&matcher.tags) {
                    let scanned = matcher.scan_slice(info, &read_slice(slice_index)?, &mut logs);
                    scanned.ok_or_else(|| malformed_block_error(number))?;
                }
            }
            Ok(MatchingBlockLogs { header, logs })
        })
    }

    /// Counts the matching logs of a stored block. See [`crate::Store::count_matching_logs`].
    pub(crate) fn count_matching_logs(
        &self,
        number: u64,
        matcher: &EventLogMatcher,
        count_max: usize,
    ) -> Result<usize, StorageError> {
        let count = self.read_block_with(number, |tx, location| {
            if let BlockLocation::Segment(id, _) = location
                && let Some(stored) = self.segments.read_outline(id, number)?
            {
                let mut count = 0;
                for (slice_index, info) in stored.outline.slices.iter().enumerate() {
                    if count < count_max && info.may_match(&matcher.tags) {
                        let slice = self.segments.read_slice(id, &stored, slice_index)?;
                        let receipts = slice.get(info.receipts_offset..).unwrap_or_default();
                        count += matcher.count_in_receipts(receipts, count_max - count);
                    }
                }
                return Ok(count);
            }

            // Dividing the block into slices would hash all of its transactions.
            let receipts =
                self.read_part(tx, &self.segments, location, number, StoredBlockPart::Receipts)?;
            Ok(matcher.count_in_receipts(rlp_payload(&receipts).unwrap_or_default(), count_max))
        })?;
        Ok(count.unwrap_or(0))
    }
}
