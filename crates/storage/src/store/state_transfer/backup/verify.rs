//! Checks that a backup can be restored. Only a large stream needs temporary files.
//!
//! The first pass checks the order of the parts, the chain of blocks, the position, and the state
//! root at the base block. It also merges the diffs, which follow the state. A second pass
//! hashes the state with these diffs applied, for the root at the last block. Diffs that do not fit
//! into memory take further passes, each for a range of partitions. For a restore to an earlier
//! block, that block takes the place of the last.

use super::{
    BackupProgressMeter, RestorePreview,
    diff_spool::StateDiffSpool,
    multi_file_reader::BackupPartSequence,
    restore_planner::{RestorePlanner, invalid_position_error},
    state_root::{MergedStateChanges, StreamingStateHasher},
};
use crate::{
    EncodedBlockRecord, ResourceBudget, StorageError,
    chain::ChainMeta,
    store::state_transfer::{
        BlockNumberAndHash, EncodedBlockRange, EncodedStateRange, StateKeyCursor,
        StateMachineMetadata, StateTransferPart, StateTransferPlan,
        download::decode_diffs_above_base, unexpected_part_error,
    },
};
use alloy_primitives::{B256, keccak256};
use blockraft_genesis::{ClusterGenesis, GenesisWorkspace};
use blockraft_primitives::{PoolTransactionRecord, RaftLogPosition, StateDiff};
use blockraft_trie::{SubtrieRoot, assemble_state_root};
use std::{collections::BTreeSet, path::Path, sync::mpsc::Receiver};

/// The approximate memory of a changed slot. An account counts as two.
const CHANGED_KEY_BYTES: usize = 75;
/// Maximum size of the changes that one pass of a backup's verification holds.
const BUFFER_BYTES_MAX: u64 = 300 << 20;

/// A summary of a backup that has passed verification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VerifiedBackup {
    /// The hash of the genesis block.
    pub genesis_hash: B256,
    /// The first block in the backup after the genesis block.
    pub first_block: u64,
    /// The last block in the backup.
    pub head: BlockNumberAndHash,
    /// The last log entry that the backed-up state has applied.
    pub applied_position: Option<RaftLogPosition>,
    /// The last block whose state root was recomputed, or `None` where the backup's format or a
    /// missing genesis allows no such check.
    pub last_verified_root_block: Option<u64>,
}

impl VerifiedBackup {
    /// Describes a snapshot file of an earlier release whose hash has been verified.
    pub(super) fn from_legacy_snapshot(
        meta: &ChainMeta,
        genesis: Option<&ClusterGenesis>,
    ) -> Result<Self, StorageError> {
        verify_genesis_hash(meta.genesis, genesis)?;
        Ok(Self {
            genesis_hash: meta.genesis,
            first_block: 1,
            head: meta.head,
            applied_position: meta.applied.position,
            last_verified_root_block: None,
        })
    }
}

/// The description of a restore, which the first pass of a verification fills in.
pub(super) struct BackupRestoreCheck {
    planner: RestorePlanner,
    pub(super) preview: Option<RestorePreview>,
}

impl BackupRestoreCheck {
    pub(super) fn new(planner: RestorePlanner) -> Self {
        Self { planner, preview: None }
    }
}

/// Verifies a backup that is stored in files, reading them once for each verification pass.
pub(super) fn verify_backup_files(
    mut backup: BackupPartSequence,
    genesis: Option<&ClusterGenesis>,
    restore: Option<&mut BackupRestoreCheck>,
    meter: &mut BackupProgressMeter<'_>,
) -> Result<VerifiedBackup, StorageError> {
    let (mut verified, next) = run_first_pass(&mut backup, genesis, restore, meter, &mut |_| {})?;
    if let Some(pass) = &next {
        verified.last_verified_root_block = Some(pass.head.0);
    }
    run_head_root_passes(&backup, next, meter).map(|()| verified)
}

/// Runs the first verification pass over a backup file that is still being written. `written`
/// yields once for each complete part, and is closed after the last. Returns the arguments for
/// [`run_head_root_passes`].
pub(super) fn verify_growing_file(
    path: &Path,
    written: Receiver<()>,
) -> Result<(BackupPartSequence, Option<BackupStateRootPass>), StorageError> {
    // Once the channel is closed, the file is complete and nothing needs to wait.
    let wait_for_part = || written.recv().unwrap_or_default();
    wait_for_part();
    let mut backup = BackupPartSequence::open_file(path)?;
    wait_for_part();
    let mut ignore = |_| {};
    let mut meter = BackupProgressMeter::new(0, 0, &mut ignore);
    let (_, next) = run_first_pass(&mut backup, None, None, &mut meter, &mut |_| wait_for_part())?;
    Ok((backup, next))
}

