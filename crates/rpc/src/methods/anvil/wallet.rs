//! anvil's variants of the methods that fill, sign and submit transactions.

use super::{DEFAULT_TIP_WEI, anvil_gas_price, gas_estimation::estimate_gas};
use crate::{
    context::{RpcApi, json_conversion, workers::CancelToken},
    error::{RESOURCE_NOT_FOUND_CODE, RpcError, RpcErrorKind, RpcResult},
    methods::{
        eth::{
            call_simulation::AMSTERDAM_TX_GAS_LIMIT_MAX,
            send_transaction::{
                SEND_RAW_TRANSACTION_METHOD, SEND_RAW_TRANSACTION_SYNC_METHOD,
                wait_for_receipt_with_timeout,
            },
        },
        method_metadata::{NODE_SIGNED_SUBMISSION, TX_SUBMISSION},
        params::IgnoredParam,
        registry::{
            MethodRegistry, RpcMethodDeclarationSource::Replacement, RpcMethodThreadPolicy,
        },
        transaction_args::TransactionArgs,
        wallet::{SendResponseKind, refuse_known_transaction, sign_transaction},
    },
};
use alloy_consensus::{Transaction as _, TxEnvelope, TxType, transaction::Recovered};
use alloy_eips::{BlockId, eip2718::Encodable2718};
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::{B256, Bytes, Signature, TxKind, U256};
use alloy_rpc_types_eth::TransactionRequest;
use blockraft_api::Quantity;
use blockraft_primitives::limits::RPC_SEND_SYNC_TIMEOUT_MS_MAX;
use blockraft_txpool::raw_transaction_hash;
use serde_json::{Value, json};
use std::sync::Arc;

/// Registers anvil's transaction methods that need no test key.
pub(super) fn register_public_methods(module: &mut MethodRegistry) {
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        "eth_fillTransaction",
        Replacement,
        fill_transaction,
    );
    module.add_async(
        SEND_RAW_TRANSACTION_METHOD,
        Replacement,
        |api, (raw,): (Bytes,)| async move { send_raw_transaction(&api, raw).await },
    );
    module.add_async(
        SEND_RAW_TRANSACTION_SYNC_METHOD,
        Replacement,
        |api, (raw, timeout): (Bytes, Option<Quantity>)| async move {
            check_raw_transaction(&api, &raw, SendResponseKind::Receipt)?;
            let submission = api.submit_for_receipt(raw).await;
            wait_for_receipt_with_timeout(&api, submission, receipt_timeout_ms(timeout)).await
        },
    );
    // anvil does not check the conditions either.
    module.add_async(
        "eth_sendRawTransactionConditional",
        TX_SUBMISSION,
        |api, (raw, _): (Bytes, IgnoredParam)| async move { send_raw_transaction(&api, raw).await },
    );
}

pub(super) fn register(module: &mut MethodRegistry) {
    module.add_async("eth_resend", NODE_SIGNED_SUBMISSION, resend);
    module.add_async("eth_signTransaction", Replacement, sign_and_encode);
    module.add_async(
        "eth_sendTransactionSync",
        Replacement,
        |api, (request, timeout): (TransactionArgs, Option<Quantity>)| async move {
            wait_for_receipt_with_timeout(
                &api,
                api.sign_and_submit(request, false, SendResponseKind::Receipt).await?,
                receipt_timeout_ms(timeout),
            )
            .await
        },
    );
}

async fn sign_and_encode(api: Arc<RpcApi>, (request,): (TransactionArgs,)) -> RpcResult<Bytes> {
    let chain_id = api.chain_spec().chain_id;
    if let Some(id) = request.fields().chain_id.filter(|id| *id != chain_id) {
        let text = format!(
            "transaction-provided chain ID ({id}) does not match the signer's chain ID ({chain_id})"
        );
        return Err(RpcError::invalid_params(text));
    }
    Ok(sign_transaction(&api, request, false).await?.encoded_2718().into())
}

/// Replaces a pooled transaction with one at another price or gas limit. Zero keeps the request's
/// value.
async fn resend(
    api: Arc<RpcApi>,
    (mut request, price, gas): (TransactionArgs, Option<U256>, Option<Quantity>),
) -> RpcResult<B256> {
    let fields = request.fields_mut();
    let missing = || RpcError::invalid_params("missing transaction nonce in transaction spec");
    let nonce = fields.nonce.ok_or_else(missing)?;
    let from = fields.from.or_else(|| api.accounts().first().copied()).unwrap_or_default();
    let pooled = api.pool.read().content_from(from);
    if !pooled.executable.iter().chain(&pooled.queued).any(|tx| tx.nonce() == nonce) {
        return Err(RpcError::new(RESOURCE_NOT_FOUND_CODE, "transaction not found"));
    }
    if let Some(price) = price.filter(|price| !price.is_zero()) {
        let field = match fields.max_fee_per_gas {
            Some(_) => &mut fields.max_fee_per_gas,
            None => &mut fields.gas_price,
        };
        *field = Some(price.saturating_to());
    }
    fields.gas = gas.map(u64::from).filter(|gas| *gas > 0).or(fields.gas);
    api.sign_and_send(request, false).await
}

