//! Executes calls on a cached copy of the state, for `eth_call`, gas estimation and tracing.

mod forecast;
mod pricing;
mod run_state;

pub(crate) use forecast::BlockAdvance;

use crate::{
    context::{
        RpcApi,
        call_database::CallDatabase,
        rpc_rules::EthCallRules,
        workers::{CancelToken, evm_timeout_error},
    },
    error::{RpcError, RpcErrorKind, RpcResult},
    methods::{eth::state_overrides::StateOverrides, transaction_args::TransactionArgs},
};
use alloy_consensus::Header;
use alloy_eips::BlockId;
use alloy_evm::{
    Evm, EvmEnv, EvmFactory,
    eth::{EthEvmContext, EthEvmFactory},
    overrides::{apply_block_overrides, apply_state_overrides},
    precompiles::{MovePrecompileError, PrecompilesMap},
    rpc::TryIntoTxEnv,
};
use alloy_primitives::{Address, Bytes, TxKind, map::AddressSet};
use alloy_rpc_types_eth::{BlockOverrides, TransactionRequest, state::StateOverride};
use blockraft_execution::{CallEvm, DatabaseError, evm_env};
use blockraft_primitives::ChainSpec;
use blockraft_storage::StateView;
use pricing::lone_tip;
use revm::{
    Database, DatabaseCommit, Inspector,
    bytecode::opcode::OpCode,
    context::{
        JournalTr, TxEnv,
        result::{
            EVMError, ExecutionResult, HaltReason, InvalidTransaction, ResultAndState, ResultGas,
        },
    },
    database::CacheDB,
    interpreter::{InstructionResult, Interpreter, interpreter_types::Jumps},
    primitives::hardfork::SpecId,
    state::AccountInfo,
};
use run_state::{RunCount, RunState};
use std::{fmt, sync::Arc};

/// The highest gas limit of a transaction from Amsterdam on.
pub(crate) const AMSTERDAM_TX_GAS_LIMIT_MAX: u64 = u32::MAX as u64;

/// The state that calls run on, with a cache of their reads.
pub type CachedCallState = CacheDB<CallDatabase>;

/// The parameters of `eth_call` and similar methods: the call, its block, and overrides of the
/// state and of the block.
pub type EthCallParams =
    (TransactionArgs, Option<BlockId>, Option<StateOverrides>, Option<BlockOverrides>);

/// Executes the calls of one request on a state and a block environment, with the request's
/// overrides. Changes stay in its cache.
pub struct CallSimulation<'a> {
    pub(crate) state: CachedCallState,
    /// The block and the rules under which calls run.
    pub env: EvmEnv,
    /// The accounts with state overrides, each with the address to which its precompile is moved,
    /// if any.
    pub(crate) overridden_accounts: Vec<(Address, Option<Address>)>,
    /// Whether a run of the last [`Self::search_gas_limit`] has read a value that changes from
    /// block to block.
    pub(crate) search_read_block_context: bool,
    /// Whether the block is not mined yet.
    pub(crate) is_forecast: bool,
    /// The step to a later environment that an estimate must also cover.
    pub(crate) advance: Option<BlockAdvance>,
    spec: Arc<ChainSpec>,
    /// The header from which `env` was derived, without overrides.
    header: Header,
    /// The opcode at which the last EVM execution halted, if it is undefined in the active
    /// hardfork.
    unknown_opcode: Option<u8>,
    call_rules: EthCallRules,
    pub(super) cancel: &'a CancelToken,
}

impl fmt::Debug for CallSimulation<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CallSimulation").finish_non_exhaustive()
    }
}

/// The outcome of running a transaction. The inner error is for a transaction that no block could
/// include, which each method reports in its own way. The outer error ends the request.
pub type CallSimulationResult<T> = RpcResult<Result<T, InvalidTransaction>>;

