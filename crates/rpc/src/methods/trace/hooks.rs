//! Translates revm's inspector events into geth's tracing hooks, for the tracers that are defined
//! by them: scripts and `erc7562Tracer`.

use super::{
    events::running_balance,
    instruction::{Failure, Instruction, error_text, is_out_of_gas},
};
use alloy_evm::eth::EthEvmContext;
use alloy_primitives::{Address, Bytes, Log, U256};
use revm::{
    Database, Inspector,
    bytecode::opcode,
    interpreter::{
        CallInputs, CallOutcome, CallScheme, CreateInputs, CreateOutcome, InstructionResult,
        Interpreter, InterpreterResult, interpreter_types::LoopControl,
    },
};
use revm_inspectors::tracing::types::CallKind;

/// A tracer that receives frames and errors as geth reports them.
pub(super) trait Hooks<DB: Database> {
    /// Called at the start of a frame, including the transaction's own.
    fn enter(&mut self, context: &mut EthEvmContext<DB>, frame: Frame);

    /// Called at the end of the innermost frame.
    fn exit(&mut self, context: &mut EthEvmContext<DB>, result: FrameResult);

    /// Called before an instruction runs.
    fn before_step(
        &mut self,
        context: &mut EthEvmContext<DB>,
        interpreter: &mut Interpreter,
        instruction: &Instruction,
    );

    /// Called after an instruction has run, and before any frame that it starts.
    fn after_step(&mut self, _: &mut EthEvmContext<DB>, _: &mut Interpreter, _: Option<&Failure>) {}

    /// Called for each log, even if it is reverted later.
    fn log(&mut self, _: Log) {}
}

/// A frame as geth reports it to tracers at its start: a call, a creation or a self-destruct.
#[derive(Clone, Default)]
pub(super) struct Frame {
    pub(super) kind: &'static str,
    pub(super) from: Address,
    pub(super) to: Address,
    /// The value, which a delegate call inherits and a static call lacks.
    pub(super) value: Option<U256>,
    pub(super) input: Bytes,
    pub(super) gas: u64,
}

/// The outcome of a [`Frame`].
#[derive(Default)]
pub(super) struct FrameResult {
    pub(super) gas_used: u64,
    pub(super) output: Bytes,
    pub(super) error: Option<FrameError>,
}

/// The failure of a [`Frame`], as geth reports it.
pub(super) struct FrameError {
    pub(super) message: String,
    pub(super) is_out_of_gas: bool,
}

/// The inspector that drives a tracer's [`Hooks`].
pub(super) struct HookInspector<T> {
    pub(super) tracer: T,
    instruction: Instruction,
    /// The balance of the running contract before a `SELFDESTRUCT`.
    balance: U256,
    /// The error of the instruction that has ended the innermost frame.
    error: Option<FrameError>,
    /// Whether the innermost frame has empty init code, for which revm runs a `STOP` and geth runs
    /// nothing.
    is_code_empty: bool,
    /// Whether the innermost frame is a creation that has not run an instruction yet.
    is_before_init_code: bool,
}

impl<T> HookInspector<T> {
    pub(super) fn new(tracer: T) -> Self {
        let instruction = Instruction::default();
        Self {
            tracer,
            instruction,
            balance: U256::ZERO,
            error: None,
            is_code_empty: false,
            is_before_init_code: false,
        }
    }

    fn frame_result(&mut self, gas: u64, ended: &InterpreterResult) -> FrameResult {
        let InterpreterResult { result, output, .. } = ended;
        let error = self.error.take().or_else(|| {
            (!result.is_ok()).then(|| FrameError {
                message: error_text(*result, ""),
                is_out_of_gas: is_out_of_gas(*result),
            })
        });
        if result.is_halt() {
            return FrameResult { gas_used: gas, output: Bytes::new(), error };
        }
        FrameResult {
            gas_used: gas.saturating_sub(ended.gas.remaining()),
            output: output.clone(),
            error,
        }
    }
}

