//! The header attributes of the next block. The leader builds with them, and every forecast of the
//! RPC server runs in them.

use crate::{
    BlockProposer, ChainView, LocalBlockOptions, NextBlockOptions, TestOverrides,
    cluster_block_attributes,
};
use alloy_consensus::{Header, Sealed};
use alloy_primitives::{Address, B256, Bytes};
use blockraft_execution::BlockAttributes;

/// A stand-in for the fee recipient that another block producer will choose. Like a real one, it is
/// not zero, which would be cheaper to store. It has no key, so no call gains from its being warm.
const FEE_RECIPIENT_STAND_IN: Address = Address::repeat_byte(0xfe);
/// A stand-in for the beacon root that a consensus client will supply.
const BEACON_ROOT_STAND_IN: B256 = B256::repeat_byte(0xfe);

/// Returns the attributes that a block on `parent` would have if it were built at `now_ms`, without
/// the extra data that names its leader. `parent` is the head or the pending block.
///
/// If a consensus client or another chain supplies the blocks, each value that this node cannot
/// know has a stand-in that costs the same gas.
pub fn forecast_block_attributes(
    chain: &impl ChainView,
    local: &LocalBlockOptions,
    parent: &Sealed<Header>,
    now_ms: u64,
    has_consensus_client: bool,
) -> BlockAttributes {
    let head = chain.head();
    let overrides =
        TestOverrides::read(chain).after_blocks(usize::from(parent.number > head.number));
    let options = NextBlockOptions::new(&chain.settings(), local, &overrides);
    let block_time_ms = options.cluster_options.block_time_ms;
    // The Engine API never repeats a timestamp.
    let earliest = earliest_block_timestamp(parent.timestamp, block_time_ms)
        .max(parent.timestamp.saturating_add(has_consensus_client.into()));
    let time = BlockBuildTime { timestamp: earliest.max(now_ms / 1000), now_ms };
    let mut attributes =
        next_block_attributes(chain, local, parent, &overrides, time, Bytes::new());

    let is_following = chain.settings().logged_kind().is_following();
    if is_following && BlockProposer::from_header(&head).is_some() {
        // The upstream is a cluster, whose leader chooses all other values as this one would.
        attributes.fee_recipient = head.beneficiary;
    } else if is_following || has_consensus_client {
        if attributes.fee_recipient.is_zero() {
            attributes.fee_recipient = FEE_RECIPIENT_STAND_IN;
        }
        if let Some(root) = &mut attributes.parent_beacon_block_root {
            *root = BEACON_ROOT_STAND_IN;
        }
    }
    attributes
}

/// Returns the attributes of the block on `parent`.
pub(crate) fn next_block_attributes(
    chain: &impl ChainView,
    local: &LocalBlockOptions,
    parent: &Sealed<Header>,
    overrides: &TestOverrides,
    time: BlockBuildTime,
    extra_data: Bytes,
) -> BlockAttributes {
    let settings = chain.settings();
    let controls = overrides.controls();

    let mut timestamp = time.timestamp;
    if settings.logged_kind().is_development || chain.is_forked_chain() {
        let options = NextBlockOptions::new(&settings, local, overrides);
        let block_time_ms = options.cluster_options.block_time_ms;
        let earliest = earliest_block_timestamp(parent.timestamp, block_time_ms);
        timestamp = controls.next_block_timestamp(time.now_ms, parent, earliest);
    }
    let timestamp = timestamp.max(settings.earliest_upgrade_timestamp(parent.number + 1));

    let defaults = cluster_block_attributes(chain, local, overrides, parent, timestamp, extra_data);
    let next = &controls.next;
    BlockAttributes {
        base_fee: next.base_fee,
        use_exact_gas_limit: overrides.has_exact_gas_limit(),
        prev_randao: next.prev_randao.unwrap_or(defaults.prev_randao),
        parent_beacon_block_root: defaults
            .parent_beacon_block_root
            .map(|root| next.beacon_root.unwrap_or(root)),
        ..defaults
    }
}

/// Returns the lowest timestamp of a block. It is above the parent's if the block time is at least
/// a second.
pub(crate) fn earliest_block_timestamp(parent_timestamp: u64, block_time_ms: u64) -> u64 {
    parent_timestamp.saturating_add(u64::from(block_time_ms >= 1000))
}

/// The time at which a block is built.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BlockBuildTime {
    /// The block's timestamp, unless test RPC methods control the chain's clock.
    pub(crate) timestamp: u64,
    /// This member's clock, in milliseconds since 1970.
    pub(crate) now_ms: u64,
}
