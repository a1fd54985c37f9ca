//! Executes the blocks of `eth_simulateV1`, each on the state left by the previous one.

use super::{
    SimulateOptions,
    access_recorder::StateAccessRecorder,
    block_plan::SimulatedBlockPlan,
    logs::{CallLogInspector, IndexedCallLogs},
    state_diff::cached_state_diff,
};
use crate::{
    context::{RpcApi, block_id::StateAtBlock, json_conversion, workers::CancelToken},
    error::{
        BASE_FEE_TOO_LOW_CODE, BLOCK_GAS_LIMIT_EXCEEDED_CODE, CLIENT_LIMIT_EXCEEDED_CODE,
        EXECUTION_REVERTED_CODE, INIT_CODE_TOO_LARGE_CODE, INSUFFICIENT_FUNDS_CODE,
        INTERNAL_ERROR_CODE, INTRINSIC_GAS_TOO_LOW_CODE, INVALID_PARAMS_CODE, NONCE_TOO_HIGH_CODE,
        NONCE_TOO_LOW_CODE, RpcError, RpcResult, VM_ERROR_CODE,
    },
    methods::{
        eth::call_simulation::{CachedCallState, CallSimulation},
        transaction_args::check_compatible_fields,
    },
};
use alloy_consensus::{
    Eip658Value, Header, Sealable, Sealed, Transaction as _, proofs::calculate_transaction_root,
    transaction::Recovered,
};
use alloy_eips::{
    eip4895::{Withdrawal, Withdrawals},
    eip7685::Requests,
    eip7928::compute_block_access_list_hash,
};
use alloy_evm::{EvmFactory, ToTxEnv, eth::EthEvmFactory};
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::{B256, Signature, TxKind, U256};
use alloy_rpc_types_eth::{
    TransactionRequest,
    simulate::{SimCallResult, SimulateError, SimulatedBlock},
};
use blockraft_contract_abi::revert_message;
use blockraft_execution::{
    BlockAccessListBuilder, GasUsed, PostExecutionRules, apply_post_execution_changes,
    apply_pre_execution_changes,
};
use blockraft_primitives::{Receipt, SealedBlock, StateDiff, Transaction};
use blockraft_validation::receipts_root_and_bloom;
use revm::{
    Database, DatabaseCommit,
    context::{
        Cfg, TxEnv,
        result::{ExecutionResult, InvalidTransaction},
    },
    context_interface::block::BlobExcessGasAndPrice,
    primitives::hardfork::SpecId,
};
use std::sync::Arc;

/// Executes simulated blocks in sequence, and holds the state between them.
pub(super) struct BlockSimulator<'a> {
    api: &'a RpcApi,
    options: SimulateOptions,
    simulation: CallSimulation<'a>,
    /// Number of the newest stored block below the simulated ones.
    base_block_number: u64,
    /// The changes of the pending block, if the simulation follows it.
    pending_diff: Option<Arc<StateDiff>>,
    parent: Sealed<Header>,
    /// Execution gas that the request may still use.
    gas_left: u64,
}

/// The transactions, receipts and call results of a simulated block so far.
#[derive(Default)]
struct SimulatedBlockResults {
    transactions: Vec<Transaction>,
    receipts: Vec<Receipt>,
    gas_used: GasUsed,
    /// The block access list builder, present from Amsterdam on.
    bal_builder: Option<BlockAccessListBuilder>,
    next_access_index: u64,
    /// The result and the logs of each call, including its ether transfers.
    call_results: Vec<(SimCallResult, IndexedCallLogs)>,
}

impl SimulatedBlockResults {
    /// Returns the state wrapper that records the block access list entries of the block's next
    /// step: the pre-execution changes, one call, or the post-execution changes.
    fn next_step_recorder<'s>(
        &'s mut self,
        state: &'s mut CachedCallState,
    ) -> StateAccessRecorder<'s> {
        if let Some(accesses) = &mut self.bal_builder {
            accesses.set_block_access_index(self.next_access_index);
            self.next_access_index += 1;
        }
        StateAccessRecorder { state, bal_builder: self.bal_builder.as_mut() }
    }

    fn take_bal_hash(&mut self) -> Option<B256> {
        let list = self.bal_builder.take()?.build();
        Some(compute_block_access_list_hash(&list))
    }
}

