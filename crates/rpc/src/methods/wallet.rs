//! Methods that sign with the keys of a development chain's accounts, for tools that leave signing
//! to the node, as Hardhat does.

use crate::{
    context::dev_account_keys::sign_hash,
    context::{RpcApi, proxy_retry::is_retried_request, workers::CancelToken},
    error::{RpcError, RpcErrorKind, RpcResult, UNAVAILABLE_CODE, current_unknown_outcome_advice},
    methods::{
        eth::{
            call::EVM_CALL_OR_TRANSFER,
            gas_estimation::estimate_gas,
            send_transaction::{receipt_timeout_ms, wait_for_receipt_with_timeout},
        },
        method_metadata::{
            NODE_SIGNED_SUBMISSION, POOL_READ, PoolReadCondition, RpcMethodProperties, TEST_READ,
        },
        param_array_limits::JsonDecodeMemoryCosts,
        params::{FreeTextParam, IgnoredParam, RpcParam},
        registry::{MethodRegistry, RpcMethodThreadPolicy},
        transaction_args::{TransactionArgs, check_compatible_fields},
    },
};
use alloy_consensus::{SignableTransaction, Transaction as _, TxEnvelope};
use alloy_dyn_abi::TypedData;
use alloy_eips::{eip1559::MIN_PROTOCOL_BASE_FEE, eip2718::Encodable2718};
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::{Address, B256, Bytes, Signature, TxKind, U256};
use alloy_rpc_types_eth::TransactionRequest;
use blockraft_api::{Quantity, TxSubmitError, TxSubmitResult, WriteStopCause};
use blockraft_primitives::{StateReader, impersonated_signature, limits::NO_LEADER_TIMEOUT_MS};
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// How long a call waits for a leader, and how long it competes for a nonce.
const SEND_TIMEOUT: Duration = Duration::from_millis(NO_LEADER_TIMEOUT_MS);
/// The maximum number of times that one call is signed, when other transactions take its nonce.
const SIGNING_COUNT_MAX: u32 = 64;
/// The step by which the delay before a call is signed again grows.
const SIGNING_DELAY_STEP: Duration = Duration::from_millis(2);

/// The response of a method that sends a transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SendResponseKind {
    Hash,
    Receipt,
}

/// Adds `eth_fillTransaction`. It needs no signing key, so every node serves it.
pub(crate) fn register_fill_transaction(module: &mut MethodRegistry) {
    module.add_cancellable(
        EVM_CALL_OR_TRANSFER,
        "eth_fillTransaction",
        POOL_READ,
        fill_transaction,
    );
}

/// Fills in the missing fields of a request and returns it with its encoding for a signer. As in
/// geth, the encoding is that of the transaction with a zero signature.
fn fill_transaction(
    api: &RpcApi,
    (request,): (TransactionArgs,),
    cancel: &CancelToken,
) -> RpcResult<Value> {
    // On such a chain, the suggested tip comes from the bodies of recent blocks.
    if api.finality().is_some() {
        cancel.ensure_on_worker()?;
    }
    let request = fill_geth_defaults(api, request.into_request_with_sidecar(cancel)?, cancel)?;
    let tx = request.build_consensus_tx().map_err(|error| RpcError::server(error.error))?;
    let tx = TxEnvelope::new_unhashed(tx, Signature::new(U256::ZERO, U256::ZERO, false));
    Ok(json!({ "raw": Bytes::from(tx.encoded_2718()), "tx": tx }))
}

/// Registers the signing methods, which exist only on nodes that hold keys.
pub(crate) fn register(module: &mut MethodRegistry) {
    let signing =
        RpcMethodProperties { pool_read_condition: PoolReadCondition::Always, ..TEST_READ };
    module.add_async(
        "eth_sendTransaction",
        NODE_SIGNED_SUBMISSION,
        |api, (request,): (TransactionArgs,)| async move { api.sign_and_send(request, false).await },
    );
    module.add_async(
        "eth_sendTransactionSync",
        NODE_SIGNED_SUBMISSION,
        |api, (request, timeout): (TransactionArgs, Option<Quantity>)| async move {
            let submission = api.sign_and_submit(request, false, SendResponseKind::Receipt).await?;
            wait_for_receipt_with_timeout(&api, submission, receipt_timeout_ms(timeout)).await
        },
    );
    module.add_async(
        "eth_signTransaction",
        signing,
        |api, (request,): (TransactionArgs,)| async move {
            let tx = sign_transaction(&api, request, false).await?;
            Ok(json!({ "raw": Bytes::from(tx.encoded_2718()), "tx": tx }))
        },
    );
    // Browser wallets ask their user here; this node agrees at once.
    module.add(RpcMethodThreadPolicy::Inline, "eth_requestAccounts", TEST_READ, |api, ()| {
        Ok(api.accounts())
    });
    module.add(
        RpcMethodThreadPolicy::Inline,
        "eth_sign",
        TEST_READ,
        |api, (address, message): (Address, Bytes)| api.wallet.sign_message(address, &message),
    );
    // The third parameter is a password.
    module.add(
        RpcMethodThreadPolicy::Inline,
        "personal_sign",
        TEST_READ,
        |api, (message, address, _): (Bytes, Address, IgnoredParam)| {
            api.wallet.sign_message(address, &message)
        },
    );
    let names = ["eth_signTypedData", "eth_signTypedData_v3", "eth_signTypedData_v4"];
    module.add(
        RpcMethodThreadPolicy::Inline,
        names,
        TEST_READ,
        |api, (address, FreeTextParam(data)): (Address, FreeTextParam<TypedDataParam>)| {
            api.wallet.sign_typed_data(address, &data.0)
        },
    );
}

