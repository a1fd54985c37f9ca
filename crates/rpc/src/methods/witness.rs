//! `debug_executionWitness`: the input with which a client without state executes a block and computes its state root.

use crate::{
    ProofError,
    context::api::Api,
    error::{RpcError, RpcResult},
    methods::{args::Args, registry::Registry},
};
use alloy_primitives::Bytes;
use blockraft_primitives::SealedBlock;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The part of the parent's state and of the chain that a block needs, in reth's form.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecutionWitness {
    /// RLP of nodes of the account trie and of storage tries.
    pub state: BTreeSet<Bytes>,
    /// The code that the block reads.
    pub codes: BTreeSet<Bytes>,
    /// The addresses that it reads, each followed by its slots; not hashed.
    pub keys: Vec<Bytes>,
    /// RLP of the headers from the oldest one that `BLOCKHASH` asks for up to the parent.
    pub headers: Vec<Bytes>,
}

/// Makes the witness of a block of the chain other than the genesis.
pub type WitnessSource = dyn Fn(&SealedBlock) -> Result<ExecutionWitness, ProofError> + Send + Sync;

pub(crate) fn register(registry: &mut Registry) {
    for name in ["debug_executionWitness", "debug_executionWitnessByBlockHash"] {
        registry.call(name, 1, |api, args, _| execution_witness(api, args));
    }
}

fn execution_witness(api: &Api, args: &Args) -> RpcResult<ExecutionWitness> {
    let block = api.block(args.required(0)?)?.ok_or_else(|| RpcError::server("block not found"))?;
    let parent = block.number().checked_sub(1);
    let parent = parent.ok_or_else(|| RpcError::server("genesis has no witness"))?;
    if api.store.development().edits_on(parent).is_some() {
        let text = "the block has no witness: test methods changed accounts after its parent";
        return Err(RpcError::server(text));
    }
    Ok((api.witnesses)(&block)?)
}
