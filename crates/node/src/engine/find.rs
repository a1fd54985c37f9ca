//! The way to a block that a consensus client names: what this member was asked for itself, what the log says of other members,
//! and what other members have.

use super::Engine;
use alloy_consensus::{Block, TxEnvelope};
use alloy_eips::eip7928::BlockAccessList;
use alloy_primitives::B256;
use alloy_rlp::Decodable;
use blockraft_api::EngineError;
use blockraft_primitives::{NamedPayload, limits::ENGINE_REORG_BLOCK_COUNT_MAX};
use blockraft_protocol::Branch;
use std::sync::Arc;
use tokio::time::Instant;

impl Engine {
    /// The way to a block that any member knows; `None` where none does, or where a block on the way is invalid.
    pub(super) async fn find(
        &mut self,
        tip: B256,
        deadline: Instant,
    ) -> Result<Option<Branch>, EngineError> {
        if let Some(branch) = self.find_here(tip)? {
            return Ok(Some(branch));
        }
        if self.payloads.get_invalid(&tip).is_some() {
            return Ok(None);
        }
        // This member may not have applied yet what was said to another one.
        self.proposer.catch_up(deadline).await?;
        if let Some(branch) = self.find_here(tip)? {
            return Ok(Some(branch));
        }
        self.fetch(tip).await?;
        self.find_here(tip)
    }

    /// The same of what this member has. It executes payloads that others were told of.
    fn find_here(&mut self, tip: B256) -> Result<Option<Branch>, EngineError> {
        if let Some(branch) = self.branch(tip)? {
            return Ok(Some(branch));
        }
        let Ok(path) = self.path(tip)? else { return Ok(None) };
        for payload in path {
            let (block, access_list) = decode(&payload)?;
            let Some(branch) = self.branch(payload.parent)? else { return Ok(None) };
            let judged = tokio::task::block_in_place(|| {
                self.execute_on_branch((payload.hash, &block, access_list.as_ref()), branch)
            });
            if !judged?.is_valid() {
                return Ok(None);
            }
        }
        self.branch(tip)
    }

    /// Payloads that no client has named to this member, up to `tip`; the hash that is missing where there is a gap.
    fn path(&self, tip: B256) -> Result<Result<Vec<Arc<NamedPayload>>, B256>, EngineError> {
        let named = self.chain.named.lock();
        named.path(tip, |hash| {
            Ok(self.payloads.get(hash).is_some() || self.committed(hash)?.is_some())
        })
    }

    /// Asks the other members for what is missing. One that came by a snapshot lacks what the log held before it.
    async fn fetch(&mut self, tip: B256) -> Result<(), EngineError> {
        for _ in 0..ENGINE_REORG_BLOCK_COUNT_MAX {
            let Err(missing) = self.path(tip)? else { return Ok(()) };
            let Some(payload) = self.proposer.fetch(missing).await else { return Ok(()) };
            self.chain.named.lock().insert(payload);
        }
        Ok(())
    }
}

type DecodedPayload = (Block<TxEnvelope>, Option<BlockAccessList>);

fn decode(payload: &NamedPayload) -> Result<DecodedPayload, EngineError> {
    let corrupt = |error: alloy_rlp::Error| {
        let problem = format!("payload {} in the log: {error}", payload.hash);
        EngineError::Internal(problem)
    };
    let block = Block::decode(&mut payload.block.as_ref()).map_err(corrupt)?;
    let list = payload.access_list.as_ref();
    let list = list.map(|list| BlockAccessList::decode(&mut list.as_ref())).transpose();
    Ok((block, list.map_err(corrupt)?))
}
