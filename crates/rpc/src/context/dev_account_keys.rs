//! The keys of a development chain's accounts.

use crate::error::{RpcError, RpcResult};
use alloy_dyn_abi::TypedData;
use alloy_primitives::{Address, Bytes};
use alloy_signer::SignerSync;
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
        let signature =
            self.signer(address)?.sign_message_sync(message).map_err(RpcError::server)?;
        Ok(signature.as_bytes().into())
    }

    /// Signs typed data (EIP-712).
    pub(crate) fn sign_typed_data(&self, address: Address, data: &TypedData) -> RpcResult<Bytes> {
        let signature = self.signer(address)?.sign_dynamic_typed_data_sync(data);
        Ok(signature.map_err(RpcError::server)?.as_bytes().into())
    }
}
