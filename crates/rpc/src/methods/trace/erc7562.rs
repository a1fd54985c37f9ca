//! `erc7562Tracer`: the opcodes, slots and contracts that each frame uses, from which ERC-4337
//! bundlers check the validation rules of ERC-7562. It keeps counters and no steps.

use super::{
    TraceBudget,
    geth_hooks::{CallFrameResult, CallFrameStart, GethHookInspector, GethTracerHooks},
    mid_transaction_state::{InFlightTxState, copy_memory_padded},
    opcode_cost_errors::TracedInstruction,
    run_with_tracer,
};
use crate::{
    error::{RpcError, RpcResult},
    methods::eth::call_simulation::CallSimulation,
    response::to_raw_json,
};
use alloy_evm::eth::EthEvmContext;
use alloy_primitives::{Address, B256, Bytes, Log, U8, U64, U256};
use alloy_rpc_types_trace::geth::{CallLogFrame, GethDebugTracerConfig, erc7562::ContractSize};
use blockraft_contract_abi::revert_reason;
use blockraft_primitives::limits::RPC_TRACE_BYTES_MAX;
use revm::{
    Database,
    bytecode::opcode as op,
    context::{TxEnv, result::ResultAndState},
    interpreter::{InstructionResult, Interpreter},
};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

/// The opcodes that are not counted by default, besides `PUSH`, `DUP` and `SWAP`.
const DEFAULT_IGNORED_OPCODES: [u8; 16] = {
    use op::*;
    [POP, ADD, SUB, MUL, DIV, EQ, LT, GT, SLT, SGT, SHL, SHR, AND, OR, NOT, ISZERO]
};

/// Runs a transaction under `erc7562Tracer`. `first_log` is the number of logs that precede it in
/// its block.
pub(super) fn trace_erc7562(
    simulation: &mut CallSimulation<'_>,
    tx: &TxEnv,
    first_log: u64,
    config: GethDebugTracerConfig,
    budget: &mut TraceBudget,
) -> RpcResult<(Box<RawValue>, ResultAndState)> {
    let config: Option<Config> = config.from_value().map_err(RpcError::invalid_params)?;
    let config = config.unwrap_or_default();
    let bytes_left = budget.recorded_bytes_left;
    let tracer =
        Erc7562Tracer { config, bytes_left, next_log_index: first_log, ..Erc7562Tracer::default() };
    let (GethHookInspector { mut tracer, .. }, executed) =
        run_with_tracer(simulation, tx, GethHookInspector::new(tracer), None)?;
    if let Some(error) = tracer.error {
        return Err(error);
    }
    let mut root = tracer
        .top_frame
        .take()
        .ok_or_else(|| RpcError::server("incorrect number of top-level calls"))?;
    (root.gas, root.gas_used) = (U64::from(tx.gas_limit), U64::from(executed.result.tx_gas_used()));
    root.keccak = tracer.keccak_preimages;
    root.clear_reverted_logs(false);
    budget.recorded_bytes_left = tracer.bytes_left;
    Ok((to_raw_json(&root)?, executed))
}

