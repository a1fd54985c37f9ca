//! The error and the cost of an instruction, as geth reports them.
//!
//! geth checks the stack and charges all gas before it executes an instruction. revm interleaves
//! these steps and does not keep a cost that it could not charge, so this module repeats the checks
//! of `core/vm/interpreter.go` in their order.

use alloy_primitives::{Address, U256};
use revm::{
    bytecode::opcode::{self as op, OpCode},
    context_interface::cfg::gas_params::GasParams,
    interpreter::{
        FrameInput, InstructionResult, Interpreter, InterpreterAction, STACK_LIMIT,
        instructions::gas_table_spec,
        interpreter_types::{Jumps, LoopControl},
    },
    primitives::hardfork::SpecId,
};
use std::borrow::Cow;

/// The largest EVM memory size, in bytes, for which geth computes a gas cost.
const GETH_EVM_MEMORY_BYTES_MAX: u64 = 0x1F_FFFF_FFE0;

/// An EVM instruction, with the gas, operands and memory size before it executes.
#[derive(Clone, Copy, Default)]
pub(super) struct TracedInstruction {
    pub(super) op: u8,
    pub(super) gas: u64,
    /// The top of the stack, padded with zeros. `CALL` has the most operands.
    pub(super) operands: [U256; 7],
    stack_len: usize,
    memory_len: usize,
}

/// The error and the gas cost of a failed instruction, as geth reports them.
pub(super) struct InstructionFailure {
    pub(super) error: String,
    pub(super) cost: u64,
    /// Whether the instruction passed its checks and failed during execution. geth then calls
    /// `fault` after a step without an error.
    pub(super) is_fault: bool,
    /// Whether geth reports the failure as a lack of gas.
    pub(super) is_out_of_gas: bool,
}

impl TracedInstruction {
    /// Returns the instruction that the interpreter executes next.
    pub(super) fn capture_next(interpreter: &Interpreter) -> Self {
        let stack = interpreter.stack.data();
        let mut operands = [U256::ZERO; 7];
        for (operand, item) in operands.iter_mut().zip(stack.iter().rev()) {
            *operand = *item;
        }
        Self {
            op: interpreter.bytecode.opcode(),
            gas: interpreter.gas.remaining(),
            operands,
            stack_len: stack.len(),
            memory_len: interpreter.memory.len(),
        }
    }

    /// Returns an operand as an address.
    pub(super) fn operand_address(&self, depth: usize) -> Address {
        Address::from_word(self.operands[depth].into())
    }

    pub(super) fn is_call(&self) -> bool {
        matches!(self.op, op::CALL | op::CALLCODE | op::DELEGATECALL | op::STATICCALL)
    }

    /// Describes the failure that revm has reported as `result`. The cost of `SSTORE`,
    /// `EXTCODECOPY` and `SELFDESTRUCT` depends on the state, and is a lower bound.
    pub(super) fn describe_failure(
        &self,
        result: InstructionResult,
        spec: SpecId,
        prices: &GasParams,
    ) -> InstructionFailure {
        use InstructionResult as Of;
        let error = frame_error_text(result, &opcode_name(self.op));
        if matches!(result, Of::OpcodeNotFound | Of::NotActivated | Of::InvalidFEOpcode) {
            return InstructionFailure { error, cost: 0, is_fault: true, is_out_of_gas: false };
        }
        let constant = match self.op {
            op::CREATE | op::CREATE2 => prices.create_cost(),
            _ => gas_table_spec(spec)[usize::from(self.op)].into(),
        };
        let rejected = |error: &str| InstructionFailure {
            error: error.to_owned(),
            cost: constant,
            is_fault: false,
            is_out_of_gas: false,
        };
        let out_of_gas =
            |error: &str| InstructionFailure { is_out_of_gas: true, ..rejected(error) };
        let len = self.stack_len;
        let required = OpCode::new(self.op).map_or(0, |op| op.inputs());
        let memory_end = self.memory_end();
        match result {
            _ if len < required.into() => {
                rejected(&format!("stack underflow ({len} <=> {required})"))
            }
            Of::StackOverflow => {
                rejected(&format!("stack limit reached {len} ({})", STACK_LIMIT - 1))
            }
            _ if constant > self.gas => out_of_gas("out of gas"),
            _ if memory_end > u64::MAX - 31 => rejected("gas uint64 overflow"),
            // geth wraps the errors of its gas functions, which also make the following checks.
            _ if memory_end > GETH_EVM_MEMORY_BYTES_MAX => {
                out_of_gas("out of gas: gas uint64 overflow")
            }
            Of::ReentrancySentryOOG => {
                out_of_gas("out of gas: not enough gas for reentrancy sentry")
            }
            Of::StateChangeDuringStaticCall
                if !matches!(self.op, op::LOG0..=op::LOG4 | op::TSTORE) =>
            {
                out_of_gas("out of gas: write protection")
            }
            _ if self.is_call() || result == Of::CreateInitCodeSizeLimit => {
                out_of_gas(&format!("out of gas: {error}"))
            }
            _ => {
                let cost = constant.saturating_add(self.dynamic_cost(spec, prices));
                if cost > self.gas || is_out_of_gas(result) {
                    InstructionFailure {
                        cost: cost.max(self.gas.saturating_add(1)),
                        ..out_of_gas("out of gas")
                    }
                } else {
                    InstructionFailure { error, cost, is_fault: true, is_out_of_gas: false }
                }
            }
        }
    }

