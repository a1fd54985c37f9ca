//! The options and header attributes of the next block. Admission, block building and RPC methods
//! all read them here.
//!
//! In rising order of precedence, options come from the genesis, a member's flags, the replicated
//! settings, and test methods.

use crate::{ChainView, TestOverrides};
use alloy_consensus::{Header, Sealed};
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::{Address, B256, Bytes, keccak256};
use blockraft_execution::{BlockAttributes, next_block_header};
use blockraft_primitives::{
    BlockTiming, ClusterOptions, DevelopmentControls, NodeId, ReplicatedSettings,
};
use blockraft_txpool::TxAdmissionRules;

/// The prefix of `extraData` in the header of every block that a cluster's leader builds.
const CLUSTER_EXTRA_DATA_PREFIX: &[u8] = b"blockraft";

/// The block options that a member's command-line flags may set. They affect only the blocks that
/// it proposes, never how an entry is applied.
#[derive(Clone, Copy, Debug, Default)]
pub struct LocalBlockOptions {
    /// Milliseconds between blocks, unless the cluster's replicated settings specify a block time.
    pub block_time_ms: Option<u64>,
    /// Milliseconds between empty blocks, unless the cluster's replicated settings specify them.
    pub empty_block_time_ms: Option<u64>,
    /// The recipient of priority fees, unless the cluster's replicated settings specify one.
    pub fee_recipient: Option<Address>,
}

impl LocalBlockOptions {
    /// Merges the options of the block at height `number` from all sources.
    fn effective_options(
        &self,
        settings: &ReplicatedSettings,
        controls: &DevelopmentControls,
        number: u64,
    ) -> NextBlockOptions {
        let set = settings.merged_changes_at(number);
        let mut options = settings.options_at(number);
        if let (None, Some(block_time_ms)) = (set.block_time_ms, self.block_time_ms) {
            options.block_time_ms = block_time_ms;
        }
        if let (None, Some(fee_recipient)) = (set.fee_recipient, self.fee_recipient) {
            options.fee_recipient = fee_recipient;
        }
        let interval_ms = self.empty_block_time_ms.filter(|_| set.empty_block_time_ms.is_none());
        apply_controls(options, controls, interval_ms)
    }
}

/// Applies the overrides of test methods, and a member's interval of empty blocks. That interval
/// yields only to a client's own block time, and not to methods that turn instant blocks on or
/// restore the configured block time.
fn apply_controls(
    options: ClusterOptions,
    controls: &DevelopmentControls,
    empty_block_time_ms: Option<u64>,
) -> NextBlockOptions {
    // A load sets the block time to 0, which must not turn timed blocks into instant ones.
    let has_block_time = controls.block_time_ms.unwrap_or(options.block_time_ms) > 0;
    let is_paused =
        controls.pauses_instant_blocks || (has_block_time && controls.load_term.is_some());

    let keeps_interval = match controls.block_time_ms {
        _ if controls.load_term.is_some() => false,
        None => true,
        Some(0) => controls.automine,
        Some(block_time_ms) => block_time_ms == options.block_time_ms,
    };
    let mut options = controls.override_block_options(options);
    if let Some(interval_ms) = empty_block_time_ms.filter(|_| keeps_interval) {
        options.empty_block_time_ms = interval_ms;
    }
    NextBlockOptions { cluster_options: options, automine: controls.automine && !is_paused }
}

/// The production options (gas limit, fee recipient, timing and fees) of the block that follows the
/// head.
#[derive(Clone, Debug)]
pub struct NextBlockOptions {
    /// The gas limit, fee recipient, block time and fees.
    pub cluster_options: ClusterOptions,
    /// Whether a transaction triggers a block on a chain without a block time.
    automine: bool,
}

impl NextBlockOptions {
    /// Merges the settings, this member's flags and the overrides of test methods.
    pub fn new(
        settings: &ReplicatedSettings,
        local: &LocalBlockOptions,
        overrides: &TestOverrides,
    ) -> Self {
        local.effective_options(settings, overrides.controls(), overrides.head().number + 1)
    }

    /// Returns the intervals between blocks.
    pub fn block_timing(&self) -> BlockTiming {
        let ClusterOptions { block_time_ms, empty_block_time_ms, .. } = self.cluster_options;
        BlockTiming {
            block_time_ms,
            empty_block_time_ms,
            mines_on_demand: !self.automine && block_time_ms == 0,
        }
    }
}

/// Returns the rules that a transaction must meet to enter the pool. They are the same on every
/// member at one log index.
pub fn current_tx_admission_rules(chain: &impl ChainView) -> TxAdmissionRules {
    let settings = chain.settings();
    let head = chain.head();
    let options = chain
        .development_state()
        .controls
        .override_block_options(settings.options_at(head.number + 1));
    let mut rules = TxAdmissionRules::after_head(settings.spec(), &head, &options);
    rules.cluster_version = settings.cluster_version();
    rules.allowlists = settings.stored_form().allowlists.clone();
    rules
}

