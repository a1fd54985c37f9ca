//! The call frames of `callTracer` and `flatCallTracer`, where geth's differ from the library's.

use alloy_rpc_types_trace::{geth::CallFrame, parity::LocalizedTransactionTrace};
use revm::{
    precompile::{PrecompileSpecId, Precompiles},
    primitives::hardfork::SpecId,
};
use revm_inspectors::tracing::types::{CallKind, CallTraceNode};

/// Counts logs from the block's first, not from the transaction's.
pub(super) fn count_logs_from(frame: &mut CallFrame, first_log: u64) {
    for index in frame.logs.iter_mut().filter_map(|log| log.index.as_mut()) {
        *index += first_log;
    }
    for call in &mut frame.calls {
        count_logs_from(call, first_log);
    }
}

/// Takes each `CALL` and `STATICCALL` of a precompile out of a flat trace, whatever its value. The top call stays.
pub(super) fn hide_precompiles(nodes: &mut [CallTraceNode], spec: SpecId) {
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
pub(super) fn use_geth_errors(calls: &mut [LocalizedTransactionTrace], nodes: &[CallTraceNode]) {
    // A selfdestruct has no node of its own.
    let calls = calls.iter_mut().filter(|call| !call.trace.action.is_selfdestruct());
    for (call, node) in calls.zip(nodes.iter().filter(|node| !node.is_precompile())) {
        if call.trace.error.is_some() {
            call.trace.error = node.geth_empty_call_frame(false).error;
        }
    }
}
