//! Validates the blocks of a followed chain.
//!
//! They pass the checks of any payload. They are not replicated before they become the head, and
//! verdicts are not cached: the upstream can serve a block again, and a change of the settings can
//! make an invalid block valid.

use super::{
    BranchState, Engine, PayloadInput,
    branch::tip_header,
    validate::{self, PayloadRules, Verdict},
};
use crate::{error::NodeError, import::ImportError, sharing::senders::recover_block};
use alloy_consensus::{Block, TxEnvelope};
use alloy_eips::eip7928::BlockAccessList;
use alloy_primitives::B256;
use blockraft_execution::execute_block;
use blockraft_primitives::{Transaction, Variant};
use blockraft_replica::Branch;
use std::sync::Arc;

/// A block that was fetched from the upstream.
#[derive(Debug)]
pub(crate) struct FollowedBlock {
    pub(crate) hash: B256,
    pub(crate) block: Block<TxEnvelope>,
    /// The access list that the header commits to, if the upstream serves it.
    pub(crate) access_list: Option<BlockAccessList>,
    /// The transactions with their senders, if those were recovered in advance.
    pub(crate) transactions: Option<Vec<Transaction>>,
}

/// The reason why a followed chain's block was not appended to a branch.
#[derive(Debug)]
pub(crate) enum Obstacle {
    /// The block violates a consensus rule.
    Invalid(Box<ImportError>),
    /// The block is valid only under this client variant of the proof-of-authority rules, which the
    /// log must record first.
    OtherVariant(Variant),
}

impl Engine {
    /// Executes a block at the tip of `branch`, and appends it if it is valid. Blocks the calling
    /// thread.
    pub(crate) fn extend(
        &self,
        branch: &mut Branch,
        FollowedBlock { hash, block, access_list, transactions }: &FollowedBlock,
    ) -> Result<Option<Obstacle>, NodeError> {
        let parent = tip_header(&self.chain, branch)?;
        let rules = PayloadRules::of_followed(&self.builder, &block.header);
        let payload = PayloadInput { hash: *hash, block, access_list: access_list.as_ref() };
        match validate::validate(
            &self.builder,
            &rules,
            branch,
            &parent,
            payload,
            transactions.as_deref(),
        )? {
            Verdict::Valid(candidate) => {
                branch.payloads.push(*candidate);
                Ok(None)
            }
            Verdict::Invalid(error) => {
                self.chain.trie.abandon(*hash)?;
                if error.is_of_execution()
                    && let Some(variant) = self.find_variant(&rules, branch, *hash, block)?
                {
                    return Ok(Some(Obstacle::OtherVariant(variant)));
                }
                self.chain.bad_blocks.insert(block.clone());
                Ok(Some(Obstacle::Invalid(error)))
            }
        }
    }

    /// Returns another client variant of the proof-of-authority rules under which a followed block
    /// yields its header's state root. Other members do not know the variant, so the block is
    /// executed only locally.
    fn find_variant(
        &self,
        rules: &PayloadRules,
        branch: &Branch,
        hash: B256,
        Block { header, body }: &Block<TxEnvelope>,
    ) -> Result<Option<Variant>, NodeError> {
        let indexed: Vec<_> = body.transactions.iter().enumerate().collect();
        let recovered = recover_block(&rules.spec, header.number, &indexed);
        let transactions: Vec<_> = recovered.into_iter().flatten().collect();
        let withdrawals = body.withdrawals.as_ref().map_or(&[][..], |list| list.as_slice());
        let state = BranchState::new(&self.chain, branch)?;
        for variant in rules.spec.other_variants(header) {
            let spec = rules.spec.with_variant(header.number, variant.clone());
            if let Ok(executed) =
                execute_block(&spec, &state, header, &transactions, &[], withdrawals)
            {
                let root =
                    self.chain.trie.root_after(branch, &Arc::new(executed.diff), |_| hash)?;
                self.chain.trie.abandon(hash)?;
                if root == header.state_root {
                    return Ok(Some(variant));
                }
            }
        }
        Ok(None)
    }
}
