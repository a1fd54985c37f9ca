//! Translates revm's inspector events into geth's tracing hooks, for the tracers that are defined
//! by them: scripts and `erc7562Tracer`.

use super::{
    opcode_cost_errors::{InstructionFailure, TracedInstruction, frame_error_text, is_out_of_gas},
    synthetic_inspector_events::current_contract_balance,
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

/// A tracer that receives call frames and errors as geth reports them.
pub(super) trait GethTracerHooks<DB: Database> {
    /// Called at the start of a frame, including the transaction's own.
    fn enter(&mut self, context: &mut EthEvmContext<DB>, frame: CallFrameStart);

    /// Called at the end of the innermost frame.
    fn exit(&mut self, context: &mut EthEvmContext<DB>, result: CallFrameResult);

    /// Called before an instruction runs.
    fn before_step(
        &mut self,
        context: &mut EthEvmContext<DB>,
        interpreter: &mut Interpreter,
        instruction: &TracedInstruction,
    );

    /// Called after an instruction has run, and before any frame that it starts.
    fn after_step(
        &mut self,
        _: &mut EthEvmContext<DB>,
        _: &mut Interpreter,
        _: Option<&InstructionFailure>,
    ) {
    }

    /// Called for each log, even if it is reverted later.
    fn log(&mut self, _: Log) {}
}

/// A frame as geth reports it to tracers at its start: a call, a creation or a self-destruct.
#[derive(Clone, Default)]
pub(super) struct CallFrameStart {
    pub(super) kind: &'static str,
    pub(super) from: Address,
    pub(super) to: Address,
    /// The value, which a delegate call inherits and a static call lacks.
    pub(super) value: Option<U256>,
    pub(super) input: Bytes,
    pub(super) gas: u64,
}

/// The result of a call frame, as geth reports it to tracers at the frame's end.
#[derive(Default)]
pub(super) struct CallFrameResult {
    pub(super) gas_used: u64,
    pub(super) output: Bytes,
    pub(super) error: Option<CallFrameError>,
}

/// The failure of a call frame, as geth reports it to tracers.
pub(super) struct CallFrameError {
    pub(super) message: String,
    pub(super) is_out_of_gas: bool,
}

/// The inspector that drives a tracer's [`GethTracerHooks`].
pub(super) struct GethHookInspector<T> {
    pub(super) tracer: T,
    instruction: TracedInstruction,
    /// The balance of the running contract before a `SELFDESTRUCT`.
    balance_before_self_destruct: U256,
    /// The error of the instruction that has ended the innermost frame.
    error: Option<CallFrameError>,
    /// Whether the innermost frame has empty init code, for which revm runs a `STOP` and geth runs
    /// nothing.
    is_code_empty: bool,
    /// Whether the innermost frame is a creation that has not run an instruction yet.
    is_before_init_code: bool,
}

impl<T> GethHookInspector<T> {
    pub(super) fn new(tracer: T) -> Self {
        let instruction = TracedInstruction::default();
        Self {
            tracer,
            instruction,
            balance_before_self_destruct: U256::ZERO,
            error: None,
            is_code_empty: false,
            is_before_init_code: false,
        }
    }

    fn frame_result(&mut self, gas: u64, ended: &InterpreterResult) -> CallFrameResult {
        let InterpreterResult { result, output, .. } = ended;
        let error = self.error.take().or_else(|| {
            (!result.is_ok()).then(|| CallFrameError {
                message: frame_error_text(*result, ""),
                is_out_of_gas: is_out_of_gas(*result),
            })
        });
        if result.is_halt() {
            return CallFrameResult { gas_used: gas, output: Bytes::new(), error };
        }
        CallFrameResult {
            gas_used: gas.saturating_sub(ended.gas.remaining()),
            output: output.clone(),
            error,
        }
    }
}

impl<DB: Database, T: GethTracerHooks<DB>> Inspector<EthEvmContext<DB>> for GethHookInspector<T> {
    fn step(&mut self, interpreter: &mut Interpreter, context: &mut EthEvmContext<DB>) {
        self.is_before_init_code = false;
        if self.is_code_empty {
            return;
        }
        self.instruction = TracedInstruction::capture_next(interpreter);
        if self.instruction.op == opcode::SELFDESTRUCT {
            self.balance_before_self_destruct = current_contract_balance(interpreter, context);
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
            self.instruction.describe_failure(result, context.cfg.spec, &context.cfg.gas_params)
        });
        self.tracer.after_step(context, interpreter, failure.as_ref());
        self.error = failure.map(|failure| CallFrameError {
            message: failure.error,
            is_out_of_gas: failure.is_out_of_gas,
        });
        // revm's own event is missing if a contract that survives is its own beneficiary.
        if result == Some(InstructionResult::SelfDestruct) {
            let from = interpreter.input.target_address;
            let to = self.instruction.operand_address(0);
            let value = Some(self.balance_before_self_destruct);
            self.tracer.enter(
                context,
                CallFrameStart {
                    kind: "SELFDESTRUCT",
                    from,
                    to,
                    value,
                    ..CallFrameStart::default()
                },
            );
            self.tracer.exit(context, CallFrameResult::default());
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
                (inputs.target_address, self.instruction.operand_address(1))
            }
        };
        let frame = CallFrameStart {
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
        let frame = CallFrameStart {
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
            self.error = Some(CallFrameError { message, is_out_of_gas: true });
        }
        // revm reports a creator whose nonce cannot rise as a success without an address.
        if outcome.result.is_ok() && outcome.address.is_none() {
            let message = frame_error_text(InstructionResult::NonceOverflow, "");
            self.error = Some(CallFrameError { message, is_out_of_gas: false });
        }
        let result = self.frame_result(inputs.gas_limit(), &outcome.result);
        self.tracer.exit(context, result);
    }
}
