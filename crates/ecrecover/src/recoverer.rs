//! The public API: recovers keys or addresses from batches of signatures.

use crate::{
    SignedHash,
    accumulator_start_point::AccumulatorStartPoint,
    lanes::SimdKeyRecoverer,
    scalar::{GROUP_MODULUS, GROUP_ORDER, GlvScalarHalves},
    self_test,
    simd_inputs_outputs::{KeyRecoveryOutcome, KeyRecoveryTask},
};
use alloy_primitives::{Address, B256, B512, U256};
use blockraft_keccak::keccak256_short_batch;

/// Minimum number of signatures that are recovered with SIMD. Fewer signatures are recovered
/// individually, because four lanes take about as long whether they are full or not.
const SIMD_BATCH_LEN_MIN: usize = 3;

/// Maximum number of signatures that are recovered in one batch with shared modular inversions.
/// Larger batches gain nothing, and their working set exceeds the L2 cache.
const SIMD_BATCH_LEN_MAX: usize = 64;

/// Recovers public keys from signatures, several at a time where the processor has AVX2. Every
/// result is the one that libsecp256k1 gives, on any processor.
///
/// It is not constant-time, so it must not be used with secrets.
#[derive(Debug)]
pub struct SignatureRecoverer {
    simd: Option<SimdKeyRecoverer>,
    has_failed_self_test: bool,
}

impl SignatureRecoverer {
    /// Builds the tables of precomputed curve points, which takes about a millisecond, and runs a
    /// self-test. If the test fails, SIMD is disabled.
    ///
    /// Results do not depend on the seed. A random seed prevents attackers from crafting signatures
    /// that take the slow path.
    pub fn new(seed: B256) -> Self {
        let simd = SimdKeyRecoverer::new(AccumulatorStartPoint::new(seed));
        let has_failed_self_test = simd.as_ref().is_some_and(|simd| {
            !self_test::passes_self_test(|signed| recover_simd_batch(simd, signed))
        });
        Self { simd: simd.filter(|_| !has_failed_self_test), has_failed_self_test }
    }

    /// Returns whether signatures are recovered with SIMD instead of one signature at a time.
    pub fn uses_simd(&self) -> bool {
        self.simd.is_some()
    }

    /// Returns whether the SIMD implementation failed its self-test.
    pub fn has_failed_self_test(&self) -> bool {
        self.has_failed_self_test
    }

    /// Recovers the public key (x, then y) of each signature; `None` for an invalid signature.
    pub fn recover_keys(&self, signed: &[SignedHash]) -> Vec<Option<B512>> {
        match &self.simd {
            Some(simd) if signed.len() >= SIMD_BATCH_LEN_MIN => {
                // Split into batches of similar size, each a multiple of four.
                let count = signed.len().div_ceil(SIMD_BATCH_LEN_MAX);
                let len = signed.len().div_ceil(count).next_multiple_of(4);
                signed.chunks(len).flat_map(|signed| recover_simd_batch(simd, signed)).collect()
            }
            _ => signed.iter().map(SignedHash::recover_key).collect(),
        }
    }

    /// Recovers the signer's address of each signature; `None` for an invalid signature.
    pub fn recover_addresses(&self, signed: &[SignedHash]) -> Vec<Option<Address>> {
        let keys = self.recover_keys(signed);
        let mut hashes: Vec<(&B512, B256)> =
            keys.iter().flatten().map(|key| (key, B256::ZERO)).collect();
        keccak256_short_batch(&mut hashes, |(key, hash)| (key.as_slice(), hash));
        let mut addresses = hashes.iter().map(|(_, hash)| Address::from_word(*hash));
        keys.iter().map(|key| key.as_ref().and_then(|_| addresses.next())).collect()
    }
}

/// Recovers the public keys of one batch with SIMD, falling back to libsecp256k1 for exceptional
/// signatures.
fn recover_simd_batch(simd: &SimdKeyRecoverer, signed: &[SignedHash]) -> Vec<Option<B512>> {
    let mut keys = vec![None; signed.len()];
    let (indices, tasks) = prepare_tasks(signed);
    let outcomes = simd.recover(&tasks);
    let exceptional = || vec![KeyRecoveryOutcome::ExceptionalAddition; tasks.len()];
    for (index, outcome) in indices.into_iter().zip(outcomes.unwrap_or_else(exceptional)) {
        keys[index] = match outcome {
            KeyRecoveryOutcome::Key(x, y) => {
                let key = [x, y].map(|number| number.to_be_bytes::<32>());
                Some(B512::from_slice(key.as_flattened()))
            }
            KeyRecoveryOutcome::NoKey => None,
            KeyRecoveryOutcome::ExceptionalAddition => signed[index].recover_key(),
        };
    }
    keys
}

