//! Tenderly's admin methods, with the results that its clients expect.

use super::Addresses;
use crate::{
    context::{api::Api, workers::CancelToken},
    error::{RpcError, RpcResult},
    methods::{
        declaration::{Access, Declaration, TEST_COMMAND, TEST_READ, state_at},
        eth::{
            call::invalid_call,
            evm::{CallParams, Simulation},
        },
        module::{Module, Run},
        ots,
        params::FreeText,
        trace::trace_call,
    },
};
use alloy_primitives::{Address, B256, Bytes, U64, U256, address, logs_bloom};
use alloy_rpc_types_eth::TransactionRequest;
use alloy_rpc_types_trace::parity::{Action, TraceType, TransactionTrace};
use blockraft_api::Quantity;
use blockraft_primitives::{AccountEdit, Control};
use serde_json::{Value, json};
use std::sync::Arc;
use tokio::sync::Mutex;

/// The widths in bits in which tokens store a balance, widest first.
const BALANCE_WIDTHS: [usize; 7] = [256, 255, 224, 128, 112, 96, 64];

/// The sender and recipient of the marker transactions that represent state edits. Its last bytes
/// spell "tenderly".
const RECORDER: Address = address!("0xffffffffffffffffffffffff74656e6465726c79");

/// Keeps concurrent additions to a token balance from reading the same old value.
static ADDITIONS: Mutex<()> = Mutex::const_new(());

pub(super) fn register(module: &mut Module) {
    let simulation = Declaration { access: Access::TestKey, ..state_at(1) };
    register_accounts(module);
    register_tokens(module);
    module.add_async(
        "evm_increaseBlocks",
        TEST_COMMAND,
        |api, (Quantity(blocks),): (Quantity,)| async move {
            api.mine(blocks, None).await?;
            Ok(api.store.head().hash())
        },
    );
    module.add_async(
        "tenderly_setNextBlockTimestamp",
        TEST_COMMAND,
        |api, (Quantity(time),): (Quantity,)| async move {
            api.set(Control::NextTimestamp(time)).await?;
            Ok(time)
        },
    );
    module.add(Run::Read, "evm_getLatest", TEST_READ, |api, ()| {
        let head = api.store.head();
        let last = api.store.block(head.number)?.and_then(|block| Some(*block.transactions.last()?.tx_hash()));
        Ok(json!({ "blockNumber": U64::from(head.number), "blockHash": head.hash(), "transactionHash": last }))
    });
    module.add_cancellable(Run::Call, "tenderly_simulateTransaction", simulation, simulate);
}

fn register_accounts(module: &mut Module) {
    module.add_async(
        "tenderly_setBalance",
        TEST_COMMAND,
        |api, (addresses, wei): (Addresses, FreeText<U256>)| {
            edit_each(
                api,
                addresses,
                AccountEdit { balance: Some(wei.0), ..AccountEdit::default() },
            )
        },
    );
    module.add_async(
        "tenderly_addBalance",
        TEST_COMMAND,
        |api, (addresses, wei): (Addresses, FreeText<U256>)| {
            edit_each(api, addresses, AccountEdit { earned: wei.0, ..AccountEdit::default() })
        },
    );
    module.add_async(
        "tenderly_setCode",
        TEST_COMMAND,
        |api, (addresses, code): (Addresses, Bytes)| {
            edit_each(api, addresses, AccountEdit { code: Some(code), ..AccountEdit::default() })
        },
    );
    module.add_async(
        "tenderly_setStorageAt",
        TEST_COMMAND,
        |api, (addresses, slot, value): (Addresses, U256, U256)| {
            edit_each(
                api,
                addresses,
                AccountEdit { storage: vec![(slot, value)], ..AccountEdit::default() },
            )
        },
    );
}

fn register_tokens(module: &mut Module) {
    module.add_async(
        "tenderly_setErc20Balance",
        TEST_COMMAND,
        |api, (token, holders, amount): (Address, Addresses, U256)| async move {
            for holder in holders.0 {
                api.set_token_balance(token, holder, amount).await?;
            }
            record_change(&api).await
        },
    );
    module.add_async(
        "tenderly_addErc20Balance",
        TEST_COMMAND,
        |api, (token, holders, amount): (Address, Addresses, U256)| async move {
            let _guard = ADDITIONS.lock().await;
            for holder in holders.0 {
                let sum = api.token_balance(token, holder).await?.checked_add(amount);
                let sum =
                    sum.ok_or_else(|| RpcError::invalid_argument(2, "the balance would overflow"))?;
                api.set_token_balance(token, holder, sum).await?;
            }
            record_change(&api).await
        },
    );
    module.add_async(
        "tenderly_setMaxErc20Balance",
        TEST_COMMAND,
        |api, (token, holders): (Address, Addresses)| async move {
            for holder in holders.0 {
                let amounts = BALANCE_WIDTHS.map(|bits| U256::MAX >> (256 - bits));
                api.set_token_balance_to_any(token, holder, amounts.to_vec()).await?;
            }
            record_change(&api).await
        },
    );
}

async fn edit_each(api: Arc<Api>, addresses: Addresses, edit: AccountEdit) -> RpcResult<B256> {
    let edits = addresses.0.into_iter().map(|address| AccountEdit { address, ..edit.clone() });
    api.edit(edits.collect()).await?;
    record_change(&api).await
}

/// Sends a marker transaction that represents a state edit, as Tenderly does, and returns its hash.
/// Clients wait for its receipt.
async fn record_change(api: &Arc<Api>) -> RpcResult<B256> {
    let funds = Some(U256::from(u128::MAX));
    api.edit(vec![AccountEdit { address: RECORDER, balance: funds, ..AccountEdit::default() }])
        .await?;
    api.send(TransactionRequest::default().from(RECORDER).to(RECORDER).into(), true).await
}

/// Runs a transaction without sending it. Logs and calls are not decoded, because the node has no
/// ABIs.
fn simulate(
    api: &Api,
    (request, block, state, header): CallParams,
    cancel: &CancelToken,
) -> RpcResult<Value> {
    let overrides = (state.clone(), header.clone());
    let mut simulation = Simulation::at(api, block.unwrap_or_default(), overrides, cancel)?;
    let request = request.resolve()?;
    let tx = simulation.transaction(request.clone())?;
    let result =
        simulation.run(tx.clone())?.map_err(|invalid| invalid_call(&simulation, &invalid, &tx))?;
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
        "trace": calls.into_iter().filter_map(frame).collect::<Vec<_>>(),
    }))
}

fn frame(call: TransactionTrace) -> Option<Value> {
    let gas = match &call.action {
        Action::Call(action) => action.gas,
        Action::Create(action) => action.gas,
        Action::Selfdestruct(_) | Action::Reward(_) => return None,
    };
    let gas_used = call.result.as_ref().map_or(gas, |result| result.gas_used());
    let entry = ots::entry(call.clone())?;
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
