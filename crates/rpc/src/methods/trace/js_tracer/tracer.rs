//! The tracer that calls a script's `step`, `fault`, `enter`, `exit` and `result`.

use super::{
    ScriptTraceJob,
    bindings::{JsReturnValue, JsTracerBindings},
    evm_state_view::JsTracerEvmView,
    parent_process_connection::JsTracerNodeConnection,
};
use crate::methods::trace::{
    geth_hooks::{CallFrameResult, CallFrameStart, GethTracerHooks},
    mid_transaction_state::InFlightTxState,
    opcode_cost_errors::{InstructionFailure, TracedInstruction, step_gas_cost},
};
use alloy_evm::eth::EthEvmContext;
use alloy_primitives::Address;
use revm::{
    Database,
    context::{JournalEntry, JournalTr, Transaction, result::ResultAndState},
    context_interface::context::SStoreResult,
    interpreter::Interpreter,
    primitives::hardfork::SpecId,
    state::{Account, AccountStatus},
};
use rquickjs::{Ctx, Function, Object, Result, Value, context::EvalOptions};
use std::{cell::RefCell, mem, rc::Rc};

/// The JavaScript that wraps every tracer script and catches its exceptions.
const GUARD_SOURCE: &str = include_str!("guard.js");

/// A callback of a JavaScript tracer that is called during execution.
#[derive(Clone, Copy)]
enum TracerCallback {
    Step,
    Fault,
    Enter,
    Exit,
}

/// Runs a JavaScript tracer on one transaction.
pub(super) struct ScriptTracer<'js> {
    ctx: Ctx<'js>,
    view: Rc<RefCell<JsTracerEvmView>>,
    bindings: JsTracerBindings<'js>,
    step: Option<Function<'js>>,
    fault: Function<'js>,
    enter: Option<Function<'js>>,
    exit: Option<Function<'js>>,
    result: Function<'js>,
    /// The active frames, outermost first, each with the refund counter at its start.
    frames: Vec<(CallFrameStart, u64)>,
    /// The recipient or the created address of the top frame, and its error, once it has ended.
    top_frame_outcome: Option<(Address, Option<String>)>,
    /// The length of revm's state journal before the current instruction.
    journal_len: usize,
    /// An error that the JavaScript wrapper around the tracer could not catch, such as an
    /// allocation failure. No callback runs after it.
    uncaught_error: Option<rquickjs::Error>,
}

