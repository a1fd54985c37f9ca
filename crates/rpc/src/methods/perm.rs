//! Besu's `perm_` methods for the allowlist of senders. They exist only on a node with an admin key.

use super::{module::Module, params::FreeText};
use crate::{
    context::api::Api,
    error::{RpcError, RpcResult, UNAVAILABLE},
};
use alloy_primitives::Address;
use blockraft_api::{AllowlistBackend, AllowlistChangeError};
use blockraft_primitives::{Allowlist, AllowlistChange, AllowlistError};
use serde_json::Value;
use std::sync::Arc;

/// The prefix of the methods that require the admin key.
pub(crate) const PREFIX: &str = "perm_";

/// An array of addresses. Its items are checked here, to report Besu's errors.
type Accounts = (FreeText<Option<Vec<Value>>>,);
/// Makes the change of a method from its accounts.
type Edit = fn(Vec<Address>) -> AllowlistChange;

pub(crate) fn register(module: &mut Module, backend: &Arc<dyn AllowlistBackend>) {
    module.add_async("perm_getAccountsAllowlist", get_accounts);
    let add: Edit = |add| AllowlistChange::Edit { add, remove: Vec::new() };
    let remove: Edit = |remove| AllowlistChange::Edit { add: Vec::new(), remove };
    for (name, edit) in
        [("perm_addAccountsToAllowlist", add), ("perm_removeAccountsFromAllowlist", remove)]
    {
        let backend = backend.clone();
        module.add_async(name, move |api, accounts: Accounts| {
            change_accounts(api, backend.clone(), edit, accounts)
        });
    }
}

/// Returns the senders, with every change that any member has confirmed. Without a leader, it returns this member's list.
async fn get_accounts(api: Arc<Api>, (): ()) -> RpcResult<Allowlist> {
    if let Err(error) = api.backend.read_barrier().await {
        tracing::debug!(%error, "serving an allowlist that may be stale");
    }
    let senders = api.next_options().senders;
    senders.ok_or_else(|| RpcError::server(AllowlistError::NotEnabled.to_string()))
}

async fn change_accounts(
    api: Arc<Api>,
    backend: Arc<dyn AllowlistBackend>,
    edit: Edit,
    (FreeText(accounts),): Accounts,
) -> RpcResult<&'static str> {
    let accounts: Option<Vec<Address>> = accounts.iter().flatten().map(parse_account).collect();
    let Some(accounts) = accounts else {
        // Besu reports a missing list first.
        get_accounts(api, ()).await?;
        return Err(RpcError::server("Request contains an invalid account"));
    };
    match backend.change_senders(edit(accounts)).await {
        Ok(()) => Ok("Success"),
        Err(error @ AllowlistChangeError::NoLeader) => {
            Err(RpcError::new(UNAVAILABLE, error.to_string()))
        }
        Err(error) => Err(RpcError::server(error)),
    }
}

fn parse_account(account: &Value) -> Option<Address> {
    account.as_str().filter(|text| text.starts_with("0x"))?.parse().ok()
}
