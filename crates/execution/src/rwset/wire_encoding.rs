//! The wire encoding of outcomes that a member sends to the leader.
//!
//! The encoding is a version byte followed by an RLP list of outcomes. Each has the transaction's
//! index, whether it succeeded, its gas, its logs, its [`PackedReadWriteSet`], new codes and, where
//! the block has them, its execution gas and state gas. Equal outcomes give equal bytes.

use super::{
    TxReceiptData, analyze_bytecode,
    packed::PackedReadWriteSet,
    tx_outcome::{DeployedBytecodes, SpeculativeTxOutcome},
};
use crate::rules::gas::GasUsed;
use alloy_primitives::{Bytes, Log, keccak256};
use alloy_rlp::{Decodable, Encodable, Error, Header, RlpEncodable};

/// Version of the wire encoding of transaction outcomes, including their read and write sets.
/// Outcomes of the earlier versions are refused, because they may lack a read.
pub const TX_OUTCOME_ENCODING_VERSION: u8 = 12;

/// Wire format version of transaction outcomes that include Amsterdam's execution gas and state
/// gas.
const AMSTERDAM_OUTCOMES_VERSION: u8 = 13;

/// An error in decoding the transaction outcomes that another member sent.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum TxOutcomeDecodeError {
    /// The version byte is unsupported, or the input is empty.
    #[error(
        "execution outcomes version {got:?} is not supported, expected {TX_OUTCOME_ENCODING_VERSION}"
    )]
    Version {
        /// The version byte that was found; `None` for an empty input.
        got: Option<u8>,
    },
    /// The RLP is malformed for this version.
    #[error("failed to decode execution outcomes: {0}")]
    Rlp(#[from] alloy_rlp::Error),
}

/// Encodes speculative execution outcomes with the indices of their transactions.
pub fn encode_tx_outcomes(outcomes: &[(usize, SpeculativeTxOutcome)]) -> Vec<u8> {
    let has_gas_dimensions = outcomes.iter().any(|(_, outcome)| {
        let gas_used = outcome.result.gas_used;
        gas_used != GasUsed::before_amsterdam(gas_used.paid_gas)
    });
    let encoded = outcomes
        .iter()
        .map(|(index, outcome)| RlpTxOutcome::new(*index, outcome, has_gas_dimensions));
    let encoded: Vec<RlpTxOutcome<'_>> = encoded.collect();
    let mut bytes = Vec::with_capacity(1 + encoded.length());
    bytes.push(if has_gas_dimensions {
        AMSTERDAM_OUTCOMES_VERSION
    } else {
        TX_OUTCOME_ENCODING_VERSION
    });
    encoded.encode(&mut bytes);
    bytes
}

/// Decodes outcomes and the indices of their transactions, as written by [`encode_tx_outcomes`].
pub fn decode_tx_outcomes(
    bytes: &[u8],
) -> Result<Vec<(usize, SpeculativeTxOutcome)>, TxOutcomeDecodeError> {
    let (has_gas_dimensions, mut rlp) = match bytes.split_first() {
        Some((&TX_OUTCOME_ENCODING_VERSION, rlp)) => (false, rlp),
        Some((&AMSTERDAM_OUTCOMES_VERSION, rlp)) => (true, rlp),
        other => {
            return Err(TxOutcomeDecodeError::Version { got: other.map(|(version, _)| *version) });
        }
    };
    let mut list = Header::decode_bytes(&mut rlp, true)?;
    let mut outcomes = Vec::new();
    while !list.is_empty() {
        let mut fields = Header::decode_bytes(&mut list, true)?;
        outcomes.push(decode_outcome(&mut fields, has_gas_dimensions)?);
        if !fields.is_empty() {
            return Err(Error::UnexpectedLength.into());
        }
    }
    if rlp.is_empty() { Ok(outcomes) } else { Err(Error::UnexpectedLength.into()) }
}

/// The RLP representation of a transaction's outcome.
#[derive(RlpEncodable)]
#[rlp(trailing)]
struct RlpTxOutcome<'a> {
    index: u64,
    success: bool,
    gas_used: u64,
    logs: &'a Vec<Log>,
    rwset: &'a [u8],
    codes: Vec<Bytes>,
    execution_gas: Option<u64>,
    state_gas: Option<u64>,
}

impl<'a> RlpTxOutcome<'a> {
    fn new(index: usize, outcome: &'a SpeculativeTxOutcome, has_gas_dimensions: bool) -> Self {
        let SpeculativeTxOutcome { result, rwset, codes } = outcome;
        let TxReceiptData {
            success,
            gas_used: GasUsed { paid_gas, execution_gas, state_gas },
            logs,
        } = result;
        let codes = codes.iter().flat_map(|codes| &codes.0);
        let codes = codes.map(|(_, code)| code.original_bytes()).collect();
        let index = index as u64;
        let rwset = rwset.as_bytes();
        Self {
            index,
            success: *success,
            gas_used: *paid_gas,
            logs,
            rwset,
            codes,
            execution_gas: has_gas_dimensions.then_some(*execution_gas),
            state_gas: has_gas_dimensions.then_some(*state_gas),
        }
    }
}

fn decode_outcome(
    fields: &mut &[u8],
    has_gas_dimensions: bool,
) -> alloy_rlp::Result<(usize, SpeculativeTxOutcome)> {
    let index = u64::decode(fields)? as usize;
    let success = bool::decode(fields)?;
    let paid_gas = u64::decode(fields)?;
    let logs: Vec<Log> = Vec::decode(fields)?;
    if !logs.iter().all(|log| log.data.is_valid()) {
        return Err(Error::Custom("a log has more than four topics"));
    }
    let rwset = PackedReadWriteSet::decode(Header::decode_bytes(fields, false)?);
    let rwset = rwset.ok_or(Error::Custom("invalid read/write set encoding"))?;
    let codes: Vec<Bytes> = Vec::decode(fields)?;
    let codes = codes.into_iter().map(|code| (keccak256(&code), analyze_bytecode(code))).collect();
    let gas_used = if has_gas_dimensions {
        GasUsed { paid_gas, execution_gas: u64::decode(fields)?, state_gas: u64::decode(fields)? }
    } else {
        GasUsed::before_amsterdam(paid_gas)
    };
    let result = TxReceiptData { success, gas_used, logs };
    Ok((index, SpeculativeTxOutcome { result, rwset, codes: DeployedBytecodes::new(codes) }))
}

#[cfg(test)]
mod tests;
