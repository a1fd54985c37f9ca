//! Besu's `perm_` methods for the allowlist of senders. They exist only on a node with an admin
//! key.

use super::{
    method_metadata::{LOCAL_READ, RpcMethodCredential, RpcMethodProperties, RpcMethodSideEffect},
    params::FreeTextParam,
    registry::MethodRegistry,
};
use crate::{
    context::RpcApi,
    error::{RpcError, RpcResult, UNAVAILABLE_CODE},
};
use alloy_primitives::Address;
use blockraft_api::{AllowlistBackend, AllowlistChangeError};
use blockraft_primitives::{Allowlist, AllowlistChange, AllowlistError};
use serde_json::value::RawValue;
use std::sync::Arc;

/// The access and routing properties of a `perm_` method that reads the allowlist.
const ADMIN_READ: RpcMethodProperties =
    RpcMethodProperties { access: RpcMethodCredential::AdminKey, ..LOCAL_READ };
/// The access and routing properties of a `perm_` method that changes the allowlist.
const ADMIN_COMMAND: RpcMethodProperties =
    RpcMethodProperties { effect: RpcMethodSideEffect::ChangeChain, ..ADMIN_READ };

/// The parameters of an allowlist change: an array of addresses. Its items are checked here, to
/// report Besu's errors.
type AccountListParams = (FreeTextParam<Option<Vec<Box<RawValue>>>>,);
/// A function that builds the allowlist change of a `perm_` method from its account addresses.
type AllowlistChangeFn = fn(Vec<Address>) -> AllowlistChange;

pub(crate) fn register(module: &mut MethodRegistry, backend: &Arc<dyn AllowlistBackend>) {
    module.provide_service(backend.clone());
    register_methods(module);
}

pub(super) fn register_methods(module: &mut MethodRegistry) {
    module.add_async("perm_getAccountsAllowlist", ADMIN_READ, get_sender_allowlist);
    let add: AllowlistChangeFn = |add| AllowlistChange::Edit { add, remove: Vec::new() };
    let remove: AllowlistChangeFn = |remove| AllowlistChange::Edit { add: Vec::new(), remove };
    for (name, edit) in
        [("perm_addAccountsToAllowlist", add), ("perm_removeAccountsFromAllowlist", remove)]
    {
        module.add_async_with_service(
            name,
            ADMIN_COMMAND,
            move |api, backend, accounts: AccountListParams| {
                change_sender_allowlist(api, backend, edit, accounts)
            },
        );
    }
}

/// Returns the sender allowlist, with every change that any member has confirmed. Without a leader,
/// it returns this member's list.
async fn get_sender_allowlist(api: Arc<RpcApi>, (): ()) -> RpcResult<Allowlist> {
    if let Err(error) = api.backend.read_barrier().await {
        tracing::debug!(%error, "serving an allowlist that may be stale");
    }
    let senders = api.next_block_options().senders;
    senders.ok_or_else(|| RpcError::server(AllowlistError::NotEnabled.to_string()))
}

async fn change_sender_allowlist(
    api: Arc<RpcApi>,
    backend: Arc<dyn AllowlistBackend>,
    edit: AllowlistChangeFn,
    (FreeTextParam(accounts),): AccountListParams,
) -> RpcResult<&'static str> {
    let accounts: Option<Vec<Address>> =
        accounts.iter().flatten().map(|account| parse_account(account)).collect();
    let Some(accounts) = accounts else {
        // Besu reports a missing list first.
        get_sender_allowlist(api, ()).await?;
        return Err(RpcError::server("Request contains an invalid account"));
    };
    match backend.change_sender_allowlist(edit(accounts)).await {
        Ok(()) => Ok("Success"),
        Err(error @ AllowlistChangeError::NoLeader) => {
            Err(RpcError::new(UNAVAILABLE_CODE, error.to_string()))
        }
        Err(error) => Err(RpcError::server(error)),
    }
}

fn parse_account(account: &RawValue) -> Option<Address> {
    let text: String = serde_json::from_str(account.get()).ok()?;
    text.parse().ok().filter(|_| text.starts_with("0x"))
}
