//! Loads the blocks, height, time and accounts of a saved state, for `anvil_loadState` and for
//! state files.

use super::{
    account_batches::accounts_fit_one_batch,
    chain_commands::with_interval_mining_paused,
    load_pause::{LoadPause, PauseProgress},
    saved_block_loader::{SavedBlockLoader, StateLoadOrigin, StateLoadReport},
    state_dump_format::SavedForkOrigin,
    state_dump_index::IndexedStateDump,
};
use alloy_primitives::Bytes;
use blockraft_api::DevConsoleLineKind;
use blockraft_primitives::{
    ClusterVersion, DecompressingReader,
    limits::{DEVELOPMENT_STATE_DUMP_BYTES_MAX, DEVELOPMENT_STATE_WINDOW_BYTES_MAX},
};
use blockraft_rpc::extension::{DeferredParams, RpcApi, RpcError, RpcResult};
use std::{
    io::{Cursor, Read},
    mem::take,
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// How long a load waits for cluster version 7. A leader checks its members every ten seconds.
const CLUSTER_VERSION_TIMEOUT: Duration = Duration::from_secs(12);
const CLUSTER_VERSION_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Serves `anvil_loadState`.
pub(super) async fn load_state(
    api: Arc<RpcApi>,
    params: DeferredParams<(Bytes,)>,
) -> RpcResult<bool> {
    let state = api.workers.run_read(move || index_state_dump(params.parse()?.0)).await?;
    let report = apply_saved_state(&api, state, StateLoadOrigin::Request).await?;
    if let Some(warning) = report.warning() {
        tracing::warn!("{warning}");
        if let Some(devnet) = &api.dev_chain.warning_sender {
            // If the queue is full, only the log has the warning.
            let _ = devnet.try_send(DevConsoleLineKind::Warning.line_with_text(warning));
        }
    }
    Ok(true)
}

/// Indexes a state dump, which may be compressed with gzip or zstd.
fn index_state_dump(dump: Bytes) -> RpcResult<IndexedStateDump> {
    let invalid = |error| RpcError::invalid_argument(0, error);
    let input = Cursor::new(dump.clone());
    let content = DecompressingReader::with_window(input, DEVELOPMENT_STATE_WINDOW_BYTES_MAX)
        .map_err(invalid)?;
    if !content.is_compressed() {
        return IndexedStateDump::read(Cursor::new(dump)).map_err(invalid);
    }

    let mut json = content.take(DEVELOPMENT_STATE_DUMP_BYTES_MAX + 1);
    let state = IndexedStateDump::read_stream(&mut json);
    if json.limit() == 0 {
        let text = format!(
            "the state dump exceeds the limit of {DEVELOPMENT_STATE_DUMP_BYTES_MAX} bytes: use \
             `blockraft anvil --load-state FILE`, which has no limit"
        );
        return Err(RpcError::invalid_argument(0, text));
    }
    state.map_err(invalid)
}

/// Loads a state dump into the chain.
pub(super) async fn apply_saved_state(
    api: &Arc<RpcApi>,
    mut state: IndexedStateDump,
    origin: StateLoadOrigin,
) -> RpcResult<StateLoadReport> {
    let local_fork = api.fork_backend().map(SavedForkOrigin::from);
    if let Some(saved) = state.index.fork.filter(|saved| Some(*saved) != local_fork) {
        let local_fork =
            local_fork.map_or_else(|| "not a fork".to_owned(), |local_fork| local_fork.to_string());
        return Err(RpcError::server(format!(
            "cannot load the state dump: it was saved from {saved}, but this chain is \
             {local_fork}; load it into a fork of the same chain at the same block"
        )));
    }
    if let Some(base) = api.fork_backend().filter(|_| state.index.fork.is_some()) {
        let malformed = |key| {
            RpcError::invalid_argument(
                0,
                format!("the state dump has a malformed entry for the forked chain's state: {key}"),
            )
        };
        base.restore_saved_values(take(&mut state.index.base_values)).map_err(malformed)?;
    }

    let has_head = state.index.head.is_some();
    let appends_blocks = state.index.height() > api.store.head_number();
    // A pause restarts the block interval, and a single edit needs none.
    let needs_pause = appends_blocks || !accounts_fit_one_batch(&state.index.accounts);
    if appends_blocks {
        wait_for_loaded_block_support(api).await?;
    }
    let is_version_8 = api.store.settings().cluster_version() >= ClusterVersion::V8;
    let progress = PauseProgress::new();
    let load = |lease| {
        let progress = progress.clone();
        let loader =
            SavedBlockLoader::new(api.clone(), state, origin, is_version_8, lease, progress);
        Box::pin(loader.run())
    };
    if needs_pause && is_version_8 {
        let mut pause = LoadPause::begin(api, &progress).await?;
        let work = load(pause.lease());
        let result = pause.run(work).await;
        pause.end(result).await
    } else if needs_pause && has_head {
        with_interval_mining_paused(api, load(None)).await
    } else {
        load(None).await
    }
}

/// Waits until the cluster can record loaded blocks. Without that record, a rollback to one of them
/// would erase the loaded accounts.
async fn wait_for_loaded_block_support(api: &RpcApi) -> RpcResult<()> {
    let deadline = Instant::now() + CLUSTER_VERSION_TIMEOUT;
    while api.store.settings().cluster_version() < ClusterVersion::V7 {
        if Instant::now() >= deadline {
            return Err(RpcError::server(
                "cannot load the state dump: its blocks require release 0.6.0 or later on all \
                 members; upgrade or start the others, and load it again",
            ));
        }
        sleep(CLUSTER_VERSION_POLL_INTERVAL).await;
    }
    Ok(())
}
