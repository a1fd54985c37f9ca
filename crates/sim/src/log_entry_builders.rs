//! Builds single log entries on a chain's head, without a producer.

use crate::{
    SIMULATION_START_UNIX_MS,
    simulated_chain::{BlockCorruption, FatalNodeError, SimulatedChain},
};
use alloy_consensus::{EMPTY_ROOT_HASH, Header, Sealed};
use blockraft_primitives::{
    DevelopmentCommand, ExecutedPayloadLogEntry, FinalityHashes, InstantBlockLogEntry, LogEntry,
    NewHeadLogEntry, StateDiff, StateDumpBlock, Transaction, TxAdmissionBatch,
    encode_stored_receipts, encode_stored_transactions,
};
use blockraft_replica::{BlockBuildRequest, BlockProposer, ChainView, LocalBlockOptions};
use std::sync::Arc;

impl SimulatedChain {
    /// Builds a block from the pool, or directly from `instant_mining_batch`, and returns its log
    /// entry. This chain will accept the block unchecked.
    pub(crate) fn block_entry(
        &mut self,
        proposer: BlockProposer,
        instant_mining_batch: Option<Vec<Transaction>>,
        corruption: Option<BlockCorruption>,
    ) -> Result<LogEntry, FatalNodeError> {
        let head = self.head();
        let request = BlockBuildRequest {
            parent_hash: head.hash(),
            timestamp: head.timestamp + 1,
            now_ms: SIMULATION_START_UNIX_MS,
            proposer,
            local_options: LocalBlockOptions::default(),
            unapplied_blocks: Vec::new(),
            in_flight_nonces: Arc::default(),
            execution_time_max: None,
            last_dev_command_index: self.development_state().last_change_log_index,
            instant_mining_batch,
        };
        let proposal = self.build_block(&request, corruption)?;
        self.locally_built_block = Some(proposal.block.header.hash());
        let mut block = proposal.block_entry;
        let Some(transactions) = request.instant_mining_batch else {
            return Ok(LogEntry::Block(block));
        };
        block.transactions.clear();
        let entry =
            InstantBlockLogEntry { tx_batch: TxAdmissionBatch { transactions }, block: *block };
        Ok(LogEntry::InstantBlock(Box::new(entry)))
    }

    /// Returns the log entry of a development command.
    pub(crate) fn development_command_entry(&self, command: DevelopmentCommand) -> LogEntry {
        LogEntry::Development(Box::new(
            self.development_state().log_entry_for_command(command, SIMULATION_START_UNIX_MS),
        ))
    }

    /// Returns the log entry that loads `count` empty blocks of a state dump.
    pub(crate) fn saved_state_entry(&self, count: u64) -> LogEntry {
        self.development_command_entry(DevelopmentCommand::Restore(self.saved_blocks(count)))
    }

    /// Returns `count` empty blocks of a state dump, which follow the head.
    pub(crate) fn saved_blocks(&self, count: u64) -> Vec<StateDumpBlock> {
        let head = self.head();
        let block = |offset| StateDumpBlock {
            header: Header { number: head.number + offset, ..self.empty_child_header(&head) },
            transactions: encode_stored_transactions(&[]).into(),
            receipts: encode_stored_receipts(&[]).into(),
            edits: Vec::new(),
        };
        (1..=count).map(block).collect()
    }

    /// Returns the entry that replaces the head by an empty block.
    pub(crate) fn reorg_entry(&self) -> Result<NewHeadLogEntry, FatalNodeError> {
        let head = self.head();
        let ancestor = self.header(head.number.saturating_sub(1))?.ok_or("no parent")?;
        let payload = ExecutedPayloadLogEntry {
            header: self.empty_child_header(&ancestor),
            transactions: Vec::new(),
            withdrawals: Some(Vec::new()),
            receipts: Vec::new(),
            diff: StateDiff::default(),
            access_list: None,
            ommers: Vec::new(),
        };
        Ok(NewHeadLogEntry {
            expected_head: head.hash(),
            ancestor_number: ancestor.number,
            ancestor_hash: ancestor.hash(),
            payloads: vec![Arc::new(payload)],
            finality: FinalityHashes::default(),
            build_request: None,
        })
    }

    fn empty_child_header(&self, parent: &Sealed<Header>) -> Header {
        Header {
            parent_hash: parent.hash(),
            number: parent.number + 1,
            transactions_root: EMPTY_ROOT_HASH,
            extra_data: self.applied_index().to_be_bytes().into(),
            ..parent.inner().clone()
        }
    }
}