/// Runs `next` and the remaining verification passes, which check the state root at the backup's
/// last block.
pub(super) fn run_head_root_passes(
    backup: &BackupPartSequence,
    mut next: Option<BackupStateRootPass>,
    meter: &mut BackupProgressMeter<'_>,
) -> Result<(), StorageError> {
    while let Some(mut pass) = next {
        let mut reopened = backup.reopen()?.ok_or_else(unexpected_part_error)?;
        while pass.needs_parts()
            && let Some(part) = reopened.read_part()?
        {
            meter.record_part(&part);
            pass.add_part(&part).map_err(|error| reopened.attribute_to_current_file(error))?;
        }
        next = pass.finish()?;
    }
    Ok(())
}

/// Verifies a backup that can be read only once. Its state and its diffs are kept in `workspace`
/// for the later passes.
pub(super) fn verify_backup_stream(
    mut backup: BackupPartSequence,
    genesis: Option<&ClusterGenesis>,
    restore: Option<&mut BackupRestoreCheck>,
    workspace: &dyn GenesisWorkspace,
    meter: &mut BackupProgressMeter<'_>,
) -> Result<VerifiedBackup, StorageError> {
    let base = backup.plan.base.0;
    let mut state = StateDiffSpool::new(workspace);
    let mut diffs = StateDiffSpool::new(workspace);
    let mut retain = |part: StateTransferPart| match part {
        StateTransferPart::State(range) => state.append(&[range.diff]),
        StateTransferPart::Blocks(range) if range.last > base => {
            let skipped = range.diffs.len().saturating_sub((range.last - base) as usize);
            diffs.append(&range.diffs[skipped..]);
        }
        _ => {}
    };
    let (mut verified, mut next) =
        run_first_pass(&mut backup, genesis, restore, meter, &mut retain)?;

    while let Some(mut pass) = next {
        state.for_each(|range| pass.hasher.add_range(range))?;
        if let Some(changes) = &mut pass.next_pass_changes {
            let mut number = base;
            diffs.for_each(|diff| {
                number += 1;
                if number <= pass.head.0 {
                    changes.add_diff(diff);
                }
                Ok(())
            })?;
        }
        verified.last_verified_root_block = Some(pass.head.0);
        next = pass.finish()?;
    }
    Ok(verified)
}

fn run_first_pass(
    backup: &mut BackupPartSequence,
    genesis: Option<&ClusterGenesis>,
    restore: Option<&mut BackupRestoreCheck>,
    meter: &mut BackupProgressMeter<'_>,
    after_part: &mut dyn FnMut(StateTransferPart),
) -> Result<(VerifiedBackup, Option<BackupStateRootPass>), StorageError> {
    let embedded = backup.genesis.take();
    let mut verifier = BackupVerifier::new(backup.plan, embedded.as_ref().or(genesis))?;
    verifier.restore = restore;
    meter.set_next_block(backup.plan.first_block);
    while let Some(part) = backup.read_part()? {
        meter.record_part(&part);
        verifier.add_part(&part).map_err(|error| backup.attribute_to_current_file(error))?;
        after_part(part);
    }
    verifier.finish().map_err(|error| backup.attribute_to_current_file(error))
}

/// The first pass of a backup's verification. It checks the parts that follow the plan, and the
/// state root at the base block.
pub(super) struct BackupVerifier<'a> {
    plan: StateTransferPlan,
    genesis: Option<&'a ClusterGenesis>,
    /// The start of the next range of the state; `None` after the last.
    cursor: Option<StateKeyCursor>,
    hasher: StreamingStateHasher,
    /// The state root in the header of the base block, once that is known.
    base_root: Option<B256>,
    /// The last block so far.
    last_block: Option<BlockNumberAndHash>,
    restore: Option<&'a mut BackupRestoreCheck>,
    /// The number and the state root of the last block in [`Self::changes`].
    last_merged_block: Option<(u64, B256)>,
    changes: MergedStateChanges,
    /// The hashes of the development state's parts so far.
    development_parts: BTreeSet<B256>,
    /// The head block according to the backup's final record, once that has been read.
    head: Option<BlockNumberAndHash>,
    /// The last applied log entry according to the backup's final record.
    applied: Option<RaftLogPosition>,
}

