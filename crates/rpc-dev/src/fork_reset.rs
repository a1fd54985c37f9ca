//! Test methods that change the origin of a fork.

use super::chain_commands::execute_dev_command;
use alloy_primitives::U64;
use blockraft_api::{ForkOpener, ForkTarget};
use blockraft_primitives::DevelopmentCommand as Command;
use blockraft_rpc::extension::{
    FreeFormParam, MethodRegistry, RpcApi, RpcError, RpcResult, TEST_COMMAND,
};
use blockraft_upstream::ForkBackend;
use serde::Deserialize;
use serde_json::{Value, json};
use std::{error::Error, iter::successors, sync::Arc};

pub(super) fn register(module: &mut MethodRegistry) {
    module.add_async(
        "anvil_reset",
        TEST_COMMAND,
        |api, (FreeFormParam(options),): (FreeFormParam<Value>,)| {
            reset_chain(api, options, Command::ResetChain)
        },
    );
    module.add_async(
        "hardhat_reset",
        TEST_COMMAND,
        |api, (FreeFormParam(options),): (FreeFormParam<Value>,)| {
            // On Hardhat an empty object leaves the fork; on anvil it forks the head again.
            let options = if options == json!({}) { Value::Null } else { options };
            reset_chain(api, options, Command::Reset)
        },
    );
    module.add_async(["anvil_setRpcUrl", "hardhat_setRpcUrl"], TEST_COMMAND, set_rpc_url);
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ForkingOptions {
    json_rpc_url: Option<String>,
    block_number: Option<U64>,
}

/// Resets the chain with `command`, or replaces the chain if `options` name a different fork
/// origin, or if the chain has a saved genesis instead of that of the flags.
pub(crate) async fn reset_chain(
    api: Arc<RpcApi>,
    options: Value,
    command: Command,
) -> RpcResult<()> {
    let mut target = parse_fork_target(&options)?;
    let base = api.fork_backend();
    let is_persistent = base.as_ref().is_some_and(ForkBackend::is_persistent);
    let keeps_origin = match (&target, &base) {
        // viem's plain `reset()` sends `forking` without fields.
        (None | Some(ForkTarget { url: None, block_number: None }), _)
            if base.is_none() || is_persistent =>
        {
            true
        }
        (Some(ForkTarget { url, block_number }), Some(base)) => {
            let is_current_url = |url: &String| {
                url.parse().is_ok_and(|url| base.upstream().urls().any(|known| *known == url))
            };
            *block_number == Some(base.origin().number)
                && !base.is_origin_reorged()
                && url.as_ref().is_none_or(is_current_url)
        }
        _ => false,
    };
    if keeps_origin {
        execute_dev_command(&api, command).await?;
        let opener = api.development_backend()?.fork_opener();
        if !opener.is_some_and(|opener| opener.is_saved_genesis(api.store.genesis().hash())) {
            return Ok(());
        }

        // The new chain begins with the controls that this reset has kept.
        execute_dev_command(&api, Command::MarkStart).await?;
        target = target.filter(|_| base.is_some());
    }
    let (genesis, base) = fork_opener(&api)?
        .open(target, base)
        .await
        .map_err(|error| RpcError::server(format_with_causes(&*error)))?;
    api.development_backend()?.stage_fork_for_restart(base);
    execute_dev_command(&api, Command::Restart(genesis)).await.map(drop)
}

/// Points a fork at another upstream of the same chain.
pub(crate) async fn set_rpc_url(api: Arc<RpcApi>, (url,): (String,)) -> RpcResult<()> {
    let base = api.fork_backend().ok_or_else(|| {
        RpcError::invalid_params(
            "this chain is not a fork: call `anvil_reset` with `forking` to make it one",
        )
    })?;
    let upstream = fork_opener(&api)?
        .upstream_client(&url)
        .map_err(|error| RpcError::invalid_params(format_with_causes(&*error)))?;
    base.set_upstream(upstream).await.map_err(RpcError::server)
}

/// Formats an error followed by its causes.
fn format_with_causes(error: &dyn Error) -> String {
    let chain = successors(Some(error), |&error| error.source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

fn fork_opener(api: &RpcApi) -> RpcResult<Arc<dyn ForkOpener>> {
    let text = "this node cannot fork another block: that requires `blockraft anvil`, or a node of \
                a forked chain that was started with --fork-url";
    api.development_backend()?.fork_opener().ok_or_else(|| RpcError::invalid_params(text))
}

/// Returns the upstream URL and block that the argument of a reset method names; `None` if it names
/// none.
fn parse_fork_target(options: &Value) -> RpcResult<Option<ForkTarget>> {
    let fields = match options.get("forking") {
        Some(Value::Null) => return Ok(None),
        Some(forking) => forking,
        None if options.is_null() => return Ok(None),
        None => options,
    };
    // The parser's own text could repeat the URL.
    let forking = ForkingOptions::deserialize(fields).map_err(|_| {
        RpcError::invalid_argument(0, "expected `forking` with `jsonRpcUrl` and `blockNumber`")
    })?;
    Ok(Some(ForkTarget {
        url: forking.json_rpc_url,
        block_number: forking.block_number.map(|number| number.to()),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reset_accepts_the_fork_parameters_of_each_client() {
        let fork = |url: Option<&str>, block_number| {
            Some(ForkTarget { url: url.map(str::to_owned), block_number })
        };
        for (options, expected) in [
            (json!(null), None),
            (json!({}), fork(None, None)),
            (json!({ "forking": null }), None),
            (json!({ "forking": { "blockNumber": null } }), fork(None, None)),
            (
                json!({ "forking": { "jsonRpcUrl": "u", "blockNumber": 7 } }),
                fork(Some("u"), Some(7)),
            ),
            (json!({ "blockNumber": "0x7" }), fork(None, Some(7))),
        ] {
            assert_eq!(parse_fork_target(&options).unwrap(), expected, "{options}");
        }
        assert!(parse_fork_target(&json!({ "forking": 7 })).is_err());
    }
}
