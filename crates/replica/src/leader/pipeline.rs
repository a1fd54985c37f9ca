//! Tracks blocks in flight: the proposed ones that are not applied yet, and the one being built on
//! top of them.

use super::{BuildId, Command, Head};
use blockraft_primitives::limits::{
    DEVELOPMENT_PIPELINE_BLOCK_COUNT_MAX, PIPELINE_BLOCK_COUNT_MAX,
};
use std::collections::VecDeque;

#[derive(Clone, Debug, Default)]
pub(super) struct Pipeline {
    building: Option<BuildId>,
    /// The proposed blocks in log order. Each builds on the previous one, and the first on the
    /// head.
    proposed: VecDeque<ProposedBlock>,
}

#[derive(Clone, Debug)]
struct ProposedBlock {
    build: BuildId,
    head: Head,
    /// Whether the block is empty and was requested by a client of a development chain.
    is_filler: bool,
    /// Whether the proposal's outcome is unknown. No build starts until the block is applied or the
    /// leader changes.
    unknown: bool,
}

impl Pipeline {
    /// The parent of the next block.
    pub(super) fn tip(&self, head: Head) -> Head {
        self.proposed.back().map_or(head, |block| block.head)
    }

    /// Whether another block may be begun.
    pub(super) fn can_begin(&self) -> bool {
        let count_max = if self.proposed.iter().all(|block| block.is_filler) {
            DEVELOPMENT_PIPELINE_BLOCK_COUNT_MAX
        } else {
            PIPELINE_BLOCK_COUNT_MAX
        };
        self.building.is_none() && self.proposed.len() < count_max && self.are_outcomes_known()
    }

    /// Whether every proposed block is in the log, as far as is known.
    pub(super) fn are_outcomes_known(&self) -> bool {
        self.proposed.iter().all(|block| !block.unknown)
    }

    pub(super) fn proposed_count(&self) -> u64 {
        self.proposed.len() as u64
    }

    /// Whether no block is being built or proposed.
    pub(super) fn is_idle(&self) -> bool {
        self.building.is_none() && self.proposed.is_empty()
    }

    pub(super) fn is_building(&self, build: BuildId) -> bool {
        self.building == Some(build)
    }

    pub(super) fn begin(&mut self, build: BuildId) {
        assert!(self.can_begin(), "one block is built at a time");
        self.building = Some(build);
    }

    /// Ends a build. Returns false if it is not the current one.
    pub(super) fn finish(&mut self, build: BuildId) -> bool {
        self.building.take_if(|building| *building == build).is_some()
    }

    pub(super) fn propose(&mut self, build: BuildId, head: Head, is_filler: bool) {
        self.proposed.push_back(ProposedBlock { build, head, is_filler, unknown: false });
    }

    /// Removes the blocks up to the new head. A head that is none of these blocks discards all of
    /// them.
    pub(super) fn on_applied(&mut self, head: Head, out: &mut Vec<Command>) {
        let mut own = true;
        while let Some(block) = self.proposed.pop_front_if(|block| block.head.number <= head.number)
        {
            own = block.head.number < head.number || block.head.hash == head.hash;
        }
        if !own {
            self.discard_from(0, out);
        }
    }

    /// Empties the pipeline after a development command: its blocks are either in the chain up to
    /// `head`, or never will be. Returns whether any block was discarded.
    pub(super) fn on_edited(&mut self, head: Head, out: &mut Vec<Command>) -> bool {
        let applied = self.proposed.iter().position(|block| block.head == head);
        self.proposed.drain(..applied.map_or(0, |at| at + 1));
        let is_lost = !self.is_idle();
        self.discard_from(0, out);
        is_lost
    }

    /// Discards a block that the log rejected, along with its descendants. Returns whether the
    /// block was in the pipeline.
    pub(super) fn on_refused(&mut self, build: BuildId, out: &mut Vec<Command>) -> bool {
        let at = self.proposed.iter().position(|block| block.build == build);
        at.is_some_and(|at| {
            self.discard_from(at, out);
            true
        })
    }

    /// Marks the outcome of a proposed block as unknown. Returns whether the block was in the
    /// pipeline.
    pub(super) fn mark_unknown(&mut self, build: BuildId) -> bool {
        let block = self.proposed.iter_mut().find(|block| block.build == build);
        block.is_some_and(|block| {
            block.unknown = true;
            true
        })
    }

    /// Discards the proposed blocks from position `at` on, children before parents.
    fn discard_from(&mut self, at: usize, out: &mut Vec<Command>) {
        // The current build descends from these blocks; its result is discarded when it comes.
        self.building = None;
        let void = self.proposed.drain(at..).rev();
        out.extend(void.map(|block| Command::DiscardBlock { build: block.build }));
    }
}
