//! The keys of a development chain's accounts.

use crate::error::{RpcError, RpcResult};
use alloy_dyn_abi::TypedData;
use alloy_primitives::{Address, Bytes};
use alloy_signer::SignerSync;
use alloy_signer_local::PrivateKeySigner;
use tokio::sync::Mutex;

/// The keys that the node has.
#[derive(Debug, Default)]
pub(crate) struct Wallet {
    signers: Vec<PrivateKeySigner>,
    /// One transaction at a time: each gets the nonce after the one before.
    pub(crate) sending: Mutex<()>,
}

impl Wallet {
    pub(crate) fn new(signers: Vec<PrivateKeySigner>) -> Self {
        Self { signers, sending: Mutex::default() }
    }

    pub(crate) fn addresses(&self) -> Vec<Address> {
        self.signers.iter().map(PrivateKeySigner::address).collect()
    }

    pub(crate) fn signer(&self, address: Address) -> RpcResult<&PrivateKeySigner> {
        let signer = self.signers.iter().find(|signer| signer.address() == address);
        signer.ok_or_else(RpcError::unknown_account)
    }

    /// Signs a message with the prefix that keeps it from being a transaction (EIP-191).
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
