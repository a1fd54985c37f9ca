//! The pre- and post-execution steps of a block: system calls, irregular state changes, requests,
//! rewards and withdrawals.

use crate::rules::parse_deposit_requests;
use alloy_consensus::Header;
use alloy_eips::{
    eip2935, eip4788,
    eip4895::Withdrawal,
    eip7002::{
        self, SYSTEM_ADDRESS, WITHDRAWAL_REQUEST_PREDEPLOY_ADDRESS, WITHDRAWAL_REQUEST_TYPE,
    },
    eip7251::{self, CONSOLIDATION_REQUEST_PREDEPLOY_ADDRESS, CONSOLIDATION_REQUEST_TYPE},
    eip7685::Requests,
    eip8282::{
        self, BUILDER_DEPOSIT_CONTRACT_ADDRESS, BUILDER_DEPOSIT_REQUEST_TYPE,
        BUILDER_EXIT_CONTRACT_ADDRESS, BUILDER_EXIT_REQUEST_TYPE,
    },
};
use alloy_evm::{
    Evm,
    block::{
        BlockExecutionError, BlockValidationError, SystemCaller,
        state_changes::{post_block_balance_increments, post_block_withdrawals_balance_increments},
    },
    eth::{dao_fork, eip6110},
};
use alloy_hardforks::{EthereumHardfork, EthereumHardforks};
use alloy_primitives::{Address, B256, Bytes, keccak256, map::AddressMap};
use blockraft_primitives::{ChainSpec, PoaClientDeviation, Receipt, StateReadError, StateReader};
use revm::{
    DatabaseCommit,
    context::BlockEnv,
    context_interface::result::{ExecutionResult, ResultAndState},
    database_interface::{Database, DatabaseCommitExt},
    state::{Account as EvmAccount, Bytecode},
};
use std::sync::LazyLock;

/// The contracts that are called before a block's transactions (EIP-4788, EIP-2935). Their standard
/// code writes only to a ring buffer in its own storage.
pub const RING_BUFFER_CONTRACTS: [Address; 2] =
    [eip4788::BEACON_ROOTS_ADDRESS, eip2935::HISTORY_STORAGE_ADDRESS];

/// The hashes of the standard code of the [`RING_BUFFER_CONTRACTS`].
static RING_BUFFER_CODE_HASHES: LazyLock<[B256; 2]> =
    LazyLock::new(|| [&eip4788::BEACON_ROOTS_CODE, &eip2935::HISTORY_STORAGE_CODE].map(keccak256));

/// Maximum execution gas of a system call (EIP-7002, EIP-7251, EIP-8282).
const SYSTEM_CALL_GAS_MAX: u64 = 30_000_000;

/// The rules of a block's post-execution steps (rewards and requests), derived from its header.
#[derive(Clone, Copy, Debug)]
pub struct PostExecutionRules {
    /// The block reward in wei, if the chain has a [`ChainSpec::fixed_block_reward`].
    fixed_reward: Option<u128>,
    /// Whether the block has requests (EIP-7685).
    has_requests: bool,
}

impl PostExecutionRules {
    /// Returns the post-execution rules of the block with this header.
    pub fn for_header(spec: &ChainSpec, header: &Header) -> Self {
        let has_requests = spec.is_prague_active_at_timestamp(header.timestamp)
            && !spec.has_poa_deviation(header, PoaClientDeviation::NoSystemCalls);
        Self { fixed_reward: spec.fixed_block_reward(header), has_requests }
    }
}

/// Applies a block's pre-execution changes: the balance changes of the DAO hardfork, the system
/// contracts that an operator has scheduled for installation, and the calls of EIP-2935 and
/// EIP-4788. Errors when the state cannot be read, or a header lacks a field that its hardfork
/// requires.
pub fn apply_pre_execution_changes<E>(
    spec: &ChainSpec,
    evm: &mut E,
    header: &Header,
) -> Result<(), BlockExecutionError>
where
    E: Evm<DB: Database + DatabaseCommit>,
{
    let dao = spec.ethereum_fork_activation(EthereumHardfork::Dao);
    if dao.transitions_at_block(header.number) {
        move_dao_balances(evm.db_mut())
            .map_err(|_| BlockValidationError::IncrementBalanceFailed)?;
    }
    if spec.installs_system_contracts_at(header.number) && spec.poa_engine(header).is_none() {
        install_system_contracts(evm.db_mut())
            .map_err(|error| BlockExecutionError::msg(error.to_string()))?;
    }
    if spec.has_poa_deviation(header, PoaClientDeviation::NoSystemCalls) {
        return Ok(());
    }
    if header.parent_beacon_block_root.is_none()
        && spec.has_poa_deviation(header, PoaClientDeviation::OptionalBeaconRoot)
    {
        return SystemCaller::new(spec).apply_blockhashes_contract_call(header.parent_hash, evm);
    }
    SystemCaller::new(spec).apply_pre_execution_changes(header, evm)
}

