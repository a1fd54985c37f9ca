//! The work on a block that does not need its parent: decoding it, recovering its senders, and
//! comparing its body with its header. It is most of the work of a block of plain transfers, and
//! runs ahead of execution.

use super::BlockImportError;
use alloy_consensus::{Block, Header, Sealed, TxEnvelope};
use alloy_eips::eip7928::BlockAccessList;
use alloy_primitives::U256;
use alloy_rlp::{Decodable, Encodable};
use blockraft_execution::ExecutedBlock;
use blockraft_pipeline::accept::recover_senders_in_parallel;
use blockraft_primitives::{ChainSpec, Transaction};
use blockraft_validation::{ConsensusError, validate_block_body};
use std::time::Duration;

/// A decoded block. Errors in its body are deferred until it is imported, because header errors
/// take precedence.
#[derive(Debug)]
pub(super) struct PreparedImportBlock {
    pub(super) header: Sealed<Header>,
    pub(super) block: Block<TxEnvelope>,
    pub(super) transactions: Result<Vec<Transaction>, ConsensusError>,
    pub(super) body_validation: Result<(), ConsensusError>,
    /// Total difficulty of the branch up to this block, if the file has it.
    pub(super) total_difficulty: Option<U256>,
    /// The access list that came with the block (EIP-7928); it does not decide whether the block is
    /// valid.
    pub(super) access_list: Option<BlockAccessList>,
    /// The result of executing the block, if that was done while its parent was hashed.
    pub(super) early_execution: Option<Result<ExecutedImportBlock, BlockImportError>>,
}

/// An executed block that is valid on its parent, provided that its resulting state is verified
/// too.
#[derive(Debug)]
pub(super) struct ExecutedImportBlock {
    pub(super) header: Sealed<Header>,
    pub(super) transactions: Vec<Transaction>,
    pub(super) executed: ExecutedBlock,
    /// The time that execution took.
    pub(super) execution_time: Duration,
}

impl PreparedImportBlock {
    /// Decodes a block and recovers its senders.
    pub(super) fn decode_and_recover(
        spec: &ChainSpec,
        bytes: &[u8],
    ) -> Result<Self, BlockImportError> {
        let mut block = Self::decode(spec, bytes)?;
        block.recover_senders(spec);
        Ok(block)
    }

    /// Decodes a block without recovering its senders. Of several encodings only the canonical one
    /// is accepted.
    pub(super) fn decode(spec: &ChainSpec, bytes: &[u8]) -> Result<Self, BlockImportError> {
        let mut rest = bytes;
        let block = Block::<TxEnvelope>::decode(&mut rest)?;
        if !rest.is_empty() {
            return Err(alloy_rlp::Error::UnexpectedLength.into());
        }
        let mut reencoded = Vec::with_capacity(bytes.len());
        block.encode(&mut reencoded);
        if reencoded != bytes {
            return Err(BlockImportError::NonCanonicalEncoding);
        }
        Ok(Self {
            header: spec.seal_header(block.header.clone()),
            transactions: Ok(Vec::new()),
            body_validation: validate_block_body(spec, &block),
            block,
            total_difficulty: None,
            access_list: None,
            early_execution: None,
        })
    }

    /// Restores the parts that an execution consumes, so that the block can be executed again.
    pub(super) fn reset(&mut self, spec: &ChainSpec) {
        self.body_validation = validate_block_body(spec, &self.block);
        self.early_execution = None;
        self.recover_senders(spec);
    }

    /// Recovers the senders of the block's transactions.
    pub(super) fn recover_senders(&mut self, spec: &ChainSpec) {
        let transactions: Vec<_> = self.block.body.transactions.iter().enumerate().collect();
        let recovered = recover_senders_in_parallel(spec, self.block.header.number, &transactions);
        self.transactions = recovered.into_iter().collect();
    }
}

/// Returns the number of a block that does not decode as a whole, if its header does.
pub(super) fn undecodable_block_number(mut bytes: &[u8]) -> Option<u64> {
    let list = alloy_rlp::Header::decode(&mut bytes).ok().filter(|header| header.list)?;
    let mut fields = bytes.get(..list.payload_length.min(bytes.len()))?;
    Header::decode(&mut fields).ok().map(|header| header.number)
}
