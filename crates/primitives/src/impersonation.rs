//! Impersonated transactions: unsigned transactions that clients of a development chain send from
//! any account.
//!
//! The sender's address is encoded in the signature fields, so that the transaction has an encoding
//! and a hash like any other. One that is loaded from anvil's state has its saved hash there
//! instead, because anvil's hash is not that of any encoding.

use alloy_consensus::TxEnvelope;
use alloy_primitives::{Address, B256, Signature, U256};

/// The prefix of the `r` value of the placeholder signature that impersonates a sender on a
/// development chain. The sender's address follows it.
const IMPERSONATION_R_PREFIX: [u8; 12] = *b"impersonated";
/// The `s` value of the placeholder signature that impersonates a sender on a development chain. No
/// valid signature has it, because it is above half of the curve's order (EIP-2). Client libraries
/// still accept it, because it is below 2^255.
const IMPERSONATION_S_VALUE: U256 = U256::MAX.wrapping_shr(1);

/// Returns the placeholder signature that marks a transaction as impersonating `sender`.
pub fn impersonated_signature(sender: Address) -> Signature {
    let mut r = B256::left_padding_from(sender.as_slice());
    r[..IMPERSONATION_R_PREFIX.len()].copy_from_slice(&IMPERSONATION_R_PREFIX);
    Signature::new(r.into(), IMPERSONATION_S_VALUE, false)
}

/// Returns the sender encoded in an impersonated signature, or `None` for any other signature.
pub fn impersonated_sender(signature: &Signature) -> Option<Address> {
    let r = signature.r().to_be_bytes::<32>();
    let sender = r.strip_prefix(&IMPERSONATION_R_PREFIX)?;
    (signature.s() == IMPERSONATION_S_VALUE).then(|| Address::from_slice(sender))
}

/// Returns the placeholder signature with which a loaded transaction keeps `hash`. Its `s` is zero,
/// so no sender can be recovered, and no client can submit it. It needs cluster version 7.
pub fn saved_hash_signature(hash: B256) -> Signature {
    Signature::new(hash.into(), U256::ZERO, false)
}

/// Returns the hash in the values of a [`saved_hash_signature`], or `None` for any others.
pub fn saved_hash_in_signature(r: U256, s: U256) -> Option<B256> {
    (s.is_zero() && !r.is_zero()).then(|| r.into())
}

/// Gives a stored transaction its saved hash, if it has one.
pub(crate) fn with_saved_hash(tx: TxEnvelope) -> TxEnvelope {
    let signature = *tx.signature();
    match saved_hash_in_signature(signature.r(), signature.s()) {
        Some(hash) => TxEnvelope::new_unchecked(tx.into_typed_transaction(), signature, hash),
        None => tx,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_impersonation_signatures_yield_an_impersonated_sender() {
        for sender in [Address::ZERO, Address::repeat_byte(0xff)] {
            let signature = impersonated_signature(sender);
            assert_eq!(impersonated_sender(&signature), Some(sender));
            assert!(signature.normalize_s().is_some(), "no key has signed this");
            assert!(!signature.s().bit(255));
            let other = Signature::new(signature.r(), U256::from(1), false);
            assert_eq!(impersonated_sender(&other), None);
        }
        assert_eq!(impersonated_sender(&Signature::test_signature()), None);
    }
}
