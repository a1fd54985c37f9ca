//! Runs the `replica` crate on simulated storage. Each step of a log entry is visible immediately
//! and persisted later, so a crash loses the newest steps.

use crate::{
    mutants::{Mutant, MutatedView},
    store::{Disk, Ledger, Write},
};
use alloy_consensus::{Header, Sealed, Transaction as _};
use alloy_primitives::B256;
use blockraft_execution::{BuildInput, build_block};
use blockraft_primitives::{
    AppliedPosition, AppliedStep, ClusterGenesis, Development, DiffIndex, DropReason, Finality,
    LogEntry, LogPosition, MemoryState, PoolRecord, SealedBlock, Settings, SettingsRecord,
    StateError,
};
use blockraft_replica::{
    Applied, BlockPlan, BuildOrder, ChainEvent, ChainView, Cut, EntryResult, Proposal, Step,
    Transition, restore_pool, state_after,
};
use blockraft_trie::StateTrie;
use blockraft_txpool::Pool;
use std::{cell::RefCell, collections::VecDeque, error::Error, ops::Deref, sync::Arc};

/// Calldata that marks a transaction as one that makes the executor panic.
pub(crate) const POISON: [u8; 4] = [0xde, 0xad, 0xbe, 0xef];

/// A failure that would stop a real node.
pub(crate) type Failure = Box<dyn Error>;

/// The configuration of a simulated member's chain, which is fixed for a run.
#[derive(Clone, Debug)]
pub(crate) struct ChainConfig {
    pub(crate) genesis: Arc<ClusterGenesis>,
    pub(crate) pool_capacity: usize,
    pub(crate) mutant: Option<Mutant>,
}

/// A fault of the leader's hardware that makes a block invalid.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Corruption {
    StateRoot,
    GasLimit,
}

/// The chain of a running simulated member: its blocks, state, pool and trie in memory, and its
/// disk.
#[derive(Debug)]
pub(crate) struct Chain {
    pub(crate) config: ChainConfig,
    pub(crate) disk: Disk,
    /// The writes that are applied in memory but not yet persisted to `disk`, oldest first.
    pub(crate) backlog: VecDeque<Write>,
    pub(crate) ledger: Ledger,
    settings: Arc<Settings>,
    /// The safe and finalized blocks of a followed chain. A crash loses them.
    pub(crate) finality: Finality,
    /// The transaction pool. The cell simulates the real node's lock: a use that would deadlock
    /// there panics here.
    pool: RefCell<Pool>,
    trie: StateTrie,
    /// The hash of a block that this member has built, and whose state root it therefore does not
    /// verify.
    pub(crate) own_block: Option<B256>,
}

impl Chain {
    /// Opens the chain that is stored on `disk`, verifies its state root and restores its pool.
    pub(crate) fn open(config: ChainConfig, disk: Disk) -> Result<Self, Failure> {
        let records = disk.records.values().map(|bytes| PoolRecord::decode(bytes));
        let mut records: Vec<_> = records.collect::<Result<_, _>>()?;
        if config.mutant == Some(Mutant::PoolNotRestored) {
            records.clear();
        }
        let ledger = disk.ledger.clone();
        let backlog = VecDeque::new();
        let pool = RefCell::default();
        let mut trie = ledger.trie();
        trie.check_root(ledger.head().state_root)?;
        let settings = Settings::new(&config.genesis, SettingsRecord::clone(&ledger.settings))?;
        let settings = settings.into();
        let finality = Finality::default();
        let chain =
            Self { config, disk, backlog, ledger, settings, finality, pool, trie, own_block: None };
        let pool = restore_pool(&chain, records)?.with_capacity(chain.config.pool_capacity);
        Ok(Self { pool: pool.into(), ..chain })
    }

    /// Returns the index of the last applied entry.
    pub(crate) fn index(&self) -> u64 {
        self.ledger.position().0
    }

    pub(crate) fn backlog_len(&self) -> usize {
        self.backlog.len()
    }

    /// Persists the oldest `count` pending writes to the disk.
    pub(crate) fn persist(&mut self, count: usize) {
        self.backlog.drain(..count).for_each(|write| self.disk.write(&write));
    }

    /// Applies a Raft entry without a payload, which only advances the applied position.
    pub(crate) fn apply_blank(&mut self, position: LogPosition) -> Result<(), Failure> {
        let step =
            AppliedStep::blank(AppliedPosition { position: Some(position), ..self.applied() });
        self.write(Write { unwind_to: None, step })
    }

    /// Applies a committed entry, and returns its result and its notifications.
    pub(crate) fn apply(
        &mut self,
        position: LogPosition,
        bytes: &[u8],
    ) -> Result<(EntryResult, Vec<ChainEvent>), Failure> {
        let entry = LogEntry::decode(bytes)?;
        let bypasses_pool = self.config.mutant == Some(Mutant::DeniedStayPooled)
            && matches!(entry, LogEntry::Settings(_));
        let view = MutatedView::for_entry(self, &entry);
        let mut transition = Transition::new(&view, position, entry)?;
        let mut events = Vec::new();
        loop {
            let step = transition.next_step(self)?;
            let unwind_to = match &step {
                Step::Unwind(unwind) => Some(unwind.target.number),
                Step::Finality(finality) => {
                    self.finality = *finality;
                    continue;
                }
                _ => None,
            };
            let Applied { mut step, event, result } = match step {
                Step::Update(update) if bypasses_pool => {
                    update.apply(self, &mut restore_pool(self, Vec::new())?)
                }
                step => self.run(step)?,
            };
            if self.config.mutant == Some(Mutant::EvictionNotStored)
                && matches!(event, Some(ChainEvent::Evicted(_)))
            {
                step.pool.clear();
            }
            self.write(Write { unwind_to, step })?;
            events.extend(event);
            if let Some(result) = result {
                return Ok((result, events));
            }
        }
    }

