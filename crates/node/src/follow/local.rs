//! Implements [`LocalChain`], through which the state machine for following reads this member's
//! chain.

use crate::chain::Chain;
use alloy_consensus::Header;
use alloy_eips::BlockNumHash;
use alloy_primitives::B256;
use blockraft_primitives::{ChainSpec, SignerEngine};
use blockraft_replica::{LocalChain, Origin, final_height};

/// Returns whether a block is final at once, as those of a BlockRaFT cluster, of IBFT and of QBFT
/// are. A payload that a cluster has built for a consensus client is not: its extra data marks it
/// as BlockRaFT's, but holds no [`Origin`].
pub(super) fn has_instant_finality(spec: &ChainSpec, header: &Header) -> bool {
    spec.foreign_engine(header).map_or_else(|| Origin::of(header).is_some(), SignerEngine::is_final)
}

impl LocalChain for Chain {
    fn head(&self) -> BlockNumHash {
        let head = self.store.head();
        BlockNumHash { number: head.number, hash: head.hash() }
    }

    fn hash_at(&self, number: u64) -> Option<B256> {
        Some(self.store.header(number).ok()??.hash())
    }

    fn finalized(&self) -> u64 {
        let hash = self.finality.borrow().finalized;
        let recorded = self.store.number_of(&hash).ok().flatten();
        let settings = self.store.settings();
        final_height(self.store.head_number(), recorded, |number| match self.store.header(number) {
            Ok(header) => header.is_some_and(|it| has_instant_finality(settings.spec(), &it)),
            // A failed read must not permit a reorganisation.
            Err(_) => true,
        })
    }

    fn oldest(&self) -> u64 {
        self.store.oldest_state().max(self.store.genesis().header.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locally_built_blocks_finalize_immediately_but_engine_payloads_do_not() {
        let spec = ChainSpec::new(&Default::default()).unwrap();
        let is_final =
            |extra_data| has_instant_finality(&spec, &Header { extra_data, ..Header::default() });
        assert!(is_final(Origin { term: 1, proposer: 1 }.extra_data()));
        assert!(!is_final(b"blockraft".as_slice().into()));
    }
}
