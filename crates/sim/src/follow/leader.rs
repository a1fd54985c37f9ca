//! The leader of a following cluster for one term. It runs the product's [`Follower`] and
//! [`Producer`].

use super::upstream::{Upstream, append, unwind};
use crate::{
    chain::{Chain, Failure},
    rng::Rng,
};
use alloy_eips::BlockNumHash;
use alloy_primitives::B256;
use blockraft_execution::execute_block;
use blockraft_primitives::{LogEntry, NewHeadEntry, PayloadEntry, Tick};
use blockraft_replica::{
    Action, ChainView, ClockReading, FinalityTags, FollowCommand, FollowOutcome, Follower,
    ImportOrder, Input, LocalChain, LocalOptions, Origin, Producer, final_height, next_finality,
};
use std::{collections::VecDeque, sync::Arc};

#[derive(Debug)]
pub(super) struct Leader {
    follower: Follower,
    /// The command whose entry is proposed, and the outcome to report once it is applied.
    pending: Option<(FollowCommand, FollowOutcome)>,
    producer: Producer<()>,
    inputs: VecDeque<Input<()>>,
    /// The number of invalid blocks that this leader has found.
    pub(super) refused: u64,
}

impl Leader {
    pub(super) fn new(chain: &Chain, now: ClockReading, term: u64, url_count: usize) -> Self {
        let inputs = [
            Input::Applied,
            Input::Serving,
            Input::Role { term: Some(term), leader: Some(1) },
            Input::CaughtUp { term, is_fit: true },
        ];
        Self {
            follower: Follower::new(url_count),
            pending: None,
            producer: Producer::new(chain, now, 1, LocalOptions::default(), true),
            inputs: inputs.into(),
            refused: 0,
        }
    }

    /// Returns whether every responding URL has a fault.
    pub(super) fn is_halted(&self) -> bool {
        self.follower.halt().is_some()
    }

    /// Runs the producer, and returns the entries that it proposes.
    pub(super) fn produce(
        &mut self,
        chain: &Chain,
        now: ClockReading,
    ) -> Result<Vec<LogEntry>, Failure> {
        let mut entries = Vec::new();
        self.inputs.extend([Input::Applied, Input::Timer]);
        while let Some(input) = self.inputs.pop_front() {
            for action in self.producer.step(chain, now, input) {
                match action {
                    Action::Build(..) if chain.settings().is_following() => {
                        return Err("a following leader builds a block".into());
                    }
                    Action::Build(build, request) => {
                        self.inputs
                            .push_back(Input::Built(build, Some(chain.build(&request, None)?)));
                    }
                    Action::Propose { entry, .. } => entries.push(entry),
                    _ => {}
                }
            }
        }
        Ok(entries)
    }

    /// Executes one command of the [`Follower`], and returns the resulting log entry, if any. The
    /// previous entry must have been applied.
    pub(super) fn follow(
        &mut self,
        chain: &Chain,
        upstream: &Upstream,
        now: Tick,
        rng: &mut Rng,
    ) -> Option<LogEntry> {
        if let Some((command, outcome)) = self.pending.take() {
            self.follower.on_outcome(now, chain, command, outcome);
        }
        // A URL's head may have changed since it was last polled.
        for url in (0..upstream.urls.len()).filter(|_| rng.chance(600)) {
            self.follower.on_head(url, upstream.head(url));
        }
        let Some(command) = self.follower.next(now, chain) else {
            let tags = upstream.tags(self.follower.best_source()?);
            let entry = new_head(chain, LocalChain::head(chain), Vec::new(), tags);
            return (entry.finality != chain.finality).then(|| LogEntry::NewHead(entry.into()));
        };
        let (outcome, entry) = match command {
            FollowCommand::Hash { source, number } => (
                upstream.id(source, number).map_or(FAILED, |id| FollowOutcome::Hash(id.hash)),
                None,
            ),
            FollowCommand::Import(request) => import(chain, upstream, request, rng),
        };
        self.refused += u64::from(matches!(outcome, FollowOutcome::Invalid { .. }));
        self.pending = Some((command, outcome));
        entry.map(|entry| LogEntry::NewHead(entry.into()))
    }
}