impl<'a> BackupVerifier<'a> {
    pub(super) fn new(
        plan: StateTransferPlan,
        genesis: Option<&'a ClusterGenesis>,
    ) -> Result<Self, StorageError> {
        verify_genesis_hash(plan.genesis, genesis)?;
        let base = genesis.filter(|_| plan.base.1 == plan.genesis);
        Ok(Self {
            plan,
            genesis,
            cursor: Some(StateKeyCursor::START),
            hasher: StreamingStateHasher::new(MergedStateChanges::new(0, 0)),
            base_root: base.map(|genesis| genesis.header.state_root),
            last_block: None,
            restore: None,
            last_merged_block: None,
            changes: MergedStateChanges::new(0, buffer_bytes() / CHANGED_KEY_BYTES),
            development_parts: BTreeSet::new(),
            head: None,
            applied: None,
        })
    }

    pub(super) fn add_part(&mut self, part: &StateTransferPart) -> Result<(), StorageError> {
        match (part, self.cursor) {
            _ if self.head.is_some() => {
                Err(StorageError::corrupt("", "the file has unexpected trailing data"))
            }
            (StateTransferPart::State(range), Some(expected)) if range.from == expected => {
                self.cursor = range.next;
                self.hasher.add_range(&decode_state_range(range)?)
            }
            (StateTransferPart::Blocks(range), None) => self.add_blocks(range),
            (StateTransferPart::BaseValues(_), None) => Ok(()),
            (StateTransferPart::DevelopmentParts(parts), None) => {
                self.development_parts.extend(parts.iter().map(keccak256));
                Ok(())
            }
            (StateTransferPart::Position(position), None) => self.add_position(position),
            _ => Err(unexpected_part_error()),
        }
    }

    /// Checks the state root at the backup's base block. Returns the next verification pass if the
    /// backup has state diffs of later blocks.
    pub(super) fn finish(
        self,
    ) -> Result<(VerifiedBackup, Option<BackupStateRootPass>), StorageError> {
        let head = self.head.ok_or_else(|| StorageError::corrupt("", "the file is truncated"))?;
        let StateTransferPlan { genesis: genesis_hash, first_block, base, .. } = self.plan;
        match self.base_root {
            Some(expected) => verify_state_root(&self.hasher.finish()?, base.0, expected)?,
            None if base.1 == genesis_hash => {}
            None => return Err(unexpected_part_error()),
        }
        let last_verified_root_block = self.base_root.map(|_| base.0);
        let pass = self
            .last_merged_block
            .map(|last| BackupStateRootPass::new(self.changes, base.0, last, Vec::new()));
        Ok((
            VerifiedBackup {
                genesis_hash,
                first_block,
                head,
                applied_position: self.applied,
                last_verified_root_block,
            },
            pass,
        ))
    }

    fn add_blocks(&mut self, range: &EncodedBlockRange) -> Result<(), StorageError> {
        let StateTransferPlan { genesis, first_block, base, .. } = self.plan;
        let records = EncodedBlockRecord::decode_all(&range.records)?;
        for record in &records {
            let number = record.number();
            let hash = record.hash();
            let follows = match self.last_block {
                Some((last, parent)) => number == last + 1 && record.parent_hash() == parent,
                None if base.1 == genesis => {
                    number == first_block && record.parent_hash() == genesis
                }
                None => number == first_block,
            };
            if !follows || (number == base.0 && hash != base.1) {
                let problem = "it does not continue the blocks before it";
                return Err(StorageError::corrupt(format!("block {number}"), problem));
            }
            if number == base.0 {
                self.base_root = Some(record.state_root());
            }
            self.last_block = Some((number, hash));
        }

        let kept_count = match &mut self.restore {
            Some(restore) => restore.planner.add_blocks(&records, &mut |_| Ok(()))?,
            None => records.len(),
        };
        let diffs = decode_diffs_above_base(base.0, range, &records)?;
        let kept_above_base =
            records[..kept_count].iter().filter(|record| record.number() > base.0);
        for (record, (_, _, diff)) in kept_above_base.zip(&diffs) {
            self.changes.add_diff(diff);
            self.last_merged_block = Some((record.number(), record.state_root()));
        }
        Ok(())
    }