impl<'js> ScriptTracer<'js> {
    /// Evaluates a JavaScript tracer's source, and calls its `setup` function.
    pub(super) fn new(
        ctx: &Ctx<'js>,
        node: JsTracerNodeConnection,
        job: &ScriptTraceJob,
    ) -> Result<Self> {
        let view = Rc::new(RefCell::new(JsTracerEvmView::new(node)));
        let bindings = JsTracerBindings::new(ctx, &view)?;
        // Tracers that are written for geth assign to undeclared variables.
        let mut options = EvalOptions::default();
        options.strict = false;
        // The script's last line may be a comment.
        let tracer: Object<'js> =
            ctx.eval_with_options(format!("{GUARD_SOURCE}({}\n)", job.code), options)?;
        let optional = |name: &str| tracer.get::<_, Option<Function<'js>>>(name);
        let required = |name: &str| {
            optional(name)?.ok_or_else(|| {
                let message = format!("trace object must expose a function {name}()");
                rquickjs::String::from_str(ctx.clone(), &message)
                    .map_or_else(|error| error, |message| ctx.throw(message.into_value()))
            })
        };
        let result = required("result")?;
        let fault = required("fault")?;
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
            top_frame_outcome: None,
            journal_len: 0,
            uncaught_error: None,
        })
    }

    /// Calls the JavaScript tracer's `result` function and returns the JSON text of its value.
    pub(super) fn finish(
        self,
        job: &ScriptTraceJob,
        mut executed: ResultAndState,
    ) -> Result<String> {
        if let Some(error) = self.uncaught_error {
            return Err(error);
        }
        let context = Object::new(self.ctx.clone())?;
        for (name, value) in result_context_properties(job, &executed, self.top_frame_outcome) {
            context.set(name, value)?;
        }
        for account in executed.state.values_mut().filter(|account| account.is_selfdestructed()) {
            *account = Account::default();
            account.status = AccountStatus::LoadedAsNotExisting;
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

    /// Calls a callback of the JavaScript tracer, if it has that function. The loaded accounts move
    /// into the view for the call.
    fn invoke_callback<DB: Database>(
        &mut self,
        context: &mut EthEvmContext<DB>,
        callback: TracerCallback,
    ) {
        let JsTracerBindings { log, db, frame, frame_result } = &self.bindings;
        let (function, first, second) = match callback {
            TracerCallback::Step => (self.step.as_ref(), log, Some(db)),
            TracerCallback::Fault => (Some(&self.fault), log, Some(db)),
            TracerCallback::Enter => (self.enter.as_ref(), frame, None),
            TracerCallback::Exit => (self.exit.as_ref(), frame_result, None),
        };
        let (Some(function), None) = (function, &self.uncaught_error) else { return };
        let loaded = &mut context.journaled_state.inner.state;
        self.view.borrow_mut().accounts = Some(mem::take(loaded));
        self.uncaught_error = function.call::<_, ()>((first.clone(), second.cloned())).err();
        *loaded = self.view.borrow_mut().accounts.take().unwrap_or_default();
    }

    /// Returns the gas cost of the instruction that has just run.
    fn instruction_cost<DB: Database>(
        &self,
        context: &EthEvmContext<DB>,
        interpreter: &mut Interpreter,
        failure: Option<&InstructionFailure>,
    ) -> u64 {
        let gas = self.view.borrow().step.gas;
        match failure {
            Some(failure) if failure.cost > gas => {
                failure.cost.max(self.sstore_cost(context).unwrap_or(0))
            }
            Some(failure) => failure.cost,
            None => step_gas_cost(gas, interpreter),
        }
    }

    /// Returns the gas cost of the current instruction if it is an `SSTORE`.
    fn sstore_cost<DB: Database>(&self, context: &EthEvmContext<DB>) -> Option<u64> {
        let view = self.view.borrow();
        let journal = &context.journaled_state.inner;
        let prices = &context.cfg.gas_params;
        let ((address, slot), present_value) = view.step.overwritten_slot?;
        let original_value = journal.state.get(&address)?.storage.get(&slot)?.original_value;
        let values =
            SStoreResult { original_value, present_value, new_value: view.step.peek_stack(1)? };
        let is_cold = journal.journal[self.journal_len..]
            .iter()
            .any(|entry| matches!(entry, JournalEntry::StorageWarmed { .. }));
        let is_istanbul = context.cfg.spec >= SpecId::ISTANBUL;
        Some(prices.sstore_static_gas() + prices.sstore_dynamic_gas(is_istanbul, &values, is_cold))
    }
}

impl<DB: Database> GethTracerHooks<DB> for ScriptTracer<'_> {
    fn enter(&mut self, context: &mut EthEvmContext<DB>, frame: CallFrameStart) {
        if self.frames.is_empty() {
            let precompiles = context.journaled_state.precompile_addresses();
            self.view.borrow_mut().precompiles.clone_from(precompiles);
        } else {
            self.view.borrow_mut().frame = frame.clone();
            self.invoke_callback(context, TracerCallback::Enter);
        }
        self.frames.push((frame, self.view.borrow().step.refund));
    }

    fn exit(&mut self, context: &mut EthEvmContext<DB>, result: CallFrameResult) {
        let frame = self.frames.pop();
        if self.frames.is_empty() {
            self.top_frame_outcome =
                frame.map(|(frame, _)| (frame.to, result.error.map(|error| error.message)));
        } else {
            self.view.borrow_mut().frame_result = result;
            self.invoke_callback(context, TracerCallback::Exit);
        }
    }

    fn before_step(
        &mut self,
        context: &mut EthEvmContext<DB>,
        interpreter: &mut Interpreter,
        instruction: &TracedInstruction,
    ) {
        let step = &mut self.view.borrow_mut().step;
        step.record_position(interpreter);
        if self.step.is_some() {
            self.journal_len = context.journaled_state.inner.journal.len();
            step.capture(interpreter, instruction, InFlightTxState::from_context(context));
        }
    }

    // The script is called after the instruction, because its cost is not known before.
    fn after_step(
        &mut self,
        context: &mut EthEvmContext<DB>,
        interpreter: &mut Interpreter,
        failure: Option<&InstructionFailure>,
    ) {
        let Some((frame, refund)) = self.frames.last() else { return };
        if self.step.is_none() && failure.is_none() {
            return;
        }
        let cost = self.instruction_cost(context, interpreter, failure);
        {
            let step = &mut self.view.borrow_mut().step;
            step.cost = cost;
            // revm counts refunds by frame, and geth by transaction.
            step.refund = refund.saturating_add_signed(interpreter.gas.refunded());
            step.depth = self.frames.len();
            step.error =
                failure.filter(|failure| !failure.is_fault).map(|failure| failure.error.clone());
            step.value = frame.value.unwrap_or_default();
            step.input = if frame.kind.starts_with("CREATE") {
                Default::default()
            } else {
                frame.input.clone()
            };
        }
        self.invoke_callback(context, TracerCallback::Step);
        if let Some(failure) = failure.filter(|failure| failure.is_fault) {
            self.view.borrow_mut().step.error = Some(failure.error.clone());
            self.invoke_callback(context, TracerCallback::Fault);
        }
        self.view.borrow_mut().step.clear_captured();
    }
}

