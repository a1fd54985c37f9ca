//! Transactions with fees of more than 128 bits. They can be signed and break no rule of their
//! hardfork, but a single unit of gas would cost more than all ether. alloy's types cannot hold
//! such fees, so these transactions are checked from their bytes.

use super::{
    TxAdmissionRules, check_chain_id, check_fee_cap, check_field_limits, check_gas_limit,
    check_replay_protection, check_tx_type, decode_envelope,
};
use crate::PoolError;
use alloy_consensus::{Transaction as _, TxEnvelope, TxType, crypto::secp256k1};
use alloy_primitives::{Address, B256, U256, keccak256};
use alloy_rlp::Header;
use blockraft_primitives::limits::TX_SIZE_MAX;

/// Number of RLP fields of the signature at the end of every transaction.
const SIGNATURE_FIELD_COUNT: usize = 3;

/// A well-formed transaction with a fee wider than 128 bits, which no account can pay.
#[derive(Clone, Debug, PartialEq)]
pub struct UnpayableTransaction {
    /// The transaction hash.
    pub hash: B256,
    /// The sender.
    pub sender: Address,
    /// The maximum cost in wei: gas limit times fee cap, plus value.
    pub cost: U256,
    /// The transaction with the highest fees that alloy's type can hold. The signature does not
    /// cover this form.
    pub with_clamped_fees: TxEnvelope,
}

/// Validates a raw transaction that has a fee wider than 128 bits and would decode with a lower
/// one. Returns `None` for any other input.
pub fn validate_unpayable_transaction(
    raw: &[u8],
    rules: &TxAdmissionRules,
) -> Option<Result<UnpayableTransaction, PoolError>> {
    let wide = OversizedFeeTransaction::decode(raw)?;
    Some(wide.validate(rules).map(|(sender, cost)| UnpayableTransaction {
        hash: keccak256(raw),
        sender,
        cost,
        with_clamped_fees: wide.with_clamped_fees,
    }))
}

/// Returns the pool's error for a transaction with a fee wider than 128 bits, or `None` for any
/// other input.
pub(super) fn oversized_fee_error(raw: &[u8], rules: &TxAdmissionRules) -> Option<PoolError> {
    let verdict = validate_unpayable_transaction(raw, rules)?;
    Some(match verdict {
        Ok(UnpayableTransaction { cost, .. }) => PoolError::Unpayable { cost },
        Err(error) => error,
    })
}

struct OversizedFeeTransaction {
    with_clamped_fees: TxEnvelope,
    /// The fee cap, or `None` if it exceeds 256 bits.
    fee_cap: Option<U256>,
    tip: Option<U256>,
    /// The hash that the signature covers.
    signature_hash: B256,
}

impl OversizedFeeTransaction {
    fn decode(raw: &[u8]) -> Option<Self> {
        let (tx_type, list) = match raw.first()? {
            tx_type @ 0..=0x7f => (TxType::try_from(*tx_type).ok()?, &raw[1..]),
            _ => (TxType::Legacy, raw),
        };
        let (tip_index, fee_cap_index) = match tx_type {
            TxType::Legacy => (1, 1),
            TxType::Eip2930 => (2, 2),
            TxType::Eip1559 | TxType::Eip7702 => (2, 3),
            // Every client's decoder gives a blob transaction's fees a fixed width.
            TxType::Eip4844 => return None,
        };
        let prefix = &raw[..raw.len() - list.len()];
        let mut fields = split_rlp_list(list)?;
        let signed_count = fields.len().checked_sub(SIGNATURE_FIELD_COUNT)?;
        let original = fields[..signed_count].to_vec();
        let tip = decode_fee(fields.get(tip_index)?)?;
        let fee_cap = decode_fee(fields.get(fee_cap_index)?)?;
        let is_wide = |fee: Option<U256>| fee.is_none_or(|fee| fee > U256::from(u128::MAX));
        if !is_wide(tip) && !is_wide(fee_cap) {
            return None;
        }
        let highest = alloy_rlp::encode(u128::MAX);
        for (index, fee) in [(tip_index, tip), (fee_cap_index, fee_cap)] {
            if is_wide(fee) {
                fields[index] = &highest;
            }
        }
        let with_clamped_fees =
            decode_envelope(&[prefix, &encode_rlp_list(&fields)].concat(), TX_SIZE_MAX).ok()?;
        let signature_hash = match (tx_type, with_clamped_fees.chain_id()) {
            (TxType::Legacy, Some(chain_id)) => {
                let tail = [alloy_rlp::encode(chain_id), vec![0x80], vec![0x80]];
                let tail = tail.iter().map(Vec::as_slice);
                let all: Vec<&[u8]> = original.iter().copied().chain(tail).collect();
                keccak256(encode_rlp_list(&all))
            }
            _ => keccak256([prefix, &encode_rlp_list(&original)].concat()),
        };
        Some(Self { with_clamped_fees, fee_cap, tip, signature_hash })
    }

