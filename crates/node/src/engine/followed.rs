//! Validates the blocks of a followed chain.
//!
//! They pass the checks of any payload. They are not replicated before they become the head, and verdicts are not cached: the
//! upstream can serve a block again, and a change of the settings can make an invalid block valid.

use super::{
    Engine,
    branch::tip_header,
    validate::{self, PayloadRules, Verdict},
};
use crate::{error::NodeError, import::ImportError};
use alloy_consensus::{Block, TxEnvelope};
use alloy_eips::eip7928::BlockAccessList;
use alloy_primitives::B256;
use blockraft_primitives::Transaction;
use blockraft_protocol::Branch;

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

impl Engine {
    /// Executes a block on the end of `branch`, and appends it if it is valid. Blocks while it does. Returns the rule that an
    /// invalid block breaks.
    pub(crate) fn extend(
        &self,
        branch: &mut Branch,
        FollowedBlock { hash, block, access_list, transactions }: &FollowedBlock,
    ) -> Result<Option<Box<ImportError>>, NodeError> {
        let parent = tip_header(&self.chain, branch)?;
        let rules = PayloadRules::of_followed(&self.builder, &block.header);
        let given = (*hash, block, access_list.as_ref());
        match validate::validate(
            &self.builder,
            &rules,
            branch,
            &parent,
            given,
            transactions.as_deref(),
        )? {
            Verdict::Valid(candidate) => {
                branch.payloads.push(*candidate);
                Ok(None)
            }
            Verdict::Invalid(error) => {
                self.chain.trie.abandon(*hash)?;
                self.chain.bad_blocks.insert(block.clone());
                Ok(Some(error))
            }
        }
    }
}