impl<'a> BlockSimulator<'a> {
    pub(super) fn new(
        api: &'a RpcApi,
        base: StateAtBlock,
        options: SimulateOptions,
        cancel: &'a CancelToken,
    ) -> Self {
        let base_block_number = base.stored_block_number();
        let simulation = CallSimulation::new(api, base.view, &base.header, cancel);
        Self {
            api,
            options,
            gas_left: simulation.execution_gas_cap(),
            simulation,
            base_block_number,
            pending_diff: base.pending_diff,
            parent: base.header,
        }
    }

    pub(super) fn simulate_block(
        &mut self,
        block: SimulatedBlockPlan,
    ) -> RpcResult<SimulatedBlock> {
        self.simulation.check_not_cancelled()?;
        let spec = self.api.chain_spec();
        let derives_base_fee = self.options.validation && !self.api.is_gasless();
        let mut header = block.build_header(&spec, &self.parent, derives_base_fee);
        let follows_head = self.parent.hash() == self.api.store.head().hash();
        if derives_base_fee && follows_head && block.overrides.base_fee.is_none() {
            // A test method may have set the next base fee.
            header.base_fee_per_gas = self.api.next_base_fee().or(header.base_fee_per_gas);
        }
        self.prepare_block_env(&header, &block);
        let SimulatedBlockPlan { calls, withdrawals, state_overrides, .. } = block;
        self.simulation.override_state(state_overrides.unwrap_or_default())?;
        let bal_builder = header.block_access_list_hash.map(|_| BlockAccessListBuilder::default());
        let mut results = SimulatedBlockResults { bal_builder, ..SimulatedBlockResults::default() };
        self.apply_pre_execution_changes(&header, &mut results)?;
        for call in calls {
            let call = call.into_call_request(self.simulation.cancel)?;
            self.simulate_call(&header, call, &mut results)?;
        }
        let requests = self.apply_post_execution_changes(&header, &mut results, &withdrawals)?;

        let (receipts_root, logs_bloom) =
            receipts_root_and_bloom(&results.transactions, &results.receipts);
        header.receipts_root = receipts_root;
        header.logs_bloom = logs_bloom;
        header.gas_used = results.gas_used.header_gas_used();
        header.block_access_list_hash = results.take_bal_hash();
        header.requests_hash = header.requests_hash.map(|_| requests.requests_hash());
        let blob_gas = results.transactions.iter().filter_map(|tx| tx.blob_gas_used()).sum();
        header.blob_gas_used = header.blob_gas_used.map(|_| blob_gas);
        let envelopes: Vec<_> = results.transactions.iter().map(|tx| tx.inner()).collect();
        header.transactions_root = calculate_transaction_root(&envelopes);
        header.state_root = self.state_root(header.number)?;
        let withdrawals = header.withdrawals_root.map(|_| withdrawals);
        self.parent = header.seal_slow();
        Ok(simulated_block_response(results, self.parent.clone(), withdrawals, self.options))
    }

    /// Sets up the EVM environment for a block's calls.
    fn prepare_block_env(&mut self, header: &Header, block: &SimulatedBlockPlan) {
        let simulation = &mut self.simulation;
        simulation.set_block_env(header);
        simulation.disable_inclusion_checks();
        simulation.env.cfg_env.disable_nonce_check = !self.options.validation;
        if header.block_access_list_hash.is_some() {
            // A call's gas beyond the cap is for state gas alone, as in a real block (EIP-8037).
            simulation.env.cfg_env.tx_gas_limit_cap = None;
        }
        if let (Some(blobs), Some(price)) =
            (&mut simulation.env.block_env.blob_excess_gas_and_price, block.overrides.blob_base_fee)
        {
            let blob_gasprice = price.saturating_to();
            *blobs = BlobExcessGasAndPrice { blob_gasprice, ..*blobs };
        }
        let parent = (U256::from(self.parent.number), self.parent.hash());
        simulation.state.cache.block_hashes.extend([parent]);
    }

