//! The types shared between crates, and their encodings.
//!
//! **Public API**: everything is re-exported here; nothing in this crate accesses a clock, a file
//! or a socket.
//!
//! **Invariants**: same value, same bytes, on every node; bytes that reach a disk or a wire carry a
//! version and are frozen by golden files in `testdata/`.
//!
//! **Terms**: an *entry* is in the Raft log, a *block* is sealed, a *diff* is a block's state
//! changes, an *admission id* is a transaction's sequence number in the order of admission to the
//! pool.

mod account;
mod allowlist;
mod block;
mod block_timing;
mod chain_spec;
mod compact;
mod development;
mod diff;
mod entry;
mod fork;
mod genesis;
mod hardfork;
mod id;
mod impersonation;
mod leadership;
pub mod limits;
mod network;
mod partition_set;
mod payload_entry;
mod pool_record;
mod proof;
mod rules;
mod settings;
mod signers;
mod source;
mod state;
mod step;
mod text;
mod transaction;
mod version;

pub use account::Account;
pub use allowlist::{Allowlist, AllowlistChange, AllowlistError, Allowlists};
pub use block::{
    CommittedBlock, Receipt, SealedBlock, Transaction, receipts_logs_bloom, receipts_root,
    transactions_root, without_blob_sidecar,
};
pub use block_timing::BlockTiming;
pub use chain_spec::{ChainSpec, is_supported_hardfork_key, schedulable_hardfork_keys};
pub use development::{
    AccountEdit, DevelopmentChainState, DevelopmentCommand, DevelopmentCommandOutcome,
    DevelopmentCommandResponse, DevelopmentControlChange, DevelopmentControlError,
    DevelopmentControls, DevelopmentEntry, DevelopmentSnapshot, DevelopmentStateEdits,
    NextBlockOverrides, PendingMiningRequest, SavedStateBlock, account_edits_to_diff,
    undo_empty_account_clearing,
};
pub use diff::{AccountChange, AccountDiff, SlotChange, StateDiff};
pub use entry::{
    AdmissionBatch, BlockEntry, DroppedTransaction, InstantBlockEntry, LOG_ENTRY_VERSION_MAX,
    LOG_ENTRY_VERSION_MIN, LogEntry, LogEntryDecodeError, TransactionDropReason, decode_state_diff,
    decode_stored_receipt, decode_stored_receipts, decode_stored_transaction,
    decode_stored_transactions, encode_state_diff, encode_stored_receipts,
    encode_stored_transactions, is_admit_entry, is_development_entry, is_new_head_entry,
    is_submitted_payload_entry,
};
pub use fork::{
    FORK_TOMBSTONE_ADDRESS, ForkBaseValue, ForkedBlock, ForkedState, to_fork_local_diff,
};
pub use genesis::{
    ClusterGenesis, ClusterOptions, GenesisAllocation, GenesisDiagnostic,
    GenesisDiagnosticSeverity, GenesisDifference, GenesisError,
};
pub use hardfork::{Hardfork, HardforkActivationKey, HardforkKind, HardforkUpgrade};
pub use id::{
    AdmissionId, AppliedPosition, LogPosition, MonotonicMillis, NodeId, generate_raft_id,
    node_number,
};
pub use impersonation::{impersonated_sender, impersonated_signature};
pub use leadership::{LeadershipRecord, LeadershipTable};
pub use network::{UnknownNetworkError, fixture_network_config};
pub use partition_set::PartitionSet;
pub use payload_entry::{
    FinalityHashes, ForkchoiceEntry, NewHeadEntry, PayloadBuildAttributes, PayloadBuildRequest,
    PayloadEntry, SubmittedPayload,
};
pub use pool_record::{PoolTransactionRecord, StoredPoolChange};
pub use proof::{AccountProof, SlotProof};
pub use rules::{AnvilOptions, ChainRules, ClientDialect, TxSelectionOrder};
pub use settings::{
    BlobLimits, ReplicatedSettings, SettingsChange, SettingsEntry, SettingsEntryContent,
    SettingsError, SettingsRecord,
};
pub use signers::{
    PoaBlockRules, PoaClientDeviation, PoaClientVariant, PoaEngine, PoaExtraDataError,
    PoaGenesisTransition, PoaSchedule, RecordedPoaRules,
};
pub use source::{BlockSourceChange, RecordedBlockSource, TakeOverBlock};
pub use state::{
    BlockDiffLayer, LayeredState, MemoryState, StateDiffIndex, StateReadError, StateReader,
    read_missing_accounts,
};
pub use step::StateMachineStep;
pub use text::{TextDecodeError, decode_text, decoding_text_reader, escape_for_terminal};
pub use transaction::{block_body_memory_bytes, log_memory_bytes, with_cached_tx_hash};
pub use version::ClusterVersion;
