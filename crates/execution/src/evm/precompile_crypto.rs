//! The cryptography behind revm's precompiles, where it differs from revm's default.

use alloy_primitives::U256;
use ark_bn254::{Fq, Fr, G1Affine};
use ark_ec::{AffineRepr, CurveGroup};
use ark_ff::{BigInt, PrimeField};
use aws_lc_rs::digest::{SHA256, digest};
use revm::precompile::{
    Crypto, DefaultCrypto, PrecompileHalt, install_crypto, kzg_point_evaluation::blst,
};
use std::sync::Once;

/// Replaces some of revm's implementations with faster ones that give the same results.
#[derive(Debug)]
struct PrecompileCrypto;

impl Crypto for PrecompileCrypto {
    /// Hashes with AWS-LC's assembly. On a processor without SHA extensions, the default falls back
    /// to portable code, while AWS-LC still uses vector instructions.
    fn sha256(&self, input: &[u8]) -> [u8; 32] {
        digest(&SHA256, input).as_ref().try_into().expect("a SHA-256 digest has 32 bytes")
    }

    /// Multiplies in projective form, for which arkworks halves the doublings with the curve's
    /// endomorphism. The default handles the point at infinity, and reports an invalid point.
    fn bn254_g1_mul(&self, point: &[u8], scalar: &[u8]) -> Result<[u8; 64], PrecompileHalt> {
        let Some(valid_point) = decode_bn254_point(point) else {
            return DefaultCrypto.bn254_g1_mul(point, scalar);
        };
        let product = valid_point.into_group() * Fr::from_be_bytes_mod_order(scalar);
        let mut encoded = [0; 64];
        if let Some((x, y)) = product.into_affine().xy() {
            encoded[..32].copy_from_slice(&U256::from_limbs(x.into_bigint().0).to_be_bytes::<32>());
            encoded[32..].copy_from_slice(&U256::from_limbs(y.into_bigint().0).to_be_bytes::<32>());
        }
        Ok(encoded)
    }

    /// Verifies a point evaluation (EIP-4844) with blst, which needs one point of the trusted
    /// setup. The default, c-kzg, loads all of it at the first call, which stalls that block for
    /// seconds.
    fn verify_kzg_proof(
        &self,
        z: &[u8; 32],
        y: &[u8; 32],
        commitment: &[u8; 48],
        proof: &[u8; 48],
    ) -> Result<(), PrecompileHalt> {
        if blst::verify_kzg_proof(commitment, z, y, proof) {
            Ok(())
        } else {
            Err(PrecompileHalt::BlobVerifyKzgProofFailed)
        }
    }
}

/// Decodes a point of BN254's first group, unless it is invalid or the point at infinity. The curve
/// has no other subgroup.
fn decode_bn254_point(bytes: &[u8]) -> Option<G1Affine> {
    let coordinate = |bytes| Fq::from_bigint(BigInt(U256::from_be_slice(bytes).into_limbs()));
    let point =
        G1Affine::new_unchecked(coordinate(bytes.get(..32)?)?, coordinate(bytes.get(32..64)?)?);
    (!point.is_zero() && point.is_on_curve()).then_some(point)
}

/// Installs the crypto provider for all EVMs in the process. revm fixes the provider
/// when the first precompile runs.
pub(super) fn install_crypto_provider() {
    static INSTALLED: Once = Once::new();
    // If installation fails, the default provider stays, and it gives the same results.
    INSTALLED.call_once(|| _ = install_crypto(PrecompileCrypto));
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt, SeedableRng, rngs::SmallRng};

    #[test]
    fn bn254_multiplication_equals_the_default_of_revm() {
        let seed = std::env::var("BLOCKRAFT_SEED").map_or(0, |seed| seed.parse().unwrap());
        let mut rng = SmallRng::seed_from_u64(seed);
        let encode = |x: U256, y: U256| [x.to_be_bytes::<32>(), y.to_be_bytes()].concat();
        let order = U256::from_limbs(Fr::MODULUS.0);
        let prime = U256::from_limbs(Fq::MODULUS.0);
        let [zero, one, two] = [0, 1, 2].map(U256::from);
        let generator = encode(one, two);
        let mut points = vec![
            encode(zero, zero),
            encode(one, one),
            encode(prime + one, two),
            encode(one, prime - two),
        ];
        for _ in 0..8 {
            let factor: [u8; 32] = rng.random();
            points.push(DefaultCrypto.bn254_g1_mul(&generator, &factor).unwrap().to_vec());
        }

        let mut scalars = vec![zero, one, two, order - one, order, order + one, U256::MAX];
        scalars.extend((0..256).step_by(4).map(|shift| U256::from_limbs(rng.random()) >> shift));
        for point in &points {
            for scalar in scalars.iter().map(U256::to_be_bytes::<32>) {
                assert_eq!(
                    PrecompileCrypto.bn254_g1_mul(point, &scalar),
                    DefaultCrypto.bn254_g1_mul(point, &scalar),
                    "{point:?} times {scalar:?}, with BLOCKRAFT_SEED={seed}"
                );
            }
        }
    }

    #[test]
    fn sha256_equals_the_default_of_revm() {
        let seed = std::env::var("BLOCKRAFT_SEED").map_or(0, |seed| seed.parse().unwrap());
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut bytes = vec![0; 1 << 17];
        rng.fill(&mut bytes[..]);

        // Short inputs cover every case of the padding, and long ones the loops over many blocks.
        let long_lengths: Vec<usize> = (0..200).map(|_| rng.random_range(0..1 << 16)).collect();
        for length in (0..=520).chain(long_lengths) {
            let offset = rng.random_range(0..1 << 16);
            let input = &bytes[offset..offset + length];
            assert_eq!(
                PrecompileCrypto.sha256(input),
                DefaultCrypto.sha256(input),
                "{length} bytes at offset {offset}, with BLOCKRAFT_SEED={seed}"
            );
        }
    }
}