/// The reason why a transaction has no gas estimate.
pub(crate) enum CallFailure {
    /// The gas limit is too low, for the execution or for the intrinsic gas.
    OutOfGas,
    Revert(Bytes),
    Halt(HaltReason),
    Invalid(InvalidTransaction),
}

/// A type-erased inspector for a [`CallSimulation`].
pub type DynInspector<'a> = dyn for<'s> Inspector<EthEvmContext<&'s mut CachedCallState>> + 'a;

impl<'a> CallSimulation<'a> {
    /// Creates a simulation on the state at a block, with state and block overrides.
    pub fn at_block(
        api: &RpcApi,
        id: BlockId,
        overrides: (Option<StateOverrides>, Option<BlockOverrides>),
        cancel: &'a CancelToken,
    ) -> RpcResult<Self> {
        let mut simulation = if id.is_pending() {
            Self::in_next_block(api, id, cancel)?
        } else {
            let state = api.state_at(id)?;
            Self::new(api, state.view, &state.header, cancel)
        };
        simulation.prepare_for_calls(overrides.0, overrides.1)?;
        Ok(simulation)
    }

    /// Switches the EVM from the validation rules of a block's transactions to those of calls, and
    /// applies overrides.
    pub(crate) fn prepare_for_calls(
        &mut self,
        state_overrides: Option<StateOverrides>,
        block_overrides: Option<BlockOverrides>,
    ) -> RpcResult<()> {
        self.env.cfg_env.disable_base_fee = self.call_rules.waives_base_fee;
        self.disable_inclusion_checks();
        self.override_block(block_overrides);
        self.override_state(state_overrides.unwrap_or_default())
    }

    /// Replaces the EVM's block environment with that of `header`.
    pub(crate) fn set_block_env(&mut self, header: &Header) {
        self.env = evm_env(&self.spec, header);
        self.header = header.clone();
    }

    /// Creates a simulation on `view` in the environment of `header`, without overrides and with
    /// all checks of a block's transactions.
    pub(crate) fn new(
        api: &RpcApi,
        view: StateView,
        header: &Header,
        cancel: &'a CancelToken,
    ) -> Self {
        let spec = api.chain_spec();
        let env = evm_env(&spec, header);
        let state = CachedCallState::new(CallDatabase::new(api, view, env.cfg_env.spec));
        Self {
            state,
            env,
            overridden_accounts: Vec::new(),
            search_read_block_context: false,
            is_forecast: false,
            advance: None,
            spec,
            header: header.clone(),
            unknown_opcode: None,
            call_rules: api.rules.calls,
            cancel,
        }
    }

    /// Disables the checks that only apply to transactions in a block: of the nonce, the sender's
    /// code and the gas limit.
    pub(crate) fn disable_inclusion_checks(&mut self) {
        let gas_max = self.execution_gas_cap();
        let cfg = &mut self.env.cfg_env;
        cfg.disable_nonce_check = true;
        cfg.disable_eip3607 = true;
        cfg.disable_block_gas_limit = true;
        // From Amsterdam on this bounds execution gas, and the rest is for state gas alone
        // (EIP-8037).
        let is_amsterdam = cfg.spec >= SpecId::AMSTERDAM;
        cfg.tx_gas_limit_cap = Some(if is_amsterdam { gas_max } else { u64::MAX });
    }

    /// Returns the most gas that one request may execute, be it a call, an estimate or a
    /// simulation.
    pub(crate) fn execution_gas_cap(&self) -> u64 {
        self.call_rules.gas_max
    }

    /// Returns the highest gas limit of a call. From Amsterdam on, state gas may take it up to the
    /// block's limit.
    pub(crate) fn call_gas_cap(&self) -> u64 {
        if self.env.cfg_env.spec >= SpecId::AMSTERDAM && self.call_rules.adds_state_gas {
            self.env.block_env.gas_limit.max(self.execution_gas_cap())
        } else {
            self.execution_gas_cap()
        }
    }

