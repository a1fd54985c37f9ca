//! The inspector that calls a script's `step`, `fault`, `enter`, `exit` and `result`.

use super::{
    Job,
    bindings::{Bindings, Output},
    host::Node,
    view::{Frame, FrameResult, View},
};
use alloy_evm::eth::EthEvmContext;
use alloy_primitives::{Address, U256};
use revm::{
    Database, Inspector,
    bytecode::opcode,
    context::{
        JournalTr, Transaction,
        result::{ExecutionResult, ResultAndState},
    },
    interpreter::{
        CallInputs, CallOutcome, CallScheme, CreateInputs, CreateOutcome, InstructionResult,
        Interpreter, InterpreterResult, interpreter_types::LoopControl,
    },
};
use revm_inspectors::tracing::types::{CallKind, CallTrace, CallTraceNode};
use rquickjs::{Ctx, Function, Object, Result, Value, context::EvalOptions};
use std::{cell::RefCell, mem, rc::Rc};

/// The JavaScript that wraps every script and catches its exceptions.
const GUARD: &str = include_str!("guard.js");

/// Runs a script on one transaction.
pub(super) struct ScriptInspector<'js> {
    ctx: Ctx<'js>,
    view: Rc<RefCell<View>>,
    bindings: Bindings<'js>,
    step: Option<Function<'js>>,
    fault: Function<'js>,
    enter: Option<Function<'js>>,
    exit: Option<Function<'js>>,
    result: Function<'js>,
    /// The active frames, outermost first.
    frames: Vec<Frame>,
    /// The gas that the frame had spent before the current instruction.
    gas_spent: u64,
    /// An error that the guard could not catch, such as an allocation failure. No callback runs after it.
    failure: Option<rquickjs::Error>,
}

impl<'js> ScriptInspector<'js> {
    /// Evaluates the job's script and calls its `setup`.
    pub(super) fn new(ctx: &Ctx<'js>, node: Node, job: &Job) -> Result<Self> {
        let view = Rc::new(RefCell::new(View::new(node)));
        let bindings = Bindings::new(ctx, &view)?;
        // Tracers that are written for geth assign to undeclared variables.
        let mut options = EvalOptions::default();
        options.strict = false;
        // The script's last line may be a comment.
        let tracer: Object<'js> =
            ctx.eval_with_options(format!("{GUARD}({}\n)", job.code), options)?;
        let optional = |name: &str| tracer.get::<_, Option<Function<'js>>>(name);
        let required = |name: &str| {
            optional(name)?.ok_or_else(|| {
                let message = format!("trace object must expose a function {name}()");
                rquickjs::String::from_str(ctx.clone(), &message)
                    .map_or_else(|error| error, |message| ctx.throw(message.into_value()))
            })
        };
        let (result, fault) = (required("result")?, required("fault")?);
        if let Some(setup) = optional("setup")? {
            setup.call::<_, ()>((ctx.json_parse(job.settings.to_string())?,))?;
        }
        Ok(Self {
            ctx: ctx.clone(),
            view,
            bindings,
            step: optional("step")?,
            fault,
            enter: optional("enter")?,
            exit: optional("exit")?,
            result,
            frames: Vec::new(),
            gas_spent: 0,
            failure: None,
        })
    }

    /// Calls the script's `result` and returns the JSON text of its value.
    pub(super) fn finish(self, job: &Job, executed: ResultAndState) -> Result<String> {
        if let Some(error) = self.failure {
            return Err(error);
        }
        let context = Object::new(self.ctx.clone())?;
        for (name, value) in transaction_context(job, &executed.result) {
            context.set(name, value)?;
        }
        self.view.borrow_mut().accounts = Some(executed.state);
        // The guard returns the value in an array, or the text of an exception.
        let outcome: Value<'js> = self.result.call((context, self.bindings.db))?;
        let Some(array) = outcome.as_array() else {
            return Err(self.ctx.throw(outcome));
        };
        let json = self.ctx.json_stringify(array.get::<Value<'js>>(0)?)?;
        json.map_or_else(|| Ok("null".to_owned()), |json| json.to_string())
    }

    fn enter_frame<DB: Database>(&mut self, context: &EthEvmContext<DB>, frame: Frame) {
        if self.frames.is_empty() {
            let precompiles = context.journaled_state.precompile_addresses();
            self.view.borrow_mut().precompiles.clone_from(precompiles);
        } else {
            self.call_enter(frame.clone());
        }
        self.frames.push(frame);
    }

    fn exit_frame(&mut self, result: &InterpreterResult) {
        self.frames.pop();
        if !self.frames.is_empty() {
            self.call_exit(FrameResult {
                gas_used: result.gas.total_gas_spent(),
                output: result.output.clone(),
                error: error_text(result.result),
            });
        }
    }

    fn call_enter(&mut self, frame: Frame) {
        if let (Some(enter), None) = (&self.enter, &self.failure) {
            self.view.borrow_mut().frame = frame;
            self.failure = enter.call::<_, ()>((self.bindings.frame.clone(),)).err();
        }
    }

    fn call_exit(&mut self, result: FrameResult) {
        if let (Some(exit), None) = (&self.exit, &self.failure) {
            self.view.borrow_mut().frame_result = result;
            self.failure = exit.call::<_, ()>((self.bindings.frame_result.clone(),)).err();
        }
    }
}

impl<DB: Database> Inspector<EthEvmContext<DB>> for ScriptInspector<'_> {
    fn step(&mut self, interpreter: &mut Interpreter, _: &mut EthEvmContext<DB>) {
        if self.step.is_some() {
            self.gas_spent = interpreter.gas.total_gas_spent();
            self.view.borrow_mut().step.capture(interpreter);
        }
    }

