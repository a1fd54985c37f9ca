//! The data of an execution that a script can read.
//!
//! The functions that a script calls outlive any borrow of the EVM, so they share an owned [`View`] with the inspector.

use super::host::Node;
use alloy_primitives::{Address, Bytes, U256, map::AddressSet};
use revm::{
    bytecode::opcode,
    database::CacheDB,
    interpreter::{InstructionResult, Interpreter, SharedMemory, interpreter_types::Jumps},
    state::EvmState,
};
use std::ops::Range;

/// The data behind the arguments of a script's callbacks.
pub(super) struct View {
    /// The argument of `step` and `fault`.
    pub(super) step: Step,
    /// The argument of `enter`.
    pub(super) frame: Frame,
    /// The argument of `exit`.
    pub(super) frame_result: FrameResult,
    /// The accounts that the transaction has loaded. It is set only during a callback that receives `db`.
    pub(super) accounts: Option<EvmState>,
    /// The state before the transaction.
    pub(super) database: CacheDB<Node>,
    pub(super) precompiles: AddressSet,
}

/// One instruction, with the stack and memory as they were before it ran.
#[derive(Default)]
pub(super) struct Step {
    pub(super) pc: usize,
    pub(super) op: u8,
    pub(super) gas: u64,
    pub(super) cost: u64,
    pub(super) refund: u64,
    pub(super) depth: usize,
    pub(super) error: Option<InstructionResult>,
    pub(super) stack: Vec<U256>,
    pub(super) memory: Memory,
    pub(super) caller: Address,
    pub(super) address: Address,
    pub(super) value: U256,
    pub(super) input: Bytes,
}

/// A call or a creation.
#[derive(Clone, Default)]
pub(super) struct Frame {
    pub(super) kind: &'static str,
    pub(super) from: Address,
    pub(super) to: Address,
    pub(super) value: U256,
    pub(super) input: Bytes,
    pub(super) gas: u64,
}

/// The outcome of a [`Frame`].
#[derive(Default)]
pub(super) struct FrameResult {
    pub(super) gas_used: u64,
    pub(super) output: Bytes,
    pub(super) error: Option<String>,
}

/// The memory before an instruction, read after it: the interpreter's buffer, and a copy of the bytes that were overwritten.
#[derive(Default)]
pub(super) struct Memory {
    buffer: Option<SharedMemory>,
    len: usize,
    overwritten_offset: usize,
    overwritten: Vec<u8>,
}

impl View {
    pub(super) fn new(node: Node) -> Self {
        Self {
            step: Step::default(),
            frame: Frame::default(),
            frame_result: FrameResult::default(),
            accounts: None,
            database: CacheDB::new(node),
            precompiles: AddressSet::default(),
        }
    }
}

impl Step {
    /// Records the values that the next instruction may change.
    pub(super) fn capture(&mut self, interpreter: &Interpreter) {
        self.pc = interpreter.bytecode.pc();
        self.op = interpreter.bytecode.opcode();
        self.gas = interpreter.gas.remaining();
        self.refund = interpreter.gas.refunded().cast_unsigned();
        self.stack.clone_from(interpreter.stack.data());
        self.memory.capture(&interpreter.memory, self.written_range());
    }

    /// Drops the stack and the memory, which are valid only during the step's callback.
    pub(super) fn release(&mut self) {
        self.stack.clear();
        self.memory.buffer = None;
        self.memory.len = 0;
    }

    /// Returns the stack item at `depth` below the top.
    pub(super) fn peek(&self, depth: usize) -> Option<U256> {
        self.stack.iter().rev().nth(depth).copied()
    }

    /// Returns the range of memory that the instruction writes. The output of a call is written only after the step has ended.
    fn written_range(&self) -> Range<usize> {
        let operand = |depth| self.peek(depth).unwrap_or_default().saturating_to::<usize>();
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

impl Memory {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the bytes of `range`, or `None` if it is out of bounds.
    pub(super) fn read(&self, range: Range<usize>) -> Option<Vec<u8>> {
        let memory = self.buffer.as_ref()?.context_memory();
        let mut bytes = memory.get(..self.len)?.get(range.clone())?.to_vec();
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
