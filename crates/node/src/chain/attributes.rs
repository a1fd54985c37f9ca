//! The attributes and the base fee of the blocks that a cluster makes itself.

use super::BlockBuilder;
use crate::observe::origin::extra_data;
use alloy_consensus::{Header, Sealed};
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::{B256, keccak256};
use blockraft_execution::{BlockAttributes, next_header};
use blockraft_primitives::{NodeId, Settings};

impl BlockBuilder {
    /// The attributes of a cluster's own block: prevRandao is keccak256(parent hash, number), and the extra data holds term and
    /// proposer.
    pub(super) fn attributes(
        &self,
        settings: &Settings,
        parent: &Sealed<Header>,
        (timestamp, term, proposer): (u64, u64, NodeId),
    ) -> BlockAttributes {
        let controls = &self.chain.store.development().controls;
        let options = self.chain.options_at(settings, controls, parent.number + 1);
        let number = (parent.number + 1).to_be_bytes();
        let fixed_randao =
            self.chain.store.genesis().options.fork.as_ref().and_then(|forked| forked.prev_randao);
        BlockAttributes {
            timestamp,
            fee_recipient: options.fee_recipient,
            gas_limit: options.gas_limit.unwrap_or(parent.gas_limit),
            prev_randao: fixed_randao
                .unwrap_or_else(|| keccak256([parent.hash().as_slice(), &number].concat())),
            extra_data: extra_data(term, proposer),
            parent_beacon_block_root: settings
                .spec()
                .is_cancun_active_at_timestamp(timestamp)
                .then_some(B256::ZERO),
            withdrawals: Vec::new(),
            slot_number: None,
            gasless: options.gasless,
            base_fee: None,
            exact_gas_limit: false,
            difficulty: None,
        }
    }

    /// The base fee of a block on `parent`; it does not depend on the timestamp.
    pub(super) fn next_base_fee(&self, parent: &Sealed<Header>) -> u128 {
        let settings = self.chain.store.settings();
        let mut attributes = self.attributes(&settings, parent, (parent.timestamp, 0, 0));
        attributes.base_fee = self.chain.store.development().controls.next.base_fee;
        base_fee(&settings, parent, &attributes)
    }
}

/// The base fee of the block with these attributes; 0 before London.
pub(super) fn base_fee(
    settings: &Settings,
    parent: &Sealed<Header>,
    attributes: &BlockAttributes,
) -> u128 {
    let header = next_header(settings.spec(), parent, attributes);
    header.base_fee_per_gas.map_or(0, u128::from)
}
