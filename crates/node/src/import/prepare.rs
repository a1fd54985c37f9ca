//! The work on a block that does not need its parent: decoding it, recovering its senders, and
//! comparing its body with its header. It is most of the work of a block of plain transfers, and
//! runs ahead.

use super::{ImportError, verify::VerifiedBlock};
use crate::sharing::senders::recover_block;
use alloy_consensus::{Block, Header, Sealed, TxEnvelope};
use alloy_eips::eip7928::BlockAccessList;
use alloy_primitives::U256;
use alloy_rlp::{Decodable, Encodable};
use blockraft_primitives::{ChainSpec, Transaction};
use blockraft_validation::{ConsensusError, check_body};

/// A decoded block. Errors in its body are deferred until it is imported, because header errors
/// take precedence.
#[derive(Debug)]
pub(super) struct PreparedBlock {
    pub(super) header: Sealed<Header>,
    pub(super) block: Block<TxEnvelope>,
    pub(super) transactions: Result<Vec<Transaction>, ConsensusError>,
    pub(super) body: Result<(), ConsensusError>,
    /// Total difficulty of the branch up to this block, if the file has it.
    pub(super) total_difficulty: Option<U256>,
    /// The access list that came with the block (EIP-7928); it does not decide whether the block is
    /// valid.
    pub(super) access_list: Option<BlockAccessList>,
    /// The result of executing it, if that was done while its parent was hashed.
    pub(super) executed: Option<Result<VerifiedBlock, ImportError>>,
}

impl PreparedBlock {
    /// Decodes a block and recovers its senders.
    pub(super) fn read(spec: &ChainSpec, bytes: &[u8]) -> Result<Self, ImportError> {
        let mut block = Self::decode(spec, bytes)?;
        block.recover(spec);
        Ok(block)
    }

    /// Decodes a block without its senders. Of several encodings only the canonical one is
    /// accepted.
    pub(super) fn decode(spec: &ChainSpec, bytes: &[u8]) -> Result<Self, ImportError> {
        let mut rest = bytes;
        let block = Block::<TxEnvelope>::decode(&mut rest)?;
        if !rest.is_empty() {
            return Err(alloy_rlp::Error::UnexpectedLength.into());
        }
        let mut again = Vec::with_capacity(bytes.len());
        block.encode(&mut again);
        if again != bytes {
            return Err(ImportError::NotCanonical);
        }
        Ok(Self {
            header: spec.seal_header(block.header.clone()),
            transactions: Ok(Vec::new()),
            body: check_body(spec, &block),
            block,
            total_difficulty: None,
            access_list: None,
            executed: None,
        })
    }

    /// Restores the parts that an execution consumes, so that the block can be executed again.
    pub(super) fn reset(&mut self, spec: &ChainSpec) {
        (self.body, self.executed) = (check_body(spec, &self.block), None);
        self.recover(spec);
    }

    /// Recovers the senders.
    pub(super) fn recover(&mut self, spec: &ChainSpec) {
        let transactions: Vec<_> = self.block.body.transactions.iter().enumerate().collect();
        let recovered = recover_block(spec, self.block.header.number, &transactions);
        self.transactions = recovered.into_iter().collect();
    }
}

/// The number in the header of a block that does not decode as a whole.
pub(super) fn number_of_broken(mut bytes: &[u8]) -> Option<u64> {
    let list = alloy_rlp::Header::decode(&mut bytes).ok().filter(|header| header.list)?;
    let mut fields = bytes.get(..list.payload_length.min(bytes.len()))?;
    Header::decode(&mut fields).ok().map(|header| header.number)
}