    /// Returns the bound, besides the gas cap, on the gas of a call that names no gas limit. From
    /// Amsterdam on there is none, because the call also needs state gas.
    pub(crate) fn default_gas_max(&self) -> u64 {
        let is_bounded = self.env.cfg_env.spec < SpecId::AMSTERDAM;
        self.call_rules.default_gas_max.filter(|_| is_bounded).unwrap_or(u64::MAX)
    }

    /// Applies overrides to the block environment that calls see. The hardfork follows the
    /// overridden number and time.
    pub(crate) fn override_block(&mut self, overrides: Option<BlockOverrides>) {
        let Some(overrides) = overrides else { return };
        if overrides.number.is_some() || overrides.time.is_some() {
            let block = &self.env.block_env;
            let number = overrides.number.unwrap_or(block.number).saturating_to();
            let timestamp = overrides.time.unwrap_or_else(|| block.timestamp.saturating_to());
            self.switch_to_hardfork_at(number, timestamp);
        }
        apply_block_overrides(overrides, &mut self.state, &mut self.env.block_env);
    }

    /// Switches to the hardfork that is active at another block, and adds the fields of the block
    /// environment that it needs.
    fn switch_to_hardfork_at(&mut self, number: u64, timestamp: u64) {
        let excess_blob_gas = Some(self.header.excess_blob_gas.unwrap_or(0));
        let header = Header { number, timestamp, excess_blob_gas, ..self.header.clone() };
        let EvmEnv { cfg_env, block_env: derived } = evm_env(&self.spec, &header);
        let block = &mut self.env.block_env;
        if self.env.cfg_env.spec < SpecId::MERGE && cfg_env.spec >= SpecId::MERGE {
            block.prevrandao = derived.prevrandao;
        }
        let blob_params = self.spec.blob_params(block.timestamp.saturating_to());
        if blob_params != self.spec.blob_params(timestamp) {
            block.blob_excess_gas_and_price = derived.blob_excess_gas_and_price;
        }
        self.env.cfg_env = cfg_env;
        self.env.cfg_env.disable_base_fee = self.call_rules.waives_base_fee;
        self.disable_inclusion_checks();
    }

    /// Sets the blob base fee to zero for a blob transaction that offers nothing for its blobs.
    pub(crate) fn waive_blob_fee_if_unpriced(&mut self, tx: &TxEnv) {
        if !tx.blob_hashes.is_empty()
            && tx.max_fee_per_blob_gas == 0
            && let Some(blobs) = &mut self.env.block_env.blob_excess_gas_and_price
        {
            blobs.blob_gasprice = 0;
        }
    }

    /// Applies overrides to accounts. Precompiles that earlier overrides moved return to their
    /// addresses.
    pub(crate) fn override_state(&mut self, overrides: StateOverrides) -> RpcResult<()> {
        self.overridden_accounts = overrides.accounts_with_precompile_moves();
        if !self.overridden_accounts.is_empty() {
            // This only validates the overrides, because each run creates its own precompiles.
            let env = self.env.clone();
            let mut evm = EthEvmFactory::default().create_evm(&mut self.state, env);
            apply_precompile_overrides(evm.precompiles_mut(), &self.overridden_accounts)?;
        }
        // A table that grows holds its old and its new entries at once.
        self.state.cache.accounts.reserve(self.overridden_accounts.len());
        overrides.into_accounts().try_for_each(|account| {
            apply_state_overrides(StateOverride::from_iter([account]), &mut self.state)
                .map_err(RpcError::server)
        })
    }

    /// Returns an account from the state, or an empty account if it does not exist.
    pub(crate) fn account(&mut self, address: Address) -> RpcResult<AccountInfo> {
        Ok(self.state.basic(address).map_err(RpcError::server)?.unwrap_or_default())
    }

    /// Returns an error if the client has disconnected or the request has timed out.
    pub(crate) fn check_not_cancelled(&self) -> RpcResult<()> {
        if self.cancel.should_stop() { Err(evm_timeout_error()) } else { Ok(()) }
    }

