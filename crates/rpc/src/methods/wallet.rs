//! Accounts whose keys the node has: those of a development chain, for tools that leave signing to the node, as
//! Hardhat does.

use crate::{
    SubmitError,
    context::{api::Api, workers::CancelToken},
    error::{RpcError, RpcResult},
    methods::{
        args::Args,
        eth::{
            estimate::estimate_gas,
            submit::{receipt_within, sync_timeout_ms},
        },
        registry::Registry,
    },
};
use alloy_consensus::{SignableTransaction, TxEnvelope};
use alloy_dyn_abi::TypedData;
use alloy_eips::eip2718::Encodable2718;
use alloy_primitives::{Address, B256, Bytes, Signature, TxKind, U256};
use alloy_rpc_types_eth::TransactionRequest;
use alloy_signer::SignerSync;
use alloy_signer_local::PrivateKeySigner;
use blockraft_primitives::impersonated_signature;
use serde_json::{Value, json};
use std::sync::Arc;
use tokio::sync::Mutex;

/// Needs no key, so every node has it.
pub(crate) fn register_filling(registry: &mut Registry) {
    registry.call("eth_fillTransaction", 1, fill_transaction);
}

/// A request with all that it leaves open, and its bytes for a signer: as in geth, those of a transaction whose signature is
/// zero.
fn fill_transaction(api: &Api, args: &Args, cancel: &CancelToken) -> RpcResult<Value> {
    let request: TransactionRequest = args.required(0)?;
    let request = complete(api, request, cancel)?;
    let tx = request.build_consensus_tx().map_err(|error| signing_error(error.error))?;
    let tx = TxEnvelope::new_unhashed(tx, Signature::new(U256::ZERO, U256::ZERO, false));
    Ok(json!({ "raw": Bytes::from(tx.encoded_2718()), "tx": tx }))
}

/// Only where there are keys: elsewhere these methods do not exist.
pub(crate) fn register(registry: &mut Registry) {
    registry.wait("eth_sendTransaction", 1, |api, args| async move { api.send(args, false).await });
    registry.wait("eth_sendTransactionSync", 2, |api, args| async move {
        let wait_ms = sync_timeout_ms(&args)?;
        let hash = api.send(args, false).await?;
        receipt_within(&api, hash, wait_ms).await
    });
    registry.wait("eth_signTransaction", 1, |api, args| async move {
        let tx = sign_transaction(&api, args, false).await?;
        Ok(json!({ "raw": Bytes::from(tx.encoded_2718()), "tx": tx }))
    });
    // Browser wallets ask their user here; this node agrees at once.
    registry.quick("eth_requestAccounts", 0, |api, _| Ok(api.accounts()));
    registry.quick("eth_sign", 2, |api, args| {
        api.wallet.sign_message(args.required(0)?, &args.required(1)?)
    });
    // The parameters in the other order, with a password that is ignored.
    registry.quick("personal_sign", 3, |api, args| {
        api.wallet.sign_message(args.required(1)?, &args.required(0)?)
    });
    for name in ["eth_signTypedData", "eth_signTypedData_v4"] {
        registry.quick(name, 2, |api, args| {
            api.wallet.sign_typed_data(args.required(0)?, &args.free_text(1)?)
        });
    }
}

/// The keys that the node has.
#[derive(Debug, Default)]
pub(crate) struct Wallet {
    signers: Vec<PrivateKeySigner>,
    /// One transaction at a time: each gets the nonce after the one before.
    turn: Mutex<()>,
}

impl Wallet {
    pub(crate) fn new(signers: Vec<PrivateKeySigner>) -> Self {
        Self { signers, turn: Mutex::default() }
    }

    pub(crate) fn addresses(&self) -> Vec<Address> {
        self.signers.iter().map(PrivateKeySigner::address).collect()
    }

    fn signer(&self, address: Address) -> RpcResult<&PrivateKeySigner> {
        let signer = self.signers.iter().find(|signer| signer.address() == address);
        signer.ok_or_else(|| RpcError::server("unknown account"))
    }

