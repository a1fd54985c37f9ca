//! The wire encoding of outcomes that a member sends to the leader.
//!
//! The encoding is a version byte followed by an RLP list of outcomes. Each has the transaction's
//! index, whether it succeeded, its gas, its logs, its [`ReadWriteSet`], new codes and, where the
//! block has them, its execution gas and state gas. Equal outcomes give equal bytes.

use super::{
    TxResult, bytecode,
    outcome::{NewCodes, Outcome},
    packed::ReadWriteSet,
};
use crate::rules::gas::GasUsed;
use alloy_primitives::{Bytes, Log, keccak256};
use alloy_rlp::{Decodable, Encodable, Error, Header, RlpEncodable};

/// Version of the wire encoding of transaction outcomes, including their read and write sets.
pub const OUTCOMES_VERSION: u8 = 10;

/// Version of outcomes that include Amsterdam's execution gas and state gas.
const OUTCOMES_VERSION_AMSTERDAM: u8 = 11;

/// Versions of outcomes that read every sender exactly. Members running release 0.3 decode only
/// these.
const LEGACY_VERSION: u8 = 8;
const LEGACY_VERSION_AMSTERDAM: u8 = 9;

/// An error in decoding the transaction outcomes that another member sent.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum OutcomesError {
    /// The version byte is unsupported, or the input is empty.
    #[error("execution outcomes version {got:?} is not supported, expected {OUTCOMES_VERSION}")]
    Version {
        /// The version byte that was found; `None` for an empty input.
        got: Option<u8>,
    },
    /// The RLP is malformed for this version.
    #[error("failed to decode execution outcomes: {0}")]
    Rlp(#[from] alloy_rlp::Error),
}

/// Encodes outcomes with the indices of their transactions, in the oldest version that fits them.
pub fn encode_outcomes(outcomes: &[(usize, Outcome)]) -> Vec<u8> {
    let has_gas_dimensions = outcomes.iter().any(|(_, outcome)| {
        let gas_used = outcome.result.gas_used;
        gas_used != GasUsed::before_amsterdam(gas_used.paid)
    });
    let encoded = outcomes
        .iter()
        .map(|(index, outcome)| EncodedOutcome::new(*index, outcome, has_gas_dimensions));
    let encoded: Vec<EncodedOutcome<'_>> = encoded.collect();
    let mut bytes = Vec::with_capacity(1 + encoded.length());
    let has_sender_reads = outcomes.iter().any(|(_, outcome)| outcome.rwset.has_sender_read());
    bytes.push(match (has_sender_reads, has_gas_dimensions) {
        (false, false) => LEGACY_VERSION,
        (false, true) => LEGACY_VERSION_AMSTERDAM,
        (true, false) => OUTCOMES_VERSION,
        (true, true) => OUTCOMES_VERSION_AMSTERDAM,
    });
    encoded.encode(&mut bytes);
    bytes
}

/// Decodes outcomes and the indices of their transactions, as written by [`encode_outcomes`].
pub fn decode_outcomes(bytes: &[u8]) -> Result<Vec<(usize, Outcome)>, OutcomesError> {
    let (has_gas_dimensions, mut rlp) = match bytes.split_first() {
        Some((&(LEGACY_VERSION | OUTCOMES_VERSION), rlp)) => (false, rlp),
        Some((&(LEGACY_VERSION_AMSTERDAM | OUTCOMES_VERSION_AMSTERDAM), rlp)) => (true, rlp),
        other => return Err(OutcomesError::Version { got: other.map(|(version, _)| *version) }),
    };
    let mut list = Header::decode_bytes(&mut rlp, true)?;
    let mut outcomes = Vec::new();
    while !list.is_empty() {
        let mut fields = Header::decode_bytes(&mut list, true)?;
        outcomes.push(outcome(&mut fields, has_gas_dimensions)?);
        if !fields.is_empty() {
            return Err(Error::UnexpectedLength.into());
        }
    }
    if rlp.is_empty() { Ok(outcomes) } else { Err(Error::UnexpectedLength.into()) }
}

/// The RLP representation of a transaction's outcome.
#[derive(RlpEncodable)]
#[rlp(trailing)]
struct EncodedOutcome<'a> {
    index: u64,
    success: bool,
    gas_used: u64,
    logs: &'a Vec<Log>,
    rwset: &'a [u8],
    codes: Vec<Bytes>,
    execution_gas: Option<u64>,
    state_gas: Option<u64>,
}

impl<'a> EncodedOutcome<'a> {
    fn new(index: usize, outcome: &'a Outcome, has_gas_dimensions: bool) -> Self {
        let Outcome { result, rwset, codes } = outcome;
        let TxResult { success, gas_used: GasUsed { paid, execution, state }, logs } = result;
        let codes = codes.iter().flat_map(|codes| &codes.0);
        let codes = codes.map(|(_, code)| code.original_bytes()).collect();
        let index = index as u64;
        let rwset = rwset.as_bytes();
        Self {
            index,
            success: *success,
            gas_used: *paid,
            logs,
            rwset,
            codes,
            execution_gas: has_gas_dimensions.then_some(*execution),
            state_gas: has_gas_dimensions.then_some(*state),
        }
    }
}

fn outcome(fields: &mut &[u8], has_gas_dimensions: bool) -> alloy_rlp::Result<(usize, Outcome)> {
    let index = u64::decode(fields)? as usize;
    let success = bool::decode(fields)?;
    let paid = u64::decode(fields)?;
    let logs: Vec<Log> = Vec::decode(fields)?;
    if !logs.iter().all(|log| log.data.is_valid()) {
        return Err(Error::Custom("a log has more than four topics"));
    }
    let rwset = ReadWriteSet::decode(Header::decode_bytes(fields, false)?);
    let rwset = rwset.ok_or(Error::Custom("invalid read/write set encoding"))?;
    let codes: Vec<Bytes> = Vec::decode(fields)?;
    let codes = codes.into_iter().map(|code| (keccak256(&code), bytecode(code))).collect();
    let gas_used = if has_gas_dimensions {
        GasUsed { paid, execution: u64::decode(fields)?, state: u64::decode(fields)? }
    } else {
        GasUsed::before_amsterdam(paid)
    };
    let result = TxResult { success, gas_used, logs };
    Ok((index, Outcome { result, rwset, codes: NewCodes::new(codes) }))
}

#[cfg(test)]
mod tests;
