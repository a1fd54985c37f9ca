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
    CommittedBlock, Receipt, SealedBlock, Transaction, bloom_of, receipts_root, transactions_root,
    without_sidecar,
};
pub use block_timing::BlockTiming;
pub use chain_spec::{ChainSpec, fork_keys, runs_fork};
pub use development::{
    AccountEdit, ChainMoment, Control, ControlError, Controls, Development, DevelopmentCommand,
    DevelopmentEntry, DevelopmentOutcome, DevelopmentReply, NextBlock, RequestedBlocks,
    RestoredBlock, StateEdits, changes_of, keep_empty_accounts,
};
pub use diff::{AccountChange, AccountDiff, SlotChange, StateDiff};
pub use entry::{
    AdmitBatch, BlockEntry, DropReason, DroppedTransaction, ENTRY_VERSION, EntryError,
    FIRST_VERSION, InstantBlockEntry, LogEntry, decode_diff, decode_receipts,
    decode_stored_receipt, decode_stored_transaction, decode_transactions, encode_diff,
    encode_receipts, encode_transactions, is_admit, is_development, is_named_payload, is_new_head,
};
pub use fork::{BaseValue, FORK_MARKS, ForkedBlock, ForkedState, localize};
pub use genesis::{
    Allocation, ClusterGenesis, ClusterOptions, Difference, GenesisError, KeyEffect, KeyFinding,
};
pub use hardfork::{ActivationKey, Hardfork, HardforkKind, HardforkUpgrade};
pub use id::{AdmissionId, AppliedPosition, LogPosition, NodeId, Tick, node_number, raft_id};
pub use impersonation::{impersonated_sender, impersonated_signature};
pub use leadership::{Leadership, Leaderships};
pub use network::{UnknownNetwork, network};
pub use partition_set::PartitionSet;
pub use payload_entry::{
    Finality, ForkchoiceEntry, NamedPayload, NewHeadEntry, PayloadBuild, PayloadEntry,
    PayloadRequest,
};
pub use pool_record::{PoolChange, PoolRecord};
pub use proof::{AccountProof, SlotProof};
pub use rules::{AnvilOptions, ChainRules, Dialect, TxOrder};
pub use settings::{
    BlobLimits, Settings, SettingsChange, SettingsContent, SettingsEntry, SettingsError,
    SettingsRecord,
};
pub use signers::{
    Deviation, ForeignRules, SealError, SignerEngine, SignerRules, Signers, Transition, Variant,
};
pub use source::{BlockSource, ForeignBlock, SourceChange};
pub use state::{
    DiffIndex, DiffLayer, LayeredState, MemoryState, StateError, StateReader, complete_accounts,
};
pub use step::AppliedStep;
pub use text::{TextError, decode_text, printable, text_reader};
pub use transaction::{body_memory_bytes, log_memory_bytes, with_raw_hash};
pub use version::ClusterVersion;
