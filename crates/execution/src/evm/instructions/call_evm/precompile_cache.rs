//! Retains the outputs of costly precompiles for the lifetime of one EVM. Each run of a gas
//! estimate verifies the same signatures and proofs.

use alloy_evm::{Database, eth::EthEvmContext, precompiles::PrecompilesMap};
use alloy_primitives::{Address, Bytes, map::AddressSet};
use revm::{
    handler::{PrecompileProvider, precompile_output_to_interpreter_result},
    interpreter::{CallInputs, InterpreterResult},
    precompile::{PrecompileOutput, PrecompileSpecId, Precompiles},
    primitives::hardfork::SpecId,
};

/// The lowest gas of a precompile call that is retained: that of `ecrecover`.
const RETAINED_GAS_MIN: u64 = 3_000;
/// The maximum number of retained precompile calls.
const RETAINED_CALL_COUNT_MAX: usize = 32;
/// The maximum size of the input and output of a retained precompile call.
const RETAINED_CALL_BYTES_MAX: usize = 4096;

/// Ethereum's precompiles, whose output and gas depend only on their input.
pub(super) struct CachingPrecompiles {
    pub(super) inner: PrecompilesMap,
    successes: Vec<SuccessfulCall>,
}

struct SuccessfulCall {
    address: Address,
    input: Bytes,
    gas_used: u64,
    output: Bytes,
}

impl CachingPrecompiles {
    pub(super) fn new(spec: SpecId) -> Self {
        let precompiles = Precompiles::new(PrecompileSpecId::from_spec_id(spec));
        Self { inner: PrecompilesMap::from_static(precompiles), successes: Vec::new() }
    }
}

impl<DB: Database> PrecompileProvider<EthEvmContext<DB>> for CachingPrecompiles {
    type Output = InterpreterResult;

    fn set_spec(&mut self, _spec: SpecId) -> bool {
        false
    }

    fn run(
        &mut self,
        context: &mut EthEvmContext<DB>,
        inputs: &CallInputs,
    ) -> Result<Option<InterpreterResult>, String> {
        let address = inputs.bytecode_address;
        let retained = self.successes.iter().find(|call| {
            call.address == address
                && call.gas_used <= inputs.gas_limit
                && call.input[..] == inputs.input.as_bytes(context)[..]
        });
        if let Some(call) = retained {
            let output =
                PrecompileOutput::new(call.gas_used, call.output.clone(), inputs.reservoir);
            return Ok(Some(precompile_output_to_interpreter_result(output, inputs.gas_limit)));
        }

        let Some(result) = self.inner.run(context, inputs)? else { return Ok(None) };
        let gas_used = inputs.gas_limit - result.gas.remaining();
        if result.is_ok()
            && gas_used >= RETAINED_GAS_MIN
            && inputs.input.len() + result.output.len() <= RETAINED_CALL_BYTES_MAX
            && self.successes.len() < RETAINED_CALL_COUNT_MAX
        {
            let (input, output) = (inputs.input.bytes(context), result.output.clone());
            self.successes.push(SuccessfulCall { address, input, gas_used, output });
        }
        Ok(Some(result))
    }

    fn warm_addresses(&self) -> &AddressSet {
        PrecompileProvider::<EthEvmContext<DB>>::warm_addresses(&self.inner)
    }
}
