//! The call frames of `callTracer`, `flatCallTracer` and `erc7562Tracer`, where geth's differ from the library's.

use super::prestate::{code_of, info};
use crate::{error::RpcResult, methods::eth::evm::CallState};
use alloy_primitives::Address;
use alloy_rpc_types_trace::{
    geth::{
        CallFrame, CallLogFrame,
        erc7562::{ContractSize, Erc7562Frame},
    },
    parity::LocalizedTransactionTrace,
};
use revm::{
    bytecode::opcode,
    precompile::{PrecompileSpecId, Precompiles},
    primitives::hardfork::SpecId,
    state::EvmState,
};
use revm_inspectors::tracing::types::{CallKind, CallTraceNode, CallTraceStep, TraceMemberOrder};

/// Counts logs from the block's first, not from the transaction's.
pub(super) fn count_logs_from(frame: &mut CallFrame, first_log: u64) {
    shift_indices(&mut frame.logs, first_log);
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

/// The record of a transaction, from which the frames of `erc7562Tracer` get their code sizes and log indices.
pub(super) struct Erc7562Record<'a> {
    pub(super) nodes: &'a [CallTraceNode],
    /// The state before the transaction.
    pub(super) state: &'a CallState,
    /// The accounts as the transaction left them.
    pub(super) changed: &'a EvmState,
    /// Logs of the block before the transaction.
    pub(super) first_log: u64,
}

impl Erc7562Record<'_> {
    /// Completes the frame of node `index` and those below it. Each account that a frame calls or whose code it reads gets
    /// the size of its code at that step. `created` has the contracts that the transaction has made so far, with their sizes.
    pub(super) fn complete(
        &self,
        frame: &mut Erc7562Frame,
        index: usize,
        created: &mut Vec<(Address, usize)>,
    ) -> RpcResult<()> {
        let (node, created_count) = (&self.nodes[index], created.len());
        shift_indices(&mut frame.logs, self.first_log);
        frame.contract_size.clear();
        for member in &node.ordering {
            match *member {
                TraceMemberOrder::Call(call) => {
                    self.complete(&mut frame.calls[call], node.children[call], created)?;
                }
                TraceMemberOrder::Step(step) => {
                    let step = &node.trace.steps[step];
                    if let Some(address) = target(step)
                        && !frame.contract_size.contains_key(&address)
                    {
                        let contract_size = self.code_size(address, created)? as u64;
                        let size = ContractSize { contract_size, opcode: step.op.get() };
                        frame.contract_size.insert(address, size);
                    }
                }
                TraceMemberOrder::Log(_) => {}
            }
        }
        if !node.trace.success {
            created.truncate(created_count);
        } else if node.kind().is_any_create() {
            created.push((node.trace.address, node.trace.output.len()));
        }
        Ok(())
    }

    fn code_size(&self, address: Address, created: &[(Address, usize)]) -> RpcResult<usize> {
        if let Some((_, size)) = created.iter().find(|(contract, _)| *contract == address) {
            return Ok(*size);
        }
        Ok(match self.changed.get(&address) {
            Some(account) if account.is_created() => 0,
            // The code includes the transaction's own delegations (EIP-7702).
            Some(account) => code_of(self.state, &account.info)?.len(),
            None => code_of(self.state, &info(self.state, address)?)?.len(),
        })
    }
}

/// The account that a step calls, or whose code it reads.
fn target(step: &CallTraceStep) -> Option<Address> {
    let depth = match step.op.get() {
        opcode::EXTCODESIZE | opcode::EXTCODECOPY | opcode::EXTCODEHASH => 0,
        opcode::CALL | opcode::CALLCODE | opcode::DELEGATECALL | opcode::STATICCALL => 1,
        _ => return None,
    };
    let word = step.stack.as_ref()?.iter().rev().nth(depth)?;
    Some(Address::from_word((*word).into()))
}

fn shift_indices(logs: &mut [CallLogFrame], first_log: u64) {
    for index in logs.iter_mut().filter_map(|log| log.index.as_mut()) {
        *index += first_log;
    }
}
