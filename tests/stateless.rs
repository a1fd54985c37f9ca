//! A client without state, for tests: it executes a block on its witness alone. It panics where the witness lacks a node, a code
//! or a header.

use alloy_primitives::B256;
use blockraft_api::ExecutionWitness;
use blockraft_execution::execute_block;
use blockraft_fork::WitnessState;
use blockraft_primitives::{ChainSpec, SealedBlock};

/// The state root after `block`.
pub(crate) fn state_root(
    spec: &ChainSpec,
    block: &SealedBlock,
    witness: &ExecutionWitness,
) -> B256 {
    let SealedBlock { header, transactions, ommers, withdrawals, .. } = block;
    let withdrawals = withdrawals.as_ref().map_or(&[][..], |list| list.as_slice());
    let preimages = witness.state.iter().chain(&witness.codes);
    let state = WitnessState::new(spec, preimages, &witness.headers, header.parent_hash).unwrap();
    let executed = execute_block(spec, &state, header, transactions, ommers, withdrawals).unwrap();
    state.root_after(&executed.diff).unwrap()
}
