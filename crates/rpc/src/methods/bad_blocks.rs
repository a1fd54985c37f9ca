//! `debug_getBadBlocks`: payloads that this member checked and found invalid.

use crate::{
    context::{json_conversion, sender_recovery},
    methods::{
        method_metadata::LOCAL_READ,
        registry::{MethodRegistry, RpcMethodThreadPolicy},
    },
};
use alloy_consensus::{Block, TxEnvelope};
use alloy_primitives::{B256, Bytes};
use blockraft_primitives::{ChainSpec, SealedBlock};
use serde::Serialize;

pub(crate) fn register(module: &mut MethodRegistry) {
    module.add(RpcMethodThreadPolicy::EvmCall, "debug_getBadBlocks", LOCAL_READ, |api, ()| {
        Ok(api
            .backend
            .bad_blocks()
            .list()
            .iter()
            .map(|block| BadBlock::new(&api.chain_spec(), block))
            .collect::<Vec<_>>())
    });
}

#[derive(Serialize)]
struct BadBlock {
    hash: B256,
    block: alloy_rpc_types_eth::Block,
    rlp: Bytes,
}

impl BadBlock {
    fn new(spec: &ChainSpec, block: &Block<TxEnvelope>) -> Self {
        // The block may be bad because of an invalid signature. In that case geth shows the zero
        // address as the sender.
        let signers = sender_recovery::recover_senders(&block.body.transactions);
        let signers = signers.into_iter().map(Option::unwrap_or_default);
        let sealed = SealedBlock {
            header: spec.seal_header(block.header.clone()),
            transactions: sender_recovery::attach_senders(&block.body.transactions, signers),
            receipts: Vec::new(),
            ommers: block.body.ommers.clone(),
            withdrawals: block.body.withdrawals.clone(),
        };
        let rlp = alloy_rlp::encode(block).into();
        Self { hash: sealed.hash(), block: json_conversion::to_rpc_block(&sealed, true), rlp }
    }
}