    fn apply_pre_execution_changes(
        &mut self,
        header: &Header,
        results: &mut SimulatedBlockResults,
    ) -> RpcResult<()> {
        let env = self.simulation.env.clone();
        let state = results.next_step_recorder(&mut self.simulation.state);
        let mut evm = EthEvmFactory::default().create_evm(state, env);
        apply_pre_execution_changes(&self.api.chain_spec(), &mut evm, header)
            .map_err(RpcError::server)
    }

    fn apply_post_execution_changes(
        &mut self,
        header: &Header,
        results: &mut SimulatedBlockResults,
        withdrawals: &[Withdrawal],
    ) -> RpcResult<Requests> {
        let env = self.simulation.env.clone();
        let receipts = std::mem::take(&mut results.receipts);
        let state = results.next_step_recorder(&mut self.simulation.state);
        let mut evm = EthEvmFactory::default().create_evm(state, env);
        let spec = self.api.chain_spec();
        let rules = PostExecutionRules::for_header(&spec, header);
        let requests =
            apply_post_execution_changes(&spec, &mut evm, rules, &receipts, &[], withdrawals);
        drop(evm);
        results.receipts = receipts;
        requests.map_err(RpcError::server)
    }

    fn state_root(&self, number: u64) -> RpcResult<B256> {
        let keeps_empty = !self.api.chain_spec().is_spurious_dragon_active_at_block(number);
        let mut changes = cached_state_diff(&self.simulation.state, keeps_empty);
        if let Some(pending) = &self.pending_diff {
            changes = pending.merged_with_later(&changes);
        }
        Ok(self.api.backend.state_root_with_changes(self.base_block_number, &changes, &|| {
            self.simulation.check_not_cancelled().is_err()
        })?)
    }

    fn simulate_call(
        &mut self,
        header: &Header,
        call: TransactionRequest,
        results: &mut SimulatedBlockResults,
    ) -> RpcResult<()> {
        let tx = self.build_transaction(header, call, &results.gas_used)?;
        let (result, logs) = self.transact(&tx, results)?;
        let gas_used = GasUsed::from_result_gas(result.gas(), self.simulation.env.cfg_env.spec);
        results.gas_used += gas_used;
        self.gas_left = self.gas_left.saturating_sub(gas_used.execution_gas);
        results.call_results.push((simulated_call_result(&self.simulation, &result), logs));
        results.receipts.push(Receipt {
            status: self.receipt_status(header.number, result.is_success())?,
            cumulative_gas_used: results.gas_used.paid_gas,
            logs: result.into_logs(),
        });
        results.transactions.push(tx);
        Ok(())
    }

    /// Runs a transaction and commits its state changes.
    fn transact(
        &mut self,
        tx: &Transaction,
        block: &mut SimulatedBlockResults,
    ) -> RpcResult<(ExecutionResult, IndexedCallLogs)> {
        let SimulateOptions { validation, trace_transfers, .. } = self.options;
        let mut env: TxEnv = tx.as_ref().to_tx_env();
        let is_max_nonce = env.nonce == u64::MAX;
        if is_max_nonce && validation {
            return Err(
                self.invalid_tx_error(&InvalidTransaction::NonceOverflowInTransaction, &env)
            );
        }
        if is_max_nonce {
            // The EVM rejects the maximum nonce. Without validation it wraps to zero, as in geth.
            env.nonce = 0;
        }
        // A call without a gas price pays nothing, unless validation is requested.
        let is_free = tx.max_fee_per_gas() == 0 && tx.max_priority_fee_per_gas().unwrap_or(0) == 0;
        self.simulation.env.cfg_env.disable_base_fee = is_free && !validation;
        // From Amsterdam on the EVM itself logs value transfers (EIP-7708).
        let trace_transfers = trace_transfers && block.bal_builder.is_none();
        let mut inspector =
            (CallLogInspector::new(trace_transfers), self.simulation.cancel_inspector());
        let blob_price = self.simulation.env.block_env.blob_excess_gas_and_price;
        if !validation {
            self.simulation.waive_blob_fee_if_unpriced(&env);
        }
        let executed = self.simulation.run_with_dyn_inspector(env.clone(), &mut inspector)?;
        self.simulation.env.block_env.blob_excess_gas_and_price = blob_price;
        let mut executed = executed.map_err(|invalid| self.invalid_tx_error(&invalid, &env))?;
        if is_max_nonce && let Some(sender) = executed.state.get_mut(&env.caller) {
            sender.info.nonce = 0;
        }
        block.next_step_recorder(&mut self.simulation.state).commit(executed.state);
        let logs = if block.bal_builder.is_some() {
            IndexedCallLogs::from_receipt_logs(executed.result.logs())
        } else {
            inspector.0.into_logs()
        };
        Ok((executed.result, logs))
    }

