//! The leader of a following cluster for one term. It runs the product's [`UpstreamFollower`] and
//! [`BlockProducer`].

use super::upstream::{SimulatedUpstreamChain, append_to_ledger, unwind_ledger};
use crate::{
    rng::SeededRng,
    simulated_chain::{FatalNodeError, SimulatedChain},
};
use alloy_eips::BlockNumHash;
use alloy_primitives::B256;
use blockraft_execution::execute_block;
use blockraft_primitives::{
    ExecutedPayloadLogEntry, LogEntry, MemberChainKind, MonotonicMillis, NewHeadLogEntry,
};
use blockraft_replica::{
    BlockImportRequest, BlockProducer, BlockProducerAction, BlockProducerInput, BlockProposer,
    ChainView, ClockReading, FollowerChainView, LocalBlockOptions, UpstreamFinalityTags,
    UpstreamFollower, UpstreamSyncCommand, UpstreamSyncOutcome, last_final_height,
    next_finality_hashes,
};
use std::{collections::VecDeque, sync::Arc};

#[derive(Debug)]
pub(super) struct FollowingClusterLeader {
    follower: UpstreamFollower,
    /// The upstream sync command whose log entry is proposed, and the outcome to report once it is
    /// applied.
    pending_command: Option<(UpstreamSyncCommand, UpstreamSyncOutcome)>,
    producer: BlockProducer<()>,
    producer_inputs: VecDeque<BlockProducerInput<()>>,
    /// The number of invalid blocks that this leader has found.
    pub(super) invalid_block_count: u64,
}

impl FollowingClusterLeader {
    pub(super) fn new(
        chain: &SimulatedChain,
        now: ClockReading,
        term: u64,
        url_count: usize,
    ) -> Self {
        let inputs = [
            BlockProducerInput::EntriesApplied,
            BlockProducerInput::ServingClients,
            BlockProducerInput::RoleChanged { term: Some(term), leader: Some(1) },
            BlockProducerInput::CaughtUp { term, is_fit: true },
        ];
        Self {
            follower: UpstreamFollower::new(url_count),
            pending_command: None,
            producer: BlockProducer::new(
                chain,
                now,
                1,
                LocalBlockOptions::default(),
                MemberChainKind::default(),
            ),
            producer_inputs: inputs.into(),
            invalid_block_count: 0,
        }
    }

    /// Returns whether following has halted, because every responding upstream URL has a fault.
    pub(super) fn is_halted(&self) -> bool {
        self.follower.halting_fault().is_some()
    }

    /// Runs the block producer, and returns the log entries that it proposes.
    pub(super) fn run_producer(
        &mut self,
        chain: &SimulatedChain,
        now: ClockReading,
    ) -> Result<Vec<LogEntry>, FatalNodeError> {
        let mut entries = Vec::new();
        self.producer_inputs
            .extend([BlockProducerInput::EntriesApplied, BlockProducerInput::TimerFired]);
        while let Some(input) = self.producer_inputs.pop_front() {
            for action in self.producer.step(chain, now, input) {
                match action {
                    BlockProducerAction::BuildBlock(..)
                        if chain.settings().logged_kind().is_following() =>
                    {
                        return Err("a following leader builds a block".into());
                    }
                    BlockProducerAction::BuildBlock(build, request) => {
                        self.producer_inputs.push_back(BlockProducerInput::BuildFinished(
                            build,
                            Some(chain.build_block(&request, None)?),
                        ));
                    }
                    BlockProducerAction::ProposeEntry { entry, .. } => entries.push(entry),
                    _ => {}
                }
            }
        }
        Ok(entries)
    }

    /// Executes one command of the [`UpstreamFollower`], and returns the resulting log entry, if
    /// any. The previous entry must have been applied.
    pub(super) fn step_follower(
        &mut self,
        chain: &SimulatedChain,
        upstream: &SimulatedUpstreamChain,
        now: MonotonicMillis,
        rng: &mut SeededRng,
    ) -> Option<LogEntry> {
        if let Some((command, outcome)) = self.pending_command.take() {
            self.follower.on_outcome(now, chain, command, outcome);
        }
        // A URL's head may have changed since it was last polled.
        for url in (0..upstream.urls.len()).filter(|_| rng.chance_permille(600)) {
            self.follower.on_head(url, upstream.head(url));
        }
        let Some(command) = self.follower.next_command(now, chain) else {
            let tags = upstream.finality_tags(self.follower.best_endpoint()?);
            let entry =
                build_new_head_entry(chain, FollowerChainView::head(chain), Vec::new(), tags);
            return (entry.finality != chain.finality).then(|| LogEntry::NewHead(entry.into()));
        };
        let (outcome, entry) = match command {
            UpstreamSyncCommand::FetchBlockHash { source, number } => (
                upstream
                    .block_num_hash(source, number)
                    .map_or(FETCH_FAILED, |id| UpstreamSyncOutcome::BlockHash(id.hash)),
                None,
            ),
            UpstreamSyncCommand::ImportBlocks(request) => {
                import_upstream_blocks(chain, upstream, request, rng)
            }
        };
        self.invalid_block_count +=
            u64::from(matches!(outcome, UpstreamSyncOutcome::InvalidBlock { .. }));
        self.pending_command = Some((command, outcome));
        entry.map(|entry| LogEntry::NewHead(entry.into()))
    }
}

