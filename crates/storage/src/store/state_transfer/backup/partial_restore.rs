//! Builds a generation from the blocks of a backup up to a target. Later blocks are never written,
//! so no table or index has a trace of them.

use super::{
    BackupPartSequence, ChainCut, DroppedTransactionsFile, RestoreTarget,
    restore_planner::{DroppedTransactionSink, RestorePlanner},
};
use crate::{
    EncodedBlockRecord, StorageError, Store,
    store::{
        block_reexecution::ReexecuteBlockFn,
        state_transfer::{
            BLOCK_PROGRESS_WEIGHT, EncodedBlockRange, StagedGeneration, StateDownload,
            StateMachineMetadata, StateTransferPart, StateTransferProgress, unexpected_part_error,
        },
    },
};
use alloy_primitives::B256;
use blockraft_primitives::{DevelopmentChainState, ReplicatedSettings, Transaction};

/// A backup that has been read, and written up to a target.
#[derive(Debug)]
pub struct PartialRestore {
    /// The end of the restored chain.
    pub cut: ChainCut,
    /// The settings of the restored chain.
    pub settings: ReplicatedSettings,
    /// The state of test methods at the end of the backup.
    pub development: DevelopmentChainState,
    /// The first block whose state the backup has.
    pub earliest_state: u64,
    genesis_hash: B256,
    download: StateDownload,
    position: StateMachineMetadata,
}

impl PartialRestore {
    pub(super) fn read(
        store: &Store,
        mut backup: BackupPartSequence,
        target: RestoreTarget,
        mut dropped: Option<&mut DroppedTransactionsFile>,
        progress: &mut dyn FnMut(StateTransferProgress),
    ) -> Result<Self, StorageError> {
        let mut download = store.transfers().start_download(backup.plan)?;
        let mut planner = RestorePlanner::new(&store.genesis(), backup.plan, Some(target));
        let on_dropped: &mut DroppedTransactionSink<'_> = &mut |transaction: &Transaction| {
            dropped.as_mut().map_or(Ok(()), |file| file.append(transaction))
        };

        let mut dropped_block_count = 0;
        let position = store.backups().read_parts(&mut backup, &mut |part| {
            if let StateTransferPart::Blocks(range) = part {
                let records = EncodedBlockRecord::decode_all(&range.records)?;
                let (kept, later) = records.split_at(planner.add_blocks(&records, on_dropped)?);
                dropped_block_count += later.len() as u64;
                if let Some(range) = without_later_blocks(range, kept, later.len()) {
                    download.write_part(StateTransferPart::Blocks(range))?;
                }
            } else {
                download.write_part(part)?;
            }

            let StateTransferProgress { done, total } = download.progress();
            let done = done + dropped_block_count * BLOCK_PROGRESS_WEIGHT;
            progress(StateTransferProgress { done, total: total.max(done) });
            Ok(())
        })?;

        let preview = planner.finish(&position, on_dropped);
        let preview = preview.map_err(|error| backup.attribute_to_current_file(error))?;
        let cut = preview.cut.expect("the planner has a target");
        if cut.dropped_block_count != dropped_block_count {
            return Err(backup.attribute_to_current_file(unexpected_part_error()));
        }
        Ok(Self {
            cut,
            settings: preview.settings,
            development: download.development_state(&position)?,
            earliest_state: backup.plan.base.0,
            genesis_hash: backup.plan.genesis,
            download,
            position,
        })
    }

    /// Completes the generation while the clock reads `now_ms`. If the target precedes the backup's
    /// states, `execute` gets every block. The caller checks the state root.
    pub fn finish<E: From<StorageError>>(
        self,
        now_ms: u64,
        execute: &mut ReexecuteBlockFn<'_, E>,
    ) -> Result<StagedGeneration, E> {
        let Self { cut, settings, development, genesis_hash, mut download, position, .. } = self;
        if cut.needs_execution {
            download.replace_state_by_execution(execute)?;
        }

        // A consensus client names both again. They stay set, because that marks its chain.
        let kept_or_genesis = |hash: B256| {
            let is_kept = hash.is_zero() || download.has_block(&hash)?;
            Ok::<_, StorageError>(if is_kept { hash } else { genesis_hash })
        };
        let finalized = kept_or_genesis(position.finality.1)?;
        let mut safe = kept_or_genesis(position.finality.0)?;
        if safe == genesis_hash && !finalized.is_zero() {
            safe = finalized;
        }
        let settings = serde_json::to_vec(settings.stored_form()).expect("settings are plain data");
        let position = StateMachineMetadata {
            head: (cut.header.number, cut.header.hash()),
            finality: (safe, finalized),
            settings: settings.into(),
            pool: Vec::new(),
            ..position
        };
        let development = development.at_restored_block(&cut.header, now_ms);
        Ok(download.finish_with_development(&position, &development)?)
    }
}

/// Returns a range of blocks with only its `kept` ones, which `later_count` others follow, or
/// `None` if it has none.
fn without_later_blocks(
    mut range: EncodedBlockRange,
    kept: &[EncodedBlockRecord],
    later_count: usize,
) -> Option<EncodedBlockRange> {
    range.last = kept.last()?.number();
    if later_count > 0 {
        range.records = EncodedBlockRecord::encode_all(kept).into();
        range.diffs.truncate(range.diffs.len().saturating_sub(later_count));
    }
    Some(range)
}