/// Returns the base fee of a block on `parent`, or `None` before London.
pub(crate) fn next_base_fee(
    settings: &ReplicatedSettings,
    overrides: &TestOverrides,
    parent: &Sealed<Header>,
) -> Option<u64> {
    let attributes = BlockAttributes {
        timestamp: parent.timestamp,
        base_fee: overrides.controls().next.base_fee,
        gasless: settings.options_at(parent.number + 1).gasless,
        ..BlockAttributes::default()
    };
    next_block_header(settings.spec(), parent, &attributes).base_fee_per_gas
}

/// The leader that built a block, as the block's extra data records it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockProposer {
    /// The Raft term in which the block was built.
    pub term: u64,
    /// The node number of the member that built the block.
    pub member_number: NodeId,
}

impl BlockProposer {
    /// Reads the proposer from a header's extra data. Returns `None` for a block that no member has
    /// built.
    pub fn from_header(header: &Header) -> Option<Self> {
        let (term, member_number) =
            header.extra_data.strip_prefix(CLUSTER_EXTRA_DATA_PREFIX)?.split_first_chunk()?;
        let member_number = NodeId::from_be_bytes(member_number.try_into().ok()?);
        Some(Self { term: u64::from_be_bytes(*term), member_number })
    }

    /// Returns whether a header's extra data marks the block as built by a BlockRaFT leader.
    pub fn is_cluster_block(header: &Header) -> bool {
        header.extra_data.starts_with(CLUSTER_EXTRA_DATA_PREFIX)
    }

    /// Encodes the term and the proposer as a header's extra data.
    pub fn to_extra_data(&self) -> Bytes {
        [CLUSTER_EXTRA_DATA_PREFIX, &self.term.to_be_bytes(), &self.member_number.to_be_bytes()]
            .concat()
            .into()
    }
}

/// Returns the attributes of a block that the leader builds on `parent`, without the one-time
/// overrides of test RPC methods. Its prevRandao is the hash of the parent's hash and the block
/// number.
pub fn cluster_block_attributes(
    chain: &impl ChainView,
    local: &LocalBlockOptions,
    overrides: &TestOverrides,
    parent: &Sealed<Header>,
    timestamp: u64,
    extra_data: Bytes,
) -> BlockAttributes {
    let settings = chain.settings();
    let genesis = chain.genesis();
    let number = parent.number + 1;
    let options = local.effective_options(&settings, overrides.controls(), number).cluster_options;
    let fixed_randao = genesis.options.fork.as_ref().and_then(|forked| forked.prev_randao);
    let has_beacon_root = settings.spec().is_cancun_active_at_timestamp(timestamp);
    BlockAttributes {
        timestamp,
        fee_recipient: options.fee_recipient,
        gas_limit: options.gas_limit.unwrap_or(parent.gas_limit),
        prev_randao: fixed_randao.unwrap_or_else(|| {
            keccak256([parent.hash().as_slice(), &number.to_be_bytes()].concat())
        }),
        extra_data,
        parent_beacon_block_root: has_beacon_root.then_some(B256::ZERO),
        gasless: options.gasless,
        ..BlockAttributes::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_pauses_timed_blocks_and_keeps_instant_ones() {
        for (configured_ms, block_time_ms, is_instant) in [
            (0, None, true),
            (0, Some(0), true),
            (0, Some(1_000), false),
            (250, None, false),
            (250, Some(0), true),
            (250, Some(1_000), false),
        ] {
            for automine in [false, true] {
                let options =
                    ClusterOptions { block_time_ms: configured_ms, ..ClusterOptions::default() };
                let controls = DevelopmentControls {
                    block_time_ms,
                    automine,
                    load_term: Some(1),
                    ..DevelopmentControls::default()
                };
                let timing = apply_controls(options, &controls, None).block_timing();
                assert_eq!(timing.block_time_ms, 0);
                assert_eq!(
                    !timing.mines_on_demand,
                    is_instant && automine,
                    "{configured_ms}, {controls:?}"
                );
            }
        }
    }

    #[test]
    fn interval_of_empty_blocks_yields_only_to_a_clients_own_block_time() {
        for (block_time_ms, automine, expected) in [
            (None, true, 60_000),
            (Some(0), true, 60_000),
            (Some(250), true, 60_000),
            (Some(0), false, 0),
            (Some(1_000), true, 0),
        ] {
            let options = ClusterOptions { block_time_ms: 250, ..ClusterOptions::default() };
            let controls =
                DevelopmentControls { block_time_ms, automine, ..DevelopmentControls::default() };
            let options = apply_controls(options, &controls, Some(60_000)).cluster_options;
            assert_eq!(options.empty_block_time_ms, expected, "{block_time_ms:?}");
        }
    }
}
