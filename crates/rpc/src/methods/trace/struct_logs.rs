//! geth's struct logger, which records every execution step. Steps are serialized immediately, so
//! that a long trace needs no more memory than its response.

use super::opcode_cost_errors::{frame_error_text, step_gas_cost};
use alloy_primitives::{Address, B256, Bytes, U256, hex, map::AddressMap};
use alloy_rpc_types_trace::geth::{GethDefaultTracingOptions, StructLog};
use revm::{
    Inspector,
    bytecode::opcode::{OpCode, SLOAD, SSTORE},
    context::result::ExecutionResult,
    interpreter::{
        CallInputs, CallOutcome, CreateInputs, CreateOutcome, InstructionResult, Interpreter,
        interpreter_types::{Jumps, LoopControl, ReturnData},
    },
    primitives::hardfork::SpecId,
};
use serde::Serialize;
use serde_json::value::RawValue;
use std::collections::BTreeMap;

/// An inspector that records the steps of one transaction as geth's struct logs.
#[derive(Debug)]
pub(super) struct StructLogger {
    options: GethDefaultTracingOptions,
    /// Number of steps that may still be recorded.
    steps_left: u64,
    /// Maximum size of the JSON of the steps, in bytes.
    json_bytes_max: usize,
    /// The JSON of the recorded steps, separated by commas.
    json: Vec<u8>,
    /// The transaction's refund counter after the last step. revm counts refunds by frame, and geth
    /// by transaction.
    refund: u64,
    /// The refund counter at the start of each active frame.
    frame_refunds: Vec<u64>,
    pending_log: Option<PendingStructLog>,
    /// The slots that each contract has read or written.
    storage: AddressMap<BTreeMap<B256, B256>>,
}

/// The struct log of the instruction that is executing, which is completed when it ends.
#[derive(Debug)]
struct PendingStructLog {
    log: StructLog,
    op: u8,
    /// The top two stack items: the slot of an `SLOAD` or `SSTORE`, and the value to write.
    operands: [U256; 2],
    state_gas_spent: i64,
}

/// The result of `debug_traceTransaction` without a tracer. Amsterdam's fields are absent before
/// that hardfork.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct StructLoggerResult {
    gas: u64,
    failed: bool,
    #[serde(with = "alloy_serde::quantity::opt", skip_serializing_if = "Option::is_none")]
    execution_gas_used: Option<u64>,
    #[serde(with = "alloy_serde::quantity::opt", skip_serializing_if = "Option::is_none")]
    state_gas_used: Option<u64>,
    #[serde(with = "alloy_serde::quantity::opt", skip_serializing_if = "Option::is_none")]
    gas_refund: Option<u64>,
    return_value: Bytes,
    struct_logs: Box<RawValue>,
}

impl StructLogger {
    /// Creates a logger for one transaction, whose steps may occupy up to `json_bytes_max` bytes.
    pub(super) fn new(options: GethDefaultTracingOptions, json_bytes_max: usize) -> Self {
        let steps_left = options.limit.filter(|limit| *limit > 0).unwrap_or(u64::MAX);
        let json = Vec::new();
        let storage = AddressMap::default();
        Self {
            options,
            steps_left,
            json_bytes_max,
            json,
            refund: 0,
            frame_refunds: Vec::new(),
            pending_log: None,
            storage,
        }
    }

    /// Returns whether the recorded steps exceed the size limit, which halts execution early.
    pub(super) fn exceeds_size_limit(&self) -> bool {
        self.json.len() > self.json_bytes_max
    }

    /// Returns the transaction's trace, and the size of its steps in bytes.
    pub(super) fn finish(
        self,
        result: &ExecutionResult,
        spec: SpecId,
    ) -> serde_json::Result<(Box<RawValue>, usize)> {
        let length = self.json.len();
        let steps = [b"[", &self.json[..], b"]"].concat();
        let gas = result.gas();
        let if_amsterdam = |value: u64| (spec >= SpecId::AMSTERDAM).then_some(value);
        let frame = StructLoggerResult {
            gas: result.tx_gas_used(),
            failed: !result.is_success(),
            execution_gas_used: if_amsterdam(gas.block_regular_gas_used()),
            state_gas_used: if_amsterdam(gas.block_state_gas_used()),
            gas_refund: if_amsterdam(gas.final_refunded()),
            return_value: result.output().cloned().unwrap_or_default(),
            struct_logs: serde_json::from_slice(&steps)?,
        };
        Ok((serde_json::value::to_raw_value(&frame)?, length))
    }

