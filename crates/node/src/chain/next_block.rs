//! The options of the next block. Admission, the block builder and RPC methods all read them here.
//!
//! In rising order of precedence they come from the genesis, this node's flags, the replicated settings, and test methods.
//! Flags set only the block time and the fee recipient, on which no replicated outcome depends.

use super::Chain;
use alloy_consensus::{Header, Sealed};
use blockraft_primitives::{ClusterOptions, Controls, Settings};
use blockraft_protocol::{AdmissionRules, Pace};
use std::sync::Arc;

/// The block that follows the head.
#[derive(Clone, Debug)]
pub(crate) struct NextBlockContext {
    /// The head.
    pub(crate) parent: Sealed<Header>,
    /// The replicated settings, with the fork schedule.
    pub(crate) settings: Arc<Settings>,
    /// Gas limit, fee recipient, block time and fees, from all sources.
    pub(crate) options: ClusterOptions,
    /// Whether a transaction causes a block on a chain without a block time.
    automine: bool,
}

impl NextBlockContext {
    /// The rules that a transaction must meet to enter the block.
    pub(crate) fn rules(&self) -> AdmissionRules {
        let mut rules = AdmissionRules::at(self.settings.spec(), &self.parent, &self.options);
        rules.version = self.settings.version();
        rules
    }

    /// The time between the blocks that this node builds.
    pub(crate) fn pace(&self) -> Pace {
        let ClusterOptions { block_time_ms, empty_block_time_ms, .. } = self.options;
        Pace { block_time_ms, empty_block_time_ms, on_demand: !self.automine && block_time_ms == 0 }
    }
}

impl Chain {
    /// The parent, settings and options of the block that follows the head.
    pub(crate) fn next_block(&self) -> NextBlockContext {
        let (settings, parent) = (self.store.settings(), self.store.head());
        let controls = &self.store.development().controls;
        let options = self.options_at(&settings, controls, parent.number + 1);
        NextBlockContext { parent, settings, options, automine: controls.automine }
    }

    /// The rules that a transaction must meet to enter the next block.
    pub(crate) fn rules(&self) -> AdmissionRules {
        self.next_block().rules()
    }

    /// The time between the blocks that this node builds.
    pub(crate) fn pace(&self) -> Pace {
        self.next_block().pace()
    }

    /// The options of a block at any height, for callers whose parent is not the head.
    pub(super) fn options_at(
        &self,
        settings: &Settings,
        controls: &Controls,
        number: u64,
    ) -> ClusterOptions {
        let (set, mut options) = (settings.set_at(number), settings.at(number));
        if let (None, Some(block_time_ms)) = (set.block_time_ms, self.options.block_time_ms) {
            options.block_time_ms = block_time_ms;
        }
        if let (None, Some(fee_recipient)) = (set.fee_recipient, self.options.fee_recipient) {
            options.fee_recipient = fee_recipient;
        }
        controls.over(options)
    }
}
