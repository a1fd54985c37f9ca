//! Tracks blocks in flight: the proposed ones that are not applied yet, and the one being built on
//! top of them.

use super::{BlockBuildId, LeaderCommand, ParentBlockRef};
use blockraft_primitives::limits::{
    DEVELOPMENT_IN_FLIGHT_BLOCK_COUNT_MAX, IN_FLIGHT_BLOCK_COUNT_MAX,
};
use std::collections::VecDeque;

#[derive(Clone, Debug, Default)]
pub(super) struct InFlightBlockPipeline {
    current_build: Option<BlockBuildId>,
    /// The proposed blocks in log order. Each builds on the previous one, and the first on the
    /// head.
    proposed: VecDeque<ProposedBlock>,
}

#[derive(Clone, Debug)]
struct ProposedBlock {
    build_id: BlockBuildId,
    head: ParentBlockRef,
    /// Whether the block is empty and was requested by a client of a development chain.
    is_requested_empty_block: bool,
    /// Whether it is unknown if the proposed block reached the Raft log. No build starts until the
    /// block is applied or the leader changes.
    is_outcome_unknown: bool,
}

impl InFlightBlockPipeline {
    /// Returns the parent of the next block.
    pub(super) fn next_parent(&self, head: ParentBlockRef) -> ParentBlockRef {
        self.proposed.back().map_or(head, |block| block.head)
    }

    /// Returns whether another block build may start.
    pub(super) fn can_start_build(&self) -> bool {
        let count_max = if self.proposed.iter().all(|block| block.is_requested_empty_block) {
            DEVELOPMENT_IN_FLIGHT_BLOCK_COUNT_MAX
        } else {
            IN_FLIGHT_BLOCK_COUNT_MAX
        };
        self.current_build.is_none() && self.proposed.len() < count_max && self.are_outcomes_known()
    }

    /// Returns whether every proposed block is in the log, as far as is known.
    pub(super) fn are_outcomes_known(&self) -> bool {
        self.proposed.iter().all(|block| !block.is_outcome_unknown)
    }

    pub(super) fn proposed_count(&self) -> u64 {
        self.proposed.len() as u64
    }

    /// Returns whether no block is being built or proposed.
    pub(super) fn is_idle(&self) -> bool {
        self.current_build.is_none() && self.proposed.is_empty()
    }

    pub(super) fn is_building(&self, build_id: BlockBuildId) -> bool {
        self.current_build == Some(build_id)
    }

    pub(super) fn start_build(&mut self, build_id: BlockBuildId) {
        assert!(self.can_start_build(), "one block is built at a time");
        self.current_build = Some(build_id);
    }

    /// Ends a block build. Returns `false` if it is not the build in progress.
    pub(super) fn finish_build(&mut self, build_id: BlockBuildId) -> bool {
        self.current_build.take_if(|building| *building == build_id).is_some()
    }

    pub(super) fn record_proposal(
        &mut self,
        build_id: BlockBuildId,
        head: ParentBlockRef,
        is_requested_empty_block: bool,
    ) {
        self.proposed.push_back(ProposedBlock {
            build_id,
            head,
            is_requested_empty_block,
            is_outcome_unknown: false,
        });
    }

    /// Removes the proposed blocks up to the new head from the pipeline. A head that is none of
    /// these blocks discards all of them.
    pub(super) fn on_applied(&mut self, head: ParentBlockRef, commands: &mut Vec<LeaderCommand>) {
        let mut is_local_block = true;
        while let Some(block) = self.proposed.pop_front_if(|block| block.head.number <= head.number)
        {
            is_local_block = block.head.number < head.number || block.head.hash == head.hash;
        }
        if !is_local_block {
            self.discard_from(0, commands);
        }
    }

    /// Empties the pipeline of proposed blocks after a test RPC command: its blocks are either in
    /// the chain up to `head`, or never will be. Returns whether any block was discarded.
    pub(super) fn on_development_command(
        &mut self,
        head: ParentBlockRef,
        commands: &mut Vec<LeaderCommand>,
    ) -> bool {
        let applied = self.proposed.iter().position(|block| block.head == head);
        self.proposed.drain(..applied.map_or(0, |at| at + 1));
        let has_discarded = !self.is_idle();
        self.discard_from(0, commands);
        has_discarded
    }

    /// Discards a block that the log rejected, along with its descendants. Returns whether the
    /// block was in the pipeline.
    pub(super) fn on_rejected(
        &mut self,
        build_id: BlockBuildId,
        commands: &mut Vec<LeaderCommand>,
    ) -> bool {
        let position = self.proposed.iter().position(|block| block.build_id == build_id);
        let Some(position) = position else { return false };
        self.discard_from(position, commands);
        true
    }

    /// Marks the outcome of a proposed block as unknown. Returns whether the block was in the
    /// pipeline.
    pub(super) fn mark_outcome_unknown(&mut self, build_id: BlockBuildId) -> bool {
        let block = self.proposed.iter_mut().find(|block| block.build_id == build_id);
        let Some(block) = block else { return false };
        block.is_outcome_unknown = true;
        true
    }

    /// Discards the proposed blocks from `position` on, children before parents.
    fn discard_from(&mut self, position: usize, commands: &mut Vec<LeaderCommand>) {
        // The current build descends from these blocks; its result is discarded when it comes.
        self.current_build = None;
        let discarded = self.proposed.drain(position..).rev();
        commands.extend(
            discarded.map(|block| LeaderCommand::DiscardBlock { build_id: block.build_id }),
        );
    }
}
