//! The faucet, which gives ether to clients without the test key, and the method that tells a
//! client how it can get ether.

use super::chain_commands::execute_dev_command;
use alloy_eips::eip7702::constants::EIP7702_DELEGATION_DESIGNATOR;
use alloy_primitives::{Address, U256};
use blockraft_primitives::{DevelopmentCommand, StateReader};
use blockraft_rpc::{
    RpcMethodCredential, RpcMethodProperties,
    extension::{
        ForkPrefetchScope, MEMBER_INFO, MethodRegistry, RpcApi, RpcError, RpcMethodThreadPolicy,
        RpcResult, TEST_COMMAND, is_unauthenticated, retry_until_fetched,
    },
};
use blockraft_upstream::SpeculativeForkStateReader;
use serde_json::json;
use std::sync::Arc;

pub(super) fn register(module: &mut MethodRegistry) {
    module.add(RpcMethodThreadPolicy::Inline, "blockraft_access", MEMBER_INFO, |api, ()| {
        let faucet_balance = api.dev_chain.faucet_balance;
        Ok(json!({ "needsTestKey": is_unauthenticated(), "faucetBalance": faucet_balance }))
    });
    let public = RpcMethodProperties { access: RpcMethodCredential::Public, ..TEST_COMMAND };
    module.add_async("blockraft_requestFunds", public, request_funds);
}

/// Raises an account's balance to the faucet's amount, and returns the wei that it lacked.
async fn request_funds(api: Arc<RpcApi>, (address,): (Address,)) -> RpcResult<U256> {
    let Some(balance) = api.dev_chain.faucet_balance else {
        return Err(RpcError::server(
            "this chain has no faucet: its operator can start it with --faucet",
        ));
    };

    let lacking = balance.saturating_sub(recipient_balance(&api, address).await?);
    if lacking.is_zero() {
        return Ok(lacking);
    }
    execute_dev_command(&api, DevelopmentCommand::TopUp { address, balance }).await?;
    // Wallets keep a balance until they see the next block.
    if !api.development_backend()?.block_timing().mines_on_demand {
        execute_dev_command(&api, DevelopmentCommand::Mine { blocks: 1, interval: None }).await?;
    }
    Ok(lacking)
}

/// Returns an account's balance, or an error for a contract. On a fork, the upstream's calls count
/// against the caller's budget.
async fn recipient_balance(api: &Arc<RpcApi>, address: Address) -> RpcResult<U256> {
    let attempt = |trial: Option<Arc<SpeculativeForkStateReader>>| {
        let reader = api.clone();
        api.workers.run_read(move || {
            let _scope = trial.map(ForkPrefetchScope::enter);
            let view = reader.state_view_at(None)?;
            let account = view.account(address)?.unwrap_or_default();
            // A wallet's account may have delegated to code (EIP-7702).
            if account.has_code()
                && !view.code(account.code_hash)?.starts_with(&EIP7702_DELEGATION_DESIGNATOR)
            {
                let text = format!(
                    "{address} is a contract: the faucet funds only externally owned accounts"
                );
                return Err(RpcError::invalid_params(text));
            }
            Ok(account.balance)
        })
    };
    match api.fork_backend() {
        Some(base) => {
            let trial = SpeculativeForkStateReader::new(&base);
            Box::pin(retry_until_fetched(&base, trial, |trial| attempt(Some(trial)))).await
        }
        None => attempt(None).await,
    }
}
