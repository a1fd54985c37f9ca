//! The cryptography behind revm's precompiles, where it differs from revm's default.

use revm::precompile::{Crypto, PrecompileHalt, install_crypto, kzg_point_evaluation::blst};
use std::sync::Once;

/// Verifies point evaluations (EIP-4844) with blst, which needs one point of the trusted setup. The
/// default, c-kzg, loads all of it at the first call: that takes seconds, in the middle of a block.
#[derive(Debug)]
struct WithoutSetup;

impl Crypto for WithoutSetup {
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

/// Installs the blst-based crypto provider for all EVMs in the process. revm fixes the provider
/// when the first precompile runs.
pub(super) fn install_crypto_provider() {
    static INSTALLED: Once = Once::new();
    // If installation fails, the default provider stays, and it gives the same results.
    INSTALLED.call_once(|| _ = install_crypto(WithoutSetup));
}
