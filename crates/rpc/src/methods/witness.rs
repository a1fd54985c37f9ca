//! `debug_executionWitness`: the input with which a client without state executes a block and
//! computes its state root.

use crate::{
    context::{RpcApi, block_id::refuse_pending_block, workers::CancelToken},
    error::{RpcError, RpcResult},
    methods::{
        method_metadata::proof_read_at_param,
        registry::{MethodRegistry, RpcMethodThreadPolicy},
    },
};
use alloy_eips::BlockId;
use blockraft_api::ExecutionWitness;

pub(crate) fn register(module: &mut MethodRegistry) {
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        ["debug_executionWitness", "debug_executionWitnessByBlockHash"],
        proof_read_at_param(0),
        execution_witness,
    );
}

fn execution_witness(
    api: &RpcApi,
    (id,): (BlockId,),
    cancel: &CancelToken,
) -> RpcResult<ExecutionWitness> {
    refuse_pending_block(id)?;
    let block = api.block(id)?.ok_or_else(|| RpcError::server("block not found"))?;
    let parent = block.number().checked_sub(1);
    let parent =
        parent.ok_or_else(|| RpcError::server("the genesis block has no execution witness"))?;
    api.ensure_block_has_changes(block.number())?;
    if api.store.development_state().has_account_edits_at_block(parent) {
        let text = "the block has no witness, because test methods (such as anvil_setBalance) \
                    changed the state between it and its parent";
        return Err(RpcError::server(text));
    }
    Ok(api.backend.execution_witness(&block, &|| cancel.should_stop())?)
}
