//! The commands by which test methods change a development chain.

use super::account_batches::keep_forked_storage;
use alloy_primitives::{Address, B256};
use blockraft_primitives::{
    AccountEdit, DevelopmentCommand as Command, DevelopmentCommandOutcome as Outcome,
    DevelopmentControlChange,
};
use blockraft_rpc::extension::{RpcApi, RpcError, RpcParam, RpcResult};
use std::sync::Arc;
use tokio::runtime::Handle;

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

/// Pauses interval mining during `work`, which depends on the head's number. The pause outlasts the
/// death of this member, so it is only for cluster versions that have no alternative.
pub(super) async fn with_interval_mining_paused<T>(
    api: &Arc<RpcApi>,
    work: impl Future<Output = RpcResult<T>>,
) -> RpcResult<T> {
    let block_time_ms = api.development_backend()?.block_timing().block_time_ms;
    if block_time_ms == 0 {
        return work.await;
    }
    let pause = DevelopmentControlChange::BlockTimeMs(0);
    let resume = DevelopmentControlChange::BlockTimeMs(block_time_ms);
    with_mining_paused(api, pause, resume, work).await
}

/// Applies `pause` before `work` and `resume` after it, even if the request is dropped.
pub(super) async fn with_mining_paused<T>(
    api: &Arc<RpcApi>,
    pause: DevelopmentControlChange,
    resume: DevelopmentControlChange,
    work: impl Future<Output = RpcResult<T>>,
) -> RpcResult<T> {
    let mut guard = ResumeMiningGuard { api: api.clone(), resume: Some(resume.clone()) };
    set_dev_control(api, pause).await?;
    let result = work.await;
    set_dev_control(api, resume).await?;
    guard.resume = None;
    result
}

/// Resumes mining after a request that was dropped, or that failed to do so itself.
struct ResumeMiningGuard {
    api: Arc<RpcApi>,
    resume: Option<DevelopmentControlChange>,
}

impl Drop for ResumeMiningGuard {
    fn drop(&mut self) {
        let Some(resume) = self.resume.take() else { return };
        let Ok(runtime) = Handle::try_current() else { return };
        let api = self.api.clone();
        runtime.spawn(async move {
            if let Err(error) = set_dev_control(&api, resume).await {
                tracing::warn!(%error, "an interrupted test method may have left mining off; set the mining mode again");
            }
        });
    }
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
