//! Supplies the inspector events that revm omits, so that every tracer sees the same frames.

use crate::{
    error::{RpcError, RpcResult},
    methods::eth::call_simulation::{CachedCallState, CallSimulation},
};
use alloy_evm::{
    EvmFactory,
    eth::{EthEvmContext, EthEvmFactory},
};
use alloy_primitives::{Address, Log, TxKind, U256};
use revm::{
    Database, Inspector,
    bytecode::opcode,
    context::{Cfg, CfgEnv, JournalTr, TxEnv},
    context_interface::cfg::gas_params::Eip2780TxInfo,
    interpreter::{
        CallInput, CallInputs, CallOutcome, CallScheme, CallValue, CreateInputs, CreateOutcome,
        CreateScheme, InstructionResult, Interpreter,
        interpreter_types::{Jumps, LoopControl},
    },
};

/// An inspector that wraps a tracer, and adds two kinds of events that geth reports and revm does
/// not.
///
/// - revm starts no frame for a transaction that runs out of gas before its first instruction
///   (EIP-2780). geth reports a top frame that fails.
/// - revm derives a self-destruct from the balance that has moved. It reports none, or no value,
///   for a contract that is its own beneficiary.
pub(super) struct GethEventParityInspector<I> {
    tracer: I,
    has_top_frame: bool,
    /// The beneficiary and the contract's balance, while a `SELFDESTRUCT` runs.
    self_destruct: Option<(Address, U256)>,
}

impl<I> GethEventParityInspector<I>
where
    I: for<'s> Inspector<EthEvmContext<&'s mut CachedCallState>>,
{
    pub(super) fn new(tracer: I) -> Self {
        Self { tracer, has_top_frame: false, self_destruct: None }
    }

    /// Returns the tracer after `tx` has run, and before its changes are committed.
    pub(super) fn finish(self, simulation: &mut CallSimulation<'_>, tx: &TxEnv) -> RpcResult<I> {
        let mut tracer = self.tracer;
        if self.has_top_frame {
            return Ok(tracer);
        }
        let (gas_limit, reservoir) = top_frame_gas(&simulation.env.cfg_env, tx);
        let env = simulation.env.clone();
        let mut evm = EthEvmFactory::default().create_evm(&mut simulation.state, env);
        let context = evm.ctx_mut();
        match tx.kind {
            TxKind::Call(recipient) => {
                let mut inputs = CallInputs {
                    input: CallInput::Bytes(tx.data.clone()),
                    return_memory_offset: 0..0,
                    gas_limit,
                    reservoir,
                    bytecode_address: recipient,
                    known_bytecode: Default::default(),
                    target_address: recipient,
                    caller: tx.caller,
                    value: CallValue::Transfer(tx.value),
                    scheme: CallScheme::Call,
                    is_static: false,
                    charged_new_account_state_gas: false,
                };
                tracer.call(context, &mut inputs);
                let mut outcome = CallOutcome::new_oog(gas_limit, 0..0, reservoir);
                tracer.call_end(context, &inputs, &mut outcome);
            }
            TxKind::Create => {
                // Tracers derive the address from the nonce of the loaded sender.
                context.journaled_state.load_account(tx.caller).map_err(RpcError::server)?;
                let mut inputs = CreateInputs::new(
                    tx.caller,
                    CreateScheme::Create,
                    tx.value,
                    tx.data.clone(),
                    gas_limit,
                    reservoir,
                );
                tracer.create(context, &mut inputs);
                let mut outcome = CreateOutcome::new_oog(gas_limit, reservoir);
                tracer.create_end(context, &inputs, &mut outcome);
            }
        }
        Ok(tracer)
    }
}

// revm's `selfdestruct` event is not passed on.
impl<DB: Database, I: Inspector<EthEvmContext<DB>>> Inspector<EthEvmContext<DB>>
    for GethEventParityInspector<I>
{
    fn initialize_interp(
        &mut self,
        interpreter: &mut Interpreter,
        context: &mut EthEvmContext<DB>,
    ) {
        self.tracer.initialize_interp(interpreter, context);
    }

    fn step(&mut self, interpreter: &mut Interpreter, context: &mut EthEvmContext<DB>) {
        if interpreter.bytecode.opcode() == opcode::SELFDESTRUCT {
            let beneficiary = interpreter.stack.data().last().copied().unwrap_or_default();
            let balance = current_contract_balance(interpreter, context);
            self.self_destruct = Some((Address::from_word(beneficiary.into()), balance));
        }
        self.tracer.step(interpreter, context);
    }

    fn step_end(&mut self, interpreter: &mut Interpreter, context: &mut EthEvmContext<DB>) {
        self.tracer.step_end(interpreter, context);
        if let Some((beneficiary, balance)) = self.self_destruct.take()
            && interpreter.bytecode.instruction_result() == Some(InstructionResult::SelfDestruct)
        {
            self.tracer.selfdestruct(interpreter.input.target_address, beneficiary, balance);
        }
    }

    fn log(&mut self, context: &mut EthEvmContext<DB>, log: Log) {
        self.tracer.log(context, log);
    }

    fn log_full(
        &mut self,
        interpreter: &mut Interpreter,
        context: &mut EthEvmContext<DB>,
        log: Log,
    ) {
        self.tracer.log_full(interpreter, context, log);
    }

    fn call(
        &mut self,
        context: &mut EthEvmContext<DB>,
        inputs: &mut CallInputs,
    ) -> Option<CallOutcome> {
        self.has_top_frame = true;
        self.tracer.call(context, inputs)
    }

    fn call_end(
        &mut self,
        context: &mut EthEvmContext<DB>,
        inputs: &CallInputs,
        outcome: &mut CallOutcome,
    ) {
        self.tracer.call_end(context, inputs, outcome);
    }

    fn create(
        &mut self,
        context: &mut EthEvmContext<DB>,
        inputs: &mut CreateInputs,
    ) -> Option<CreateOutcome> {
        self.has_top_frame = true;
        self.tracer.create(context, inputs)
    }

    fn create_end(
        &mut self,
        context: &mut EthEvmContext<DB>,
        inputs: &CreateInputs,
        outcome: &mut CreateOutcome,
    ) {
        self.tracer.create_end(context, inputs, outcome);
    }
}

/// Returns the balance of the contract that an interpreter runs.
pub(super) fn current_contract_balance<DB: Database>(
    interpreter: &Interpreter,
    context: &EthEvmContext<DB>,
) -> U256 {
    let contract = context.journaled_state.inner.state.get(&interpreter.input.target_address);
    contract.map_or(U256::ZERO, |account| account.info.balance)
}

/// Returns the execution gas and the state gas that a transaction has after its intrinsic gas.
fn top_frame_gas(rules: &CfgEnv, tx: &TxEnv) -> (u64, u64) {
    let is_self_transfer = tx.kind.to() == Some(&tx.caller);
    let transfer = Eip2780TxInfo { value: tx.value, is_self_transfer };
    let intrinsic = rules.gas_params.initial_tx_gas_for_tx(tx, Some(transfer));
    intrinsic.initial_gas_and_reservoir(tx.gas_limit, rules.tx_gas_limit_cap())
}
