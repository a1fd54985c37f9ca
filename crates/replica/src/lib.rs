//! The replicated state machine of a member: what a log entry does to the chain, and which entries
//! a leader proposes, whether it builds blocks itself or takes them from a consensus client or an
//! upstream chain.
//!
//! The crate reads a member's chain through [`ChainView`] and returns its decisions as values. The
//! node and the simulator both run it. They own the locks, the trie and the store, and perform the
//! resulting actions.
//!
//! **Public API**:
//!
//! - Applying entries: [`LogEntryTransition`] turns a committed entry into [`LogEntryStep`]s, each
//!   of which returns what to store, notify and respond.
//! - Submitting transactions: [`precheck_transactions`] and [`BatchForwardingState`] handle them
//!   before they are in the log.
//! - Producing blocks: [`BlockProducer`] decides what a leader proposes. It drives
//!   [`LeaderStateMachine`], the state machine for admission and block timing. [`BlockBuildPlan`]
//!   selects and seals the content of a block.
//! - The Engine API: [`SubmittedPayloadStore`] holds the payloads that consensus clients have
//!   submitted, and [`PayloadTree`] those that this member has validated. [`plan_forkchoice`] finds
//!   the path to a requested head.
//! - Following another chain: [`UpstreamFollower`] decides which blocks to import from which URL,
//!   and [`next_finality_hashes`] derives the safe and finalized blocks.
//!
//! **Invariants**: entries are applied in log order, and their effect depends only on the log and
//! the genesis. A block is appended only to its parent. An entry counts as applied from its last
//! step on, and resumes after the steps that were stored before a crash. A leader builds only in a
//! term whose barrier it has passed, and never has two proposed blocks on one parent. The code
//! asserts these where it can observe them. Neither a forkchoice update nor an import from an
//! upstream replaces the finalized block.
//!
//! **Terms**: a *step* is the part of an entry that readers and the store see atomically. A
//! committed entry that does not fit the chain is *rejected*: it advances the applied position and
//! changes nothing else. A block is *unapplied* between being built and being applied. A leader has
//! passed the *barrier* of its term once it has applied all entries that were committed before. An
//! *instant block* shares one log entry with its transactions, which never enter the pool.

mod admission;
mod batch_forwarding;
mod block_entry;
mod chain_view;
mod development_commands;
mod engine_entries;
mod entry_result;
mod entry_steps;
mod entry_transition;
mod error;
mod follow;
mod instant_block_entry;
mod leader;
mod next_block_options;
mod payload_tree;
mod plan;
mod producer;
mod saved_state_restore;
mod settings_entry;
mod state_root_mismatch;
mod submitted_payloads;
mod unapplied_blocks;

pub use admission::{
    are_transactions_known, is_transaction_known, precheck_transactions, restore_pool_from_records,
};
pub use batch_forwarding::{BatchForwardingState, TxSubmissionFailure};
pub use chain_view::{ChainView, PoolLockStage};
pub use development_commands::{ChainTipSnapshot, unwind_refusal_reason};
pub use entry_result::{AppliedEntryResult, ChainEvent, EntryRejection, InvalidBlockReason};
pub use entry_steps::{
    AppendBlockStep, AppliedStepEffects, LogEntryStep, ReplaceChainStep, RestoreBlockStep,
    StateUpdateStep, UnwindChainStep,
};
pub use entry_transition::LogEntryTransition;
pub use error::ReplicaError;
pub use follow::{
    BlockImportRequest, ConfiguredBlockIntervals, FALLBACK_FINALITY_DEPTH, FollowerChainView,
    HeadPollTimer, LocalChainRelation, SyncLagTracker, UpstreamFinalityTag, UpstreamFinalityTags,
    UpstreamFollower, UpstreamSourceFault, UpstreamSyncCommand, UpstreamSyncOutcome,
    chain_stall_threshold_ms, last_final_height, next_finality_hashes,
};
pub use leader::{
    AdmissionProposalId, BlockBuildId, ClockReading, LeaderCommand, LeaderStateMachine,
    ParentBlockRef, ProposalFailure, SubmissionId,
};
pub use next_block_options::{
    BlockProposer, LocalBlockOptions, NextBlockOptions, cluster_block_attributes,
    current_admission_rules, minimum_admission_fee,
};
pub use payload_tree::{
    ForkchoicePlan, ForkchoiceTarget, InvalidPayload, PayloadBranch, PayloadTree, ValidatedPayload,
    plan_forkchoice,
};
pub use plan::{
    BlockBuildPlan, BlockBuildRequest, BlockProposal, BlockSizeLimits, TxSelectionLimit,
};
pub use producer::{
    BatchAdmissionResponse, BlockProducer, BlockProducerAction, BlockProducerInput,
    ProposedEntryId, UnmergedAdmissionVerdicts,
};
pub use submitted_payloads::SubmittedPayloadStore;
pub use unapplied_blocks::{UnappliedBlock, state_after_unapplied, unapplied_above_head};
