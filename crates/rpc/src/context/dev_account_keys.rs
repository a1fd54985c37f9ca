//! The keys of a development chain's accounts.

use crate::error::{RpcError, RpcResult};
use alloy_consensus::crypto::secp256k1;
use alloy_dyn_abi::TypedData;
use alloy_primitives::{Address, B256, Bytes, Signature, eip191_hash_message};
use alloy_signer_local::PrivateKeySigner;
use tokio::{sync::Mutex, time::Instant};

/// The private keys with which a development node signs for its clients.
#[derive(Debug, Default)]
pub struct DevelopmentWallet {
    signers: Vec<PrivateKeySigner>,
    /// Serialises the sending of transactions, so that each gets the next nonce. It holds the time
    /// at which a call last gave up waiting for a leader.
    pub(crate) send_lock: Mutex<Option<Instant>>,
}

impl DevelopmentWallet {
    pub(crate) fn new(signers: Vec<PrivateKeySigner>) -> Self {
        Self { signers, send_lock: Mutex::default() }
    }

    pub(crate) fn addresses(&self) -> Vec<Address> {
        self.signers.iter().map(PrivateKeySigner::address).collect()
    }

    /// Returns an account's key, or an error if the node lacks it.
    pub fn signer(&self, address: Address) -> RpcResult<&PrivateKeySigner> {
        let signer = self.signers.iter().find(|signer| signer.address() == address);
        signer.ok_or_else(RpcError::unknown_account)
    }

    /// Signs a message with the EIP-191 prefix, which prevents its use as a transaction.
    pub(crate) fn sign_message(&self, address: Address, message: &Bytes) -> RpcResult<Bytes> {
        Ok(sign_hash(self.signer(address)?, eip191_hash_message(message))?.as_bytes().into())
    }

    /// Signs typed data (EIP-712).
    pub(crate) fn sign_typed_data(&self, address: Address, data: &TypedData) -> RpcResult<Bytes> {
        let signer = self.signer(address)?;
        let hash = data.eip712_signing_hash().map_err(RpcError::server)?;
        Ok(sign_hash(signer, hash)?.as_bytes().into())
    }
}

/// Signs a hash with libsecp256k1, which gives the signer's own signature in less time.
pub(crate) fn sign_hash(signer: &PrivateKeySigner, hash: B256) -> RpcResult<Signature> {
    secp256k1::sign_message(signer.to_bytes(), hash).map_err(RpcError::server)
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::keccak256;
    use alloy_signer::SignerSync;

    #[test]
    fn signature_equals_that_of_the_signer() {
        for seed in 0..50_u8 {
            let signer = PrivateKeySigner::from_bytes(&keccak256([seed])).unwrap();
            let hash = keccak256([seed, seed]);
            assert_eq!(sign_hash(&signer, hash).unwrap(), signer.sign_hash_sync(&hash).unwrap());
        }
    }
}