    fn invalid_tx_error(&self, invalid: &InvalidTransaction, tx: &TxEnv) -> RpcError {
        let reason = self.simulation.invalid_tx_text(invalid, tx);
        let mut text = format!("err: {reason} (supplied gas {})", tx.gas_limit);
        let lacks_gas = matches!(
            invalid,
            InvalidTransaction::CallGasCostMoreThanGasLimit { .. }
                | InvalidTransaction::GasFloorMoreThanGasLimit { .. }
        );
        if lacks_gas && tx.gas_limit == self.gas_left {
            text = format!("{text}: {}", self.gas_cap_text());
        }

        let code = invalid_tx_error_code(invalid);
        let error = RpcError::new(code, text);
        // Faults without a specific code keep geth's form on every chain.
        if matches!(code, INVALID_PARAMS_CODE | INTERNAL_ERROR_CODE) {
            error
        } else {
            error.with_kind(invalid)
        }
    }

    /// Returns the explanation for a call that the request's gas cap has left without gas.
    fn gas_cap_text(&self) -> String {
        let cap = self.simulation.execution_gas_cap();
        format!(
            "the calls of one request may execute at most {cap} gas; --rpc.gascap sets this cap"
        )
    }

    /// Returns the status field of a receipt, which is a state root before EIP-658.
    fn receipt_status(&self, number: u64, is_success: bool) -> RpcResult<Eip658Value> {
        if self.api.chain_spec().is_byzantium_active_at_block(number) {
            Ok(Eip658Value::Eip658(is_success))
        } else {
            self.state_root(number).map(Eip658Value::PostState)
        }
    }

    /// Builds the unsigned transaction for a call, filling in the missing fields.
    fn build_transaction(
        &mut self,
        header: &Header,
        mut call: TransactionRequest,
        gas_used: &GasUsed,
    ) -> RpcResult<Transaction> {
        let sender = call.from.unwrap_or_default();
        let chain_id = self.api.chain_spec().chain_id;
        let have = call.chain_id.unwrap_or(chain_id);
        if have != chain_id {
            let text = format!("chainId does not match node's (have={have}, want={chain_id})");
            return Err(RpcError::server(text));
        }
        if !call.has_eip1559_fields()
            && header.base_fee_per_gas.is_some()
            && (call.authorization_list.is_some() || call.has_eip4844_blob_data())
            && let Some(price) = call.gas_price.take()
        {
            // These types have no `gasPrice`. The same fee cap and tip give the same price, as in a
            // call.
            call.max_fee_per_gas = Some(price);
            call.max_priority_fee_per_gas = Some(price);
        }
        if self.api.rules.calls.charges_fee_cap && call.max_fee_per_gas.is_some() {
            // As in a call, the fee cap overrides the price.
            call.gas_price = None;
        }
        check_compatible_fields(&call, header.base_fee_per_gas.is_some())?;
        // A block has no sidecars.
        call.sidecar = None;
        let block_gas_left = header.gas_limit - gas_used.header_gas_used();
        let required =
            call.gas.unwrap_or_else(|| block_gas_left.min(self.simulation.default_gas_max()));
        let cfg = &self.simulation.env.cfg_env;
        let cap = (cfg.spec >= SpecId::AMSTERDAM).then(|| cfg.tx_gas_limit_cap());
        gas_used.check_transaction_fits(header.gas_limit, required, cap).map_err(|remaining| {
            let text =
                format!("block gas limit reached: remaining: {remaining}, required: {required}");
            RpcError::new(BLOCK_GAS_LIMIT_EXCEEDED_CODE, text)
        })?;
        if call.nonce.is_none() {
            let account = self.simulation.state.basic(sender);
            let account = account.map_err(RpcError::internal)?;
            call.nonce = Some(account.unwrap_or_default().nonce);
        }
        if cap.is_some() && self.gas_left == 0 {
            return Err(RpcError::new(CLIENT_LIMIT_EXCEEDED_CODE, self.gas_cap_text()));
        }
        // From Amsterdam on the cap bounds a call's execution, and the rest of its gas is state
        // gas.
        call.gas = Some(if cap.is_some() { required } else { required.min(self.gas_left) });
        call.chain_id = Some(chain_id);
        call.to.get_or_insert(TxKind::Create);
        if header.base_fee_per_gas.is_none() {
            call.gas_price.get_or_insert(0);
        } else if call.gas_price.is_none() {
            call.max_fee_per_gas.get_or_insert(0);
            call.max_priority_fee_per_gas.get_or_insert(0);
        }
        call.max_fee_per_blob_gas.get_or_insert(0);
        let tx =
            call.build_consensus_tx().map_err(|problem| RpcError::invalid_params(problem.error))?;
        let unsigned = Signature::new(U256::ZERO, U256::ZERO, false);
        Ok(Arc::new(Recovered::new_unchecked(tx.into_envelope(unsigned), sender)))
    }
}