const FETCH_FAILED: UpstreamSyncOutcome = UpstreamSyncOutcome::Failed { retry_after_ms: 0 };

/// Fetches the requested blocks from the upstream and executes them, as the real node does.
fn import_upstream_blocks(
    chain: &SimulatedChain,
    upstream: &SimulatedUpstreamChain,
    request: BlockImportRequest,
    rng: &mut SeededRng,
) -> (UpstreamSyncOutcome, Option<NewHeadLogEntry>) {
    let BlockImportRequest { upstream_index, parent, required_height, last_height } = request;
    let mut ledger = chain.ledger.clone();
    if parent.number < ledger.head().number {
        unwind_ledger(&mut ledger, parent.number);
    }
    let mut payloads = Vec::new();
    let mut invalid = None;
    for number in parent.number + 1..=last_height {
        let Some(block) =
            upstream.block(upstream_index, number).filter(|_| !rng.chance_permille(30))
        else {
            break;
        };
        let header = block.header.inner().clone();
        if header.parent_hash != ledger.head().hash() {
            return (UpstreamSyncOutcome::ParentMismatch, None);
        }
        let settings = chain.settings();
        let mut trie = ledger.build_trie();
        let executed =
            execute_block(settings.spec(), &*ledger.state, &header, &block.transactions, &[], &[]);
        let executed = executed.ok().filter(|executed| {
            trie.update(&executed.diff);
            trie.root() == header.state_root
        });
        let Some(executed) = executed else {
            let block = BlockNumHash { number, hash: block.hash() };
            invalid =
                Some(UpstreamSyncOutcome::InvalidBlock { block, rule: "state root".to_owned() });
            break;
        };
        payloads.push(Arc::new(ExecutedPayloadLogEntry {
            header,
            transactions: block.transactions.clone(),
            withdrawals: block.withdrawals.clone().map(|list| list.into_inner()),
            receipts: executed.receipts,
            diff: executed.diff.clone(),
            access_list: None,
            ommers: Vec::new(),
        }));
        append_to_ledger(&mut ledger, block, executed.diff);
    }
    let tip = ledger.head();
    if tip.number < required_height || chain.hash_at(tip.number) == Some(tip.hash()) {
        return (invalid.unwrap_or(FETCH_FAILED), None);
    }
    let entry =
        build_new_head_entry(chain, parent, payloads, upstream.finality_tags(upstream_index));
    (invalid.unwrap_or(UpstreamSyncOutcome::Imported), Some(entry))
}

fn build_new_head_entry(
    chain: &SimulatedChain,
    parent: BlockNumHash,
    payloads: Vec<Arc<ExecutedPayloadLogEntry>>,
    tags: UpstreamFinalityTags,
) -> NewHeadLogEntry {
    let hash_at = |number: u64| match number.checked_sub(parent.number + 1) {
        Some(index) => Some(payloads.get(index as usize)?.header.hash_slow()),
        None => chain.hash_at(number),
    };
    let tip = parent.number + payloads.len() as u64;
    let is_tip_newer = !payloads.is_empty();
    let finalized = chain.hash_at(chain.finalized_height()).unwrap_or_default();
    let known = [chain.finality.safe, finalized].map(|hash| find_block_by_hash(chain, hash));
    let finality = next_finality_hashes(tags, tip, is_tip_newer, known, hash_at);
    let expected_head = chain.ledger.head().hash();
    NewHeadLogEntry {
        expected_head,
        ancestor_number: parent.number,
        ancestor_hash: parent.hash,
        payloads,
        finality,
        build_request: None,
    }
}

fn find_block_by_hash(chain: &SimulatedChain, hash: B256) -> Option<BlockNumHash> {
    let block = chain.ledger.blocks.iter().rfind(|block| block.hash() == hash)?;
    Some(BlockNumHash { number: block.number(), hash })
}

impl FollowerChainView for SimulatedChain {
    fn head(&self) -> BlockNumHash {
        BlockNumHash { number: self.ledger.head().number, hash: self.ledger.head().hash() }
    }

    fn hash_at(&self, number: u64) -> Option<B256> {
        Some(self.header(number).ok()??.hash())
    }

    fn finalized_height(&self) -> u64 {
        let recorded = find_block_by_hash(self, self.finality.finalized).map(|block| block.number);
        last_final_height(self.ledger.head().number, recorded, |number| {
            self.header(number)
                .ok()
                .flatten()
                .is_some_and(|header| BlockProposer::is_cluster_block(&header))
        })
    }

    fn oldest_state_height(&self) -> u64 {
        0
    }
}