    /// Converts a request to an EVM transaction. As in geth, the gas limit defaults to the cap, and
    /// a request without a gas price pays nothing and sees a base fee of zero. The same holds for
    /// blobs. In a forecast, a request sees the block's fees unless it names a price of zero.
    pub fn build_tx_env(&mut self, mut request: TransactionRequest) -> RpcResult<TxEnv> {
        if lone_tip(&request) == Some(0) {
            // This names no price, but the conversion would charge the base fee.
            request.max_priority_fee_per_gas = None;
        }
        let is_tip_above = |cap| request.max_priority_fee_per_gas > Some(cap);
        if self.call_rules.charges_fee_cap && request.max_fee_per_gas.is_some_and(is_tip_above) {
            let text = "Invalid input: `max_priority_fee_per_gas` greater than `max_fee_per_gas`";
            return Err(RpcError::invalid_params(text));
        }
        let gas = match request.gas {
            Some(gas) => gas,
            None => self.default_gas(&request)?,
        };
        request.gas = Some(gas.min(self.call_gas_cap()));
        if self.call_rules.charges_fee_cap && request.max_fee_per_gas.is_some() {
            // The conversion refuses a request with both prices.
            request.gas_price = None;
        }
        // The run refuses a sender that cannot pay the base fee, with all numbers in the error.
        let base_fee = u128::from(self.env.block_env.basefee);
        let names_price = request.max_fee_per_gas.or(request.gas_price).is_some();
        let cap = request.max_fee_per_gas;
        let tip = request.max_priority_fee_per_gas;
        let cap_below_base_fee = cap.filter(|fee| (1..base_fee).contains(fee));
        request.max_fee_per_gas = cap_below_base_fee.map(|_| base_fee).or(cap);
        // The conversion refuses a blob fee together with `gasPrice`, or without blobs.
        let has_blobs = request.blob_versioned_hashes.is_some();
        let blob_fee_cap = request.max_fee_per_blob_gas.take().filter(|_| has_blobs);
        let mut tx: TxEnv = request
            .try_into_tx_env(&self.env)
            .map_err(|error| RpcError::server(&error).with_kind(&error))?;
        // revm relies on the encoding of these types, which always has a recipient.
        if tx.kind.is_create() && !tx.blob_hashes.is_empty() {
            return Err(RpcError::server("blob transaction of type create"));
        }
        if tx.kind.is_create() && !tx.authorization_list.is_empty() {
            return Err(RpcError::server("EIP-7702 transaction cannot be used to create contract"));
        }
        tx.gas_price = cap_below_base_fee.unwrap_or(tx.gas_price);
        tx.max_fee_per_blob_gas = blob_fee_cap.unwrap_or(0);
        if self.is_forecast && !self.call_rules.waives_base_fee {
            self.waive_fees_if_unpriced(&mut tx, names_price)?;
        }
        self.waive_blob_fee_if_unpriced(&tx);
        if tx.kind.is_create() && self.env.cfg_env.spec >= SpecId::AMSTERDAM {
            // The contract's address follows from the sender's nonce in the state, but revm uses
            // this one to decide whether the new account costs state gas.
            tx.nonce = self.account(tx.caller)?.nonce;
        }
        if let Some(cap) = cap.filter(|_| self.call_rules.charges_fee_cap) {
            (tx.gas_price, tx.gas_priority_fee) = (cap, tip);
        }
        if tx.gas_price == 0 && !self.call_rules.waives_base_fee {
            self.env.block_env.basefee = 0;
        }
        Ok(tx)
    }

    /// Runs a transaction without committing its state changes.
    pub fn run(&mut self, tx: TxEnv) -> CallSimulationResult<ExecutionResult> {
        Ok(self.run_uninspected(tx, RunCount::Single)?.map(|executed| executed.result))
    }

