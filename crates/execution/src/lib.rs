//! Executes and builds blocks on revm, using optimistic parallel execution with the same result as
//! serial execution. As in Block-STM, transactions run speculatively and are validated by their
//! read sets. Unlike Block-STM, each worker has a private state instead of a shared multi-version
//! one, and a single committer validates in block order and schedules re-execution.
//!
//! **Public API**: [`execute_block_parallel`] runs an existing block and [`build_block_parallel()`]
//! builds one from ordered candidates, both with [`ExecutionOptions`]. [`execute_tx_subset`] runs
//! part of a block for another member, and [`execute_block_prefix`] runs its first transactions
//! while later senders are recovered. [`execute_block`] and [`build_block`] use one thread, and
//! [`execute_block_with_bal`] uses a block access list. [`evm_env`] and [`StateDatabase`] serve
//! read-only calls (`eth_call`).
//!
//! **Invariants**: pure: no clock, no randomness, no file, no await. Without a
//! [`ExecutionDeadline`], the same parent state, attributes and candidates give the same block, bit
//! for bit, on any number of threads and members. [`execute_block`] uses no fast path and is the
//! test oracle. A reverting transaction is a receipt, never an error; only a state that cannot be
//! read, or a block that breaks a rule, is an `Err`.
//!
//! The parent state is a `&dyn StateReader`: it is read behind a cache, and a type parameter would
//! compile revm again for each kind of state.
//!
//! **Terms**: *attributes* are the proposer's choices for a block; *candidates* are transactions
//! that it may contain; a candidate is *included*, *skipped* (stays in the pool) or *dropped*
//! (leaves it); an *outcome* is the receipt, reads and writes of a transaction that ran on a
//! worker; a *diff* is the net change of a block.

mod block;
mod evm;
mod parallel;
mod reference;
mod rules;
mod rwset;
mod state;

pub use alloy_evm::block::{BlockExecutionError, BlockValidationError};
pub use block::{
    bal_execution::{BalExecutableBlock, execute_block_with_bal},
    build::{BuiltBlock, build_block},
    execute::{
        ParallelExecutionResult, benefits_from_parallel_execution, build_block_parallel,
        execute_block_parallel,
    },
    serial_execution::ExecutedBlock,
    state_test_transaction::execute_transaction_speculatively,
    system_contract_slots::{SystemSlotSkippingReader, slots_overwritten_by_system_calls},
};
pub use evm::{
    bal_builder::BlockAccessListBuilder,
    benchmark_baseline::{RevmBaselineOutput, RevmBaselineState},
    block_inputs::{BlockBuildInput, BlockExecutionInput, ExecutionOptions},
    code_cache::CodeCache,
    database::{DatabaseError, StateDatabase},
    env::{BlockAttributes, evm_env, next_block_header},
    error::{ExecutionError, HeaderMismatch},
    execution_timeout::{ExecutionDeadline, TxTimeoutWatchdog},
    instructions::call_evm::CallEvm,
    opcode_overrides::with_block_execution_opcodes,
    oversized_fee::transact_as_in_block,
    pre_post_execution::{
        PostExecutionRules, RING_BUFFER_CONTRACTS, apply_post_execution_changes,
        apply_pre_execution_changes, execution_request_contracts, has_custom_ring_buffer_code,
        has_irregular_state_changes,
    },
};
pub use parallel::{
    second_round::{execute_on_predicted_slots, predict_stale_outcomes},
    worker::{execute_block_prefix, execute_tx_subset},
};
pub use reference::{
    execute_block, execute_block_with_inspector, execute_block_with_intermediate_roots,
    execute_transaction,
};
pub use revm::context_interface::result::InvalidTransaction;
pub use rules::gas::GasUsed;
pub use rwset::{
    tx_outcome::SpeculativeTxOutcome,
    wire_encoding::{
        TX_OUTCOME_ENCODING_VERSION, TxOutcomeDecodeError, decode_tx_outcomes, encode_tx_outcomes,
    },
};
