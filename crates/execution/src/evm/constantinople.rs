//! Support for Constantinople, which Petersburg superseded at its activation block. It has
//! Petersburg's rules plus net gas metering of SSTORE (EIP-1283), and revm implements only
//! Petersburg. Istanbul's metering (EIP-2200) differs only in its prices and its stipend rule, so
//! its formulas are reused with other prices.

use alloy_hardforks::EthereumHardforks;
use blockraft_primitives::ChainSpec;
use revm::{
    context::CfgEnv,
    context_interface::{cfg::GasId, context::SStoreResult, journaled_state::StateLoad},
    interpreter::{
        Host, InstructionContext, InstructionExecResult, InstructionResult, InterpreterTypes,
        instructions::host,
    },
    primitives::{Address, hardfork::SpecId},
};

/// Cost of an SSTORE that is a no-op or writes a dirty slot: the same as SLOAD (EIP-1283).
const SSTORE_NOOP_GAS: u64 = 200;
/// Cost of setting a zero slot, excluding the base cost of every SSTORE.
const SSTORE_SET_GAS: u64 = 20_000 - SSTORE_NOOP_GAS;
/// Cost of overwriting a non-zero slot, excluding the base cost of every SSTORE.
const SSTORE_RESET_GAS: u64 = 5_000 - SSTORE_NOOP_GAS;

/// Returns whether block `number` follows Constantinople's rules, and not yet Petersburg's.
pub(crate) fn is_constantinople_block(spec: &ChainSpec, number: u64) -> bool {
    spec.is_constantinople_active_at_block(number) && !spec.is_petersburg_active_at_block(number)
}

/// Sets Constantinople's SSTORE gas prices (EIP-1283).
pub(crate) fn set_eip1283_prices(cfg: &mut CfgEnv) {
    cfg.set_spec_and_mainnet_gas_params(SpecId::PETERSBURG);
    cfg.gas_params.override_gas([
        (GasId::sstore_static(), SSTORE_NOOP_GAS),
        (GasId::sstore_set_without_load_cost(), SSTORE_SET_GAS),
        (GasId::sstore_reset_without_cold_load_cost(), SSTORE_RESET_GAS),
        (GasId::sstore_set_refund(), SSTORE_SET_GAS),
        (GasId::sstore_reset_refund(), SSTORE_RESET_GAS),
    ]);
}

/// Returns whether [`set_eip1283_prices`] was applied, in which case the EVM must use [`sstore`].
pub(crate) fn has_eip1283_prices(cfg: &CfgEnv) -> bool {
    cfg.spec == SpecId::PETERSBURG && cfg.gas_params.sstore_static_gas() == SSTORE_NOOP_GAS
}

/// SSTORE with net gas metering (EIP-1283): the cost depends on the slot's value before the
/// transaction.
pub(crate) fn sstore<W: InterpreterTypes, H: Host + ?Sized>(
    context: InstructionContext<'_, H, W>,
) -> InstructionExecResult {
    host::sstore_with_gas_accounting(context, charge_net_metered_gas)
}

fn charge_net_metered_gas<W: InterpreterTypes, H: Host + ?Sized>(
    context: &mut InstructionContext<'_, H, W>,
    _contract: Address,
    store: &StateLoad<SStoreResult>,
) -> InstructionExecResult {
    let InstructionContext { interpreter, host } = context;
    let prices = host.gas_params();
    if !interpreter.gas.record_regular_cost(prices.sstore_dynamic_gas(true, &store.data, false)) {
        return Err(InstructionResult::OutOfGas);
    }
    interpreter.gas.record_refund(prices.sstore_refund(true, &store.data));
    Ok(())
}