    fn start_log(&self, interpreter: &Interpreter) -> PendingStructLog {
        let code = interpreter.bytecode.opcode();
        let op = OpCode::new(code).map_or("Unknown", |op| op.as_str());
        let stack = interpreter.stack.data();
        let operand = |from_top: usize| {
            let index = stack.len().checked_sub(from_top);
            index.and_then(|index| stack.get(index)).copied().unwrap_or_default()
        };
        let memory = || {
            let memory = interpreter.memory.context_memory();
            memory.chunks(32).map(hex::encode_prefixed).collect::<Vec<_>>()
        };
        let options = &self.options;
        let gas = &interpreter.gas;
        let is_amsterdam = interpreter.runtime_flag.spec_id >= SpecId::AMSTERDAM;
        let log = StructLog {
            pc: interpreter.bytecode.pc() as u64,
            op: op.into(),
            gas: gas.remaining(),
            depth: self.frame_refunds.len() as u64,
            stack: options.is_stack_enabled().then(|| stack.clone()),
            memory: options.is_memory_enabled().then(memory).filter(|memory| !memory.is_empty()),
            return_data: options
                .is_return_data_enabled()
                .then(|| interpreter.return_data.buffer().clone())
                .filter(|data| !data.is_empty()),
            state_gas_reservoir: is_amsterdam.then_some(gas.reservoir()),
            ..StructLog::default()
        };
        let state_gas_spent = gas.state_gas_spent();
        PendingStructLog { log, op: code, operands: [operand(1), operand(2)], state_gas_spent }
    }

    /// Records the slot that a step has read or written, and returns all recorded slots of its
    /// contract.
    fn record_slot(
        &mut self,
        step: &PendingStructLog,
        interpreter: &Interpreter,
    ) -> BTreeMap<B256, B256> {
        let [slot, written] = step.operands;
        let read = interpreter.stack.data().last().copied().unwrap_or_default();
        let value = if step.op == SLOAD { read } else { written };
        let contract: Address = interpreter.input.target_address;
        let slots = self.storage.entry(contract).or_default();
        slots.insert(slot.into(), value.into());
        slots.clone()
    }
}

impl<CTX> Inspector<CTX> for StructLogger {
    fn step(&mut self, interpreter: &mut Interpreter, _: &mut CTX) {
        self.pending_log = None;
        if self.exceeds_size_limit() {
            // All parent frames halt in the same way.
            interpreter.halt(InstructionResult::OutOfGas);
        } else if self.steps_left > 0 {
            self.steps_left -= 1;
            self.pending_log = Some(self.start_log(interpreter));
        }
    }

    fn step_end(&mut self, interpreter: &mut Interpreter, _: &mut CTX) {
        let Some(mut step) = self.pending_log.take() else { return };
        let result = interpreter.bytecode.action().as_ref().and_then(|a| a.instruction_result());
        let failure = result.filter(|result| result.is_halt());
        if self.options.is_storage_enabled()
            && matches!(step.op, SLOAD | SSTORE)
            && failure.is_none()
        {
            step.log.storage = Some(self.record_slot(&step, interpreter));
        }
        step.log.gas_cost = step_gas_cost(step.log.gas, interpreter);
        let gas = &interpreter.gas;
        // geth logs a step after it has computed the step's cost and refund.
        let at_start = self.frame_refunds.last().copied().unwrap_or_default();
        self.refund = at_start.saturating_add_signed(gas.refunded());
        step.log.refund_counter = Some(self.refund).filter(|refund| *refund > 0);
        if step.log.state_gas_reservoir.is_some() {
            let spent = gas.state_gas_spent().saturating_sub(step.state_gas_spent);
            step.log.state_gas_cost = Some(spent).filter(|spent| *spent != 0);
        }
        step.log.error = failure.map(|result| frame_error_text(result, &step.log.op));
        if !self.json.is_empty() {
            self.json.push(b',');
        }
        serde_json::to_writer(&mut self.json, &step.log).expect("memory takes what is written");
    }

    fn call(&mut self, _: &mut CTX, _: &mut CallInputs) -> Option<CallOutcome> {
        self.frame_refunds.push(self.refund);
        None
    }

    fn call_end(&mut self, _: &mut CTX, _: &CallInputs, _: &mut CallOutcome) {
        self.frame_refunds.pop();
    }

    fn create(&mut self, _: &mut CTX, _: &mut CreateInputs) -> Option<CreateOutcome> {
        self.frame_refunds.push(self.refund);
        None
    }

    fn create_end(&mut self, _: &mut CTX, _: &CreateInputs, _: &mut CreateOutcome) {
        self.frame_refunds.pop();
    }
}