/// Returns the indices of the signatures whose values are in range, and a recovery task for each.
/// The other signatures have no key.
fn prepare_tasks(signed: &[SignedHash]) -> (Vec<usize>, Vec<KeyRecoveryTask>) {
    let points = signed.iter().enumerate();
    let (indices, points): (Vec<usize>, Vec<U256>) =
        points.filter_map(|(index, signed)| Some((index, signed.point_x()?))).unzip();
    let r: Vec<U256> = indices.iter().map(|index| signed[*index].r).collect();
    let inverses = GROUP_MODULUS.batch_invert(&r).expect("n is prime, and r from 1 to n - 1");
    let task = |((index, x), inverse): ((&usize, U256), U256)| {
        let SignedHash { s, recovery_id, hash, .. } = signed[*index];
        let hash = U256::from_be_bytes(hash.0).reduce_mod(GROUP_ORDER);
        let minus_hash = if hash.is_zero() { hash } else { GROUP_ORDER - hash };
        KeyRecoveryTask {
            x,
            is_y_odd: recovery_id & 1 == 1,
            windows: GlvScalarHalves::split(GROUP_MODULUS.multiply(minus_hash, inverse)).windows(),
            digits: GlvScalarHalves::split(GROUP_MODULUS.multiply(s, inverse)).digits(),
        }
    };
    let tasks = indices.iter().zip(points).zip(inverses).map(task).collect();
    (indices, tasks)
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::{hex, uint};
    use serde_json::Value;

    /// The anchor for which the test vectors were crafted to cause exceptional additions.
    const ANCHOR: AccumulatorStartPoint = AccumulatorStartPoint {
        start: [
            uint!(0x86217ddd188a0c210b25a07ae4d203852b3369098d3512aad8da599692d56ede_U256),
            uint!(0xaf35e9938cacfdb2ad4bec98eb5ac61b54c4eb8a158bf003abcb6a05833ee4d6_U256),
        ],
        negated_end: [
            uint!(0x8c5b42bee3829eb0ea8dadb746014b8836287fd162298063ef1cf615e84f6a1b_U256),
            uint!(0x75f6568c829d1770566997d2a4d42658dc4f8aa8fc0e5db852b3151cbc324aa5_U256),
        ],
    };

    struct RecoveryTestVector {
        name: String,
        signed: SignedHash,
        key: Option<B512>,
        address: Option<Address>,
        is_exceptional: bool,
    }

    fn load_vectors() -> Vec<RecoveryTestVector> {
        let text = include_str!("../testdata/vectors.json");
        let rows: Vec<Value> = serde_json::from_str(text).unwrap();
        let vector = |row: Value| {
            let bytes = |name: &str| row[name].as_str().map(|text| hex::decode(text).unwrap());
            let number = |name: &str| U256::from_be_slice(&bytes(name).unwrap());
            RecoveryTestVector {
                name: row["name"].as_str().unwrap().to_owned(),
                signed: SignedHash {
                    r: number("r"),
                    s: number("s"),
                    recovery_id: row["recovery_id"].as_u64().unwrap() as u8,
                    hash: B256::from(number("hash")),
                },
                key: bytes("key").map(|key| B512::from_slice(&key)),
                address: bytes("address").map(|address| Address::from_slice(&address)),
                is_exceptional: row["fast_path_flags"].as_bool().unwrap(),
            }
        };
        rows.into_iter().map(vector).collect()
    }

    #[test]
    fn test_vectors_recover_the_correct_key_in_every_simd_lane() {
        let vectors = load_vectors();
        let recoverer =
            SignatureRecoverer { simd: SimdKeyRecoverer::new(ANCHOR), has_failed_self_test: false };
        for round in 0..4 {
            let mut signed: Vec<SignedHash> = vectors.iter().map(|vector| vector.signed).collect();
            signed.rotate_left(round);
            let mut keys = recoverer.recover_keys(&signed);
            let mut addresses = recoverer.recover_addresses(&signed);
            keys.rotate_right(round);
            addresses.rotate_right(round);
            for ((vector, key), address) in vectors.iter().zip(keys).zip(addresses) {
                assert_eq!((key, address), (vector.key, vector.address), "{}", vector.name);
                assert_eq!(vector.signed.recover_key(), vector.key, "{}", vector.name);
            }
        }
    }

    #[test]
    fn exceptional_point_additions_are_detected_in_simd_lanes() {
        let Some(simd) = SimdKeyRecoverer::new(ANCHOR) else { return };
        for RecoveryTestVector { name, signed, is_exceptional, .. } in load_vectors() {
            let (_, tasks) = prepare_tasks(&[signed]);
            let outcomes = simd.recover(&tasks).unwrap();
            let got = outcomes.contains(&KeyRecoveryOutcome::ExceptionalAddition);
            assert_eq!(got, is_exceptional, "{name}");
        }
    }
}