    /// Runs a transaction and commits its state changes.
    pub(crate) fn run_and_commit(&mut self, tx: TxEnv) -> CallSimulationResult<ExecutionResult> {
        Ok(self.run_uninspected(tx, RunCount::Repeated)?.map(|executed| {
            self.state.commit(executed.state);
            executed.result
        }))
    }

    /// Runs a transaction with an inspector, without committing its state changes. The inspector
    /// must stop on cancellation.
    ///
    /// The EVM's loop is compiled again for each `I`. Use [`Self::run_with_dyn_inspector`] unless a
    /// dynamic call per instruction matters.
    pub(crate) fn run_with_inspector<I>(
        &mut self,
        tx: TxEnv,
        inspector: &mut I,
    ) -> CallSimulationResult<ResultAndState>
    where
        I: for<'s> Inspector<EthEvmContext<&'s mut CachedCallState>> + ?Sized,
    {
        let outcome = self.transact(tx.clone(), inspector)?;
        self.record_unknown_opcode(tx, outcome)
    }

    /// Runs a transaction with an inspector, which must stop on cancellation. It is not generic, so
    /// that other crates do not compile the EVM's loop again.
    pub fn run_with_dyn_inspector(
        &mut self,
        tx: TxEnv,
        inspector: &mut DynInspector<'_>,
    ) -> CallSimulationResult<ResultAndState> {
        self.run_with_inspector(tx, inspector)
    }

    /// Runs a transaction like [`Self::run`], but returns `None` as soon as it uses `account`.
    pub(crate) fn run_unless_it_uses(
        &mut self,
        account: Address,
        tx: TxEnv,
    ) -> RpcResult<Option<Result<ExecutionResult, InvalidTransaction>>> {
        let mut evm = self.new_evm_for(&tx, RunCount::Single)?;
        evm.set_breakpoint(account);
        let outcome = evm.transact(tx.clone());
        if evm.has_reached_breakpoint() {
            return Ok(None);
        }
        drop(evm);

        let outcome = self.record_unknown_opcode(tx, classify_outcome(outcome, self.cancel)?)?;
        Ok(Some(outcome.map(|executed| executed.result)))
    }

    /// Runs a transaction. If it succeeds, `search` gets its gas, and a function that returns
    /// whether it also succeeds with another gas limit. All runs share one EVM.
    pub(crate) fn search_gas_limit(
        &mut self,
        tx: &TxEnv,
        search: impl FnOnce(&ResultGas, &mut dyn FnMut(u64) -> RpcResult<bool>) -> RpcResult<u64>,
    ) -> RpcResult<Result<u64, CallFailure>> {
        let cancel = self.cancel;
        let mut evm = self.new_evm_for(tx, RunCount::Repeated)?;
        let mut run =
            |gas_limit| classify_outcome(evm.transact(TxEnv { gas_limit, ..tx.clone() }), cancel);
        let outcome = run(tx.gas_limit)?;
        let limit = match outcome.as_ref().map(|executed| &executed.result) {
            Ok(ExecutionResult::Success { gas, .. }) => {
                let mut succeeds = |limit| Ok(run(limit)?.is_ok_and(|it| it.result.is_success()));
                Ok(search(gas, &mut succeeds)?)
            }
            Ok(ExecutionResult::Revert { output, .. }) => Err(CallFailure::Revert(output.clone())),
            Ok(ExecutionResult::Halt { reason: HaltReason::OutOfGas(_), .. })
            | Err(
                InvalidTransaction::CallGasCostMoreThanGasLimit { .. }
                | InvalidTransaction::GasFloorMoreThanGasLimit { .. },
            ) => Err(CallFailure::OutOfGas),
            Ok(ExecutionResult::Halt { reason, .. }) => Err(CallFailure::Halt(reason.clone())),
            Err(invalid) => Err(CallFailure::Invalid(invalid.clone())),
        };
        let has_read_block_context = evm.has_read_block_context();
        drop(evm);

        self.search_read_block_context = has_read_block_context;
        let _same_outcome = self.record_unknown_opcode(tx.clone(), outcome)?;
        Ok(limit)
    }

