//! Replicate: the chain as the state machine behind Raft. `blockraft_raft` stores the entries on a
//! majority, and then passes them to [`ChainRaftApplication`].

pub(crate) mod pulled_chain_comparison;
pub(crate) mod raft_state_machine;
pub(crate) mod skipped_log_entries;
pub(crate) mod state_transfer_donor;

pub use raft_state_machine::{ChainRaftApplication, VerifiedReplacementState};
pub use skipped_log_entries::SkippedLogEntryTracker;
pub use state_transfer_donor::StateTransferDonorService;
