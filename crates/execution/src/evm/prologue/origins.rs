//! Tracks where the values on the stack and in memory come from.

use alloy_primitives::{Address, U256};
use revm::{
    bytecode::opcode::*,
    interpreter::{Interpreter, interpreter_types::Jumps},
};

/// Number of leading bytes of EVM memory whose origins are tracked.
const MEMORY_MAX: usize = 1024;

/// The source of a value on the EVM's stack or in its memory during a call's prologue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The value is the same in each call of the function with an input of this length.
    Same,
    /// The value is the caller's address.
    Caller,
    /// The value is the calldata word at this offset.
    Argument(usize),
}

/// The calldata word that begins with the function's selector.
const SELECTOR: Origin = Origin::Argument(0);

/// Tracks the origin of each value on the stack and in memory, for as long as all are known.
#[derive(Debug, Default)]
pub(crate) struct Origins {
    pub(crate) stack: Vec<Origin>,
    /// Memory words that vary between calls, with their origins.
    pub(crate) words: Vec<(usize, Origin)>,
    /// Calldata offsets of the arguments that must be valid addresses. The tracked origins hold
    /// only if they are.
    pub(crate) addresses: Vec<usize>,
}

impl Origins {
    /// Tracks the next instruction. Returns `None` and changes nothing if its effect may differ
    /// from call to call.
    pub(crate) fn follow(&mut self, interpreter: &Interpreter) -> Option<()> {
        let opcode = interpreter.bytecode.opcode();
        match opcode {
            JUMPDEST => {}
            PUSH0..=PUSH32 | CALLVALUE | CALLDATASIZE => self.replace(0, Origin::Same),
            CALLER => self.replace(0, Origin::Caller),
            POP => drop(self.stack.pop()?),
            DUP1..=DUP16 => self.replace(0, self.peek(opcode - DUP1)?),
            SWAP1..=SWAP16 => {
                let top = self.stack.len().checked_sub(1)?;
                self.stack.swap(top.checked_sub(usize::from(opcode - SWAP1) + 1)?, top);
            }
            ISZERO | NOT => self.expect_same(1)?,
            ADD..=SMOD | SIGNEXTEND | LT..=EQ | AND..=XOR | BYTE..=SAR => {
                let origin = self.result_origin(opcode, interpreter)?;
                self.replace(2, origin);
            }
            JUMP | JUMPI => {
                let operand_count = usize::from(opcode - JUMP) + 1;
                self.expect_same(operand_count)?;
                self.stack.truncate(self.stack.len() - operand_count);
            }
            MSTORE => {
                let offset = self.word(interpreter)?;
                let origin = self.peek(1)?;
                self.stack.truncate(self.stack.len() - 2);
                self.words.retain(|(word, _)| *word != offset);
                self.words.extend((origin != Origin::Same).then_some((offset, origin)));
            }
            MLOAD => {
                let offset = self.word(interpreter)?;
                let known = self.words.iter().find(|(word, _)| *word == offset);
                self.replace(1, known.map_or(Origin::Same, |(_, origin)| *origin));
            }
            CALLDATALOAD => {
                self.expect_same(1)?;
                let offset = usize::try_from(*interpreter.stack.data().last()?).ok()?;
                self.replace(1, Origin::Argument(offset));
            }
            _ => return None,
        }
        Some(())
    }

    fn peek(&self, from_top: u8) -> Option<Origin> {
        self.stack.iter().nth_back(from_top.into()).copied()
    }

    /// Returns `None` unless the top `count` values are the same in each call.
    fn expect_same(&self, count: usize) -> Option<()> {
        let top = self.stack.len().checked_sub(count)?;
        self.stack[top..].iter().all(|origin| *origin == Origin::Same).then_some(())
    }

    /// Replaces the origins of the top `count` stack values with one `origin`.
    fn replace(&mut self, count: usize, origin: Origin) {
        self.stack.truncate(self.stack.len() - count);
        self.stack.push(origin);
    }

    /// Returns the origin of a binary operation's result, or `None` if it is unknown. It recognises
    /// how compilers extract the selector from the first word of the input, and check that
    /// arguments are addresses.
    fn result_origin(&mut self, opcode: u8, interpreter: &Interpreter) -> Option<Origin> {
        let top = self.peek(0)?;
        let second = self.peek(1)?;
        let [.., second_value, top_value] = interpreter.stack.data()[..] else { return None };
        let mut masked = |mask: U256, origin, value: U256| {
            let address_mask = U256::from_be_slice(Address::repeat_byte(0xff).as_slice());
            (mask == address_mask && value <= address_mask).then(|| self.expect_address(origin))
        };
        match (opcode, top, second) {
            (_, Origin::Same, Origin::Same) => Some(Origin::Same),
            (EQ, ..) if top == second => Some(Origin::Same),
            (SHR, Origin::Same, SELECTOR) if top_value == U256::from(224) => Some(Origin::Same),
            (DIV, SELECTOR, Origin::Same) if second_value == U256::ONE << 224 => Some(Origin::Same),
            (AND, Origin::Same, origin) => masked(top_value, origin, second_value),
            (AND, origin, Origin::Same) => masked(second_value, origin, top_value),
            _ => None,
        }
    }

    fn expect_address(&mut self, origin: Origin) -> Origin {
        if let Origin::Argument(offset) = origin
            && !self.addresses.contains(&offset)
        {
            self.addresses.push(offset);
        }
        origin
    }

    /// Returns the offset of the memory word that the next instruction uses, if it is aligned and
    /// tracked.
    fn word(&self, interpreter: &Interpreter) -> Option<usize> {
        self.expect_same(1)?;
        let offset = usize::try_from(*interpreter.stack.data().last()?).ok()?;
        (offset % 32 == 0 && offset < MEMORY_MAX).then_some(offset)
    }
}