/// Returns the properties of `ctx`, the first argument of a JavaScript tracer's `result` function.
fn result_context_properties(
    job: &ScriptTraceJob,
    executed: &ResultAndState,
    outcome: Option<(Address, Option<String>)>,
) -> Vec<(&'static str, JsReturnValue)> {
    let ScriptTraceJob { tx, block, .. } = job;
    let result = &executed.result;
    // Without an outcome, the transaction ran out of gas before its first frame.
    let (to, error) = outcome.unwrap_or_else(|| {
        // A call need not name its nonce, so it is taken from the sender's account.
        let sender = executed.state.get(&tx.caller);
        let nonce = sender.map_or(tx.nonce, |sender| sender.info.nonce.saturating_sub(1));
        let to = tx.kind.into_to().unwrap_or_else(|| tx.caller.create(nonce));
        (to, Some("out of gas".to_owned()))
    });
    // geth reports the effective tip under this name.
    let gas_price =
        tx.effective_gas_price(block.basefee.into()).saturating_sub(block.basefee.into());
    let mut properties = vec![
        (
            "type",
            JsReturnValue::Text(if tx.kind.is_create() { "CREATE" } else { "CALL" }.to_owned()),
        ),
        ("from", JsReturnValue::bytes(tx.caller)),
        ("to", JsReturnValue::bytes(to)),
        ("input", JsReturnValue::bytes(&tx.data)),
        ("gas", JsReturnValue::Number(tx.gas_limit)),
        ("gasUsed", JsReturnValue::Number(result.tx_gas_used())),
        ("gasPrice", JsReturnValue::Number(gas_price.try_into().unwrap_or(u64::MAX))),
        ("intrinsicGas", JsReturnValue::Number(0)),
        ("value", JsReturnValue::BigInt(tx.value)),
        ("block", JsReturnValue::Number(block.number.saturating_to())),
        ("coinbase", JsReturnValue::bytes(block.beneficiary)),
        ("output", JsReturnValue::bytes(result.output().cloned().unwrap_or_default())),
        ("time", JsReturnValue::Text(block.timestamp.to_string())),
    ];
    properties.extend(job.block_hash.map(|hash| ("blockHash", JsReturnValue::bytes(hash))));
    properties.extend(job.tx_index.map(|index| ("txIndex", index.into())));
    properties.extend(job.tx_hash.map(|hash| ("txHash", JsReturnValue::bytes(hash))));
    properties.extend(error.map(|error| ("error", JsReturnValue::Text(error))));
    properties
}