    fn run(&mut self, step: Step) -> Result<Applied, Failure> {
        match step {
            Step::Update(update) => Ok(update.apply(self, &mut self.pool.borrow_mut())),
            Step::Unwind(unwind) => Ok(unwind.apply(self, &mut self.pool.borrow_mut())?),
            Step::Append(append) => {
                self.trie.update(append.diff());
                let root = self.trie.root();
                if root == append.header().state_root || self.own_block == Some(append.hash()) {
                    return Ok(append.apply(self, &mut self.pool.borrow_mut()));
                }
                self.trie = self.ledger.trie();
                self.run(append.rejection(self, root)?.ok_or("a payload has a wrong root")?.into())
            }
            Step::Restore(restore) => {
                let mut trie = self.trie.clone();
                trie.update(restore.diff());
                self.run(Step::Append(Box::new(restore.with_root(trie.root()))))
            }
            step => Err(format!("no simulated client causes {step:?}").into()),
        }
    }

    fn write(&mut self, write: Write) -> Result<(), Failure> {
        self.ledger.write(&write);
        if let Some(record) = &write.step.settings {
            let record = SettingsRecord::clone(record);
            self.settings = Settings::new(&self.config.genesis, record)?.into();
        }
        if write.unwind_to.is_some() {
            self.trie = self.ledger.trie();
        }
        self.backlog.push_back(write);
        Ok(())
    }

    /// Selects the candidate transactions of a block, and drops those that would make the executor
    /// panic.
    pub(crate) fn plan<'a>(&self, request: &'a BuildOrder) -> Result<BlockPlan<'a>, Failure> {
        let mut plan = BlockPlan::new(&MutatedView::for_planning(self), request, Cut::WHOLE)?;
        if self.config.mutant == Some(Mutant::StateOfTheHead) {
            plan.unapplied = &[];
        }
        plan.select_batch(self, request, Cut::WHOLE)?;
        plan.exclude(|tx| tx.input().starts_with(&POISON), Some(DropReason::Poison));
        Ok(plan)
    }

    /// Builds a block with the serial executor.
    pub(crate) fn build(
        &self,
        request: &BuildOrder,
        corruption: Option<Corruption>,
    ) -> Result<Proposal, Failure> {
        let plan = self.plan(request)?;
        let state = state_after(self.ledger.state.clone(), plan.unapplied);
        let BuildInput { spec, parent, attributes, candidates } = plan.input();
        let mut built = build_block(spec, &state, parent, attributes, candidates)?;
        request.check_batch(&built)?;
        built.diff = plan.complete_diff(self, built.diff, &state)?;
        let mut trie = self.trie.clone();
        plan.unapplied.iter().for_each(|block| trie.update(&block.diff));
        trie.update(&built.diff);
        let mut root = trie.root();
        match corruption {
            Some(Corruption::StateRoot) => root.0[0] ^= 1,
            Some(Corruption::GasLimit) => built.header.gas_limit ^= 1,
            None => {}
        }
        Ok(plan.seal(built, root))
    }
}

impl ChainView for Chain {
    type State = Arc<MemoryState>;

    fn applied(&self) -> AppliedPosition {
        self.ledger.applied.clone()
    }

    fn genesis(&self) -> Arc<ClusterGenesis> {
        self.config.genesis.clone()
    }

    fn settings(&self) -> Arc<Settings> {
        self.settings.clone()
    }

    fn development(&self) -> Arc<Development> {
        self.ledger.development.clone()
    }

    fn head(&self) -> Arc<Sealed<Header>> {
        Arc::new(self.ledger.head().clone())
    }

    fn header(&self, number: u64) -> Result<Option<Sealed<Header>>, StateError> {
        let genesis = (number == 0).then(|| self.config.genesis.header.clone());
        Ok(self.block(number)?.map(|block| block.header.clone()).or(genesis))
    }

    fn block(&self, number: u64) -> Result<Option<Arc<SealedBlock>>, StateError> {
        Ok(number.checked_sub(1).and_then(|index| self.ledger.blocks.get(index as usize)).cloned())
    }

    fn is_included(&self, hash: &B256) -> bool {
        self.ledger.heights.contains_key(hash)
    }

    fn state(&self, number: u64, edits: Option<Arc<DiffIndex>>) -> Result<Self::State, StateError> {
        assert!(edits.is_none(), "no simulated client edits accounts");
        Ok(self.ledger.state_at(number))
    }

    fn pool(&self) -> impl Deref<Target = Pool> {
        self.pool.borrow()
    }

    fn is_fork(&self) -> bool {
        false
    }
}

#[cfg(test)]
mod tests;
