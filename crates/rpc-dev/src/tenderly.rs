//! Tenderly's admin methods, with the results that its clients expect.

use super::{
    chain_commands::{edit_accounts, mine_blocks, set_dev_control},
    erc20_tokens::{set_first_fitting_token_balance, set_token_balance, token_balance},
};
use crate::chain_commands::OneOrMoreAddresses;
use alloy_primitives::{Address, B256, Bytes, U64, U256, address, logs_bloom};
use alloy_rpc_types_eth::TransactionRequest;
use alloy_rpc_types_trace::parity::{Action, TraceType, TransactionTrace};
use blockraft_api::Quantity;
use blockraft_primitives::{AccountEdit, DevelopmentControlChange};
use blockraft_rpc::{
    RpcMethodCredential, RpcMethodProperties,
    extension::{
        CallSimulation, CancelToken, EthCallParams, FreeTextParam, LOCAL_READ, MethodRegistry,
        RpcApi, RpcError, RpcMethodThreadPolicy, RpcResult, TEST_COMMAND, invalid_call_error,
        state_read_at_param, to_trace_entry, trace_call,
    },
};
use serde_json::{Value, json};
use std::sync::Arc;
use tokio::sync::Mutex;

/// The widths in bits in which tokens store a balance, widest first.
const BALANCE_BIT_WIDTHS: [usize; 7] = [256, 255, 224, 128, 112, 96, 64];

/// The sender and recipient of the marker transactions that represent state edits. Its last bytes
/// spell "tenderly".
const MARKER_TX_ADDRESS: Address = address!("0xffffffffffffffffffffffff74656e6465726c79");

/// Keeps concurrent additions to a token balance from reading the same old value.
static TOKEN_ADDITION_LOCK: Mutex<()> = Mutex::const_new(());

pub(super) fn register(module: &mut MethodRegistry) {
    let simulation =
        RpcMethodProperties { access: RpcMethodCredential::TestKey, ..state_read_at_param(1) };
    register_account_methods(module);
    register_token_methods(module);
    module.add_async(
        "evm_increaseBlocks",
        TEST_COMMAND,
        |api, (Quantity(blocks),): (Quantity,)| async move {
            mine_blocks(&api, blocks, None).await?;
            Ok(api.store.head().hash())
        },
    );
    module.add_async(
        "tenderly_setNextBlockTimestamp",
        TEST_COMMAND,
        |api, (Quantity(time),): (Quantity,)| async move {
            set_dev_control(&api, DevelopmentControlChange::NextTimestamp(time)).await?;
            Ok(time)
        },
    );
    module.add(RpcMethodThreadPolicy::Read, "evm_getLatest", LOCAL_READ, |api, ()| {
        let head = api.store.head();
        let last = api.store.block(head.number)?.and_then(|block| Some(*block.transactions.last()?.tx_hash()));
        Ok(json!({ "blockNumber": U64::from(head.number), "blockHash": head.hash(), "transactionHash": last }))
    });
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        "tenderly_simulateTransaction",
        simulation,
        simulate_transaction,
    );
}

fn register_account_methods(module: &mut MethodRegistry) {
    module.add_async(
        "tenderly_setBalance",
        TEST_COMMAND,
        |api, (addresses, wei): (OneOrMoreAddresses, FreeTextParam<U256>)| {
            edit_each_account(
                api,
                addresses,
                AccountEdit { balance: Some(wei.0), ..AccountEdit::default() },
            )
        },
    );
    module.add_async(
        "tenderly_addBalance",
        TEST_COMMAND,
        |api, (addresses, wei): (OneOrMoreAddresses, FreeTextParam<U256>)| {
            edit_each_account(
                api,
                addresses,
                AccountEdit { earned: wei.0, ..AccountEdit::default() },
            )
        },
    );
    module.add_async(
        "tenderly_setCode",
        TEST_COMMAND,
        |api, (addresses, code): (OneOrMoreAddresses, Bytes)| {
            edit_each_account(
                api,
                addresses,
                AccountEdit { code: Some(code), ..AccountEdit::default() },
            )
        },
    );
    module.add_async(
        "tenderly_setStorageAt",
        TEST_COMMAND,
        |api, (addresses, slot, value): (OneOrMoreAddresses, U256, U256)| {
            edit_each_account(
                api,
                addresses,
                AccountEdit { storage: vec![(slot, value)], ..AccountEdit::default() },
            )
        },
    );
}

