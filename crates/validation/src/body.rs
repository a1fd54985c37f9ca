//! Validates a block's body against its header.

use crate::{
    ConsensusError,
    roots::{LEAF_VALUE_BYTES_MIN, transactions_root},
    validate_goquorum_block,
};
use alloy_consensus::{
    Block, Transaction as _, TxEip4844Variant, TxEnvelope,
    proofs::{calculate_ommers_root, calculate_transaction_root, calculate_withdrawals_root},
};
use alloy_eips::{eip2718::Encodable2718, eip4844::DATA_GAS_PER_BLOB};
use alloy_hardforks::EthereumHardforks;
use alloy_rlp::Encodable;
use blockraft_primitives::ChainSpec;

/// Maximum RLP size of a block from Osaka on: 10 MiB minus a margin of 2 MiB (EIP-7934).
const BLOCK_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Checks that the body matches the header's commitments and the hardfork's rules. Needs no state.
pub fn validate_block_body(
    spec: &ChainSpec,
    block: &Block<TxEnvelope>,
) -> Result<(), ConsensusError> {
    let Block { header, body } = block;
    if spec.poa_schedule().is_some() {
        validate_goquorum_block(spec, block)?;
    }
    let osaka = spec.is_osaka_active_at_timestamp(header.timestamp);
    if osaka && block.length() > BLOCK_BYTES_MAX {
        return Err(ConsensusError::BlockTooLarge { got: block.length(), limit: BLOCK_BYTES_MAX });
    }
    for (index, tx) in body.transactions.iter().enumerate() {
        if let TxEnvelope::Eip4844(tx) = tx
            && matches!(tx.tx(), TxEip4844Variant::TxEip4844WithSidecar(_))
        {
            return Err(ConsensusError::UnexpectedBlobSidecar { index });
        }
    }
    // Such a short transaction is invalid, but the root must still be computed correctly.
    let has_short = body.transactions.iter().any(|tx| tx.encode_2718_len() < LEAF_VALUE_BYTES_MIN);
    let expected = if has_short {
        calculate_transaction_root(&body.transactions)
    } else {
        transactions_root(&body.transactions)
    };
    if header.transactions_root != expected {
        let got = header.transactions_root;
        return Err(ConsensusError::TransactionsRootMismatch { got, expected });
    }
    let expected = calculate_ommers_root(&body.ommers);
    if header.ommers_hash != expected {
        return Err(ConsensusError::OmmersHashMismatch { got: header.ommers_hash, expected });
    }
    let expected = body.withdrawals.as_ref().map(|list| calculate_withdrawals_root(list));
    if header.withdrawals_root != expected {
        let got = header.withdrawals_root;
        return Err(ConsensusError::WithdrawalsRootMismatch { got, expected });
    }
    validate_body_blob_gas(spec, block)
}

fn validate_body_blob_gas(
    spec: &ChainSpec,
    block: &Block<TxEnvelope>,
) -> Result<(), ConsensusError> {
    let Some(params) = spec.blob_params(block.header.timestamp) else { return Ok(()) };
    let sum: u64 = block.body.transactions.iter().filter_map(|tx| tx.blob_gas_used()).sum();
    let limit = params.max_blob_count * DATA_GAS_PER_BLOB;
    if sum > limit {
        return Err(ConsensusError::TooManyBlobs { got: sum, limit });
    }
    match block.header.blob_gas_used {
        Some(got) if got != sum => Err(ConsensusError::BlobGasUsedMismatch { got, expected: sum }),
        _ => Ok(()),
    }
}
