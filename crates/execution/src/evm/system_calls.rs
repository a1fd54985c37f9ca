//! Runs a block's pre- and post-execution steps on a worker's or the committer's state.

use super::{
    bal_builder::BlockAccessListBuilder,
    block_inputs::BlockExecutionInput,
    error::ExecutionError,
    execution_timeout::TxExecutionTimer,
    in_block_state::PendingBlockState,
    instructions::new_instrumented_evm,
    pre_post_execution::{
        PostExecutionRules, apply_post_execution_state_changes, apply_pre_execution_changes,
    },
    recording_database::ReadRecordingDatabase,
};
use alloy_eips::eip7685::Requests;
use alloy_evm::{EthEvm, Evm, EvmEnv, block::BlockExecutionError, precompiles::PrecompilesMap};
use revm::inspector::NoOpInspector;

type SystemCallEvm<'a, S> = EthEvm<ReadRecordingDatabase<'a, S>, NoOpInspector, PrecompilesMap>;

/// Makes the system calls that precede a block's transactions.
pub(crate) fn run_pre_execution_calls<S: PendingBlockState>(
    input: &BlockExecutionInput<'_>,
    env: &EvmEnv,
    state: &S,
    access_list: &mut Option<BlockAccessListBuilder>,
) -> Result<(), ExecutionError> {
    // Tips are added without a read, so the fee recipient's account is read here.
    state.account(env.block_env.beneficiary)?;
    run_system_calls(state, env, access_list, |evm| {
        apply_pre_execution_changes(input.spec, evm, input.header)
    })
}

/// Makes the system calls that follow a block's transactions, and returns their requests (EIP-7002,
/// EIP-7251, EIP-8282).
pub(crate) fn run_post_execution_calls<S: PendingBlockState>(
    input: &BlockExecutionInput<'_>,
    env: &EvmEnv,
    state: &S,
    access_list: &mut Option<BlockAccessListBuilder>,
) -> Result<Requests, ExecutionError> {
    let BlockExecutionInput { spec, header, ommers, withdrawals, .. } = *input;
    let rules = PostExecutionRules::for_header(spec, header);
    run_system_calls(state, env, access_list, |evm| {
        apply_post_execution_state_changes(spec, evm, rules, ommers, withdrawals)
    })
}

/// Makes system calls, which write to `state` and `access_list`.
fn run_system_calls<'a, S: PendingBlockState, T>(
    state: &'a S,
    env: &EvmEnv,
    access_list: &mut Option<BlockAccessListBuilder>,
    calls: impl FnOnce(&mut SystemCallEvm<'a, S>) -> Result<T, BlockExecutionError>,
) -> Result<T, ExecutionError> {
    let mut database =
        ReadRecordingDatabase::new(state, env.cfg_env.spec, TxExecutionTimer::default());
    database.access_list = access_list.take();
    let mut evm = new_instrumented_evm(database, env.clone());
    let result = calls(&mut evm);
    let database = evm.db_mut();
    *access_list = database.access_list.take();
    match database.first_error.take() {
        Some(error) => Err(ExecutionError::State(error)),
        None => result.map_err(ExecutionError::SystemCall),
    }
}