fn register_token_methods(module: &mut MethodRegistry) {
    module.add_async(
        "tenderly_setErc20Balance",
        TEST_COMMAND,
        |api, (token, holders, amount): (Address, OneOrMoreAddresses, U256)| async move {
            for holder in holders.0 {
                set_token_balance(&api, token, holder, amount).await?;
            }
            send_marker_transaction(&api).await
        },
    );
    module.add_async(
        "tenderly_addErc20Balance",
        TEST_COMMAND,
        |api, (token, holders, amount): (Address, OneOrMoreAddresses, U256)| async move {
            let _guard = TOKEN_ADDITION_LOCK.lock().await;
            for holder in holders.0 {
                let sum = token_balance(&api, token, holder).await?.checked_add(amount);
                let sum =
                    sum.ok_or_else(|| RpcError::invalid_argument(2, "the balance would overflow"))?;
                set_token_balance(&api, token, holder, sum).await?;
            }
            send_marker_transaction(&api).await
        },
    );
    module.add_async(
        "tenderly_setMaxErc20Balance",
        TEST_COMMAND,
        |api, (token, holders): (Address, OneOrMoreAddresses)| async move {
            for holder in holders.0 {
                let amounts = BALANCE_BIT_WIDTHS.map(|bits| U256::MAX >> (256 - bits));
                set_first_fitting_token_balance(&api, token, holder, amounts.to_vec()).await?;
            }
            send_marker_transaction(&api).await
        },
    );
}

async fn edit_each_account(
    api: Arc<RpcApi>,
    addresses: OneOrMoreAddresses,
    edit: AccountEdit,
) -> RpcResult<B256> {
    let edits = addresses.0.into_iter().map(|address| AccountEdit { address, ..edit.clone() });
    edit_accounts(&api, edits.collect()).await?;
    send_marker_transaction(&api).await
}

/// Sends a marker transaction that represents a state edit, as Tenderly does, and returns its hash.
/// Clients wait for its receipt.
async fn send_marker_transaction(api: &Arc<RpcApi>) -> RpcResult<B256> {
    let funds = Some(U256::from(u128::MAX));
    edit_accounts(
        api,
        vec![AccountEdit { address: MARKER_TX_ADDRESS, balance: funds, ..AccountEdit::default() }],
    )
    .await?;
    api.sign_and_send(
        TransactionRequest::default().from(MARKER_TX_ADDRESS).to(MARKER_TX_ADDRESS).into(),
        true,
    )
    .await
}

/// Runs a transaction without sending it. Logs and calls are not decoded.
fn simulate_transaction(
    api: &RpcApi,
    (request, block, state, header): EthCallParams,
    cancel: &CancelToken,
) -> RpcResult<Value> {
    let overrides = (state.clone(), header.clone());
    let mut simulation =
        CallSimulation::at_block(api, block.unwrap_or_default(), overrides, cancel)?;
    let request = request.into_call_request(cancel)?;
    let tx = simulation.build_tx_env(request.clone())?;
    let result = simulation
        .run(tx.clone())?
        .map_err(|invalid| invalid_call_error(&simulation, &invalid, &tx))?;
    let block_number = simulation.env.block_env.number;
    // The trace builds the overridden state again.
    drop(simulation);
    let types = [TraceType::Trace].into_iter().collect();
    let calls = trace_call(api, (request.into(), types, block, state, header), cancel)?.trace;
    let logs = result
        .logs()
        .iter()
        .map(|log| json!({ "name": "", "anonymous": false, "inputs": null, "raw": log }));
    let gas_used = U64::from(result.tx_gas_used());
    Ok(json!({
        "status": result.is_success(),
        "gasUsed": gas_used,
        "cumulativeGasUsed": gas_used,
        "blockNumber": block_number,
        "type": U64::from(tx.tx_type),
        "logsBloom": logs_bloom(result.logs()),
        "logs": logs.collect::<Vec<_>>(),
        "trace": calls.into_iter().filter_map(call_frame_json).collect::<Vec<_>>(),
    }))
}

fn call_frame_json(call: TransactionTrace) -> Option<Value> {
    let gas = match &call.action {
        Action::Call(action) => action.gas,
        Action::Create(action) => action.gas,
        Action::Selfdestruct(_) | Action::Reward(_) => return None,
    };
    let gas_used = call.result.as_ref().map_or(gas, |result| result.gas_used());
    let entry = to_trace_entry(call.clone())?;
    let mut frame = json!({
        "type": entry.r#type,
        "from": entry.from,
        "to": entry.to,
        "gas": U64::from(gas),
        "gasUsed": U64::from(gas_used),
        "value": entry.value,
        "input": entry.input,
        "output": entry.output,
        "error": call.error,
        "subtraces": call.subtraces,
        "traceAddress": call.trace_address,
    });
    frame.as_object_mut()?.retain(|_, value| !value.is_null());
    Some(frame)
}