const FAILED: FollowOutcome = FollowOutcome::Failed { retry_after_ms: 0 };

/// Fetches the requested blocks from the upstream and executes them, as the real node does.
fn import(
    chain: &Chain,
    upstream: &Upstream,
    request: ImportOrder,
    rng: &mut Rng,
) -> (FollowOutcome, Option<NewHeadEntry>) {
    let ImportOrder { source, parent, required, last } = request;
    let mut ledger = chain.ledger.clone();
    if parent.number < ledger.head().number {
        unwind(&mut ledger, parent.number);
    }
    let mut payloads = Vec::new();
    let mut invalid = None;
    for number in parent.number + 1..=last {
        let Some(block) = upstream.block(source, number).filter(|_| !rng.chance(30)) else { break };
        let header = block.header.inner().clone();
        if header.parent_hash != ledger.head().hash() {
            return (FollowOutcome::Unlinked, None);
        }
        let settings = chain.settings();
        let mut trie = ledger.trie();
        let executed =
            execute_block(settings.spec(), &*ledger.state, &header, &block.transactions, &[], &[]);
        let executed = executed.ok().filter(|executed| {
            trie.update(&executed.diff);
            trie.root() == header.state_root
        });
        let Some(executed) = executed else {
            let block = BlockNumHash { number, hash: block.hash() };
            invalid = Some(FollowOutcome::Invalid { block, rule: "state root".to_owned() });
            break;
        };
        payloads.push(Arc::new(PayloadEntry {
            header,
            transactions: block.transactions.clone(),
            withdrawals: block.withdrawals.clone().map(|list| list.into_inner()),
            receipts: executed.receipts,
            diff: executed.diff.clone(),
            access_list: None,
            ommers: Vec::new(),
        }));
        append(&mut ledger, block, executed.diff);
    }
    let tip = ledger.head();
    if tip.number < required || chain.hash_at(tip.number) == Some(tip.hash()) {
        return (invalid.unwrap_or(FAILED), None);
    }
    let entry = new_head(chain, parent, payloads, upstream.tags(source));
    (invalid.unwrap_or(FollowOutcome::Imported), Some(entry))
}

fn new_head(
    chain: &Chain,
    parent: BlockNumHash,
    payloads: Vec<Arc<PayloadEntry>>,
    tags: FinalityTags,
) -> NewHeadEntry {
    let hash_at = |number: u64| match number.checked_sub(parent.number + 1) {
        Some(index) => Some(payloads.get(index as usize)?.header.hash_slow()),
        None => chain.hash_at(number),
    };
    let tip = parent.number + payloads.len() as u64;
    let is_tip_newer = !payloads.is_empty();
    let finalized = chain.hash_at(chain.finalized()).unwrap_or_default();
    let known = [chain.finality.safe, finalized].map(|hash| locate(chain, hash));
    let finality = next_finality(tags, tip, is_tip_newer, known, hash_at);
    let from = chain.ledger.head().hash();
    NewHeadEntry {
        from,
        number: parent.number,
        ancestor: parent.hash,
        payloads,
        finality,
        build: None,
    }
}

fn locate(chain: &Chain, hash: B256) -> Option<BlockNumHash> {
    let block = chain.ledger.blocks.iter().rfind(|block| block.hash() == hash)?;
    Some(BlockNumHash { number: block.number(), hash })
}

impl LocalChain for Chain {
    fn head(&self) -> BlockNumHash {
        BlockNumHash { number: self.ledger.head().number, hash: self.ledger.head().hash() }
    }

    fn hash_at(&self, number: u64) -> Option<B256> {
        Some(self.header(number).ok()??.hash())
    }

    fn finalized(&self) -> u64 {
        let recorded = locate(self, self.finality.finalized).map(|block| block.number);
        final_height(self.ledger.head().number, recorded, |number| {
            self.header(number).ok().flatten().is_some_and(|header| Origin::is_marked(&header))
        })
    }

    fn oldest(&self) -> u64 {
        0
    }
}