/// Returns the timeout for a receipt: 30 s, unless the client requests a shorter one.
fn receipt_timeout_ms(requested: Option<Quantity>) -> u64 {
    let requested_ms = requested.map(u64::from).filter(|ms| *ms > 0);
    requested_ms.unwrap_or(u64::MAX).min(RPC_SEND_SYNC_TIMEOUT_MS_MAX)
}

async fn send_raw_transaction(api: &Arc<RpcApi>, raw: Bytes) -> RpcResult<B256> {
    check_raw_transaction(api, &raw, SendResponseKind::Hash)?;
    Ok(api.submit_transaction(raw).await?)
}

/// Refuses an empty or a known transaction.
fn check_raw_transaction(api: &RpcApi, raw: &Bytes, response: SendResponseKind) -> RpcResult<()> {
    if raw.is_empty() {
        return Err(RpcError::invalid_params("Empty transaction data"));
    }
    refuse_known_transaction(api, &raw_transaction_hash(raw), response)
}

fn fill_transaction(
    api: &RpcApi,
    (request,): (TransactionArgs,),
    cancel: &CancelToken,
) -> RpcResult<Value> {
    let mut request = request.into_request_with_sidecar(cancel)?;
    if request.gas.is_none() {
        request.gas =
            Some(estimate_gas(api, (request.clone().into(), None, None, None), cancel)?.to());
    }
    let from = request.from.or_else(|| api.accounts().first().copied());
    let from = from.ok_or_else(RpcError::unknown_account)?;
    let request =
        fill_anvil_defaults(api, TransactionRequest { from: Some(from), ..request }, cancel)?;
    let tx = request.build_consensus_tx().map_err(|error| RpcError::server(error.error))?;
    let tx = TxEnvelope::new_unhashed(tx, Signature::new(U256::ZERO, U256::ZERO, false));
    let raw = Bytes::from(tx.encoded_2718());
    let tx =
        json_conversion::to_rpc_pool_transaction(&Arc::new(Recovered::new_unchecked(tx, from)));
    Ok(json!({ "raw": raw, "tx": tx }))
}

/// Fills a request with anvil's defaults. A request whose gas cannot be estimated gets the block
/// gas limit, and fails in that block.
pub(super) fn fill_anvil_defaults(
    api: &RpcApi,
    mut request: TransactionRequest,
    cancel: &CancelToken,
) -> RpcResult<TransactionRequest> {
    let spec = api.chain_spec();
    let next = api.next_header(&api.store.head());
    request.to.get_or_insert(TxKind::Create);
    if request.gas.is_none() {
        // Unlike its `eth_estimateGas`, anvil ignores the pool here.
        let params = (request.clone().into(), Some(BlockId::latest()), None, None);
        let cap = if spec.is_amsterdam_active_at_timestamp(next.timestamp) {
            AMSTERDAM_TX_GAS_LIMIT_MAX
        } else if spec.is_osaka_active_at_timestamp(next.timestamp)
            && !spec.rules().ignores_tx_gas_cap
        {
            alloy_eips::eip7825::MAX_TX_GAS_LIMIT_OSAKA
        } else {
            u64::MAX
        };
        request.gas = Some(match estimate_gas(api, params, cancel) {
            Ok(gas) => gas.to(),
            Err(error) if *error.kind() == RpcErrorKind::EstimateAboveBlockLimit => {
                return Err(error);
            }
            Err(_) => next.gas_limit.min(cap),
        });
    }
    if spec.is_spurious_dragon_active_at_block(next.number) {
        request.chain_id.get_or_insert(spec.chain_id);
    }
    if request.nonce.is_none() {
        request.nonce = Some(api.pending_nonce(request.from.unwrap_or_default())?);
    }
    let price = anvil_gas_price(api)?;
    let has_dynamic_fees = request.max_fee_per_gas.or(request.max_priority_fee_per_gas).is_some();
    if !has_dynamic_fees
        && (next.base_fee_per_gas.is_none() || matches!(request.transaction_type, Some(0 | 1)))
    {
        request.gas_price.get_or_insert(price);
    }
    if !matches!(request.preferred_type(), TxType::Legacy | TxType::Eip2930) {
        // Adjust the defaults to the fee that the request specifies, in cases where anvil would
        // reject the combination.
        let tip = request.max_priority_fee_per_gas;
        let with_tip = |tip: u128| tip.saturating_add(next.base_fee_per_gas.unwrap_or(0).into());
        let default = tip.filter(|tip| *tip > price).map_or(price, with_tip);
        let fee_cap = *request.max_fee_per_gas.get_or_insert(default);
        request.max_priority_fee_per_gas.get_or_insert_with(|| DEFAULT_TIP_WEI.min(fee_cap));
    }
    if request.preferred_type() == TxType::Eip4844 {
        let fee = spec.blob_params(next.timestamp).and_then(|params| next.blob_fee(params));
        request.max_fee_per_blob_gas.get_or_insert_with(|| fee.unwrap_or(1));
    }
    Ok(request)
}
