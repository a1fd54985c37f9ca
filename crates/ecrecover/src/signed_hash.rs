//! A signature with its signed hash, and single-key recovery with libsecp256k1.

use crate::scalar::GROUP_ORDER;
use alloy_primitives::{B256, B512, Signature, U256, uint};
use secp256k1::{
    Message, SECP256K1,
    ecdsa::{RecoverableSignature, RecoveryId},
};

/// The prime modulus p of secp256k1's base field.
pub(crate) const FIELD_PRIME: U256 =
    uint!(0xfffffffffffffffffffffffffffffffffffffffffffffffffffffffefffffc2f_U256);

/// An ECDSA signature over secp256k1 and the signed hash, from which a public key is recovered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SignedHash {
    /// The x coordinate of the signature's point, modulo the order of the group.
    pub r: U256,
    /// The signature's scalar `s`. High values are accepted here; Ethereum rejects them for
    /// transactions (EIP-2).
    pub s: U256,
    /// Selects one of up to four points for `r`: bit 0 means that y is odd, and bit 1 that x is `r`
    /// plus the group order. Ethereum uses only 0 and 1.
    pub recovery_id: u8,
    /// The hash of the message that was signed.
    pub hash: B256,
}

impl SignedHash {
    /// Pairs an Ethereum signature with the hash that it signs.
    pub fn new(signature: &Signature, hash: B256) -> Self {
        let r = signature.r();
        let s = signature.s();
        let recovery_id = signature.v().into();
        Self { r, s, recovery_id, hash }
    }

    /// Recovers the public key (x, then y) with libsecp256k1. Returns `None` if the signature is
    /// invalid.
    pub fn recover_key(&self) -> Option<B512> {
        let id = RecoveryId::try_from(i32::from(self.recovery_id)).ok()?;
        let bytes = [self.r, self.s].map(|number| number.to_be_bytes::<32>());
        let signature = RecoverableSignature::from_compact(bytes.as_flattened(), id).ok()?;
        let key = SECP256K1.recover_ecdsa(&Message::from_digest(self.hash.0), &signature).ok()?;
        Some(B512::from_slice(&key.serialize_uncompressed()[1..]))
    }

    /// Returns the x coordinate of the signature's point R, if `r`, `s` and the recovery id are in
    /// range. The curve may still have no such point.
    pub(crate) fn point_x(&self) -> Option<U256> {
        let is_scalar = |number: U256| !number.is_zero() && number < GROUP_ORDER;
        if !is_scalar(self.r) || !is_scalar(self.s) {
            return None;
        }
        match self.recovery_id {
            0 | 1 => Some(self.r),
            2 | 3 if self.r < FIELD_PRIME - GROUP_ORDER => Some(self.r + GROUP_ORDER),
            _ => None,
        }
    }
}
