//! `debug_getBadBlocks`: payloads that this member checked and found invalid.

use crate::{
    context::{convert, senders},
    methods::registry::Registry,
};
use alloy_consensus::{Block, Sealable, TxEnvelope};
use alloy_primitives::{B256, Bytes};
use blockraft_primitives::{SealedBlock, limits::RPC_BAD_BLOCK_COUNT_MAX};
use parking_lot::Mutex;
use serde::Serialize;
use std::{collections::VecDeque, sync::Arc};

/// The last invalid blocks since the node started, newest first. The Engine API's task writes it, the RPC server reads it.
#[derive(Debug, Default)]
pub struct BadBlocks(Mutex<VecDeque<Arc<Block<TxEnvelope>>>>);

impl BadBlocks {
    /// Adds a block, and forgets the oldest one beyond the limit.
    pub fn insert(&self, block: Block<TxEnvelope>) {
        let mut blocks = self.0.lock();
        blocks.retain(|known| known.header != block.header);
        blocks.push_front(Arc::new(block));
        blocks.truncate(RPC_BAD_BLOCK_COUNT_MAX);
    }
}

pub(crate) fn register(registry: &mut Registry) {
    registry.call("debug_getBadBlocks", 0, |api, _, _| {
        let blocks = api.bad_blocks.0.lock().clone();
        Ok(blocks.iter().map(|block| BadBlock::new(block)).collect::<Vec<_>>())
    });
}

#[derive(Serialize)]
struct BadBlock {
    hash: B256,
    block: alloy_rpc_types_eth::Block,
    rlp: Bytes,
}

impl BadBlock {
    fn new(block: &Block<TxEnvelope>) -> Self {
        // The signature may be what is wrong. geth shows the zero address as the sender then.
        let signers = senders::recover(&block.body.transactions);
        let signers = signers.into_iter().map(Option::unwrap_or_default);
        let sealed = SealedBlock {
            header: block.header.clone().seal_slow(),
            transactions: senders::attach(&block.body.transactions, signers),
            receipts: Vec::new(),
            ommers: block.body.ommers.clone(),
            withdrawals: block.body.withdrawals.clone(),
        };
        let rlp = alloy_rlp::encode(block).into();
        Self { hash: sealed.hash(), block: convert::block(&sealed, true), rlp }
    }
}