/// EIP-712 typed data, given as an object or as a string with its JSON.
struct TypedDataParam(TypedData);

impl RpcParam for TypedDataParam {
    fn decode(index: usize, json: &str) -> RpcResult<Self> {
        if json.starts_with('"') {
            JsonDecodeMemoryCosts::SINGLE_VALUE
                .check_density(index, &String::decode(index, json)?)?;
        }
        JsonDecodeMemoryCosts::SINGLE_VALUE.check_density(index, json)?;
        RpcParam::decode(index, json).map(Self)
    }
}

impl RpcApi {
    /// Signs a transaction and sends it. With `unsigned`, it gets a placeholder signature and needs
    /// no key.
    pub async fn sign_and_send(
        self: &Arc<Self>,
        request: TransactionArgs,
        unsigned: bool,
    ) -> RpcResult<B256> {
        let hash = self.sign_and_submit(request, unsigned, SendResponseKind::Hash).await??;
        self.wait_for_inclusion(vec![Ok(hash)]).await;
        Ok(hash)
    }

    /// Sends a transaction like [`Self::sign_and_send`], but does not wait for its block.
    /// The outer error is for a transaction that was not sent, or whose outcome is unknown.
    pub(super) async fn sign_and_submit(
        self: &Arc<Self>,
        request: TransactionArgs,
        unsigned: bool,
        response: SendResponseKind,
    ) -> RpcResult<TxSubmitResult> {
        let arrived_at = Instant::now();
        let mut timed_out_at = self.wallet.send_lock.lock().await;
        // Without a leader, queued calls fail together instead of waiting one after the other.
        if *timed_out_at > Some(arrived_at) {
            let status = self.cluster_status.borrow();
            if let Some(stop) =
                status.write_stop.clone().filter(|it| it.cause != WriteStopCause::NoLeader)
            {
                return Err(TxSubmitError::WritesStopped(stop).into());
            }
            let (term, last_leader) = (status.term, status.leader);
            return Err(TxSubmitError::NoLeader { term, last_leader, retry_after_ms: 1000 }.into());
        }

        let started_at = Instant::now();
        let result = self.sign_and_admit(request, unsigned, response).await?;
        let lacks_leader = matches!(
            result,
            Err(TxSubmitError::NoLeader { .. }
                | TxSubmitError::WritesStopped(_)
                | TxSubmitError::OutcomeUnknown { .. })
        );
        if lacks_leader && started_at.elapsed() >= SEND_TIMEOUT {
            *timed_out_at = Some(Instant::now());
        }
        // The next transaction takes its nonce from this member's pool, which now contains this
        // one.
        drop(timed_out_at);

        match result {
            // The usual advice is to send the transaction again, but a second call would sign
            // another one.
            Err(TxSubmitError::OutcomeUnknown { hash }) => {
                let advice = current_unknown_outcome_advice();
                let text = format!("outcome unknown: the leader did not answer in time; {advice}");
                Err(RpcError::new(UNAVAILABLE_CODE, text).with_data(&json!({ "hash": hash })))
            }
            result => Ok(result),
        }
    }

    /// Signs a transaction and waits for its admission to the pool. If the request names no nonce,
    /// and a call at another member takes the chosen one first, it is signed again with the next.
    async fn sign_and_admit(
        self: &Arc<Self>,
        request: TransactionArgs,
        unsigned: bool,
        response: SendResponseKind,
    ) -> RpcResult<TxSubmitResult> {
        let needs_unused_nonce = request.fields().nonce.is_none();
        let started_at = Instant::now();
        for attempt in 0..SIGNING_COUNT_MAX {
            let tx = sign_transaction(self, request.clone(), unsigned).await?;
            if self.rules.refuses_known_transactions && !needs_unused_nonce {
                refuse_known_transaction(self, tx.tx_hash(), response)?;
            }
            let raw = vec![tx.encoded_2718().into()];
            match self.admit_transactions(raw, needs_unused_nonce).await.pop() {
                Some(Err(TxSubmitError::NonceTaken)) => {}
                result => return Ok(result.unwrap_or(Err(TxSubmitError::ShuttingDown))),
            }
            if started_at.elapsed() >= SEND_TIMEOUT {
                break;
            }

            // The other transaction may not be committed yet, or not applied on this member. If
            // the barrier fails, the next attempt reports that there is no leader.
            sleep(SIGNING_DELAY_STEP * attempt).await;
            let _no_leader = self.backend.read_barrier().await;
        }
        Ok(Err(TxSubmitError::NonceTaken))
    }
}