    fn add_position(&mut self, position: &StateMachineMetadata) -> Result<(), StorageError> {
        if position.head != self.last_block.unwrap_or(self.plan.base) {
            return Err(unexpected_part_error());
        }
        let settings = position.decode_settings()?;
        if let Some(genesis) = self.genesis {
            genesis.settings(settings).map_err(invalid_position_error)?;
        }
        position.decode_development()?;
        if !position.separate_development_parts()?.is_subset(&self.development_parts) {
            return Err(unexpected_part_error());
        }
        for record in &position.pool {
            PoolTransactionRecord::decode(record).map_err(invalid_position_error)?;
        }
        if let Some(restore) = &mut self.restore {
            restore.preview = Some(restore.planner.finish(position, &mut |_| Ok(()))?);
        }
        self.head = Some(position.head);
        self.applied = position.applied.position;
        Ok(())
    }
}

/// A later pass of a backup's verification. It hashes some partitions of the state at the last
/// block, and merges the diffs for the next pass.
pub(super) struct BackupStateRootPass {
    hasher: StreamingStateHasher,
    next_pass_changes: Option<MergedStateChanges>,
    is_state_complete: bool,
    base: u64,
    /// The number and the state root of the last block.
    head: (u64, B256),
    /// The subtrie roots of the state partitions that earlier verification passes have hashed.
    roots: Vec<SubtrieRoot>,
}

impl BackupStateRootPass {
    fn new(
        changes: MergedStateChanges,
        base: u64,
        head: (u64, B256),
        roots: Vec<SubtrieRoot>,
    ) -> Self {
        let next_pass_changes = changes.for_next_partitions();
        let hasher = StreamingStateHasher::new(changes);
        Self { hasher, next_pass_changes, is_state_complete: false, base, head, roots }
    }

    /// Returns whether this verification pass still needs the backup's remaining records.
    pub(super) fn needs_parts(&self) -> bool {
        !self.is_state_complete || self.next_pass_changes.is_some()
    }

    pub(super) fn add_part(&mut self, part: &StateTransferPart) -> Result<(), StorageError> {
        match (part, &mut self.next_pass_changes) {
            (StateTransferPart::State(range), _) => {
                self.is_state_complete = range.next.is_none();
                self.hasher.add_range(&decode_state_range(range)?)?;
            }
            (StateTransferPart::Blocks(range), Some(changes)) if range.last > self.base => {
                let records = EncodedBlockRecord::decode_all(&range.records)?;
                for (number, _, diff) in decode_diffs_above_base(self.base, range, &records)? {
                    if number <= self.head.0 {
                        changes.add_diff(&diff);
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns the next verification pass, or checks the state root at the backup's last block if
    /// this was the last pass.
    pub(super) fn finish(mut self) -> Result<Option<Self>, StorageError> {
        self.roots.extend(self.hasher.finish()?);
        match self.next_pass_changes {
            Some(changes) => Ok(Some(Self::new(changes, self.base, self.head, self.roots))),
            None => verify_state_root(&self.roots, self.head.0, self.head.1).map(|()| None),
        }
    }
}

/// Returns the size of each of the two sets of changes that a verification may hold at once.
fn buffer_bytes() -> usize {
    (ResourceBudget::current().memory_bytes / 6).min(BUFFER_BYTES_MAX) as usize
}

fn verify_genesis_hash(got: B256, genesis: Option<&ClusterGenesis>) -> Result<(), StorageError> {
    match genesis.map(ClusterGenesis::hash) {
        Some(expected) if expected != got => {
            Err(StorageError::SnapshotGenesisMismatch { got, expected })
        }
        _ => Ok(()),
    }
}

fn verify_state_root(
    roots: &[SubtrieRoot],
    block: u64,
    expected: B256,
) -> Result<(), StorageError> {
    let got = assemble_state_root(roots).expect("the passes cover every partition once");
    if got == expected {
        Ok(())
    } else {
        Err(StorageError::BackupStateRootMismatch { block, got, expected })
    }
}

fn decode_state_range(range: &EncodedStateRange) -> Result<StateDiff, StorageError> {
    alloy_rlp::decode_exact(&range.diff)
        .map_err(|error| StorageError::corrupt("the state", error.to_string()))
}
