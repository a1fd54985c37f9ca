//! The options and header attributes of the next block. Admission, block building and RPC methods
//! all read them here.
//!
//! In rising order of precedence, options come from the genesis, a member's flags, the replicated
//! settings, and test methods.

use crate::ChainView;
use alloy_consensus::{Header, Sealed};
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::{Address, B256, Bytes, keccak256};
use blockraft_execution::{BlockAttributes, next_header};
use blockraft_primitives::{BlockTiming, ClusterOptions, Controls, NodeId, Settings};
use blockraft_txpool::AdmissionRules;

/// The prefix of the extra data of a cluster's own blocks.
const EXTRA_DATA_PREFIX: &[u8] = b"blockraft";

/// The block options that a member's command-line flags may set. They affect only the blocks that
/// it proposes, never how an entry is applied.
#[derive(Clone, Copy, Debug, Default)]
pub struct LocalOptions {
    /// Milliseconds between blocks, unless the settings specify them.
    pub block_time_ms: Option<u64>,
    /// The recipient of priority fees, unless the settings specify one.
    pub fee_recipient: Option<Address>,
}

impl LocalOptions {
    /// Merges the options of the block at height `number` from all sources.
    fn merge(&self, settings: &Settings, controls: &Controls, number: u64) -> ClusterOptions {
        let set = settings.set_at(number);
        let mut options = settings.at(number);
        if let (None, Some(block_time_ms)) = (set.block_time_ms, self.block_time_ms) {
            options.block_time_ms = block_time_ms;
        }
        if let (None, Some(fee_recipient)) = (set.fee_recipient, self.fee_recipient) {
            options.fee_recipient = fee_recipient;
        }
        controls.over(options)
    }
}

/// The options of the block that follows the head.
#[derive(Clone, Debug)]
pub struct NextBlockContext {
    /// The gas limit, fee recipient, block time and fees.
    pub options: ClusterOptions,
    /// Whether a transaction triggers a block on a chain without a block time.
    automine: bool,
}

impl NextBlockContext {
    /// Reads the next block's options from the chain, merged with this member's flags.
    pub fn of(chain: &impl ChainView, local: &LocalOptions) -> Self {
        let controls = &chain.development().controls;
        let options = local.merge(&chain.settings(), controls, chain.head().number + 1);
        Self { options, automine: controls.automine }
    }

    /// Returns the intervals between blocks.
    pub fn timing(&self) -> BlockTiming {
        let ClusterOptions { block_time_ms, empty_block_time_ms, .. } = self.options;
        BlockTiming {
            block_time_ms,
            empty_block_time_ms,
            on_demand: !self.automine && block_time_ms == 0,
        }
    }
}

/// Returns the rules that a transaction must meet to enter the pool. They are the same on every
/// member at one log index.
pub fn admission_rules(chain: &impl ChainView) -> AdmissionRules {
    let settings = chain.settings();
    let head = chain.head();
    let options = chain.development().controls.over(settings.at(head.number + 1));
    let mut rules = AdmissionRules::at(settings.spec(), &head, &options);
    rules.version = settings.version();
    rules.allowlists = settings.record().allowlists.clone();
    rules
}

/// Returns the next block's base fee on a development chain, which refuses transactions that offer
/// less. Other chains keep such transactions in the pool, and return `None`.
pub fn least_fee(chain: &impl ChainView) -> Option<u64> {
    chain.settings().is_development().then(|| next_base_fee(chain, &chain.head())).flatten()
}

/// Returns the base fee of a block on `parent`, or `None` before London.
pub(crate) fn next_base_fee(chain: &impl ChainView, parent: &Sealed<Header>) -> Option<u64> {
    let settings = chain.settings();
    let attributes = BlockAttributes {
        timestamp: parent.timestamp,
        base_fee: chain.development().controls.next.base_fee,
        gasless: settings.at(parent.number + 1).gasless,
        ..BlockAttributes::default()
    };
    next_header(settings.spec(), parent, &attributes).base_fee_per_gas
}

/// The leader that built a block, as the block's extra data records it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The Raft term in which the block was built.
    pub term: u64,
    /// The node number of the member that built the block.
    pub proposer: NodeId,
}

impl Origin {
    /// Reads the proposer from a header's extra data. Returns `None` for a block that no member has
    /// built.
    pub fn of(header: &Header) -> Option<Self> {
        let (term, proposer) =
            header.extra_data.strip_prefix(EXTRA_DATA_PREFIX)?.split_first_chunk()?;
        let proposer = NodeId::from_be_bytes(proposer.try_into().ok()?);
        Some(Self { term: u64::from_be_bytes(*term), proposer })
    }

    /// Returns whether a header's extra data marks it as a cluster's own block.
    pub fn is_marked(header: &Header) -> bool {
        header.extra_data.starts_with(EXTRA_DATA_PREFIX)
    }

    /// Encodes the term and the proposer as a header's extra data.
    pub fn extra_data(&self) -> Bytes {
        [EXTRA_DATA_PREFIX, &self.term.to_be_bytes(), &self.proposer.to_be_bytes()].concat().into()
    }
}

/// Returns the attributes of a cluster's own block on `parent`, without the one-time overrides of
/// test methods. Its prevRandao is the hash of the parent's hash and the block number.
pub fn block_attributes(
    chain: &impl ChainView,
    local: &LocalOptions,
    parent: &Sealed<Header>,
    timestamp: u64,
    origin: Origin,
) -> BlockAttributes {
    let settings = chain.settings();
    let genesis = chain.genesis();
    let number = parent.number + 1;
    let options = local.merge(&settings, &chain.development().controls, number);
    let fixed_randao = genesis.options.fork.as_ref().and_then(|forked| forked.prev_randao);
    let has_beacon_root = settings.spec().is_cancun_active_at_timestamp(timestamp);
    BlockAttributes {
        timestamp,
        fee_recipient: options.fee_recipient,
        gas_limit: options.gas_limit.unwrap_or(parent.gas_limit),
        prev_randao: fixed_randao.unwrap_or_else(|| {
            keccak256([parent.hash().as_slice(), &number.to_be_bytes()].concat())
        }),
        extra_data: origin.extra_data(),
        parent_beacon_block_root: has_beacon_root.then_some(B256::ZERO),
        gasless: options.gasless,
        ..BlockAttributes::default()
    }
}
