//! `debug_executionWitness`: the input with which a client without state executes a block and
//! computes its state root.

use crate::{
    context::{api::Api, block_id::refuse_pending, workers::CancelToken},
    error::{RpcError, RpcResult},
    methods::{
        declaration::proof_at,
        module::{Module, Run},
    },
};
use alloy_eips::BlockId;
use blockraft_api::ExecutionWitness;

pub(crate) fn register(module: &mut Module) {
    module.add_cancellable(
        Run::Call,
        ["debug_executionWitness", "debug_executionWitnessByBlockHash"],
        proof_at(0),
        execution_witness,
    );
}

fn execution_witness(
    api: &Api,
    (id,): (BlockId,),
    cancel: &CancelToken,
) -> RpcResult<ExecutionWitness> {
    refuse_pending(id)?;
    let block = api.block(id)?.ok_or_else(|| RpcError::server("block not found"))?;
    let parent = block.number().checked_sub(1);
    let parent = parent.ok_or_else(|| RpcError::server("genesis has no witness"))?;
    if api.store.development().edits_on(parent).is_some() {
        let text = "the block has no witness: test methods changed accounts after its parent";
        return Err(RpcError::server(text));
    }
    Ok(api.backend.witness(&block, &|| cancel.is_set())?)
}
