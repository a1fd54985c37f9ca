//! Tracks where the values on the stack and in memory come from.

use alloy_primitives::{Address, U256};
use revm::{
    bytecode::opcode::*,
    interpreter::{Interpreter, interpreter_types::Jumps},
};

/// Number of leading bytes of EVM memory for which the source of each word (constant, caller or
/// calldata) is tracked.
const TRACKED_MEMORY_BYTES_MAX: usize = 1024;

/// The source of a value on the EVM's stack or in its memory during a call's prologue (function
/// dispatch and argument checks).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StackValueOrigin {
    /// The value is the same in each call of the function with an input of this length.
    Constant,
    /// The value is the caller's address.
    Caller,
    /// The value is the calldata word at this offset.
    Calldata(usize),
}

/// The calldata word that begins with the function's selector.
const SELECTOR_WORD: StackValueOrigin = StackValueOrigin::Calldata(0);

/// Tracks whether each value on the EVM's stack and in its memory is a constant, the caller or
/// calldata, for as long as that is known for all values.
#[derive(Debug, Default)]
pub(crate) struct StackValueOriginTracker {
    pub(crate) stack: Vec<StackValueOrigin>,
    /// EVM memory words that vary between calls, each with its source: the caller's address or a
    /// calldata word.
    pub(crate) variable_memory_words: Vec<(usize, StackValueOrigin)>,
    /// Calldata offsets of the arguments that must be valid addresses. The tracked origins hold
    /// only if they are.
    pub(crate) address_argument_offsets: Vec<usize>,
}

impl StackValueOriginTracker {
    /// Updates the tracked sources of stack and memory values for the next EVM instruction. Returns
    /// `None` and changes nothing if its effect may differ from call to call.
    pub(crate) fn track_next_instruction(&mut self, interpreter: &Interpreter) -> Option<()> {
        let opcode = interpreter.bytecode.opcode();
        match opcode {
            JUMPDEST => {}
            PUSH0..=PUSH32 | CALLVALUE | CALLDATASIZE => {
                self.replace_top(0, StackValueOrigin::Constant)
            }
            CALLER => self.replace_top(0, StackValueOrigin::Caller),
            POP => drop(self.stack.pop()?),
            DUP1..=DUP16 => self.replace_top(0, self.peek(opcode - DUP1)?),
            SWAP1..=SWAP16 => {
                let top = self.stack.len().checked_sub(1)?;
                self.stack.swap(top.checked_sub(usize::from(opcode - SWAP1) + 1)?, top);
            }
            ISZERO | NOT => self.require_constant(1)?,
            ADD..=SMOD | SIGNEXTEND | LT..=EQ | AND..=XOR | BYTE..=SAR => {
                let origin = self.result_origin(opcode, interpreter)?;
                self.replace_top(2, origin);
            }
            JUMP | JUMPI => {
                let operand_count = usize::from(opcode - JUMP) + 1;
                self.require_constant(operand_count)?;
                self.stack.truncate(self.stack.len() - operand_count);
            }
            MSTORE => {
                let offset = self.memory_word_offset(interpreter)?;
                let origin = self.peek(1)?;
                self.stack.truncate(self.stack.len() - 2);
                self.variable_memory_words.retain(|(word, _)| *word != offset);
                self.variable_memory_words
                    .extend((origin != StackValueOrigin::Constant).then_some((offset, origin)));
            }
            MLOAD => {
                let offset = self.memory_word_offset(interpreter)?;
                let known = self.variable_memory_words.iter().find(|(word, _)| *word == offset);
                self.replace_top(
                    1,
                    known.map_or(StackValueOrigin::Constant, |(_, origin)| *origin),
                );
            }
            CALLDATALOAD => {
                self.require_constant(1)?;
                let offset = usize::try_from(*interpreter.stack.data().last()?).ok()?;
                self.replace_top(1, StackValueOrigin::Calldata(offset));
            }
            _ => return None,
        }
        Some(())
    }

    fn peek(&self, from_top: u8) -> Option<StackValueOrigin> {
        self.stack.iter().nth_back(from_top.into()).copied()
    }

    /// Returns `None` unless the top `count` values are the same in each call.
    fn require_constant(&self, count: usize) -> Option<()> {
        let top = self.stack.len().checked_sub(count)?;
        self.stack[top..].iter().all(|origin| *origin == StackValueOrigin::Constant).then_some(())
    }

    /// Pops the tracked sources of the top `count` EVM stack values, and pushes `origin`.
    fn replace_top(&mut self, count: usize, origin: StackValueOrigin) {
        self.stack.truncate(self.stack.len() - count);
        self.stack.push(origin);
    }

    /// Returns the source (constant, caller or calldata) of a binary EVM operation's result, or
    /// `None` if it is unknown. It recognises how compilers extract the selector from the first
    /// word of the input, and check that arguments are addresses.
    fn result_origin(&mut self, opcode: u8, interpreter: &Interpreter) -> Option<StackValueOrigin> {
        let top = self.peek(0)?;
        let second = self.peek(1)?;
        let [.., second_value, top_value] = interpreter.stack.data()[..] else { return None };
        let mut masked = |mask: U256, origin, value: U256| {
            let address_mask = U256::from_be_slice(Address::repeat_byte(0xff).as_slice());
            (mask == address_mask && value <= address_mask).then(|| self.require_address(origin))
        };
        match (opcode, top, second) {
            (_, StackValueOrigin::Constant, StackValueOrigin::Constant) => {
                Some(StackValueOrigin::Constant)
            }
            (EQ, ..) if top == second => Some(StackValueOrigin::Constant),
            (SHR, StackValueOrigin::Constant, SELECTOR_WORD) if top_value == U256::from(224) => {
                Some(StackValueOrigin::Constant)
            }
            (DIV, SELECTOR_WORD, StackValueOrigin::Constant)
                if second_value == U256::ONE << 224 =>
            {
                Some(StackValueOrigin::Constant)
            }
            (AND, StackValueOrigin::Constant, origin) => masked(top_value, origin, second_value),
            (AND, origin, StackValueOrigin::Constant) => masked(second_value, origin, top_value),
            _ => None,
        }
    }

    fn require_address(&mut self, origin: StackValueOrigin) -> StackValueOrigin {
        if let StackValueOrigin::Calldata(offset) = origin
            && !self.address_argument_offsets.contains(&offset)
        {
            self.address_argument_offsets.push(offset);
        }
        origin
    }

    /// Returns the offset of the memory word that the next instruction uses, if it is aligned and
    /// tracked.
    fn memory_word_offset(&self, interpreter: &Interpreter) -> Option<usize> {
        self.require_constant(1)?;
        let offset = usize::try_from(*interpreter.stack.data().last()?).ok()?;
        (offset % 32 == 0 && offset < TRACKED_MEMORY_BYTES_MAX).then_some(offset)
    }
}