/// Returns whether [`apply_pre_execution_changes`] may do more than system calls in block `number`.
pub fn has_irregular_state_changes(spec: &ChainSpec, number: u64) -> bool {
    spec.ethereum_fork_activation(EthereumHardfork::Dao).transitions_at_block(number)
        || spec.installs_system_contracts_at(number)
}

/// Returns whether one of the [`RING_BUFFER_CONTRACTS`] has other code than the standard one.
pub fn has_custom_ring_buffer_code(state: &impl StateReader) -> Result<bool, StateReadError> {
    for (address, standard_hash) in RING_BUFFER_CONTRACTS.into_iter().zip(*RING_BUFFER_CODE_HASHES)
    {
        let account = state.account(address)?.unwrap_or_default();
        if account.has_code() && account.code_hash != standard_hash {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Applies a block's post-execution changes: requests (EIP-6110, EIP-7002, EIP-7251, EIP-8282),
/// then rewards and withdrawals. Errors when the state cannot be read, a deposit's log is
/// malformed, or a request contract fails.
pub fn apply_post_execution_changes<E>(
    spec: &ChainSpec,
    evm: &mut E,
    rules: PostExecutionRules,
    receipts: &[Receipt],
    ommers: &[Header],
    withdrawals: &[Withdrawal],
) -> Result<Requests, BlockExecutionError>
where
    E: Evm<DB: Database + DatabaseCommit, BlockEnv = BlockEnv>,
{
    let mut requests = collect_deposit_requests(spec, rules, receipts)?;
    requests.extend(apply_post_execution_state_changes(spec, evm, rules, ommers, withdrawals)?);
    Ok(requests)
}

/// Returns a block's deposit requests, which are derived from its receipts (EIP-6110).
pub(crate) fn collect_deposit_requests(
    spec: &ChainSpec,
    rules: PostExecutionRules,
    receipts: &[Receipt],
) -> Result<Requests, BlockExecutionError> {
    let mut requests = Requests::default();
    if rules.has_requests {
        requests.push_request_with_type(
            eip6110::DEPOSIT_REQUEST_TYPE,
            parse_deposit_requests(spec, receipts)?,
        );
    }
    Ok(requests)
}

/// Runs the post-execution steps that do not need the receipts: calls of request contracts, rewards
/// and withdrawals.
pub(crate) fn apply_post_execution_state_changes<E>(
    spec: &ChainSpec,
    evm: &mut E,
    PostExecutionRules { fixed_reward, has_requests }: PostExecutionRules,
    ommers: &[Header],
    withdrawals: &[Withdrawal],
) -> Result<Requests, BlockExecutionError>
where
    E: Evm<DB: Database + DatabaseCommit, BlockEnv = BlockEnv>,
{
    let mut requests = Requests::default();
    let timestamp = evm.block().timestamp.saturating_to();
    if has_requests {
        let withdrawals =
            call_request_contract(evm, WITHDRAWAL_REQUEST_PREDEPLOY_ADDRESS, |message| {
                BlockValidationError::WithdrawalRequestsContractCall { message }
            })?;
        let consolidations =
            call_request_contract(evm, CONSOLIDATION_REQUEST_PREDEPLOY_ADDRESS, |message| {
                BlockValidationError::ConsolidationRequestsContractCall { message }
            })?;
        requests.push_request_with_type(WITHDRAWAL_REQUEST_TYPE, withdrawals);
        requests.push_request_with_type(CONSOLIDATION_REQUEST_TYPE, consolidations);
    }
    if has_requests && spec.is_amsterdam_active_at_timestamp(timestamp) {
        let deposits = call_request_contract(evm, BUILDER_DEPOSIT_CONTRACT_ADDRESS, |message| {
            BlockValidationError::BuilderDepositRequestsContractCall { message }
        })?;
        let exits = call_request_contract(evm, BUILDER_EXIT_CONTRACT_ADDRESS, |message| {
            BlockValidationError::BuilderExitRequestsContractCall { message }
        })?;
        requests.push_request_with_type(BUILDER_DEPOSIT_REQUEST_TYPE, deposits);
        requests.push_request_with_type(BUILDER_EXIT_REQUEST_TYPE, exits);
    }
    let mut credits = match fixed_reward {
        Some(_) => post_block_withdrawals_balance_increments(spec, timestamp, withdrawals),
        None => post_block_balance_increments(spec, evm.block(), ommers, Some(withdrawals)),
    };
    if let Some(fixed_reward) = fixed_reward.filter(|fixed_reward| *fixed_reward > 0) {
        let credit = credits.entry(evm.block().beneficiary).or_default();
        *credit = credit.saturating_add(fixed_reward);
    }
    evm.db_mut()
        .increment_balances(credits)
        .map_err(|_| BlockValidationError::IncrementBalanceFailed)?;
    Ok(requests)
}

/// Returns the system contracts that a block at `timestamp` calls for execution requests
/// (EIP-7685). The block is invalid if one of them has no code.
pub fn execution_request_contracts(spec: &ChainSpec, timestamp: u64) -> &'static [Address] {
    const ALL: [Address; 4] = [
        WITHDRAWAL_REQUEST_PREDEPLOY_ADDRESS,
        CONSOLIDATION_REQUEST_PREDEPLOY_ADDRESS,
        BUILDER_DEPOSIT_CONTRACT_ADDRESS,
        BUILDER_EXIT_CONTRACT_ADDRESS,
    ];
    if spec.is_amsterdam_active_at_timestamp(timestamp) {
        &ALL
    } else if spec.is_prague_active_at_timestamp(timestamp) {
        &ALL[..2]
    } else {
        &[]
    }
}

/// Moves the balances of the DAO hardfork (EIP-779). All affected accounts exist afterwards,
/// because empty accounts were not cleared before EIP-158.
fn move_dao_balances<D: Database + DatabaseCommit>(state: &mut D) -> Result<(), D::Error> {
    let mut refund: u128 = 0;
    for address in dao_fork::DAO_HARDFORK_ACCOUNTS {
        let mut info = state.basic(address)?.unwrap_or_default();
        let balance = std::mem::take(&mut info.balance);
        refund = refund.saturating_add(balance.saturating_to());
        let mut account = EvmAccount::from(info);
        account.mark_touch();
        if account.is_empty() {
            account.mark_created();
        }
        state.commit(AddressMap::from_iter([(address, account)]));
    }
    state.increment_balances([(dao_fork::DAO_HARDFORK_BENEFICIARY, refund)])
}

/// Installs each system contract that has no code yet, with nonce 1 as after a deployment. Existing
/// balances are kept.
fn install_system_contracts<D: Database + DatabaseCommit>(state: &mut D) -> Result<(), D::Error> {
    for (address, code) in [
        (eip4788::BEACON_ROOTS_ADDRESS, &eip4788::BEACON_ROOTS_CODE),
        (eip2935::HISTORY_STORAGE_ADDRESS, &eip2935::HISTORY_STORAGE_CODE),
        (WITHDRAWAL_REQUEST_PREDEPLOY_ADDRESS, &eip7002::WITHDRAWAL_REQUEST_PREDEPLOY_CODE),
        (CONSOLIDATION_REQUEST_PREDEPLOY_ADDRESS, &eip7251::CONSOLIDATION_REQUEST_PREDEPLOY_CODE),
        (BUILDER_DEPOSIT_CONTRACT_ADDRESS, &eip8282::BUILDER_DEPOSIT_CONTRACT_CODE),
        (BUILDER_EXIT_CONTRACT_ADDRESS, &eip8282::BUILDER_EXIT_CONTRACT_CODE),
    ] {
        let mut account = EvmAccount::from(state.basic(address)?.unwrap_or_default());
        if !account.info.is_code_hash_empty_or_zero() {
            continue;
        }
        account.info.nonce = account.info.nonce.max(1);
        account.info.set_code(Bytecode::new_raw(code.clone()));
        account.mark_touch();
        state.commit(AddressMap::from_iter([(address, account)]));
    }
    Ok(())
}

/// Calls the request contract of EIP-7002, EIP-7251 or EIP-8282 and returns its requests, which are
/// empty if there is no contract. The call must not fail. The gas limit is checked here because
/// revm's includes room for a later hardfork's charges.
fn call_request_contract<E>(
    evm: &mut E,
    contract: Address,
    make_error: fn(String) -> BlockValidationError,
) -> Result<Bytes, BlockValidationError>
where
    E: Evm<DB: Database + DatabaseCommit>,
{
    let ResultAndState { result, state } = evm
        .transact_system_call(SYSTEM_ADDRESS, contract, Bytes::new())
        .map_err(|error| make_error(format!("execution failed: {error}")))?;
    if result.gas().block_regular_gas_used() > SYSTEM_CALL_GAS_MAX {
        return Err(make_error("execution halted: out of gas".to_owned()));
    }
    match result {
        ExecutionResult::Success { output, .. } => {
            evm.db_mut().commit(state);
            Ok(output.into_data())
        }
        ExecutionResult::Revert { output, .. } => {
            Err(make_error(format!("execution reverted: {output}")))
        }
        ExecutionResult::Halt { reason, .. } => {
            Err(make_error(format!("execution halted: {reason:?}")))
        }
    }
}