    fn run_uninspected(
        &mut self,
        tx: TxEnv,
        run_count: RunCount,
    ) -> CallSimulationResult<ResultAndState> {
        let outcome = self.new_evm_for(&tx, run_count)?.transact(tx.clone());
        self.record_unknown_opcode(tx, classify_outcome(outcome, self.cancel)?)
    }

    /// Creates an EVM without an inspector. Only a worker thread may run code.
    fn new_evm_for(
        &mut self,
        tx: &TxEnv,
        run_count: RunCount,
    ) -> RpcResult<CallEvm<RunState<'_>, impl Fn() -> bool + use<'a>>> {
        let cancel = self.cancel;
        if !cancel.is_on_worker() && !self.is_plain_value_transfer(tx)? {
            cancel.ensure_on_worker()?;
        }

        let state = RunState { state: &mut self.state, run_count };
        let mut evm = CallEvm::new(state, self.env.clone(), move || cancel.should_stop());
        let (context, precompiles) = evm.context_and_precompiles();
        if let Some(warm) = override_precompiles(precompiles, &self.overridden_accounts)? {
            context.journaled_state.warm_precompiles(&warm);
        }
        Ok(evm)
    }

    /// Returns whether the transaction is a plain transfer, which executes no code.
    pub(crate) fn is_plain_value_transfer(&mut self, tx: &TxEnv) -> RpcResult<bool> {
        let TxKind::Call(to) = tx.kind else { return Ok(false) };
        if !tx.data.is_empty() || !tx.authorization_list.is_empty() {
            return Ok(false);
        }
        Ok(self.account(to)?.is_empty_code_hash())
    }

    fn record_unknown_opcode(
        &mut self,
        tx: TxEnv,
        outcome: Result<ResultAndState, InvalidTransaction>,
    ) -> CallSimulationResult<ResultAndState> {
        self.unknown_opcode = None;
        if let Ok(ResultAndState { result: ExecutionResult::Halt { reason, .. }, .. }) = &outcome
            && matches!(reason, HaltReason::OpcodeNotFound | HaltReason::NotActivated)
        {
            // revm does not report the opcode. A second run finds it, at no cost to other calls.
            let mut recorder = (LastOpcodeInspector(None), self.cancel_inspector());
            let _same_outcome = self.transact::<DynInspector<'_>>(tx, &mut recorder)?;
            self.unknown_opcode = recorder.0.0;
        }
        Ok(outcome)
    }

    fn transact<I>(&mut self, tx: TxEnv, inspector: &mut I) -> CallSimulationResult<ResultAndState>
    where
        I: for<'s> Inspector<EthEvmContext<&'s mut CachedCallState>> + ?Sized,
    {
        self.cancel.ensure_on_worker()?;
        let env = self.env.clone();
        let factory = EthEvmFactory::default();
        let evm = factory.create_evm_with_inspector(&mut self.state, env, inspector);
        let mut evm = blockraft_execution::with_block_execution_opcodes(evm, true);
        if let Some(warm) = override_precompiles(evm.precompiles_mut(), &self.overridden_accounts)?
        {
            evm.ctx_mut().journaled_state.warm_precompiles(&warm);
        }
        let outcome = blockraft_execution::transact_as_in_block(&mut evm, tx);
        drop(evm);

        let mut outcome = classify_outcome(outcome, self.cancel)?;
        if let Ok(executed) = &mut outcome
            && self.env.cfg_env.disable_fee_charge
        {
            // revm has not loaded the fee recipient, which every `prestateTracer` result lists.
            let recipient = self.env.block_env.beneficiary;
            let account = self.account(recipient)?;
            executed.state.entry(recipient).or_insert_with(|| account.into());
        }
        Ok(outcome)
    }

