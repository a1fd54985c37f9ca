//! Adjusts the call frames of `callTracer` and `flatCallTracer` where revm-inspectors differs from
//! geth.

use alloy_rpc_types_trace::{geth::CallConfig, parity::LocalizedTransactionTrace};
use revm::{
    precompile::{PrecompileSpecId, Precompiles},
    primitives::hardfork::SpecId,
};
use revm_inspectors::tracing::types::{CallKind, CallTraceNode};

/// Removes the logs that were reverted, and gives the others the indexes that they have in the
/// receipt. `first_log` is the number of logs that precede the transaction in its block.
pub(super) fn retain_receipt_logs(
    nodes: &mut [CallTraceNode],
    config: &CallConfig,
    first_log: u64,
) {
    // A parent precedes its children.
    let mut is_reverted: Vec<bool> = Vec::with_capacity(nodes.len());
    let mut logs = Vec::new();
    for node in nodes {
        let has_failed =
            node.trace.is_error() || node.parent.is_some_and(|parent| is_reverted[parent]);
        is_reverted.push(has_failed);
        if has_failed {
            node.logs.clear();
        }
        logs.extend(&mut node.logs);
    }
    logs.sort_unstable_by_key(|log| log.index);
    for (log, index) in logs.into_iter().zip(first_log..) {
        log.index = index;
        // The position counts the calls that the trace shows.
        if config.only_top_call == Some(true) {
            log.position = 0;
        }
    }
}

/// Removes each `CALL` and `STATICCALL` of a precompile from a flat trace, whatever its value. The
/// top call stays.
pub(super) fn hide_precompile_calls(nodes: &mut [CallTraceNode], spec: SpecId) {
    let precompiles = Precompiles::new(PrecompileSpecId::from_spec_id(spec));
    for node in nodes.iter_mut().skip(1) {
        let is_plain = matches!(node.kind(), CallKind::Call | CallKind::StaticCall);
        // An override can put code with calls of its own at such an address.
        let is_precompile = node.children.is_empty() && precompiles.contains(&node.trace.address);
        node.trace.maybe_precompile = Some(is_plain && is_precompile);
    }
    let hidden: Vec<bool> = nodes.iter().map(CallTraceNode::is_precompile).collect();
    for node in nodes {
        node.children.retain(|child| !hidden[*child]);
    }
}

/// Replaces OpenEthereum's error texts in the flat trace of `nodes` with geth's.
pub(super) fn replace_errors_with_geth_texts(
    calls: &mut [LocalizedTransactionTrace],
    nodes: &[CallTraceNode],
) {
    // A selfdestruct has no node of its own.
    let calls = calls.iter_mut().filter(|call| !call.trace.action.is_selfdestruct());
    for (call, node) in calls.zip(nodes.iter().filter(|node| !node.is_precompile())) {
        if call.trace.error.is_some() {
            call.trace.error = node.geth_empty_call_frame(false).error;
        }
    }
}
