//! Finds the branch to a block that a consensus client refers to, using this member's own payloads,
//! those in the log, and those that other members hold.

use super::{EngineApiTask, UnvalidatedPayloadBlock};
use alloy_consensus::{Block, TxEnvelope};
use alloy_eips::eip7928::BlockAccessList;
use alloy_primitives::B256;
use alloy_rlp::Decodable;
use blockraft_api::EngineApiError;
use blockraft_primitives::{SubmittedPayload, limits::ENGINE_REORG_BLOCK_COUNT_MAX};
use blockraft_replica::PayloadBranch;
use std::sync::Arc;
use tokio::time::Instant;

impl EngineApiTask {
    /// Returns the branch of payloads that leads to `tip`, searching all members. Returns `None` if
    /// no member knows it, or if a block on the branch is invalid.
    pub(super) async fn find_branch(
        &mut self,
        tip: B256,
        deadline: Instant,
    ) -> Result<Option<PayloadBranch>, EngineApiError> {
        if let Some(branch) = self.find_branch_locally(tip)? {
            return Ok(Some(branch));
        }
        if self.payloads.get_invalid(&tip).is_some() {
            return Ok(None);
        }
        // This member may not have applied a payload that was sent to another member yet.
        self.proposer.catch_up(deadline).await?;
        if let Some(branch) = self.find_branch_locally(tip)? {
            return Ok(Some(branch));
        }
        self.fetch_missing_payloads(tip).await?;
        self.find_branch_locally(tip)
    }

    /// Returns the branch of payloads that leads to `tip` using only local data. Executes any
    /// payloads on it that were sent to other members.
    fn find_branch_locally(&mut self, tip: B256) -> Result<Option<PayloadBranch>, EngineApiError> {
        if let Some(branch) = self.validated_branch_to(tip)? {
            return Ok(Some(branch));
        }
        let Ok(path) = self.unexecuted_payloads_to(tip)? else { return Ok(None) };
        for payload in path {
            let (block, access_list) = decode_submitted_payload(&payload)?;
            let Some(branch) = self.validated_branch_to(payload.parent_hash)? else {
                return Ok(None);
            };
            let input = UnvalidatedPayloadBlock {
                hash: payload.hash,
                block: &block,
                access_list: access_list.as_ref(),
            };
            let status = tokio::task::block_in_place(|| self.execute_on_branch(input, branch));
            if !status?.is_valid() {
                return Ok(None);
            }
        }
        self.validated_branch_to(tip)
    }

    /// Returns the replicated payloads up to `tip` that this member has not executed. If there is a
    /// gap, the inner error is the missing hash.
    fn unexecuted_payloads_to(
        &self,
        tip: B256,
    ) -> Result<Result<Vec<Arc<SubmittedPayload>>, B256>, EngineApiError> {
        let submitted = self.chain.submitted_payloads.lock();
        submitted.path_to(tip, |hash| {
            Ok(self.payloads.get(hash).is_some() || self.canonical_block_number(hash)?.is_some())
        })
    }

    /// Fetches missing payloads from other members. A member that joined by snapshot lacks the
    /// payloads from the log before it.
    async fn fetch_missing_payloads(&mut self, tip: B256) -> Result<(), EngineApiError> {
        for _ in 0..ENGINE_REORG_BLOCK_COUNT_MAX {
            let Err(missing) = self.unexecuted_payloads_to(tip)? else { return Ok(()) };
            let Some(payload) = self.proposer.fetch_payload_from_peers(missing).await else {
                return Ok(());
            };
            self.chain.submitted_payloads.lock().insert(payload);
        }
        Ok(())
    }
}

type DecodedPayload = (Block<TxEnvelope>, Option<BlockAccessList>);

fn decode_submitted_payload(payload: &SubmittedPayload) -> Result<DecodedPayload, EngineApiError> {
    let corrupt = |error: alloy_rlp::Error| {
        let problem = format!("cannot decode payload {} from the Raft log: {error}", payload.hash);
        EngineApiError::Internal(problem)
    };
    let block = Block::decode(&mut payload.block_rlp.as_ref()).map_err(corrupt)?;
    let list = payload.access_list.as_ref();
    let list = list.map(|list| BlockAccessList::decode(&mut list.as_ref())).transpose();
    Ok((block, list.map_err(corrupt)?))
}