    // The script is called after the instruction, because its cost is not known before.
    fn step_end(&mut self, interpreter: &mut Interpreter, context: &mut EthEvmContext<DB>) {
        let (Some(on_step), Some(frame), None) = (&self.step, self.frames.last(), &self.failure)
        else {
            return;
        };
        let journal = &mut context.journaled_state;
        let action = interpreter.bytecode.action().as_ref();
        let revert = action.and_then(|action| action.instruction_result());
        let revert = revert.filter(|result| result.is_revert());
        {
            let view = &mut *self.view.borrow_mut();
            let step = &mut view.step;
            step.cost = interpreter.gas.total_gas_spent().saturating_sub(self.gas_spent);
            step.depth = journal.depth();
            step.error = revert;
            if revert.is_some() {
                step.op = opcode::REVERT;
            }
            step.caller = interpreter.input.caller_address;
            step.address = interpreter.input.target_address;
            step.value = frame.value;
            step.input = frame.input.clone();
            // The accounts move into the view for the callback, and back after it.
            view.accounts = Some(mem::take(journal.evm_state_mut()));
        }
        let callback = if revert.is_some() { &self.fault } else { on_step };
        let arguments = (self.bindings.log.clone(), self.bindings.db.clone());
        self.failure = callback.call::<_, ()>(arguments).err();
        let mut view = self.view.borrow_mut();
        *journal.evm_state_mut() = view.accounts.take().unwrap_or_default();
        view.step.release();
    }

    fn call(
        &mut self,
        context: &mut EthEvmContext<DB>,
        inputs: &mut CallInputs,
    ) -> Option<CallOutcome> {
        let (from, to) = match inputs.scheme {
            CallScheme::Call | CallScheme::StaticCall => (inputs.caller, inputs.target_address),
            CallScheme::CallCode | CallScheme::DelegateCall => {
                (inputs.target_address, inputs.bytecode_address)
            }
        };
        let frame = Frame {
            kind: CallKind::from(inputs.scheme).to_str(),
            from,
            to,
            value: inputs.transfer_value().unwrap_or_default(),
            input: inputs.input.bytes(context),
            gas: inputs.gas_limit,
        };
        self.enter_frame(context, frame);
        None
    }

    fn call_end(&mut self, _: &mut EthEvmContext<DB>, _: &CallInputs, outcome: &mut CallOutcome) {
        self.exit_frame(&outcome.result);
    }

    fn create(
        &mut self,
        context: &mut EthEvmContext<DB>,
        inputs: &mut CreateInputs,
    ) -> Option<CreateOutcome> {
        // The creator is the sender or the running contract, so it is loaded.
        let creator = context.journaled_state.evm_state().get(&inputs.caller());
        let frame = Frame {
            kind: CallKind::from(inputs.scheme()).to_str(),
            from: inputs.caller(),
            to: inputs.created_address(creator.map_or(0, |account| account.info.nonce)),
            value: inputs.value(),
            input: inputs.init_code().clone(),
            gas: inputs.gas_limit(),
        };
        self.enter_frame(context, frame);
        None
    }

    fn create_end(
        &mut self,
        _: &mut EthEvmContext<DB>,
        _: &CreateInputs,
        outcome: &mut CreateOutcome,
    ) {
        self.exit_frame(&outcome.result);
    }

    // A self-destruct is reported as an empty frame that repeats the active one.
    fn selfdestruct(&mut self, _: Address, _: Address, _: U256) {
        if let Some(frame) = self.frames.last() {
            self.call_enter(frame.clone());
            self.call_exit(FrameResult::default());
        }
    }
}

/// Returns the properties of `ctx`, the first argument of `result`.
fn transaction_context(job: &Job, result: &ExecutionResult) -> Vec<(&'static str, Output)> {
    let Job { tx, block, .. } = job;
    let to = tx.kind.to().copied().or_else(|| result.created_address());
    let gas_price = tx.effective_gas_price(block.basefee.into());
    let error = match result {
        ExecutionResult::Success { .. } => None,
        ExecutionResult::Revert { .. } => Some("execution reverted".to_owned()),
        ExecutionResult::Halt { reason, .. } => Some(format!("execution halted: {reason:?}")),
    };
    let mut properties = vec![
        ("type", Output::Text(if tx.kind.is_create() { "CREATE" } else { "CALL" }.to_owned())),
        ("from", Output::bytes(tx.caller)),
        ("to", to.map_or(Output::Null, Output::bytes)),
        ("input", Output::bytes(&tx.data)),
        ("gas", Output::Number(tx.gas_limit)),
        ("gasUsed", Output::Number(result.tx_gas_used())),
        ("gasPrice", Output::Number(gas_price.try_into().unwrap_or(u64::MAX))),
        ("intrinsicGas", Output::Number(0)),
        ("value", Output::BigInt(tx.value)),
        ("block", Output::Number(block.number.saturating_to())),
        ("coinbase", Output::bytes(block.beneficiary)),
        ("output", Output::bytes(result.output().cloned().unwrap_or_default())),
        ("time", Output::Text(block.timestamp.to_string())),
    ];
    properties.extend(job.block_hash.map(|hash| ("blockHash", Output::bytes(hash))));
    properties.extend(job.tx_index.map(|index| ("txIndex", index.into())));
    properties.extend(job.tx_hash.map(|hash| ("txHash", Output::bytes(hash))));
    properties.extend(error.map(|error| ("error", Output::Text(error))));
    properties
}

/// Returns the error that `callTracer` reports for a frame with this result.
fn error_text(result: InstructionResult) -> Option<String> {
    if result.is_ok() {
        return None;
    }
    let trace = CallTrace { success: false, status: Some(result), ..CallTrace::default() };
    CallTraceNode { trace, ..CallTraceNode::default() }.geth_empty_call_frame(false).error
}
