//! The data of an execution that a script can read.
//!
//! The functions that a script calls outlive any borrow of the EVM, so they share an owned
//! [`JsTracerEvmView`] with the tracer.

use super::parent_process_connection::JsTracerNodeConnection;
use crate::methods::trace::{
    geth_hooks::{CallFrameResult, CallFrameStart},
    mid_transaction_state::{InFlightTxState, copy_memory_padded},
    opcode_cost_errors::TracedInstruction,
};
use alloy_primitives::{Address, Bytes, U256, map::AddressSet};
use revm::{
    Database,
    bytecode::opcode,
    database::CacheDB,
    interpreter::{Interpreter, SharedMemory, interpreter_types::Jumps},
    state::{AccountInfo, EvmState},
};
use std::ops::Range;

/// The EVM data that a JavaScript tracer's callbacks read through their arguments.
pub(super) struct JsTracerEvmView {
    /// The current instruction, which the tracer's `step` and `fault` callbacks receive.
    pub(super) step: EvmStepSnapshot,
    /// The starting call frame, which the tracer's `enter` callback receives.
    pub(super) frame: CallFrameStart,
    /// The result of the ending call frame, which the tracer's `exit` callback receives.
    pub(super) frame_result: CallFrameResult,
    /// The accounts that the transaction has loaded. It is set only during a callback.
    pub(super) accounts: Option<EvmState>,
    /// The state before the transaction.
    pub(super) database: CacheDB<JsTracerNodeConnection>,
    pub(super) precompiles: AddressSet,
}

/// One instruction, with the stack, memory and state as they were before it ran.
#[derive(Default)]
pub(super) struct EvmStepSnapshot {
    pub(super) pc: usize,
    pub(super) op: u8,
    pub(super) gas: u64,
    pub(super) cost: u64,
    pub(super) refund: u64,
    pub(super) depth: usize,
    pub(super) error: Option<String>,
    pub(super) stack: Vec<U256>,
    pub(super) memory: EvmMemorySnapshot,
    pub(super) caller: Address,
    pub(super) address: Address,
    pub(super) value: U256,
    pub(super) input: Bytes,
    /// The address and slot that an `SSTORE` writes, and the previous value.
    pub(super) overwritten_slot: Option<((Address, U256), U256)>,
    /// The contract and the beneficiary as they were before a `SELFDESTRUCT`.
    pub(super) overwritten_accounts: Vec<(Address, Option<AccountInfo>)>,
}

/// The EVM memory as it was before an instruction. It is read afterwards, from the interpreter's
/// buffer and a copy of the overwritten bytes.
#[derive(Default)]
pub(super) struct EvmMemorySnapshot {
    buffer: Option<SharedMemory>,
    len: usize,
    overwritten_offset: usize,
    overwritten: Vec<u8>,
}

impl JsTracerEvmView {
    pub(super) fn new(node: JsTracerNodeConnection) -> Self {
        Self {
            step: EvmStepSnapshot::default(),
            frame: CallFrameStart::default(),
            frame_result: CallFrameResult::default(),
            accounts: None,
            database: CacheDB::new(node),
            precompiles: AddressSet::default(),
        }
    }
}

impl EvmStepSnapshot {
    /// Records the program counter, opcode, gas, caller and contract of the next instruction.
    pub(super) fn record_position(&mut self, interpreter: &Interpreter) {
        self.pc = interpreter.bytecode.pc();
        self.op = interpreter.bytecode.opcode();
        self.gas = interpreter.gas.remaining();
        self.caller = interpreter.input.caller_address;
        self.address = interpreter.input.target_address;
    }

    /// Records the values that the next instruction may change. A read fails only if the node is
    /// gone, and then no result is sent.
    pub(super) fn capture<DB: Database>(
        &mut self,
        interpreter: &Interpreter,
        instruction: &TracedInstruction,
        mut state: InFlightTxState<'_, DB>,
    ) {
        self.stack.clone_from(interpreter.stack.data());
        self.memory.capture(&interpreter.memory, self.written_memory_range());
        if self.op == opcode::SSTORE {
            let slot = instruction.operands[0];
            self.overwritten_slot =
                state.storage(self.address, slot).ok().map(|value| ((self.address, slot), value));
        } else if self.op == opcode::SELFDESTRUCT {
            for address in [self.address, instruction.operand_address(0)] {
                self.overwritten_accounts
                    .extend(state.account(address).ok().map(|info| (address, info)));
            }
        }
    }

    /// Drops the values captured before an instruction, which are valid only during the step's
    /// callback.
    pub(super) fn clear_captured(&mut self) {
        self.stack.clear();
        self.overwritten_slot = None;
        self.overwritten_accounts.clear();
        self.memory.buffer = None;
        self.memory.len = 0;
    }

    /// Returns the stack item at `depth` below the top.
    pub(super) fn peek_stack(&self, depth: usize) -> Option<U256> {
        self.stack.iter().rev().nth(depth).copied()
    }

    /// Returns the range of memory that the instruction writes. The output of a call is written
    /// only after the step has ended.
    fn written_memory_range(&self) -> Range<usize> {
        let operand = |depth| self.peek_stack(depth).unwrap_or_default().saturating_to::<usize>();
        let (offset, len) = match self.op {
            opcode::MSTORE => (operand(0), 32),
            opcode::MSTORE8 => (operand(0), 1),
            opcode::CALLDATACOPY | opcode::CODECOPY | opcode::RETURNDATACOPY | opcode::MCOPY => {
                (operand(0), operand(2))
            }
            opcode::EXTCODECOPY => (operand(1), operand(3)),
            _ => (0, 0),
        };
        offset..offset.saturating_add(len)
    }
}

impl EvmMemorySnapshot {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the bytes of `range`, padded with zeros, or `None` if it ends too far beyond the
    /// memory.
    pub(super) fn read(&self, range: Range<usize>) -> Option<Vec<u8>> {
        let Some(buffer) = &self.buffer else { return copy_memory_padded(&[], range) };
        let mut bytes =
            copy_memory_padded(buffer.context_memory().get(..self.len)?, range.clone())?;
        let offset = self.overwritten_offset;
        for index in range.start.max(offset)..range.end.min(offset + self.overwritten.len()) {
            bytes[index - range.start] = self.overwritten[index - offset];
        }
        Some(bytes)
    }

    fn capture(&mut self, memory: &SharedMemory, written: Range<usize>) {
        // A clone shares the buffer.
        self.buffer = Some(memory.clone());
        let bytes = memory.context_memory();
        self.len = bytes.len();
        self.overwritten_offset = written.start.min(self.len);
        self.overwritten.clear();
        self.overwritten
            .extend_from_slice(&bytes[self.overwritten_offset..written.end.min(self.len)]);
    }
}
