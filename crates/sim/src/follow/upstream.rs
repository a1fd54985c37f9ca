//! A simulated upstream: a chain that grows and reorganises, behind URLs that lag, fail and lie.

use crate::{
    chain::Failure,
    rng::Rng,
    store::{Disk, Ledger, Write},
    workload::Workload,
};
use alloy_consensus::{Header, Sealed};
use alloy_eips::BlockNumHash;
use alloy_primitives::{B256, Bytes};
use blockraft_execution::{BlockAttributes, build_block};
use blockraft_primitives::{
    AppliedPosition, AppliedStep, ClusterGenesis, CommittedBlock, SealedBlock, StateDiff,
    Transaction,
};
use blockraft_replica::{FinalityTag, FinalityTags, Origin};
use blockraft_txpool::{AdmissionRules, decode};
use std::{collections::BTreeSet, sync::Arc};

/// The depth of the upstream's finalized block below its highest head so far.
const FINALITY_DEPTH: u64 = 12;

/// One URL of the simulated upstream, with its possibly stale or forged view of the chain.
#[derive(Clone, Debug, Default)]
pub(super) struct Url {
    /// The blocks from height 1 on.
    blocks: Vec<Arc<SealedBlock>>,
    finalized: u64,
    pub(super) is_down: bool,
}

/// The simulated chain that the cluster follows, and the URLs that serve it.
#[derive(Debug)]
pub(super) struct Upstream {
    genesis: Arc<ClusterGenesis>,
    pub(super) ledger: Ledger,
    workload: Workload,
    /// All transactions generated so far. Each new block takes those that are not in the chain.
    pool: Vec<Transaction>,
    finalized: u64,
    /// The hashes of all valid blocks that were ever built.
    pub(super) valid: BTreeSet<B256>,
    pub(super) urls: Vec<Url>,
    /// Whether new blocks have the mark of a cluster, which makes them final at once.
    pub(super) is_cluster: bool,
}

impl Upstream {
    pub(super) fn new(genesis: Arc<ClusterGenesis>, workload: Workload, url_count: usize) -> Self {
        Self {
            ledger: Disk::new(&genesis).ledger,
            valid: [genesis.hash()].into(),
            genesis,
            workload,
            pool: Vec::new(),
            finalized: 0,
            is_cluster: false,
            urls: vec![Url::default(); url_count],
        }
    }

    /// Builds a valid block on the upstream's head, and appends it.
    pub(super) fn grow(&mut self, rng: &mut Rng) -> Result<(), Failure> {
        let spec = &self.genesis.spec;
        let parent = self.ledger.head().clone();
        if rng.chance(400) {
            let mut rules = AdmissionRules::at(spec, &parent, &self.genesis.options);
            rules.chain.any_sender = true;
            for raw in self.workload.last_round(rng) {
                self.pool.push(decode(&raw.raw, &rules)?);
            }
        }
        let attributes = BlockAttributes {
            timestamp: parent.timestamp + 1,
            gas_limit: parent.gas_limit,
            extra_data: if self.is_cluster {
                Origin { term: rng.next(), proposer: 1 }.extra_data()
            } else {
                Bytes::from(rng.next().to_be_bytes())
            },
            parent_beacon_block_root: Some(B256::ZERO),
            ..BlockAttributes::default()
        };
        let pending = self.pool.iter().filter(|tx| !self.ledger.heights.contains_key(tx.tx_hash()));
        let pending: Vec<_> = pending.cloned().collect();
        let built = build_block(spec, &*self.ledger.state, &parent, &attributes, &pending)?;
        let mut trie = self.ledger.trie();
        trie.update(&built.diff);
        let block = SealedBlock {
            header: Sealed::new(Header { state_root: trie.root(), ..built.header }),
            transactions: built.transactions,
            receipts: built.receipts,
            ommers: Vec::new(),
            withdrawals: built.withdrawals,
        };
        self.valid.insert(block.hash());
        self.finalized = self.finalized.max(block.number().saturating_sub(FINALITY_DEPTH));
        append(&mut self.ledger, Arc::new(block), built.diff);
        Ok(())
    }