    /// Returns the end of the memory that the instruction accesses. Saturates on overflow.
    fn memory_end(&self) -> u64 {
        let operand = |depth: usize| self.operands[depth].saturating_to::<u64>();
        let end = |offset, len| {
            if operand(len) == 0 { 0 } else { operand(offset).saturating_add(operand(len)) }
        };
        match self.op {
            op::MLOAD | op::MSTORE => operand(0).saturating_add(32),
            op::MSTORE8 => operand(0).saturating_add(1),
            op::KECCAK256 | op::RETURN | op::REVERT | op::LOG0..=op::LOG4 => end(0, 1),
            op::CALLDATACOPY | op::CODECOPY | op::RETURNDATACOPY => end(0, 2),
            op::MCOPY => end(0, 2).max(end(1, 2)),
            op::EXTCODECOPY => end(1, 3),
            op::CREATE | op::CREATE2 => end(1, 2),
            op::CALL | op::CALLCODE => end(3, 4).max(end(5, 6)),
            op::DELEGATECALL | op::STATICCALL => end(2, 3).max(end(4, 5)),
            _ => 0,
        }
    }

    /// Returns the dynamic gas cost of an instruction that failed although it could pay its
    /// constant cost.
    fn dynamic_cost(&self, spec: SpecId, prices: &GasParams) -> u64 {
        let len = |depth: usize| self.operands[depth].saturating_to::<usize>();
        let init_code = || if spec >= SpecId::SHANGHAI { prices.initcode_cost(len(2)) } else { 0 };
        let opcode_cost = match self.op {
            op::EXP => prices.exp_cost(self.operands[1]),
            op::KECCAK256 => prices.keccak256_cost(len(1)),
            op::CALLDATACOPY | op::CODECOPY | op::RETURNDATACOPY | op::MCOPY => {
                prices.copy_cost(len(2))
            }
            op::EXTCODECOPY => prices.extcodecopy(len(3)),
            op::LOG0..=op::LOG4 => prices.log_cost(self.op - op::LOG0, len(1) as u64),
            op::CREATE => init_code(),
            op::CREATE2 => init_code() + prices.keccak256_cost(len(2)),
            // A warm access has no further cost, so these can only have failed on a cold one.
            op::SLOAD => prices.cold_storage_additional_cost(),
            op::BALANCE | op::EXTCODESIZE | op::EXTCODEHASH => {
                prices.cold_account_additional_cost()
            }
            _ => 0,
        };
        let memory = |bytes: usize| prices.memory_cost(bytes.div_ceil(32));
        opcode_cost.saturating_add(
            memory(self.memory_end() as usize).saturating_sub(memory(self.memory_len)),
        )
    }
}

/// Returns the cost of the instruction that has just run. geth counts the gas that is passed to a
/// call, but not the gas that is passed to a creation.
pub(super) fn step_gas_cost(gas_before: u64, interpreter: &mut Interpreter) -> u64 {
    let spent = gas_before.saturating_sub(interpreter.gas.remaining());
    match interpreter.bytecode.action() {
        Some(InterpreterAction::NewFrame(FrameInput::Create(inputs))) => {
            spent.saturating_sub(inputs.gas_limit())
        }
        _ => spent,
    }
}

/// Returns geth's name of an opcode.
pub(super) fn opcode_name(op: u8) -> Cow<'static, str> {
    OpCode::new(op)
        .map_or_else(|| format!("opcode {op:#x} not defined").into(), |op| op.as_str().into())
}

/// Returns whether a frame ended for lack of gas.
pub(super) fn is_out_of_gas(result: InstructionResult) -> bool {
    use InstructionResult as Of;
    matches!(
        result,
        Of::OutOfGas
            | Of::MemoryOOG
            | Of::MemoryLimitOOG
            | Of::PrecompileOOG
            | Of::InvalidOperandOOG
            | Of::ReentrancySentryOOG
    )
}

/// Returns geth's error message (`core/vm/errors.go`) for a failed frame, whose last opcode is
/// `op`.
pub(super) fn frame_error_text(result: InstructionResult, op: &str) -> String {
    use InstructionResult as Of;
    match result {
        Of::Revert => "execution reverted",
        Of::PrecompileError => "precompiled failed",
        Of::CallTooDeep => "max call depth exceeded",
        Of::OutOfFunds => "insufficient balance for transfer",
        _ if is_out_of_gas(result) => "out of gas",
        Of::OpcodeNotFound | Of::NotActivated | Of::InvalidFEOpcode => {
            return format!("invalid opcode: {op}");
        }
        Of::CallNotAllowedInsideStatic | Of::StateChangeDuringStaticCall => "write protection",
        Of::InvalidJump => "invalid jump destination",
        Of::StackUnderflow => "stack underflow",
        Of::StackOverflow => "stack limit reached 1024 (1023)",
        Of::OutOfOffset => "return data out of bounds",
        Of::CreateCollision => "contract address collision",
        Of::NonceOverflow => "nonce uint64 overflow",
        Of::CreateContractSizeLimit => "max code size exceeded",
        Of::CreateContractStartingWithEF => "invalid code: must not begin with 0xef",
        Of::CreateInitCodeSizeLimit => "max initcode size exceeded",
        other => return format!("{other:?}"),
    }
    .to_owned()
}
