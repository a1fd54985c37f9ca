//! Flat traces together with the addresses of their creations, which OpenEthereum's format omits
//! for those that fail.

use super::{TraceBudget, env_of, state_before_transaction, watch};
use crate::{
    context::{api::Api, workers::CancelToken},
    error::RpcResult,
};
use alloy_primitives::{Address, B256};
use alloy_rpc_types_trace::parity::TransactionTrace;
use revm_inspectors::tracing::{TracingInspector, TracingInspectorConfig};

/// Returns the calls of a transaction, and the address of each creation among them, in order.
/// Returns `None` if no block includes the transaction.
pub(crate) fn calls_and_creations(
    api: &Api,
    hash: &B256,
    cancel: &CancelToken,
) -> RpcResult<Option<(Vec<TransactionTrace>, Vec<Address>)>> {
    let Some((header, included)) = api.locate(hash)? else { return Ok(None) };
    let mut simulation = state_before_transaction(api, &header, included.index, cancel)?;
    let tracer = TracingInspector::new(TracingInspectorConfig::default_parity())
        .with_limits(TraceBudget::default().limits());
    let (tracer, _) = watch(&mut simulation, &env_of(&included.transaction), tracer, None)?;
    let creations = tracer.traces().nodes().iter().filter(|node| node.kind().is_any_create());
    let addresses = creations.map(|node| node.trace.address).collect();
    Ok(Some((tracer.into_parity_builder().into_transaction_traces(), addresses)))
}