    /// With the prefix that keeps a message from being a transaction (EIP-191).
    fn sign_message(&self, address: Address, message: &Bytes) -> RpcResult<Bytes> {
        let signature = self.signer(address)?.sign_message_sync(message).map_err(signing_error)?;
        Ok(signature.as_bytes().into())
    }

    /// What wallets show field by field (EIP-712).
    fn sign_typed_data(&self, address: Address, data: &TypedData) -> RpcResult<Bytes> {
        let signature = self.signer(address)?.sign_dynamic_typed_data_sync(data);
        Ok(signature.map_err(signing_error)?.as_bytes().into())
    }
}

impl Api {
    /// Accounts that clients can send transactions of: those with keys, and those that clients of a development chain have
    /// named.
    pub(crate) fn accounts(&self) -> Vec<Address> {
        let mut accounts = self.wallet.addresses();
        let development = self.store.development();
        let named = development.controls.impersonated.iter().copied();
        let named: Vec<Address> = named.filter(|address| !accounts.contains(address)).collect();
        accounts.extend(named);
        accounts
    }

    /// Signs a transaction and sends it. One that is `unsigned` needs no key.
    pub(crate) async fn send(self: &Arc<Self>, args: Args, unsigned: bool) -> RpcResult<B256> {
        let turn = self.wallet.turn.lock().await;
        let tx = sign_transaction(self, args, unsigned).await?;
        let submitted = self.admit_all(vec![tx.encoded_2718().into()]).await;
        // The next one takes its nonce from this member's pool.
        self.wait_for_pool(&submitted).await;
        drop(turn);
        Ok(self
            .wait_for_inclusion(submitted)
            .await
            .pop()
            .unwrap_or(Err(SubmitError::ShuttingDown))?)
    }
}

/// Signs what a client asks for; what it leaves open is chosen as a wallet would.
async fn sign_transaction(api: &Arc<Api>, args: Args, unsigned: bool) -> RpcResult<TxEnvelope> {
    let signing = api.clone();
    api.workers
        .call(move |cancel| {
            let mut request: TransactionRequest = args.required(0)?;
            if signing.development.is_some() {
                request.from = request.from.or_else(|| signing.wallet.addresses().first().copied());
            }
            let from = request.from.unwrap_or_default();
            let signer = match unsigned {
                true => None,
                false => match signing.wallet.signer(from) {
                    Err(_) if signing.impersonates(&from) => None,
                    signer => Some(signer?),
                },
            };
            let request = complete(&signing, request, cancel)?;
            let tx = request.build_consensus_tx().map_err(|error| signing_error(error.error))?;
            let signature = match signer {
                Some(signer) => {
                    signer.sign_hash_sync(&tx.signature_hash()).map_err(signing_error)?
                }
                None => impersonated_signature(from),
            };
            Ok(TxEnvelope::new_unhashed(tx, signature))
        })
        .await
}

/// With geth's defaults: the pending nonce, the gas that it takes, twice the base fee and the tip of late.
fn complete(
    api: &Api,
    mut request: TransactionRequest,
    cancel: &CancelToken,
) -> RpcResult<TransactionRequest> {
    let chain_id = api.spec().chain_id;
    if let Some(have) = request.chain_id.filter(|have| *have != chain_id) {
        let text = format!("chainId does not match node's (have={have}, want={chain_id})");
        return Err(RpcError::server(text));
    }
    if request.gas.is_none() {
        request.gas = Some(estimate_gas(api, &Args::of(vec![json!(request)]), cancel)?.to());
    }
    request.chain_id = Some(chain_id);
    request.to.get_or_insert(TxKind::Create);
    if request.nonce.is_none() {
        request.nonce = Some(api.pending_nonce(request.from.unwrap_or_default())?);
    }
    if request.gas_price.is_none() {
        let tip = api.suggested_tip()?;
        match api.next_base_fee() {
            Some(base_fee) => {
                let tip = *request.max_priority_fee_per_gas.get_or_insert(tip);
                let fee_cap = 2 * u128::from(base_fee) + tip;
                request.max_fee_per_gas.get_or_insert(fee_cap);
            }
            None => request.gas_price = Some(tip),
        }
    }
    Ok(request)
}

fn signing_error(error: impl std::fmt::Display) -> RpcError {
    RpcError::server(error.to_string())
}