/// Returns the result of a call without its logs, which need the hash of the finished block.
fn simulated_call_result(
    simulation: &CallSimulation<'_>,
    result: &ExecutionResult,
) -> SimCallResult {
    let error = match result {
        ExecutionResult::Success { .. } => None,
        ExecutionResult::Revert { output, .. } => Some(SimulateError {
            code: EXECUTION_REVERTED_CODE,
            message: revert_message(output),
            data: Some(output.clone()),
        }),
        ExecutionResult::Halt { reason, .. } => Some(SimulateError {
            code: VM_ERROR_CODE,
            message: simulation.halt_text(reason),
            data: None,
        }),
    };
    let output = if result.is_success() { result.output().cloned() } else { None };
    let gas = result.gas();
    SimCallResult {
        return_data: output.unwrap_or_default(),
        logs: Vec::new(),
        gas_used: gas.tx_gas_used(),
        max_used_gas: Some(gas.total_gas_spent().max(gas.floor_gas())),
        status: result.is_success(),
        error,
    }
}

fn simulated_block_response(
    block_results: SimulatedBlockResults,
    header: Sealed<Header>,
    withdrawals: Option<Withdrawals>,
    options: SimulateOptions,
) -> SimulatedBlock {
    let SimulatedBlockResults { transactions, receipts, call_results, .. } = block_results;
    let block = SealedBlock { header, transactions, receipts, ommers: Vec::new(), withdrawals };
    let mut logs_before = 0;
    let located = |(index, (result, logs)): (usize, (SimCallResult, IndexedCallLogs))| {
        let first = logs_before;
        logs_before += logs.emitted_count;
        let to_rpc_log =
            |(number, log)| json_conversion::to_rpc_log(&block, index, first + number, log);
        SimCallResult { logs: logs.retained.into_iter().map(to_rpc_log).collect(), ..result }
    };
    let calls = call_results.into_iter().enumerate().map(located).collect();
    SimulatedBlock {
        inner: json_conversion::to_rpc_block(&block, options.return_full_transactions),
        calls,
    }
}

/// Returns geth's error code for a call that no block could include.
fn invalid_tx_error_code(invalid: &InvalidTransaction) -> i32 {
    match invalid {
        InvalidTransaction::NonceTooLow { .. } => NONCE_TOO_LOW_CODE,
        InvalidTransaction::NonceTooHigh { .. } => NONCE_TOO_HIGH_CODE,
        InvalidTransaction::GasPriceLessThanBasefee => BASE_FEE_TOO_LOW_CODE,
        InvalidTransaction::PriorityFeeGreaterThanMaxFee => INVALID_PARAMS_CODE,
        InvalidTransaction::CallGasCostMoreThanGasLimit { .. } => INTRINSIC_GAS_TOO_LOW_CODE,
        InvalidTransaction::LackOfFundForMaxFee { .. } => INSUFFICIENT_FUNDS_CODE,
        InvalidTransaction::CreateInitCodeSizeLimit => INIT_CODE_TOO_LARGE_CODE,
        _ => INTERNAL_ERROR_CODE,
    }
}
