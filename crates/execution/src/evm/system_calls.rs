//! Runs a block's pre- and post-execution steps on a worker's or the committer's state.

use super::{
    access_list::AccessListBuilder,
    error::ExecutionError,
    input::BlockInput,
    instructions::new_evm,
    source::StateSource,
    system::{PostBlockRules, after_deposits, before_transactions},
    tx_database::TxDatabase,
    watchdog::Watch,
};
use alloy_eips::eip7685::Requests;
use alloy_evm::{EthEvm, Evm, EvmEnv, block::BlockExecutionError, precompiles::PrecompilesMap};
use revm::inspector::NoOpInspector;

type SystemEvm<'a, S> = EthEvm<TxDatabase<'a, S>, NoOpInspector, PrecompilesMap>;

/// Makes the system calls that precede a block's transactions.
pub(crate) fn calls_before<S: StateSource>(
    input: &BlockInput<'_>,
    env: &EvmEnv,
    state: &S,
    access_list: &mut Option<AccessListBuilder>,
) -> Result<(), ExecutionError> {
    // Tips are added without a read, so the fee recipient's account is read here.
    state.account(env.block_env.beneficiary)?;
    system_calls(state, env, access_list, |evm| before_transactions(input.spec, evm, input.header))
}

/// Makes the system calls that follow a block's transactions, and returns their requests (EIP-7002,
/// EIP-7251, EIP-8282).
pub(crate) fn calls_after<S: StateSource>(
    input: &BlockInput<'_>,
    env: &EvmEnv,
    state: &S,
    access_list: &mut Option<AccessListBuilder>,
) -> Result<Requests, ExecutionError> {
    let BlockInput { spec, header, ommers, withdrawals, .. } = *input;
    let rules = PostBlockRules::of(spec, header);
    system_calls(state, env, access_list, |evm| {
        after_deposits(spec, evm, rules, ommers, withdrawals)
    })
}

/// Makes system calls, which write to `state` and `access_list`.
fn system_calls<'a, S: StateSource, T>(
    state: &'a S,
    env: &EvmEnv,
    access_list: &mut Option<AccessListBuilder>,
    calls: impl FnOnce(&mut SystemEvm<'a, S>) -> Result<T, BlockExecutionError>,
) -> Result<T, ExecutionError> {
    let mut database = TxDatabase::new(state, env.cfg_env.spec, Watch::default());
    database.access_list = access_list.take();
    let mut evm = new_evm(database, env.clone());
    let result = calls(&mut evm);
    let database = evm.db_mut();
    *access_list = database.access_list.take();
    match database.failure.take() {
        Some(error) => Err(ExecutionError::State(error)),
        None => result.map_err(ExecutionError::System),
    }
}