    /// Returns geth's text for the reason why the last EVM execution halted.
    pub(crate) fn halt_text(&self, reason: &HaltReason) -> String {
        let text = halt_reason_text(reason);
        match self.unknown_opcode.map(|byte| (byte, OpCode::new(byte))) {
            Some((_, Some(opcode))) => format!("{text}: {}", opcode.as_str()),
            Some((byte, None)) => format!("{text}: opcode {byte:#x} not defined"),
            None => text,
        }
    }

    /// Returns the error for the reason why the last EVM execution halted.
    pub(crate) fn halt_error(&self, reason: &HaltReason) -> RpcError {
        RpcError::server(self.halt_text(reason)).with_kind(RpcErrorKind::Halt(reason.clone()))
    }

    /// Returns geth's error text for a transaction that no block could include.
    pub(crate) fn invalid_tx_text(&self, invalid: &InvalidTransaction, tx: &TxEnv) -> String {
        let from = tx.caller;
        match invalid {
            InvalidTransaction::LackOfFundForMaxFee { fee, balance } => format!(
                "insufficient funds for gas * price + value: address {from} have {balance} want {fee}"
            ),
            InvalidTransaction::CallGasCostMoreThanGasLimit { initial_gas, gas_limit } => {
                format!("intrinsic gas too low: have {gas_limit}, want {initial_gas}")
            }
            InvalidTransaction::GasFloorMoreThanGasLimit { gas_floor, gas_limit } => {
                format!(
                    "insufficient gas for floor data gas cost: have {gas_limit}, want {gas_floor}"
                )
            }
            InvalidTransaction::GasPriceLessThanBasefee => {
                let price = tx.gas_price;
                let base_fee = self.env.block_env.basefee;
                format!(
                    "max fee per gas less than block base fee: address {from}, maxFeePerGas: {price}, baseFee: {base_fee}"
                )
            }
            InvalidTransaction::PriorityFeeGreaterThanMaxFee => {
                "max priority fee per gas higher than max fee per gas".to_owned()
            }
            InvalidTransaction::CreateInitCodeSizeLimit => "max initcode size exceeded".to_owned(),
            InvalidTransaction::NonceOverflowInTransaction => {
                format!("nonce has max value: address {from}, nonce: {}", tx.nonce)
            }
            InvalidTransaction::NonceTooLow { tx, state } => {
                format!("nonce too low: address {from}, tx: {tx} state: {state}")
            }
            InvalidTransaction::NonceTooHigh { tx, state } => {
                format!("nonce too high: address {from}, tx: {tx} state: {state}")
            }
            other => other.to_string(),
        }
    }

    /// Returns an inspector that aborts execution when the request is cancelled.
    pub fn cancel_inspector(&self) -> CancelInspector {
        CancelInspector { cancel: self.cancel.clone(), step_count: 0 }
    }
}

/// Separates the errors that end a request from the outcomes of its transaction.
fn classify_outcome(
    outcome: Result<ResultAndState, EVMError<DatabaseError>>,
    cancel: &CancelToken,
) -> CallSimulationResult<ResultAndState> {
    if cancel.should_stop() {
        return Err(evm_timeout_error());
    }
    match outcome {
        Ok(executed) => Ok(Ok(executed)),
        Err(EVMError::Transaction(invalid)) => Ok(Err(invalid)),
        // A tracer has reached its memory limit.
        Err(EVMError::Custom(text)) => Err(RpcError::server(text)),
        Err(error) => Err(RpcError::internal(error)),
    }
}

/// Applies the overrides to the precompiles, if there are any, and returns the addresses to warm.
/// As in geth, the standard addresses are warm whatever runs there, and the target of a move is
/// cold.
fn override_precompiles(
    precompiles: &mut PrecompilesMap,
    overridden: &[(Address, Option<Address>)],
) -> RpcResult<Option<AddressSet>> {
    if overridden.is_empty() {
        return Ok(None);
    }
    let standard_addresses = precompiles.addresses().copied().collect();
    apply_precompile_overrides(precompiles, overridden)?;
    Ok(Some(standard_addresses))
}

