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
//! - Applying entries: [`Transition`] turns a committed entry into [`Step`]s, each of which returns
//!   what to store, notify and respond.
//! - Submitting transactions: [`precheck`] and [`Forwarding`] handle them before they are in the
//!   log.
//! - Producing blocks: [`Producer`] decides what a leader proposes. It drives [`Leader`], the state
//!   machine for admission and block timing. [`BlockPlan`] selects and seals the content of a
//!   block.
//! - The Engine API: [`PayloadStore`] holds the payloads that consensus clients have submitted, and
//!   [`Payloads`] those that this member has validated. [`plan_head`] finds the path to a requested
//!   head.
//! - Following another chain: [`Follower`] decides which blocks to import from which URL, and
//!   [`next_finality`] derives the safe and finalized blocks.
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
mod block;
mod development;
mod error;
mod follow;
mod forwarding;
mod instant;
mod leader;
mod next_block;
mod outcome;
mod payload;
mod payload_store;
mod payloads;
mod plan;
mod producer;
mod restore;
mod settings;
mod step;
mod transition;
mod unapplied;
mod view;
mod wrong_root;

pub use admission::{are_known, is_known, precheck, restore_pool};
pub use development::{Tip, unwind_refusal};
pub use error::ReplicaError;
pub use follow::{
    BlockRelation, ConfiguredPauses, FINALITY_DEPTH, FinalityTag, FinalityTags, FollowCommand,
    FollowOutcome, Follower, ImportOrder, LagTimer, LocalChain, PollTimer, SourceFault,
    final_height, next_finality, standstill_ms,
};
pub use forwarding::{Forwarding, SubmitFailure};
pub use leader::{AdmitId, BuildId, ClockReading, Command, Head, Leader, ProposalFailure, Ticket};
pub use next_block::{
    LocalOptions, NextBlockContext, Origin, admission_rules, block_attributes, least_fee,
};
pub use outcome::{BlockFault, ChainEvent, EntryResult, Rejection};
pub use payload_store::PayloadStore;
pub use payloads::{Branch, Candidate, HeadGoal, HeadPlan, InvalidPayload, Payloads, plan_head};
pub use plan::{BlockLimits, BlockPlan, BuildOrder, Cut, Proposal};
pub use producer::{Action, Input, PendingVerdicts, Producer, ProposalId, Verdicts};
pub use step::{Append, Applied, Restart, Restore, Step, Unwind, Update};
pub use transition::Transition;
pub use unapplied::{UnappliedBlock, above_head, state_after};
pub use view::{ChainView, SerialStage};
