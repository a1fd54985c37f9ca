//! The commands by which test methods change a development chain.

use super::account_batches::keep_forked_storage;
use alloy_primitives::{Address, B256};
use blockraft_primitives::{
    AccountEdit, ClusterVersion, DevelopmentCommand as Command,
    DevelopmentCommandOutcome as Outcome, DevelopmentControlChange, limits::NO_LEADER_TIMEOUT_MS,
};
use blockraft_rpc::extension::{RpcApi, RpcError, RpcParam, RpcResult};
use blockraft_rpc_transport::error_objects::UNAVAILABLE_CODE;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const CLUSTER_VERSION_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A parameter that is one address or an array of addresses.
pub(crate) struct OneOrMoreAddresses(pub(crate) Vec<Address>);

impl RpcParam for OneOrMoreAddresses {
    fn decode(index: usize, json: &str) -> RpcResult<Self> {
        Ok(Self(if json.starts_with('[') {
            RpcParam::decode(index, json)?
        } else {
            vec![RpcParam::decode(index, json)?]
        }))
    }
}

/// Executes a test method's command on the cluster, and returns once this node has applied it.
pub(super) async fn execute_dev_command(api: &RpcApi, command: Command) -> RpcResult<Outcome> {
    wait_for_cluster_version(api).await?;

    // Members exchange refusals as text, so the kind follows from the command: a timestamp is
    // refused for one reason only.
    let timestamp = match command {
        Command::Set(DevelopmentControlChange::NextTimestamp(time)) => Some(time),
        _ => None,
    };
    match api.development_backend()?.execute_command(command).await {
        Ok(Outcome::Refused(reason)) => Err(match timestamp {
            Some(timestamp) => RpcError::timestamp_too_low(timestamp, reason),
            None => RpcError::invalid_params(reason),
        }),
        Ok(outcome) => Ok(outcome),
        Err(error) => Err(error.into()),
    }
}

/// Waits until the cluster has the version that test methods need. A new chain begins with the
/// first version, which its first leader raises.
async fn wait_for_cluster_version(api: &RpcApi) -> RpcResult<()> {
    let deadline = Instant::now() + Duration::from_millis(NO_LEADER_TIMEOUT_MS);
    while api.store.settings().cluster_version() < ClusterVersion::OLDEST_SUPPORTED {
        if Instant::now() >= deadline {
            let text = "no leader has raised the cluster's version: start a majority of the \
                        members, and upgrade those that run a release before 0.9.0";
            return Err(RpcError::new(UNAVAILABLE_CODE, text));
        }
        sleep(CLUSTER_VERSION_POLL_INTERVAL).await;
    }
    Ok(())
}

pub(super) async fn set_dev_control(
    api: &RpcApi,
    control: DevelopmentControlChange,
) -> RpcResult<()> {
    execute_dev_command(api, Command::Set(control)).await.map(drop)
}

pub(super) async fn edit_accounts(api: &RpcApi, mut edits: Vec<AccountEdit>) -> RpcResult<()> {
    keep_forked_storage(api, &mut edits);
    execute_dev_command(api, Command::Edit(edits)).await.map(drop)
}

/// Mines blocks immediately, and returns their numbers.
pub(super) async fn mine_blocks(
    api: &RpcApi,
    blocks: u64,
    interval: Option<u64>,
) -> RpcResult<std::ops::Range<u64>> {
    if blocks == 0 {
        return Ok(0..0);
    }
    match api
        .mine_with_base_values(execute_dev_command(api, Command::Mine { blocks, interval }))
        .await?
    {
        Outcome::Mining { until } => Ok((until + 1).saturating_sub(blocks)..until + 1),
        other => Err(unexpected_outcome_error(&other)),
    }
}

/// Sets the block time of interval mining. With 0 all mining stops, as on anvil: block time 0
/// alone would mean instant blocks.
pub(super) async fn set_interval_mining(api: &RpcApi, block_time_ms: u64) -> RpcResult<()> {
    if block_time_ms == 0 {
        set_dev_control(api, DevelopmentControlChange::Automine(false)).await?;
    }
    set_dev_control(api, DevelopmentControlChange::BlockTimeMs(block_time_ms)).await
}

pub(super) async fn drop_pooled_transactions(
    api: &RpcApi,
    command: Command,
) -> RpcResult<Vec<B256>> {
    match execute_dev_command(api, command).await? {
        Outcome::Dropped(hashes) => Ok(hashes),
        other => Err(unexpected_outcome_error(&other)),
    }
}

/// Returns the chain's clock, in seconds since 1970.
pub(super) fn chain_time_seconds(api: &RpcApi) -> RpcResult<u64> {
    let now_ms = api.development_backend()?.now_ms();
    Ok((api.store.development_state().controls.chain_time_ms(now_ms) / 1000).max(0) as u64)
}

pub(super) fn unexpected_outcome_error(outcome: &Outcome) -> RpcError {
    RpcError::internal(format!("the test method had an unexpected outcome: {outcome:?}"))
}
