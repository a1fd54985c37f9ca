//! Builds single log entries on a chain's head, without a producer.

use crate::{
    EPOCH_MS,
    chain::{Chain, Corruption, Failure},
};
use alloy_consensus::{EMPTY_ROOT_HASH, Header, Sealed};
use blockraft_primitives::{
    AdmitBatch, DevelopmentCommand, Finality, InstantBlockEntry, LogEntry, NewHeadEntry,
    PayloadEntry, RestoredBlock, StateDiff, Transaction, encode_receipts, encode_transactions,
};
use blockraft_replica::{BuildOrder, ChainView, LocalOptions, Origin};
use std::sync::Arc;

impl Chain {
    /// Returns the entry of a block from the pool, or of an instant block of `batch`. This chain
    /// will accept the block unchecked.
    pub(crate) fn block_entry(
        &mut self,
        origin: Origin,
        batch: Option<Vec<Transaction>>,
        corruption: Option<Corruption>,
    ) -> Result<LogEntry, Failure> {
        let head = self.head();
        let request = BuildOrder {
            parent: head.hash(),
            timestamp: head.timestamp + 1,
            now_ms: EPOCH_MS,
            origin,
            local: LocalOptions::default(),
            unapplied: Vec::new(),
            in_flight: Arc::default(),
            time_max: None,
            command_index: self.development().index,
            batch,
        };
        let proposal = self.build(&request, corruption)?;
        self.own_block = Some(proposal.block.header.hash());
        let mut block = proposal.content;
        let Some(transactions) = request.batch else { return Ok(LogEntry::Block(block)) };
        block.transactions.clear();
        let entry = InstantBlockEntry { batch: AdmitBatch { transactions }, block: *block };
        Ok(LogEntry::InstantBlock(Box::new(entry)))
    }

    /// Returns the log entry of a development command.
    pub(crate) fn command_entry(&self, command: DevelopmentCommand) -> LogEntry {
        LogEntry::Development(Box::new(self.development().entry(command, EPOCH_MS)))
    }

    /// Returns the entry that loads `count` empty blocks of a saved state.
    pub(crate) fn load_entry(&self, count: u64) -> LogEntry {
        let head = self.head();
        let block = |offset| RestoredBlock {
            header: Header { number: head.number + offset, ..self.empty_child(&head) },
            transactions: encode_transactions(&[]).into(),
            receipts: encode_receipts(&[]).into(),
            edits: Vec::new(),
        };
        self.command_entry(DevelopmentCommand::Restore((1..=count).map(block).collect()))
    }

    /// Returns the entry that replaces the head by an empty block.
    pub(crate) fn reorganisation(&self) -> Result<NewHeadEntry, Failure> {
        let head = self.head();
        let ancestor = self.header(head.number.saturating_sub(1))?.ok_or("no parent")?;
        let payload = PayloadEntry {
            header: self.empty_child(&ancestor),
            transactions: Vec::new(),
            withdrawals: Some(Vec::new()),
            receipts: Vec::new(),
            diff: StateDiff::default(),
            access_list: None,
            ommers: Vec::new(),
        };
        Ok(NewHeadEntry {
            from: head.hash(),
            number: ancestor.number,
            ancestor: ancestor.hash(),
            payloads: vec![Arc::new(payload)],
            finality: Finality::default(),
            build: None,
        })
    }

    fn empty_child(&self, parent: &Sealed<Header>) -> Header {
        Header {
            parent_hash: parent.hash(),
            number: parent.number + 1,
            transactions_root: EMPTY_ROOT_HASH,
            extra_data: self.index().to_be_bytes().into(),
            ..parent.inner().clone()
        }
    }
}
