//! Checks that a backup can be restored, without writing anything.
//!
//! The first pass checks the order of the parts, the chain of blocks, the position, and the state
//! root at the base block. It also merges the diffs, which follow the state. A second pass
//! hashes the state with these diffs applied, for the root at the last block. Diffs that do not fit
//! into memory take further passes, each for a range of partitions.

use super::{
    Meter,
    part_sequence::Backup,
    state_root::{Changes, StateHasher},
};
use crate::{
    BlockRecord, StorageError,
    chain::ChainMeta,
    store::transfer::{
        BlockId, BlockRange, Part, Plan, Position, StateCursor, StateRange, download::diffs_after,
        unexpected_part,
    },
};
use alloy_primitives::B256;
use blockraft_primitives::{
    ClusterGenesis, Development, LogPosition, PoolRecord, Settings, SettingsRecord, StateDiff,
};
use blockraft_trie::{SubtrieRoot, assemble_root};
use std::{fmt::Display, path::Path, sync::mpsc::Receiver};

/// Maximum number of changed slots that one pass holds in memory, at about 75 bytes each. An
/// account counts as two.
const CHANGED_KEY_COUNT_MAX: usize = 1 << 22;
/// Maximum size of a streamed backup's state that is buffered in memory for the second pass.
const RETAINED_STATE_BYTES_MAX: usize = 256 << 20;

/// A summary of a backup that has passed verification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verified {
    /// The hash of the genesis block.
    pub genesis: B256,
    /// The first block in the backup after the genesis block.
    pub first_block: u64,
    /// The last block in the backup.
    pub head: BlockId,
    /// The last log entry that the backed-up state has applied.
    pub applied: Option<LogPosition>,
    /// The last block whose state root was recomputed. It is below the head for a large stream,
    /// which can be read only once, and `None` where the backup's format or a missing genesis
    /// allows no such check.
    pub state_root_block: Option<u64>,
}

impl Verified {
    /// Describes a snapshot file of an earlier release whose hash has been verified.
    pub(super) fn of_snapshot(
        meta: &ChainMeta,
        genesis: Option<&ClusterGenesis>,
    ) -> Result<Self, StorageError> {
        check_genesis(meta.genesis, genesis)?;
        Ok(Self {
            genesis: meta.genesis,
            first_block: 1,
            head: meta.head,
            applied: meta.applied.position,
            state_root_block: None,
        })
    }
}

/// Verifies a backup in files, which it reads once for each pass.
pub(super) fn verify_files(
    mut backup: Backup,
    genesis: Option<&ClusterGenesis>,
    meter: &mut Meter<'_>,
) -> Result<Verified, StorageError> {
    let (mut verified, next) = first_pass(&mut backup, genesis, meter, &mut |_| {})?;
    if next.is_some() {
        verified.state_root_block = Some(verified.head.0);
    }
    later_passes(&backup, next, meter).map(|()| verified)
}

/// Runs the first pass over a file that is still being written. `written` yields once for each
/// complete part, and is closed after the last. Returns the arguments for [`later_passes`].
pub(super) fn verify_growing_file(
    path: &Path,
    written: Receiver<()>,
) -> Result<(Backup, Option<RootPass>), StorageError> {
    // Once the channel is closed, the file is complete and nothing needs to wait.
    let wait_for_part = || written.recv().unwrap_or_default();
    wait_for_part();
    let mut backup = Backup::open_file(path)?;
    wait_for_part();
    let mut ignore = |_| {};
    let mut meter = Meter::new(0, 0, &mut ignore);
    let (_, next) = first_pass(&mut backup, None, &mut meter, &mut |_| wait_for_part())?;
    Ok((backup, next))
}

/// Runs `next` and the passes that follow it, which check the root at the last block.
pub(super) fn later_passes(
    backup: &Backup,
    mut next: Option<RootPass>,
    meter: &mut Meter<'_>,
) -> Result<(), StorageError> {
    while let Some(mut pass) = next {
        let mut reopened = backup.reopen()?.ok_or_else(unexpected_part)?;
        while pass.needs_parts()
            && let Some(part) = reopened.next()?
        {
            meter.add(&part);
            pass.add(&part).map_err(|error| reopened.blame(error))?;
        }
        next = pass.finish()?;
    }
    Ok(())
}

