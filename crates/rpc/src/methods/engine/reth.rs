//! reth's variants of the Engine API, which benchmark harnesses call: a block as RLP, and no versions.

use super::{
    methods::Engine,
    payload::{PayloadError, decode_access_list},
};
use crate::{
    context::api::Api,
    error::{RpcError, RpcResult},
    methods::{module::Module, params::Deferred},
};
use alloy_consensus::{Block, TxEnvelope, proofs::calculate_transaction_root};
use alloy_primitives::{Bytes, keccak256};
use alloy_rpc_types_engine::{ForkchoiceState, PayloadStatus, PayloadStatusEnum};
use blockraft_api::EngineCall;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tokio::time::Instant;

/// A block's RLP, alone or with that of its access list.
#[derive(Deserialize)]
#[serde(untagged, expecting = "a block's RLP, or an object with `block` and `bal`")]
enum BlockParam {
    Alone(Bytes),
    WithList { block: Bytes, bal: Option<Bytes> },
}

/// The block, and whether to wait for persistence and for caches. Both flags are irrelevant here: a block is reported valid only
/// once it is in a majority's log, and no cache is locked.
type Params = (BlockParam, Option<bool>, Option<bool>);

#[derive(Serialize)]
struct TimedStatus {
    #[serde(flatten)]
    status: PayloadStatus,
    latency_us: u64,
    persistence_wait_us: u64,
}

pub(super) fn register(module: &mut Module, engine: &Engine) {
    let own = engine.clone();
    module.add_async("reth_newPayload", move |api, params| new_payload(api, own.clone(), params));
    let engine = engine.clone();
    module.add_async("reth_forkchoiceUpdated", move |_, (state,): (ForkchoiceState,)| {
        let engine = engine.clone();
        async move { engine.ask(|reply| EngineCall::Forkchoice { state, build: None, reply }).await }
    });
}

async fn new_payload(
    api: Arc<Api>,
    engine: Engine,
    params: Deferred<Params>,
) -> RpcResult<TimedStatus> {
    let decoded = api.workers.read(move || {
        let (rlp, list) = match params.parse()?.0 {
            BlockParam::Alone(block) => (block, None),
            BlockParam::WithList { block, bal } => (block, bal),
        };
        let block: Block<TxEnvelope> =
            alloy_rlp::decode_exact(rlp).map_err(|error| RpcError::invalid_argument(0, error))?;
        let is_other = list
            .as_ref()
            .is_some_and(|list| Some(keccak256(list)) != block.header.block_access_list_hash);
        let list = if is_other {
            Err(PayloadError::OtherAccessList)
        } else {
            decode_access_list(list.as_ref())
        };
        let list = list.and_then(|list| check_body(&block).map(|()| list));
        Ok((block.header.hash_slow(), Box::new(block), list))
    });
    let (hash, block, access_list) = decoded.await?;
    let began = Instant::now();
    let status = match access_list {
        Ok(access_list) => {
            engine.ask(|reply| EngineCall::NewPayload { hash, block, access_list, reply }).await?
        }
        Err(error) => PayloadStatus::from_status(PayloadStatusEnum::Invalid {
            validation_error: error.to_string(),
        }),
    };
    Ok(TimedStatus {
        status,
        latency_us: began.elapsed().as_micros() as u64,
        persistence_wait_us: 0,
    })
}

/// Checks that the body matches the header. A mismatching body must not reach the engine, which would cache the hash of a possibly
/// valid block as invalid.
fn check_body(Block { header, body }: &Block<TxEnvelope>) -> Result<(), PayloadError> {
    let is_own = calculate_transaction_root(&body.transactions) == header.transactions_root
        && body.calculate_withdrawals_root() == header.withdrawals_root
        && body.calculate_ommers_root() == header.ommers_hash;
    if is_own { Ok(()) } else { Err(PayloadError::OtherBody) }
}