    /// Replaces the last blocks by a branch, which may be shorter.
    pub(super) fn reorganise(&mut self, rng: &mut Rng) -> Result<(), Failure> {
        let head = self.ledger.head().number;
        let ancestor = head.saturating_sub(rng.within(1..=FINALITY_DEPTH)).max(self.finalized);
        unwind(&mut self.ledger, ancestor);
        (0..rng.within(1..=head - ancestor + 1)).try_for_each(|_| self.grow(rng))
    }

    /// Replaces the blocks above `ancestor` with `count` others at every URL, even final ones.
    pub(super) fn reset(
        &mut self,
        ancestor: u64,
        count: u64,
        rng: &mut Rng,
    ) -> Result<(), Failure> {
        unwind(&mut self.ledger, ancestor);
        self.finalized = 0;
        (0..count).try_for_each(|_| self.grow(rng))?;
        (0..self.urls.len()).for_each(|url| self.refresh(url, false, rng));
        Ok(())
    }

    /// Updates a URL's view to the current chain. A lying URL changes the state root of a recent
    /// block, and links the later ones to it.
    pub(super) fn refresh(&mut self, url: usize, lies: bool, rng: &mut Rng) {
        let mut blocks = self.ledger.blocks.clone();
        let first = blocks.len().saturating_sub(if lies { 1 + rng.index(3) } else { 0 });
        for index in first..blocks.len() {
            let mut header = blocks[index].header.inner().clone();
            if index == first {
                header.state_root.0[0] ^= 1;
            } else {
                header.parent_hash = blocks[index - 1].hash();
            }
            let forged = SealedBlock { header: Sealed::new(header), ..(*blocks[index]).clone() };
            blocks[index] = Arc::new(forged);
        }
        self.urls[url] = Url { blocks, finalized: self.finalized, ..self.urls[url] };
    }

    /// Returns the block that a URL serves at a height, or `None` for the genesis or if the URL is
    /// down.
    pub(super) fn block(&self, url: usize, number: u64) -> Option<Arc<SealedBlock>> {
        let url = Some(&self.urls[url]).filter(|url| !url.is_down)?;
        url.blocks.get(number.checked_sub(1)? as usize).cloned()
    }

    /// Returns the number and the hash of a URL's block.
    pub(super) fn id(&self, url: usize, number: u64) -> Option<BlockNumHash> {
        let genesis = (number == 0 && !self.urls[url].is_down).then(|| self.genesis.hash());
        let hash = self.block(url, number).map(|block| block.hash()).or(genesis)?;
        Some(BlockNumHash { number, hash })
    }

    pub(super) fn head(&self, url: usize) -> Option<BlockNumHash> {
        self.id(url, self.urls[url].blocks.len() as u64)
    }

    pub(super) fn tags(&self, url: usize) -> FinalityTags {
        let tag = self.id(url, self.urls[url].finalized).map(FinalityTag::At).unwrap_or_default();
        FinalityTags { safe: tag, finalized: tag }
    }
}

/// Appends a block directly, without a log entry. The ledger must not be a member's.
pub(super) fn append(ledger: &mut Ledger, block: Arc<SealedBlock>, diff: StateDiff) {
    let block = Some(CommittedBlock { block, diff: Arc::new(diff), access_list: None });
    let step = AppliedStep { block, ..AppliedStep::blank(AppliedPosition::default()) };
    ledger.write(&Write { unwind_to: None, step });
}

/// Unwinds to the height `to` directly, without a log entry. The ledger must not be a member's.
pub(super) fn unwind(ledger: &mut Ledger, to: u64) {
    let step = AppliedStep::blank(AppliedPosition::default());
    ledger.write(&Write { unwind_to: Some(to), step });
}