/// Moves precompiles as the overrides specify, and removes those at overridden addresses.
pub(crate) fn apply_precompile_overrides(
    precompiles: &mut PrecompilesMap,
    overridden: &[(Address, Option<Address>)],
) -> RpcResult<()> {
    let no_precompile =
        |address: &Address| RpcError::server(format!("account {address} is not a precompile"));
    let moves: Vec<_> = overridden.iter().filter_map(|(from, to)| Some((*from, (*to)?))).collect();
    for (from, to) in &moves {
        if precompiles.get(from).is_none() {
            return Err(no_precompile(from));
        }
        if overridden.iter().any(|(address, _)| address == to) {
            return Err(RpcError::server(format!("account {to} is already overridden")));
        }
    }
    precompiles
        .move_precompiles(moves)
        .map_err(|MovePrecompileError::NotAPrecompile(address)| no_precompile(&address))?;
    for (address, target) in overridden {
        if target.is_none() && precompiles.get(address).is_some() {
            precompiles.apply_precompile(address, |_| None);
        }
    }
    Ok(())
}

/// An inspector that aborts execution when the client disconnects or the request times out.
#[derive(Clone, Debug)]
pub struct CancelInspector {
    cancel: CancelToken,
    step_count: u8,
}

impl<CTX> Inspector<CTX> for CancelInspector {
    #[inline]
    fn step(&mut self, interpreter: &mut Interpreter, _: &mut CTX) {
        // Check only every 256th instruction, because the check costs more than most instructions
        // do.
        self.step_count = self.step_count.wrapping_add(1);
        if self.step_count == 0 && self.cancel.should_stop() {
            // All parent frames halt in the same way. `run_with_inspector` reports the real reason.
            interpreter.halt(InstructionResult::OutOfGas);
            // Make the calling frame's next step check for cancellation again.
            self.step_count = u8::MAX;
        }
    }
}

/// An inspector that records the opcode of the last step.
struct LastOpcodeInspector(Option<u8>);

impl<CTX> Inspector<CTX> for LastOpcodeInspector {
    fn step(&mut self, interpreter: &mut Interpreter, _: &mut CTX) {
        self.0 = Some(interpreter.bytecode.opcode());
    }
}

/// Returns geth's error text for an exceptional halt (`core/vm/errors.go`).
/// `CallSimulation::halt_text` adds the opcode.
pub fn halt_reason_text(reason: &HaltReason) -> String {
    match reason {
        HaltReason::OutOfGas(_) => "out of gas",
        HaltReason::OpcodeNotFound | HaltReason::NotActivated => "invalid opcode",
        HaltReason::InvalidFEOpcode => "invalid opcode: INVALID",
        HaltReason::InvalidJump => "invalid jump destination",
        HaltReason::StackUnderflow => "stack underflow",
        HaltReason::StackOverflow => "stack limit reached 1024 (1023)",
        HaltReason::OutOfOffset => "return data out of bounds",
        HaltReason::CreateCollision => "contract address collision",
        HaltReason::NonceOverflow => "nonce uint64 overflow",
        HaltReason::CreateContractSizeLimit => "max code size exceeded",
        HaltReason::CreateContractStartingWithEF => "invalid code: must not begin with 0xef",
        HaltReason::CreateInitCodeSizeLimit => "max initcode size exceeded",
        HaltReason::StateChangeDuringStaticCall | HaltReason::CallNotAllowedInsideStatic => {
            "write protection"
        }
        HaltReason::OutOfFunds => "insufficient balance for transfer",
        HaltReason::CallTooDeep => "max call depth exceeded",
        HaltReason::OverflowPayment
        | HaltReason::PrecompileError
        | HaltReason::PrecompileErrorWithContext(_) => return reason.to_string(),
    }
    .to_owned()
}
