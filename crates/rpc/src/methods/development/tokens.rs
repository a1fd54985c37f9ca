//! Balances and allowances of ERC-20 tokens. Where a token keeps them is found out by running it.

use super::Addresses;
use crate::{
    context::{api::Api, workers::CancelToken},
    error::{RpcError, RpcResult},
    methods::{eth::evm::Simulation, module::Module},
};
use alloy_eips::BlockId;
use alloy_primitives::{Address, B256, Bytes, U256, hex, map::B256Map};
use alloy_rpc_types_eth::{
    TransactionRequest,
    state::{AccountOverride, StateOverride},
};
use blockraft_primitives::AccountEdit;
use revm::context::result::ExecutionResult;
use revm_inspectors::access_list::AccessListInspector;
use std::sync::Arc;

/// `balanceOf(address)`.
const BALANCE_OF: [u8; 4] = hex!("70a08231");
/// `allowance(address,address)`.
const ALLOWANCE: [u8; 4] = hex!("dd62ed3e");

pub(super) fn register(module: &mut Module) {
    let names = ["anvil_dealERC20", "hardhat_dealERC20", "anvil_setERC20Balance"];
    module.add_async(names, |api, (holder, token, amount): (Address, Address, U256)| async move {
        api.set_answer(token, call(BALANCE_OF, &[holder]), amount).await
    });
    module.add_async(
        "tenderly_setErc20Balance",
        |api, (token, holders, amount): (Address, Addresses, U256)| async move {
            for holder in holders.0 {
                api.set_answer(token, call(BALANCE_OF, &[holder]), amount).await?;
            }
            Ok(())
        },
    );
    let names = ["anvil_setERC20Allowance", "hardhat_setERC20Allowance"];
    module.add_async(
        names,
        |api, (owner, spender, token, amount): (Address, Address, Address, U256)| async move {
            api.set_answer(token, call(ALLOWANCE, &[owner, spender]), amount).await
        },
    );
}

fn call(selector: [u8; 4], addresses: &[Address]) -> Bytes {
    let words = addresses.iter().flat_map(|address| address.into_word().0);
    selector.into_iter().chain(words).collect()
}

impl Api {
    /// Changes the slot that a token answers a call from.
    async fn set_answer(
        self: &Arc<Self>,
        token: Address,
        call: Bytes,
        answer: U256,
    ) -> RpcResult<()> {
        let api = self.clone();
        let find = move |cancel: &CancelToken| find_slot(&api, (token, &call), answer, cancel);
        let (address, slot) = self.workers.call(find).await?;
        let storage = vec![(slot, answer)];
        self.edit(vec![AccountEdit { address, storage, ..AccountEdit::default() }]).await
    }
}

/// The slot that makes a call return `answer` when it holds that.
fn find_slot(
    api: &Api,
    (token, call): (Address, &Bytes),
    answer: U256,
    cancel: &CancelToken,
) -> RpcResult<(Address, U256)> {
    let request = || TransactionRequest::default().to(token).input(call.clone().into());
    let simulate =
        |overrides| Simulation::at(api, BlockId::latest(), (Some(overrides), None), cancel);
    let mut simulation = simulate(StateOverride::default())?;
    let tx = simulation.transaction(request())?;
    let mut watching = (AccessListInspector::new(Default::default()), simulation.stopper());
    // A call that fails reads nothing that could be changed.
    let _ = simulation.run_with(tx, &mut watching);
    for item in watching.0.into_access_list().0 {
        for slot in item.storage_keys {
            let state_diff = Some(B256Map::from_iter([(slot, B256::from(answer))]));
            let account = AccountOverride { state_diff, ..AccountOverride::default() };
            let mut simulation = simulate(StateOverride::from_iter([(item.address, account)]))?;
            let tx = simulation.transaction(request())?;
            if let Ok(ExecutionResult::Success { output, .. }) = simulation.run(tx)
                && output.data().as_ref() == answer.to_be_bytes::<32>()
            {
                return Ok((item.address, slot.into()));
            }
        }
    }
    Err(RpcError::server(format!("{token} keeps this number in no slot of its own")))
}
