//! Recognizes the blocks of GoQuorum that no Ethereum client can execute.

use crate::ConsensusError;
use alloy_consensus::{Block, Transaction as _, TxEnvelope};
use blockraft_primitives::ChainSpec;
use std::ops::Range;

/// The block timestamps that are taken to be in nanoseconds, as GoQuorum's Raft writes them: the
/// years 2001 to 2286.
const NANOSECOND_TIMESTAMPS: Range<u64> = 1_000_000_000_000_000_000..10_000_000_000_000_000_000;

/// The chain id that `v` 37 and 38 encode (EIP-155). GoQuorum marks private transactions with these
/// values.
const PRIVATE_TX_CHAIN_ID: u64 = 1;

/// Rejects GoQuorum blocks that cannot be executed: those of its Raft consensus, whose timestamps
/// are in nanoseconds, and those with a private transaction.
pub fn validate_goquorum_block(
    spec: &ChainSpec,
    block: &Block<TxEnvelope>,
) -> Result<(), ConsensusError> {
    if NANOSECOND_TIMESTAMPS.contains(&block.header.timestamp) {
        return Err(ConsensusError::TimestampInNanoseconds { got: block.header.timestamp });
    }
    let is_private = |tx: &TxEnvelope| tx.is_legacy() && tx.chain_id() == Some(PRIVATE_TX_CHAIN_ID);
    match block.body.transactions.iter().position(is_private) {
        Some(index) if spec.chain_id != PRIVATE_TX_CHAIN_ID => {
            Err(ConsensusError::PrivateTransaction { index })
        }
        _ => Ok(()),
    }
}