/// Verifies a backup that can be read only once. The root at the last block is checked if state and
/// diffs fit into memory.
pub(super) fn verify_stream(
    mut backup: Backup,
    genesis: Option<&ClusterGenesis>,
    meter: &mut Meter<'_>,
) -> Result<Verified, StorageError> {
    let mut state = Some(Vec::new());
    let mut bytes = 0;
    let mut retain = |part: Part| {
        let Part::State(range) = &part else { return };
        bytes += range.diff.len();
        match &mut state {
            Some(parts) if bytes <= RETAINED_STATE_BYTES_MAX => parts.push(part),
            _ => state = None,
        }
    };
    let (mut verified, pass) = first_pass(&mut backup, genesis, meter, &mut retain)?;
    if let Some((mut pass, state)) = pass.filter(|pass| pass.following.is_none()).zip(state) {
        for part in &state {
            meter.add(part);
            pass.add(part)?;
        }
        pass.finish()?;
        verified.state_root_block = Some(verified.head.0);
    }
    Ok(verified)
}

fn first_pass(
    backup: &mut Backup,
    genesis: Option<&ClusterGenesis>,
    meter: &mut Meter<'_>,
    after_part: &mut dyn FnMut(Part),
) -> Result<(Verified, Option<RootPass>), StorageError> {
    let embedded = backup.genesis.take();
    let mut verifier = Verifier::new(backup.plan, embedded.as_ref().or(genesis))?;
    meter.continue_at(backup.plan.first_block);
    while let Some(part) = backup.next()? {
        meter.add(&part);
        verifier.add(&part).map_err(|error| backup.blame(error))?;
        after_part(part);
    }
    verifier.finish().map_err(|error| backup.blame(error))
}

/// The first pass of a backup's verification. It checks the parts that follow the plan, and the
/// state root at the base block.
pub(super) struct Verifier<'a> {
    plan: Plan,
    genesis: Option<&'a ClusterGenesis>,
    /// The start of the next range of the state; `None` after the last.
    cursor: Option<StateCursor>,
    hasher: StateHasher,
    /// The state root in the header of the base block, once that is known.
    base_root: Option<B256>,
    /// The last block so far, and its state root.
    last: Option<(BlockId, B256)>,
    changes: Changes,
    /// The head that the position names, once that has arrived.
    head: Option<BlockId>,
    /// The log entry that the position names.
    applied: Option<LogPosition>,
}

impl<'a> Verifier<'a> {
    pub(super) fn new(
        plan: Plan,
        genesis: Option<&'a ClusterGenesis>,
    ) -> Result<Self, StorageError> {
        check_genesis(plan.genesis, genesis)?;
        let base = genesis.filter(|_| plan.base.1 == plan.genesis);
        Ok(Self {
            plan,
            genesis,
            cursor: Some(StateCursor::START),
            hasher: StateHasher::new(Changes::new(0, 0)),
            base_root: base.map(|genesis| genesis.header.state_root),
            last: None,
            changes: Changes::new(0, CHANGED_KEY_COUNT_MAX),
            head: None,
            applied: None,
        })
    }

    pub(super) fn add(&mut self, part: &Part) -> Result<(), StorageError> {
        match (part, self.cursor) {
            _ if self.head.is_some() => {
                Err(StorageError::corrupt("", "the file has unexpected trailing data"))
            }
            (Part::State(range), Some(expected)) if range.from == expected => {
                self.cursor = range.next;
                self.hasher.add(&decode_state(range)?)
            }
            (Part::Blocks(range), None) => self.add_blocks(range),
            (Part::BaseValues(_), None) => Ok(()),
            (Part::Position(position), None) => self.add_position(position),
            _ => Err(unexpected_part()),
        }
    }

    /// Checks the root at the base. Returns the next pass if the backup has diffs.
    pub(super) fn finish(self) -> Result<(Verified, Option<RootPass>), StorageError> {
        let head = self.head.ok_or_else(|| StorageError::corrupt("", "the file is truncated"))?;
        let Plan { genesis, first_block, base, .. } = self.plan;
        match self.base_root {
            Some(expected) => check_root(&self.hasher.finish()?, base.0, expected)?,
            None if base.1 == genesis => {}
            None => return Err(unexpected_part()),
        }
        let state_root_block = self.base_root.map(|_| base.0);
        let pass = self.last.filter(|_| head.0 > base.0).map(|(_, state_root)| {
            RootPass::new(self.changes, base.0, (head.0, state_root), Vec::new())
        });
        Ok((Verified { genesis, first_block, head, applied: self.applied, state_root_block }, pass))
    }

