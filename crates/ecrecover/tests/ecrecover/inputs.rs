//! Derives signature batches from arbitrary bytes, including edge cases that random values never
//! hit.

use alloy_primitives::{B256, U256, uint};
use blockraft_ecrecover::SignedHash;
use k256::{ProjectivePoint, Scalar, elliptic_curve::point::AffineCoordinates};

pub(crate) const GROUP_ORDER: U256 =
    uint!(0xfffffffffffffffffffffffffffffffebaaedce6af48a03bbfd25e8cd0364141_U256);

/// Maximum batch size: several full groups of lanes and a partial one.
const BATCH_LEN_MAX: u8 = 17;

/// Derives a batch of signatures from arbitrary bytes. Missing bytes count as zeros.
pub(crate) fn batch_from_bytes(bytes: &[u8]) -> Vec<SignedHash> {
    let mut bytes = FuzzInputReader(bytes);
    let len = 1 + bytes.next() % BATCH_LEN_MAX;
    (0..len).map(|_| read_signed_hash(&mut bytes)).collect()
}

struct FuzzInputReader<'b>(&'b [u8]);

impl FuzzInputReader<'_> {
    fn next(&mut self) -> u8 {
        let (first, rest) = self.0.split_first().unwrap_or((&0, &[]));
        self.0 = rest;
        *first
    }

    /// Reads a number that is either arbitrary, or close to zero, the group order or half the
    /// order.
    fn number(&mut self) -> U256 {
        let kind = self.next();
        let small = U256::from(kind >> 3);
        match kind % 8 {
            0 => small,
            1 => GROUP_ORDER - small,
            2 => GROUP_ORDER + small,
            3 => (GROUP_ORDER >> 1) + small,
            _ => U256::from_be_bytes(std::array::from_fn::<u8, 32, _>(|_| self.next())),
        }
    }
}

fn read_signed_hash(bytes: &mut FuzzInputReader<'_>) -> SignedHash {
    let kind = bytes.next();
    let r = bytes.number();
    let s = bytes.number();
    let hash = bytes.number();
    let recovery_id = kind >> 4;
    if !kind.is_multiple_of(4) || s >= GROUP_ORDER {
        return SignedHash { r, s, recovery_id: recovery_id % 5, hash: B256::from(hash) };
    }
    // The point is `k G`, so `hash = s k` makes the key infinity, and `hash = -s k` makes it a sum
    // of two equal points.
    let k = 1 + u64::from(recovery_id);
    let point = (ProjectivePoint::GENERATOR * Scalar::from(k)).to_affine();
    let product = s.mul_mod(U256::from(k), GROUP_ORDER);
    let near = U256::from(kind >> 2 & 1);
    let hash = if kind & 8 == 0 { product + near } else { GROUP_ORDER - product + near };
    SignedHash {
        r: U256::from_be_slice(&point.x()) % GROUP_ORDER,
        s,
        recovery_id: bool::from(point.y_is_odd()).into(),
        hash: B256::from(hash),
    }
}
