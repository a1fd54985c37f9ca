//! Rebuilds shards from the parts of a state transfer, which come from another member or from a
//! backup.

use super::MaintenanceStore;
use crate::{
    EncodedBlockRecord, StorageError,
    state::shard::shard_index_of,
    store::state_transfer::{
        StateKeyCursor, StateTransferError, StateTransferPart, StateTransferPlan,
        StateTransferProgress, StateTransferRequest, StateTransferSource,
        backup::BackupPartSequence,
        download::{decode_diffs_above_base, write_block_diffs, write_state_range},
        for_each_part, unexpected_part_error,
    },
};
use alloy_primitives::B256;

impl MaintenanceStore {
    /// Rebuilds `shards` like [`Self::rebuild_shards`], with the state of a running member. They
    /// reach the local head, or the source's head if that is lower.
    pub fn rebuild_from_peer(
        &mut self,
        shards: &[usize],
        source: &mut dyn StateTransferSource,
        progress: &mut dyn FnMut(StateTransferProgress),
    ) -> Result<(), StateTransferError> {
        let summary = source.fetch_summary()?;
        let plan = StateTransferPlan::new(&summary, source.fetch_block_id(summary.oldest_state)?);
        self.begin_rebuild(shards, &plan)?;
        let total = plan.keys * shards.len() as u64 / self.shards.len() as u64;
        let base = plan.base;
        let mut done = 0;
        let mut next = Some(StateKeyCursor::START);
        while let Some(from) = next {
            let StateTransferPart::State(mut range) =
                source.fetch(&StateTransferRequest::State { base, from })?
            else {
                return Err(unexpected_part_error().into());
            };
            next = range.next.and_then(|cursor| self.skip_to_rebuilt_shard(cursor));
            range.next = next;
            write_state_range(&self.rebuilt_shards, &range, base)?;
            done += range.keys;
            progress(StateTransferProgress { done, total });
        }
        let last = source.fetch_block_id(summary.head.min(self.head.number))?;
        if last.0 > base.0 {
            let first = StateTransferRequest::Blocks { from: base.0 + 1, base: base.0, last };
            for_each_part(source, first, |part| {
                Ok(self.write_part_to_rebuilt_shards(&part, &plan)?)
            })?;
        }
        Ok(())
    }

    pub(super) fn rebuild_from_backup(
        &mut self,
        shards: &[usize],
        mut backup: BackupPartSequence,
    ) -> Result<(), StorageError> {
        let plan = backup.plan;
        self.begin_rebuild(shards, &plan)?;
        while let Some(part) = backup.read_part()? {
            self.write_part_to_rebuilt_shards(&part, &plan)?;
        }
        Ok(())
    }

    fn begin_rebuild(
        &mut self,
        shards: &[usize],
        plan: &StateTransferPlan,
    ) -> Result<(), StorageError> {
        let got = plan.genesis;
        let expected = self.genesis.hash();
        if got != expected {
            return Err(StorageError::SnapshotGenesisMismatch { got, expected });
        }
        let oldest = plan.base.0;
        let head = self.head.number;
        if oldest > head {
            return Err(StorageError::UnwindOutOfRange { to: head, oldest, head: plan.head });
        }
        self.discard_rebuilt_shards()?;
        self.open_rebuilt_shards(shards)
    }

    /// Writes one part of a state transfer to the shards being rebuilt: a range of the state, or
    /// the diffs of those blocks that this chain has.
    fn write_part_to_rebuilt_shards(
        &self,
        part: &StateTransferPart,
        plan: &StateTransferPlan,
    ) -> Result<(), StorageError> {
        match part {
            StateTransferPart::State(range) => {
                write_state_range(&self.rebuilt_shards, range, plan.base)
            }
            StateTransferPart::Blocks(range) => {
                let records = EncodedBlockRecord::decode_all(&range.records)?;
                let mut blocks = decode_diffs_above_base(plan.base.0, range, &records)?;
                // A block that this member has pruned cannot be compared; the state root check
                // covers it.
                let is_foreign = |(number, hash, _): &(u64, B256, _)| {
                    *number > self.head.number
                        || matches!(self.chain.block_hash(*number), Ok(Some(local_hash)) if local_hash != *hash)
                };
                blocks.truncate(blocks.iter().position(is_foreign).unwrap_or(blocks.len()));
                if blocks.first().is_some_and(|first| {
                    Some(first.0 - 1) != self.rebuilt_head_number().ok().flatten()
                }) {
                    return Err(unexpected_part_error());
                }
                write_block_diffs(&self.rebuilt_shards, &blocks)
            }
            _ => Ok(()),
        }
    }

    /// Returns the first cursor at or after `cursor` whose data belongs to a shard that is being
    /// rebuilt.
    fn skip_to_rebuilt_shard(&self, cursor: StateKeyCursor) -> Option<StateKeyCursor> {
        let StateKeyCursor::Account(account, _) = cursor else { return Some(cursor) };
        let is_rebuilt = |key: &B256| {
            self.rebuilt_shards[shard_index_of(key, self.rebuilt_shards.len())].is_some()
        };
        if is_rebuilt(&account) {
            return Some(cursor);
        }
        let mut starts = (account[0]..=u8::MAX).map(|first| B256::right_padding_from(&[first]));
        starts.find(is_rebuilt).map(|start| StateKeyCursor::Account(start, B256::ZERO))
    }
}