impl<DB: Database, T: Hooks<DB>> Inspector<EthEvmContext<DB>> for HookInspector<T> {
    fn step(&mut self, interpreter: &mut Interpreter, context: &mut EthEvmContext<DB>) {
        self.is_before_init_code = false;
        if self.is_code_empty {
            return;
        }
        self.instruction = Instruction::next(interpreter);
        if self.instruction.op == opcode::SELFDESTRUCT {
            self.balance = running_balance(interpreter, context);
        }
        self.tracer.before_step(context, interpreter, &self.instruction);
    }

    fn step_end(&mut self, interpreter: &mut Interpreter, context: &mut EthEvmContext<DB>) {
        if self.is_code_empty {
            return;
        }
        let result =
            interpreter.bytecode.action().as_ref().and_then(|action| action.instruction_result());
        let failure = result.filter(|result| !result.is_ok()).map(|result| {
            self.instruction.failure(result, context.cfg.spec, &context.cfg.gas_params)
        });
        self.tracer.after_step(context, interpreter, failure.as_ref());
        self.error = failure.map(|failure| FrameError {
            message: failure.error,
            is_out_of_gas: failure.is_out_of_gas,
        });
        // revm's own event is missing if a contract that survives is its own beneficiary.
        if result == Some(InstructionResult::SelfDestruct) {
            let from = interpreter.input.target_address;
            let to = self.instruction.address(0);
            let value = Some(self.balance);
            self.tracer.enter(
                context,
                Frame { kind: "SELFDESTRUCT", from, to, value, ..Frame::default() },
            );
            self.tracer.exit(context, FrameResult::default());
        }
    }

    fn log(&mut self, _: &mut EthEvmContext<DB>, log: Log) {
        self.tracer.log(log);
    }

    fn call(
        &mut self,
        context: &mut EthEvmContext<DB>,
        inputs: &mut CallInputs,
    ) -> Option<CallOutcome> {
        let (from, to) = match inputs.scheme {
            CallScheme::Call | CallScheme::StaticCall => (inputs.caller, inputs.target_address),
            CallScheme::CallCode | CallScheme::DelegateCall => {
                (inputs.target_address, self.instruction.address(1))
            }
        };
        let frame = Frame {
            kind: CallKind::from(inputs.scheme).to_str(),
            from,
            to,
            value: (inputs.scheme != CallScheme::StaticCall).then(|| inputs.call_value()),
            input: inputs.input.bytes(context),
            gas: inputs.gas_limit,
        };
        self.tracer.enter(context, frame);
        None
    }

    fn call_end(
        &mut self,
        context: &mut EthEvmContext<DB>,
        inputs: &CallInputs,
        outcome: &mut CallOutcome,
    ) {
        let result = self.frame_result(inputs.gas_limit, &outcome.result);
        self.tracer.exit(context, result);
    }

    fn create(
        &mut self,
        context: &mut EthEvmContext<DB>,
        inputs: &mut CreateInputs,
    ) -> Option<CreateOutcome> {
        // The creator is the sender or the running contract, so it is loaded.
        let creator = context.journaled_state.inner.state.get(&inputs.caller());
        let frame = Frame {
            kind: CallKind::from(inputs.scheme()).to_str(),
            from: inputs.caller(),
            to: inputs.created_address(creator.map_or(0, |account| account.info.nonce)),
            value: Some(inputs.value()),
            input: inputs.init_code().clone(),
            gas: inputs.gas_limit(),
        };
        self.is_code_empty = frame.input.is_empty();
        self.is_before_init_code = true;
        self.tracer.enter(context, frame);
        None
    }

    fn create_end(
        &mut self,
        context: &mut EthEvmContext<DB>,
        inputs: &CreateInputs,
        outcome: &mut CreateOutcome,
    ) {
        self.is_code_empty = false;
        let has_run = !std::mem::take(&mut self.is_before_init_code);
        if has_run && self.error.is_none() && outcome.result.result == InstructionResult::OutOfGas {
            let message = "contract creation code storage out of gas".to_owned();
            self.error = Some(FrameError { message, is_out_of_gas: true });
        }
        // revm reports a creator whose nonce cannot rise as a success without an address.
        if outcome.result.is_ok() && outcome.address.is_none() {
            let message = error_text(InstructionResult::NonceOverflow, "");
            self.error = Some(FrameError { message, is_out_of_gas: false });
        }
        let result = self.frame_result(inputs.gas_limit(), &outcome.result);
        self.tracer.exit(context, result);
    }
}