    fn add_blocks(&mut self, range: &BlockRange) -> Result<(), StorageError> {
        let Plan { genesis, first_block, base, .. } = self.plan;
        let records = BlockRecord::decode_all(&range.records)?;
        for record in &records {
            let number = record.number();
            let hash = record.hash();
            let follows = match self.last {
                Some(((last, parent), _)) => number == last + 1 && record.parent_hash() == parent,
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
            self.last = Some(((number, hash), record.state_root()));
        }
        diffs_after(base.0, range, &records)?
            .iter()
            .for_each(|(_, _, diff)| self.changes.add(diff));
        Ok(())
    }

    fn add_position(&mut self, position: &Position) -> Result<(), StorageError> {
        if position.head != self.last.map_or(self.plan.base, |(last, _)| last) {
            return Err(unexpected_part());
        }
        let settings: SettingsRecord =
            serde_json::from_slice(&position.settings).map_err(bad_position)?;
        if let Some(genesis) = self.genesis {
            Settings::new(genesis, settings).map_err(bad_position)?;
        }
        Development::from_bytes(&position.development).map_err(bad_position)?;
        for record in &position.pool {
            PoolRecord::decode(record).map_err(bad_position)?;
        }
        self.head = Some(position.head);
        self.applied = position.applied.position;
        Ok(())
    }
}

/// A later pass of a backup's verification. It hashes some partitions of the state at the last
/// block, and merges the diffs for the next pass.
pub(super) struct RootPass {
    hasher: StateHasher,
    following: Option<Changes>,
    is_state_complete: bool,
    base: u64,
    /// The number and the state root of the last block.
    head: (u64, B256),
    /// The roots from earlier passes.
    roots: Vec<SubtrieRoot>,
}

impl RootPass {
    fn new(changes: Changes, base: u64, head: (u64, B256), roots: Vec<SubtrieRoot>) -> Self {
        let following = changes.following();
        let hasher = StateHasher::new(changes);
        Self { hasher, following, is_state_complete: false, base, head, roots }
    }

    /// Returns whether the remaining parts are still needed.
    pub(super) fn needs_parts(&self) -> bool {
        !self.is_state_complete || self.following.is_some()
    }

    pub(super) fn add(&mut self, part: &Part) -> Result<(), StorageError> {
        match (part, &mut self.following) {
            (Part::State(range), _) => {
                self.is_state_complete = range.next.is_none();
                self.hasher.add(&decode_state(range)?)?;
            }
            (Part::Blocks(range), Some(changes)) if range.last > self.base => {
                let records = BlockRecord::decode_all(&range.records)?;
                let diffs = diffs_after(self.base, range, &records)?;
                diffs.iter().for_each(|(_, _, diff)| changes.add(diff));
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns the next pass, or checks the root if this was the last one.
    pub(super) fn finish(mut self) -> Result<Option<Self>, StorageError> {
        self.roots.extend(self.hasher.finish()?);
        match self.following {
            Some(changes) => Ok(Some(Self::new(changes, self.base, self.head, self.roots))),
            None => check_root(&self.roots, self.head.0, self.head.1).map(|()| None),
        }
    }
}

fn check_genesis(got: B256, genesis: Option<&ClusterGenesis>) -> Result<(), StorageError> {
    match genesis.map(ClusterGenesis::hash) {
        Some(expected) if expected != got => {
            Err(StorageError::AnotherSnapshotGenesis { got, expected })
        }
        _ => Ok(()),
    }
}

fn check_root(roots: &[SubtrieRoot], block: u64, expected: B256) -> Result<(), StorageError> {
    let got = assemble_root(roots).expect("the passes cover every partition once");
    if got == expected { Ok(()) } else { Err(StorageError::BackupRoot { block, got, expected }) }
}

fn decode_state(range: &StateRange) -> Result<StateDiff, StorageError> {
    alloy_rlp::decode_exact(&range.diff)
        .map_err(|error| StorageError::corrupt("the state", error.to_string()))
}

fn bad_position(error: impl Display) -> StorageError {
    StorageError::corrupt("the position", error.to_string())
}