/// Refuses a transaction that was already sent. A cluster would return its hash, but tests of
/// replay protection expect an error. A client may still wait for the receipt of a pooled one.
pub(super) fn refuse_known_transaction(
    api: &RpcApi,
    hash: &B256,
    response: SendResponseKind,
) -> RpcResult<()> {
    // The client has sent it once, and the forwarder's earlier attempt has made it known.
    if is_retried_request() {
        return Ok(());
    }
    if api.pool.read().get_by_hash(hash).is_some() {
        if response == SendResponseKind::Receipt {
            return Ok(());
        }
        return Err(RpcError::server("already known").with_kind(RpcErrorKind::AlreadyKnown));
    }
    let Some((_, included)) = api.find_transaction(hash)? else { return Ok(()) };
    // After `anvil_setNonce` has lowered the sender's nonce, the transaction is valid again.
    let tx = included.transaction;
    let sender = api.head_state()?.account(tx.signer())?;
    if tx.nonce() < sender.unwrap_or_default().nonce {
        Err(RpcError::server("nonce too low").with_kind(RpcErrorKind::NonceTooLow))
    } else {
        Ok(())
    }
}

/// Signs a transaction request, filling in missing fields as a wallet would.
pub(super) async fn sign_transaction(
    api: &Arc<RpcApi>,
    request: TransactionArgs,
    unsigned: bool,
) -> RpcResult<TxEnvelope> {
    let worker_api = api.clone();
    api.workers
        .run_call(move |cancel| {
            let mut request = request.into_request_with_sidecar(cancel)?;
            if worker_api.has_test_methods() {
                request.from =
                    request.from.or_else(|| worker_api.wallet.addresses().first().copied());
            }
            let from = request.from.unwrap_or_default();
            // Only an unsigned transaction may come without its blobs.
            let lacks_blobs = request.blob_versioned_hashes.is_some() && request.sidecar.is_none();
            let signer = if unsigned || lacks_blobs && worker_api.impersonates(&from) {
                None
            } else {
                match worker_api.wallet.signer(from) {
                    Err(_) if worker_api.impersonates(&from) => None,
                    signer => Some(signer?),
                }
            };
            let request = worker_api.rules.fill_transaction.unwrap_or(fill_geth_defaults)(
                &worker_api,
                request,
                cancel,
            )?;
            let tx = request.build_consensus_tx().map_err(|error| RpcError::server(error.error))?;
            let signature = match signer {
                Some(signer) => sign_hash(signer, tx.signature_hash())?,
                None => impersonated_signature(from),
            };
            Ok(TxEnvelope::new_unhashed(tx, signature))
        })
        .await
}

/// Fills a request with geth's defaults: the pending nonce, the estimated gas, twice the base fee
/// and the suggested tip.
fn fill_geth_defaults(
    api: &RpcApi,
    mut request: TransactionRequest,
    cancel: &CancelToken,
) -> RpcResult<TransactionRequest> {
    let chain_id = api.chain_spec().chain_id;
    if let Some(have) = request.chain_id.filter(|have| *have != chain_id) {
        let text = format!("chainId does not match node's (have={have}, want={chain_id})");
        return Err(RpcError::server(text));
    }
    check_compatible_fields(&request, api.next_base_fee().is_some())?;
    if request.blob_versioned_hashes.as_ref().is_some_and(Vec::is_empty) {
        return Err(RpcError::server("need at least 1 blob for a blob transaction"));
    }
    if request.has_eip4844_blob_data() {
        request.max_fee_per_blob_gas.get_or_insert_with(|| api.blob_base_fee().saturating_mul(2));
    }
    if request.gas.is_none() {
        request.gas =
            Some(estimate_gas(api, (request.clone().into(), None, None, None), cancel)?.to());
    }
    if api.chain_spec().is_spurious_dragon_active_at_block(api.store.head_number() + 1) {
        request.chain_id = Some(chain_id);
    }
    request.to.get_or_insert(TxKind::Create);
    if request.nonce.is_none() {
        request.nonce = Some(api.pending_nonce(request.from.unwrap_or_default())?);
    }
    if request.gas_price.is_none() {
        fill_fees(api, &mut request)?;
    }
    Ok(request)
}

/// Fills in the fees of a request without `gasPrice`. A default never contradicts a given field.
fn fill_fees(api: &RpcApi, request: &mut TransactionRequest) -> RpcResult<()> {
    let suggested_tip = api.suggested_tip()?;
    let Some(base_fee) = api.next_base_fee() else {
        request.gas_price = Some(suggested_tip);
        return Ok(());
    };

    let default_tip = suggested_tip.min(request.max_fee_per_gas.unwrap_or(u128::MAX));
    let tip = *request.max_priority_fee_per_gas.get_or_insert(default_tip);

    let fee_cap_min = if api.admits_zero_gas_price() { 0 } else { MIN_PROTOCOL_BASE_FEE };
    let fee_cap = tip.saturating_add(2 * u128::from(base_fee)).max(fee_cap_min.into());
    request.max_fee_per_gas.get_or_insert(fee_cap);
    Ok(())
}
