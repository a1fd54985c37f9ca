//! Chain rules that depend on earlier blocks: the merge transition and the fork choice.

use super::ImportError;
use alloy_consensus::{Header, Sealed};
use alloy_primitives::U256;
use blockraft_primitives::{ChainSpec, ClusterGenesis, Settings};
use blockraft_validation::{Ancestor, HeaderRules, OMMER_DEPTH_MAX};
use std::sync::{Arc, OnceLock};

/// The rules by which one chain's imported blocks are validated and its best branch is chosen.
#[derive(Clone, Debug)]
pub(super) struct ChainRules {
    spec: Arc<ChainSpec>,
    /// The total difficulty that ends proof of work, where the height at which that happens is not
    /// known beforehand.
    terminal: Option<U256>,
    /// The merge height and the rules from it on, cached for the first merge point seen, which is
    /// nearly always the only one.
    merged: Arc<OnceLock<(u64, Arc<ChainSpec>)>>,
    headers: HeaderRules,
    /// The settings of a chain whose rules have changed since its genesis.
    settings: Option<Arc<Settings>>,
    /// Whether a block is invalid if its system contracts are missing. A cluster's own chain does
    /// not require them.
    pub(super) system_contracts: bool,
}

/// The tip of a branch, with the data needed to validate its child.
#[derive(Clone, Debug)]
pub(super) struct Tip {
    pub(super) header: Sealed<Header>,
    pub(super) total_difficulty: U256,
    /// First block after the terminal total difficulty was reached.
    pub(super) merge_block: Option<u64>,
    /// The most recent blocks, newest first, including this one.
    pub(super) ancestors: Vec<Ancestor>,
}

impl ChainRules {
    pub(super) fn new(genesis: &ClusterGenesis) -> Result<Self, ImportError> {
        Self::with_settings(genesis, None)
    }

    /// Returns the rules of a genesis, with the changes and the take-over that the settings record.
    pub(super) fn with_settings(
        genesis: &ClusterGenesis,
        settings: Option<Arc<Settings>>,
    ) -> Result<Self, ImportError> {
        let settings = settings.filter(|settings| {
            let record = settings.record();
            !record.changes.is_empty()
                || !record.foreign.is_empty()
                || record.first_take_over().is_some()
        });
        let spec = settings.as_ref().map_or(&genesis.spec, |settings| &**settings.spec());
        let terminal_total_difficulty = genesis.spec.terminal_total_difficulty();
        let spec = match terminal_total_difficulty {
            Some(_) => spec.merged_at(None)?,
            None => spec.clone(),
        };
        let is_taken_over =
            settings.as_ref().is_some_and(|settings| settings.record().first_take_over().is_some());
        let has_cluster_config = genesis.genesis.config.extra_fields.contains_key("blockraft");
        Ok(Self {
            spec: Arc::new(spec),
            terminal: terminal_total_difficulty,
            merged: Arc::default(),
            headers: HeaderRules {
                equal_timestamps: has_cluster_config,
                gasless: genesis.options.gasless,
                genesis_base_fee: genesis.genesis.base_fee_per_gas,
            },
            system_contracts: !has_cluster_config
                && !is_taken_over
                && genesis.spec.signers().is_none(),
            settings,
        })
    }

    /// Returns the header rules of the block at this height.
    pub(super) fn headers_at(&self, number: u64) -> HeaderRules {
        let Some(settings) = &self.settings else { return self.headers };
        let is_after_take_over =
            settings.record().first_take_over().is_some_and(|last| number > last);
        HeaderRules {
            equal_timestamps: self.headers.equal_timestamps || is_after_take_over,
            gasless: settings.at(number).gasless,
            ..self.headers
        }
    }

    /// Returns the chain spec for checks that do not depend on the merge block.
    pub(super) fn spec(&self) -> &Arc<ChainSpec> {
        &self.spec
    }

    /// Returns the chain spec for the child of `tip`, with that branch's merge block.
    pub(super) fn spec_after(&self, tip: &Tip) -> Result<Arc<ChainSpec>, ImportError> {
        let Some(merge_block) = tip.merge_block else { return Ok(self.spec.clone()) };
        match self.merged.get() {
            Some((at, spec)) if *at == merge_block => Ok(spec.clone()),
            known => {
                let spec = Arc::new(self.spec.merged_at(Some(merge_block))?);
                if known.is_none() {
                    // Another thread may have set it first, which is equally fine.
                    let _ = self.merged.set((merge_block, spec.clone()));
                }
                Ok(spec)
            }
        }
    }

    /// Returns the tip of a chain that contains only its genesis block.
    pub(super) fn genesis(&self, header: Sealed<Header>) -> Tip {
        let mut tip = Tip {
            total_difficulty: header.difficulty,
            merge_block: None,
            ancestors: vec![Ancestor::new(header.clone(), &[])],
            header,
        };
        self.note_merge(&mut tip);
        tip
    }

    /// Returns the tip that results from appending a block to `tip`.
    pub(super) fn extend(&self, tip: &Tip, header: Sealed<Header>, ommers: &[Header]) -> Tip {
        let known = tip.ancestors.iter().take(OMMER_DEPTH_MAX - 1).cloned();
        let mut next = Tip {
            total_difficulty: tip.total_difficulty.saturating_add(header.difficulty),
            merge_block: tip.merge_block,
            ancestors: [Ancestor::new(header.clone(), ommers)].into_iter().chain(known).collect(),
            header,
        };
        self.note_merge(&mut next);
        next
    }

    /// Returns whether the branch that ends in `tip` is better than the one that ends in `head`.
    /// Before the merge, the greater total difficulty wins, and the first seen wins a tie. After
    /// the merge the consensus layer chooses, so the last valid block wins.
    pub(super) fn prefers(&self, tip: &Tip, head: &Tip) -> bool {
        let merged = tip.header.difficulty.is_zero();
        merged || tip.total_difficulty > head.total_difficulty
    }

    /// Returns whether this total difficulty has reached the terminal one, on a chain that merges
    /// by total difficulty.
    pub(super) fn is_terminal(&self, total_difficulty: U256) -> bool {
        self.terminal.is_some_and(|terminal| total_difficulty >= terminal)
    }

    fn note_merge(&self, tip: &mut Tip) {
        if self.is_terminal(tip.total_difficulty) && tip.merge_block.is_none() {
            tip.merge_block = Some(tip.header.number + 1);
        }
    }
}