    /// Validates a transaction with an oversized fee by the same checks as other transactions, in
    /// the same order. Returns the sender and the cost.
    fn validate(&self, rules: &TxAdmissionRules) -> Result<(Address, U256), PoolError> {
        let Self { with_clamped_fees: tx, fee_cap, tip, .. } = self;
        let gas = U256::from(tx.gas_limit());
        let fee = fee_cap.unwrap_or(U256::MAX).saturating_mul(gas);
        check_fee_cap(fee, rules.submission_rules)?;
        check_replay_protection(tx, rules.submission_rules)?;
        check_tx_type(tx, rules)?;
        check_chain_id(tx, rules)?;
        let fee_cap = fee_cap.ok_or(PoolError::FeeVeryHigh)?;
        let tip = tip.ok_or(PoolError::TipVeryHigh)?;
        if tip > fee_cap {
            return Err(PoolError::TipAboveFeeCap);
        }
        check_field_limits(tx, rules)?;
        check_gas_limit(tx, rules)?;
        let recover = if rules.hardforks.homestead {
            secp256k1::recover_signer
        } else {
            secp256k1::recover_signer_unchecked
        };
        let sender =
            recover(tx.signature(), self.signature_hash).map_err(|_| PoolError::Signature)?;
        let cost = fee_cap.checked_mul(gas).and_then(|fee| fee.checked_add(tx.value()));
        // A cost beyond 256 bits is reported as the maximum.
        let cost = cost.ok_or(PoolError::Unpayable { cost: U256::MAX })?;
        Ok((sender, cost))
    }
}

/// Decodes a fee: `None` if the field is not a number, `Some(None)` if it exceeds 256 bits.
fn decode_fee(mut field: &[u8]) -> Option<Option<U256>> {
    let header = Header::decode(&mut field).ok().filter(|header| !header.list)?;
    if header.payload_length != field.len() || field.first() == Some(&0) {
        return None;
    }
    Some(U256::try_from_be_slice(field))
}

/// Splits an RLP list into its encoded fields. Returns `None` unless the list spans exactly `list`.
fn split_rlp_list(mut list: &[u8]) -> Option<Vec<&[u8]>> {
    let header = Header::decode(&mut list).ok().filter(|header| header.list)?;
    if header.payload_length != list.len() {
        return None;
    }
    let mut fields = Vec::new();
    while !list.is_empty() {
        let mut rest = list;
        let header = Header::decode(&mut rest).ok()?;
        rest = rest.get(header.payload_length..)?;
        fields.push(&list[..list.len() - rest.len()]);
        list = rest;
    }
    Some(fields)
}

fn encode_rlp_list(fields: &[&[u8]]) -> Vec<u8> {
    let payload_length = fields.iter().map(|field| field.len()).sum();
    let mut out = Vec::with_capacity(payload_length + 9);
    Header { list: true, payload_length }.encode(&mut out);
    fields.iter().for_each(|field| out.extend_from_slice(field));
    out
}
