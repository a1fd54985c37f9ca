//! Installs the instructions in which block execution differs from revm's.

use super::{coinbase, constantinople, create_collision};
use alloy_evm::{
    Database, EthEvm, EvmEnv,
    eth::{EthEvmBuilder, EthEvmContext},
    precompiles::PrecompilesMap,
};
use revm::{
    bytecode::opcode,
    context::{BlockEnv, CfgEnv},
    inspector::NoOpInspector,
    interpreter::{Instruction, InstructionTable, interpreter::EthInterpreter},
};

/// Replaces the instructions in which block execution differs from revm's, so that calls and traces
/// run as blocks do.
///
/// `COINBASE` returns the account that [`evm_env`](crate::evm_env) has chosen, `EXTCODEHASH`
/// follows EIP-7610, and `SSTORE` has Constantinople's metering in that hardfork. `inspect` enables
/// the EVM's inspector.
pub fn with_block_execution_opcodes<DB: Database, I, P>(
    evm: EthEvm<DB, I, P>,
    inspect: bool,
) -> EthEvm<DB, I, P> {
    let mut evm = evm.into_inner();
    let table = evm.instruction.instruction_table_mut();
    install_block_execution_opcodes(table, &evm.ctx.cfg, &evm.ctx.block);
    EthEvm::new(evm, inspect)
}

/// Installs the instructions of [`with_block_execution_opcodes`] in a table.
pub(crate) fn install_block_execution_opcodes<DB: Database>(
    table: &mut InstructionTable<EthInterpreter, EthEvmContext<DB>>,
    cfg: &CfgEnv,
    block: &BlockEnv,
) {
    table[usize::from(opcode::EXTCODEHASH)] = Instruction::new(create_collision::extcodehash);
    if constantinople::has_eip1283_prices(cfg) {
        table[usize::from(opcode::SSTORE)] = Instruction::new(constantinople::sstore);
    }
    if coinbase::is_in_prevrandao(cfg.spec, block.prevrandao) {
        table[usize::from(opcode::COINBASE)] = Instruction::new(coinbase::coinbase_from_prevrandao);
    }
}

/// Creates an EVM that differs from revm's only by [`with_block_execution_opcodes`].
pub(crate) fn new_base_evm<DB: Database>(
    db: DB,
    env: EvmEnv,
) -> EthEvm<DB, NoOpInspector, PrecompilesMap> {
    with_block_execution_opcodes(EthEvmBuilder::new(db, env).build(), false)
}
