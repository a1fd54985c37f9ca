//! Test methods that set balances and allowances of ERC-20 tokens. They find the storage slots by
//! executing the token's getters.

use super::chain_commands::edit_accounts;
use alloy_eips::BlockId;
use alloy_primitives::{Address, B256, Bytes, U256, hex, map::B256Map};
use alloy_rpc_types_eth::{TransactionRequest, state::AccountOverride};
use blockraft_primitives::AccountEdit;
use blockraft_rpc::extension::{
    CallSimulation, CancelToken, MethodRegistry, RpcApi, RpcError, RpcResult, StateOverrides,
    TEST_COMMAND,
};
use revm::context::result::ExecutionResult;
use revm_inspectors::access_list::AccessListInspector;
use std::sync::Arc;

/// The selector of `balanceOf(address)`.
const BALANCE_OF_SELECTOR: [u8; 4] = hex!("70a08231");
/// The selector of `allowance(address,address)`.
const ALLOWANCE_SELECTOR: [u8; 4] = hex!("dd62ed3e");

pub(super) fn register(module: &mut MethodRegistry) {
    let names = ["anvil_dealERC20", "hardhat_dealERC20", "anvil_setERC20Balance"];
    module.add_async(
        names,
        TEST_COMMAND,
        |api, (holder, token, amount): (Address, Address, U256)| async move {
            set_token_balance(&api, token, holder, amount).await
        },
    );
    let names = ["anvil_setERC20Allowance", "hardhat_setERC20Allowance"];
    module.add_async(
        names,
        TEST_COMMAND,
        |api, (owner, spender, token, amount): (Address, Address, Address, U256)| async move {
            set_token_getter_result(
                &api,
                token,
                encode_calldata(ALLOWANCE_SELECTOR, &[owner, spender]),
                vec![amount],
            )
            .await
        },
    );
}

fn encode_calldata(selector: [u8; 4], addresses: &[Address]) -> Bytes {
    let words = addresses.iter().flat_map(|address| address.into_word().0);
    selector.into_iter().chain(words).collect()
}

/// Sets an account's ERC-20 balance by writing the storage slot that `balanceOf` reads.
pub(super) async fn set_token_balance(
    api: &Arc<RpcApi>,
    token: Address,
    holder: Address,
    amount: U256,
) -> RpcResult<()> {
    set_first_fitting_token_balance(api, token, holder, vec![amount]).await
}

/// Sets the ERC-20 storage slot that `balanceOf` reads to the first of `amounts` that the token
/// can hold.
pub(super) async fn set_first_fitting_token_balance(
    api: &Arc<RpcApi>,
    token: Address,
    holder: Address,
    amounts: Vec<U256>,
) -> RpcResult<()> {
    set_token_getter_result(api, token, encode_calldata(BALANCE_OF_SELECTOR, &[holder]), amounts)
        .await
}

/// Returns an account's ERC-20 balance at the head, by calling `balanceOf`.
pub(super) async fn token_balance(
    api: &Arc<RpcApi>,
    token: Address,
    holder: Address,
) -> RpcResult<U256> {
    let reader = api.clone();
    let input = encode_calldata(BALANCE_OF_SELECTOR, &[holder]);
    let read = move |cancel: &CancelToken| {
        let mut simulation =
            CallSimulation::at_block(&reader, BlockId::latest(), (None, None), cancel)?;
        let tx =
            simulation.build_tx_env(TransactionRequest::default().to(token).input(input.into()))?;
        match simulation.run(tx)? {
            Ok(ExecutionResult::Success { output, .. }) if output.data().len() == 32 => {
                Ok(U256::from_be_slice(output.data()))
            }
            _ => Err(RpcError::server(format!(
                "{token} does not respond to balanceOf: check that it is an ERC-20 token"
            ))),
        }
    };
    api.workers.run_call(read).await
}

/// Finds the storage slot behind the token's getter that `calldata` selects, and sets it to the
/// first of `values` that the getter then returns.
async fn set_token_getter_result(
    api: &Arc<RpcApi>,
    token: Address,
    calldata: Bytes,
    values: Vec<U256>,
) -> RpcResult<()> {
    let reader = api.clone();
    let find = move |cancel: &CancelToken| {
        for value in values {
            if let Some(location) = find_getter_slot(&reader, token, &calldata, value, cancel)? {
                return Ok((location, value));
            }
        }
        Err(RpcError::server(format!(
            "cannot set the value: token {token} does not keep it in a single storage slot; \
             call the token contract from an impersonated account instead"
        )))
    };
    let ((address, slot), value) = api.workers.run_call(find).await?;
    let storage = vec![(slot, value)];
    edit_accounts(api, vec![AccountEdit { address, storage, ..AccountEdit::default() }]).await
}

/// Finds the slot that, when set to `value`, makes the token's getter return `value`.
fn find_getter_slot(
    api: &RpcApi,
    token: Address,
    calldata: &Bytes,
    value: U256,
    cancel: &CancelToken,
) -> RpcResult<Option<(Address, U256)>> {
    let request = || TransactionRequest::default().to(token).input(calldata.clone().into());
    let simulate = |overrides| {
        CallSimulation::at_block(api, BlockId::latest(), (Some(overrides), None), cancel)
    };
    let mut simulation = simulate(StateOverrides::default())?;
    let tx = simulation.build_tx_env(request())?;
    let mut inspectors =
        (AccessListInspector::new(Default::default()), simulation.cancel_inspector());
    // A call that fails reads nothing that could be changed.
    let _ = simulation.run_with_dyn_inspector(tx, &mut inspectors);
    for item in inspectors.0.into_access_list().0 {
        for slot in item.storage_keys {
            let state_diff = Some(B256Map::from_iter([(slot, B256::from(value))]));
            let account = AccountOverride { state_diff, ..AccountOverride::default() };
            let mut simulation = simulate(StateOverrides::for_account(item.address, &account))?;
            let tx = simulation.build_tx_env(request())?;
            if let Ok(Ok(ExecutionResult::Success { output, .. })) = simulation.run(tx)
                && output.data().as_ref() == value.to_be_bytes::<32>()
            {
                return Ok(Some((item.address, slot.into())));
            }
        }
    }
    Ok(None)
}
