//! Rebuilds shards from the parts of a state transfer, which come from another member or from a
//! backup.

use super::Maintenance;
use crate::{
    BlockRecord, StorageError,
    state::shard::shard_of,
    store::transfer::{
        Part, Plan, Progress, Request, Source, StateCursor, TransferError,
        backup::Backup,
        download::{diffs_after, write_diffs, write_state},
        for_each_part, unexpected_part,
    },
};
use alloy_primitives::B256;

impl Maintenance {
    /// Rebuilds `shards` like [`Self::rebuild`], with the state of a running member. They reach the
    /// local head, or the source's head if that is lower.
    pub fn rebuild_from(
        &mut self,
        shards: &[usize],
        source: &mut dyn Source,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<(), TransferError> {
        let summary = source.summary()?;
        let plan = Plan::new(&summary, source.block_id(summary.oldest_state)?);
        self.begin_rebuild(shards, &plan)?;
        let total = plan.keys * shards.len() as u64 / self.shards.len() as u64;
        let base = plan.base;
        let mut done = 0;
        let mut next = Some(StateCursor::START);
        while let Some(from) = next {
            let Part::State(mut range) = source.fetch(&Request::State { base, from })? else {
                return Err(unexpected_part().into());
            };
            next = range.next.and_then(|cursor| self.next_rebuilt(cursor));
            range.next = next;
            write_state(&self.rebuilt, &range, base)?;
            done += range.keys;
            progress(Progress { done, total });
        }
        let last = source.block_id(summary.head.min(self.head.number))?;
        if last.0 > base.0 {
            let first = Request::Blocks { from: base.0 + 1, base: base.0, last };
            for_each_part(source, first, |part| Ok(self.rebuild_part(&part, &plan)?))?;
        }
        Ok(())
    }

    pub(super) fn rebuild_from_backup(
        &mut self,
        shards: &[usize],
        mut backup: Backup,
    ) -> Result<(), StorageError> {
        let plan = backup.plan;
        self.begin_rebuild(shards, &plan)?;
        while let Some(part) = backup.next()? {
            self.rebuild_part(&part, &plan)?;
        }
        Ok(())
    }

    fn begin_rebuild(&mut self, shards: &[usize], plan: &Plan) -> Result<(), StorageError> {
        let got = plan.genesis;
        let expected = self.genesis.hash();
        if got != expected {
            return Err(StorageError::AnotherSnapshotGenesis { got, expected });
        }
        let oldest = plan.base.0;
        let head = self.head.number;
        if oldest > head {
            return Err(StorageError::Unwind { to: head, oldest, head: plan.head });
        }
        self.forget_rebuilt()?;
        self.open_rebuilt(shards)
    }

    /// Writes a range of the state, or the diffs of those blocks that this chain has.
    fn rebuild_part(&self, part: &Part, plan: &Plan) -> Result<(), StorageError> {
        match part {
            Part::State(range) => write_state(&self.rebuilt, range, plan.base),
            Part::Blocks(range) => {
                let records = BlockRecord::decode_all(&range.records)?;
                let mut blocks = diffs_after(plan.base.0, range, &records)?;
                // A block that this member has pruned cannot be compared; the state root check
                // covers it.
                let is_foreign = |(number, hash, _): &(u64, B256, _)| {
                    *number > self.head.number
                        || matches!(self.chain.hash(*number), Ok(Some(local_hash)) if local_hash != *hash)
                };
                blocks.truncate(blocks.iter().position(is_foreign).unwrap_or(blocks.len()));
                if blocks
                    .first()
                    .is_some_and(|first| Some(first.0 - 1) != self.rebuilt_to().ok().flatten())
                {
                    return Err(unexpected_part());
                }
                write_diffs(&self.rebuilt, &blocks)
            }
            _ => Ok(()),
        }
    }

    /// Returns the first cursor at or after `cursor` whose data belongs to a shard that is being
    /// rebuilt.
    fn next_rebuilt(&self, cursor: StateCursor) -> Option<StateCursor> {
        let StateCursor::Account(account, _) = cursor else { return Some(cursor) };
        let is_rebuilt = |key: &B256| self.rebuilt[shard_of(key, self.rebuilt.len())].is_some();
        if is_rebuilt(&account) {
            return Some(cursor);
        }
        let mut starts = (account[0]..=u8::MAX).map(|first| B256::right_padding_from(&[first]));
        starts.find(is_rebuilt).map(|start| StateCursor::Account(start, B256::ZERO))
    }
}