/// The `tracerConfig` of `erc7562Tracer`. geth's `stackTopItemsSize` has no effect on the result.
/// Clients see this type's name in decoding errors.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Config {
    ignored_opcodes: Option<BTreeSet<U8>>,
    with_log: Option<bool>,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Erc7562CallFrame {
    #[serde(rename = "type")]
    kind: &'static str,
    from: Address,
    gas: U64,
    gas_used: U64,
    #[serde(skip_serializing_if = "Option::is_none")]
    to: Option<Address>,
    input: Bytes,
    #[serde(skip_serializing_if = "Option::is_none")]
    output: Option<Bytes>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    revert_reason: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    logs: Vec<CallLogFrame>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<U256>,
    accessed_slots: AccessedSlots,
    ext_code_access_info: Vec<Address>,
    used_opcodes: BTreeMap<U8, u64>,
    contract_size: BTreeMap<Address, ContractSize>,
    /// Whether the frame ran out of gas. As in geth, this is never set in the top frame.
    out_of_gas: bool,
    /// The Keccak preimages of the whole transaction. Only the top frame has them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    keccak: BTreeSet<Bytes>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    calls: Vec<Self>,
    /// The index of the next log when the call frame began.
    #[serde(skip)]
    first_log: u64,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct AccessedSlots {
    /// Each slot's value at its first read, unless the frame has written the slot before.
    reads: BTreeMap<B256, [B256; 1]>,
    writes: BTreeMap<B256, u64>,
    transient_reads: BTreeMap<B256, u64>,
    transient_writes: BTreeMap<B256, u64>,
}

#[derive(Default)]
struct Erc7562Tracer {
    config: Config,
    /// The active frames, outermost first.
    frames: Vec<Erc7562CallFrame>,
    /// The top frame, once it has ended.
    top_frame: Option<Erc7562CallFrame>,
    /// The previous opcode and its first operand.
    previous_instruction: (u8, U256),
    keccak_preimages: BTreeSet<Bytes>,
    next_log_index: u64,
    bytes_left: usize,
    /// The error that halts execution and fails the request.
    error: Option<RpcError>,
}

impl Config {
    fn ignores_opcode(&self, opcode: u8) -> bool {
        match &self.ignored_opcodes {
            Some(ignored) => ignored.contains(&U8::from(opcode)),
            None => {
                (op::PUSH0..=op::SWAP16).contains(&opcode)
                    || DEFAULT_IGNORED_OPCODES.contains(&opcode)
            }
        }
    }
}

impl Erc7562CallFrame {
    /// Records the slot or the contract that an instruction of `contract` accesses.
    fn record_access<DB: Database>(
        &mut self,
        mut state: InFlightTxState<'_, DB>,
        contract: Address,
        instruction: &TracedInstruction,
    ) -> Result<(), DB::Error> {
        let slots = &mut self.accessed_slots;
        let key = instruction.operands[0];
        match instruction.op {
            op::SLOAD if !slots.writes.contains_key(&B256::from(key)) => {
                if let Entry::Vacant(entry) = slots.reads.entry(key.into()) {
                    entry.insert([state.storage(contract, key)?.into()]);
                }
            }
            op::SSTORE => *slots.writes.entry(key.into()).or_default() += 1,
            op::TLOAD => *slots.transient_reads.entry(key.into()).or_default() += 1,
            op::TSTORE => *slots.transient_writes.entry(key.into()).or_default() += 1,
            opcode if instruction.is_call() || is_extcode_opcode(opcode) => {
                let target = instruction.operand_address(instruction.is_call().into());
                if let Entry::Vacant(entry) = self.contract_size.entry(target) {
                    entry.insert(ContractSize {
                        contract_size: state.code(target)?.len() as u64,
                        opcode,
                    });
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns the number of entries in the frame's counters and lists of accesses.
    fn entry_count(&self) -> usize {
        let AccessedSlots { reads, writes, transient_reads, transient_writes } =
            &self.accessed_slots;
        let slots = reads.len() + writes.len() + transient_reads.len() + transient_writes.len();
        slots + self.ext_code_access_info.len() + self.used_opcodes.len() + self.contract_size.len()
    }

    fn clear_reverted_logs(&mut self, has_parent_failed: bool) {
        let has_failed = has_parent_failed || self.error.is_some();
        if has_failed {
            self.logs.clear();
        }
        self.calls.iter_mut().for_each(|call| call.clear_reverted_logs(has_failed));
    }
}

impl Erc7562Tracer {
    /// Deducts recorded bytes from the response's budget.
    fn charge_bytes(&mut self, bytes: usize) {
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        if self.bytes_left == 0 {
            let text = format!(
                "the trace exceeds the limit of {} MiB: use another tracer",
                RPC_TRACE_BYTES_MAX >> 20
            );
            self.error = Some(RpcError::server(text));
        }
    }
}

impl<DB: Database> GethTracerHooks<DB> for Erc7562Tracer {
    fn enter(&mut self, _: &mut EthEvmContext<DB>, frame: CallFrameStart) {
        let CallFrameStart { kind, from, to, value, input, gas } = frame;
        self.charge_bytes(size_of::<Erc7562CallFrame>() + input.len());
        let to = Some(to);
        let gas = U64::from(gas);
        let first_log = self.next_log_index;
        self.frames.push(Erc7562CallFrame {
            kind,
            from,
            to,
            value,
            input,
            gas,
            first_log,
            ..Erc7562CallFrame::default()
        });
    }

    fn exit(
        &mut self,
        _: &mut EthEvmContext<DB>,
        CallFrameResult { gas_used, output, error }: CallFrameResult,
    ) {
        let Some(mut frame) = self.frames.pop() else { return };
        self.charge_bytes(output.len());
        if let Some(error) = &error {
            self.next_log_index = frame.first_log;
            frame.out_of_gas = !self.frames.is_empty() && error.is_out_of_gas;
            frame.revert_reason = revert_reason(&output).filter(|reason| !reason.is_empty());
            frame.to = frame.to.filter(|_| !frame.kind.starts_with("CREATE"));
        }
        frame.output = (!output.is_empty()).then_some(output);
        (frame.gas_used, frame.error) = (U64::from(gas_used), error.map(|error| error.message));
        match self.frames.last_mut() {
            Some(parent) => parent.calls.push(frame),
            None => self.top_frame = Some(frame),
        }
    }

    fn before_step(
        &mut self,
        context: &mut EthEvmContext<DB>,
        interpreter: &mut Interpreter,
        instruction: &TracedInstruction,
    ) {
        let (Some(frame), None) = (self.frames.last_mut(), &self.error) else {
            // All parent frames halt in the same way.
            return interpreter.halt(InstructionResult::OutOfGas);
        };
        let opcode = instruction.op;
        let entry_count = frame.entry_count();
        let (previous, operand) =
            std::mem::replace(&mut self.previous_instruction, (opcode, instruction.operands[0]));
        match (previous, opcode) {
            // Rule OP-051 allows a check for the existence of code.
            (op::EXTCODESIZE, op::ISZERO) | (_, op::RETURN | op::REVERT) => {}
            // Rule OP-012 allows `GAS` directly before a call.
            (op::GAS, _) if !instruction.is_call() => {
                *frame.used_opcodes.entry(U8::from(op::GAS)).or_default() += 1
            }
            _ if is_extcode_opcode(previous) => {
                frame.ext_code_access_info.push(Address::from_word(operand.into()))
            }
            _ => {}
        }
        if opcode != op::GAS && !self.config.ignores_opcode(opcode) {
            *frame.used_opcodes.entry(U8::from(opcode)).or_default() += 1;
        }
        let contract = interpreter.input.target_address;
        self.error = frame
            .record_access(InFlightTxState::from_context(context), contract, instruction)
            .err()
            .map(RpcError::server);
        let mut bytes = (frame.entry_count() - entry_count) * size_of::<[B256; 2]>();
        if opcode == op::KECCAK256 {
            let [offset, len] =
                [0, 1].map(|depth: usize| instruction.operands[depth].saturating_to::<usize>());
            let preimage = copy_memory_padded(
                &interpreter.memory.context_memory(),
                offset..offset.saturating_add(len),
            );
            if preimage.is_some_and(|preimage| self.keccak_preimages.insert(preimage.into())) {
                bytes += size_of::<Bytes>() + len;
            }
        }
        self.charge_bytes(bytes);
    }

    fn log(&mut self, log: Log) {
        let (Some(frame), Some(true)) = (self.frames.last_mut(), self.config.with_log) else {
            return;
        };
        let (topics, data) = log.data.split();
        let bytes = size_of::<CallLogFrame>() + size_of_val(topics.as_slice()) + data.len();
        frame.logs.push(CallLogFrame {
            address: Some(log.address),
            topics: Some(topics),
            data: Some(data),
            position: Some(frame.calls.len() as u64),
            index: Some(self.next_log_index),
        });
        self.next_log_index += 1;
        self.charge_bytes(bytes);
    }
}

fn is_extcode_opcode(opcode: u8) -> bool {
    matches!(opcode, op::EXTCODESIZE | op::EXTCODECOPY | op::EXTCODEHASH)
}
