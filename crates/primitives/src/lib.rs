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

mod access_groups;
mod account;
mod allowlist;
mod block;
mod block_timing;
mod chain_rules;
mod chain_spec;
mod cluster_age;
mod cluster_options;
mod cluster_settings;
mod cluster_version;
mod compact_codec;
mod development;
mod engine_log_entry;
mod forked_state;
mod hardfork;
mod identifiers;
mod impersonation;
mod ip_network;
mod key_table;
mod leadership_table;
pub mod lenient_json;
pub mod limits;
mod log_entry;
mod poa;
mod reloadable;
mod state_diff;
mod state_diff_encoding;
mod state_machine_step;
mod state_partition_set;
mod state_proof;
mod state_reader;
mod storage_encoding;
mod stored_pool_transaction;
mod test_fixture_networks;
mod text_escaping;
mod transaction;

pub use access_groups::{AccessGroup, AccessGroups};
pub use account::Account;
pub use allowlist::{Allowlist, AllowlistChange, AllowlistError, Allowlists};
pub use block::{
    CommittedBlock, Receipt, SealedBlock, Transaction, VALUE_TRANSFER_GAS, receipt_json_bytes_max,
    receipts_logs_bloom, receipts_root, transactions_root, without_blob_sidecar,
};
pub use block_timing::BlockTiming;
pub use chain_rules::{ChainRules, TxSelectionOrder};
pub use chain_spec::{BlobLimits, ChainSpec, ChainSpecError, json_safe_config};
pub use cluster_age::ClusterAge;
pub use cluster_options::{
    AnvilOptions, ClusterOptions, NON_NUMERIC_OPTION_KEYS, NUMERIC_OPTION_KEYS, RpcDialect,
};
pub use cluster_settings::{
    BlockSourceChange, ChainKindFlags, HardforkUpgrade, LastFollowedBlock, LoggedChainKind,
    MemberChainKind, MemberMode, ReplicatedBlockSource, ReplicatedSettings, RestoredSettings,
    SettingsChange, SettingsEntryContent, SettingsError, SettingsLogEntry, StoredClusterSettings,
};
pub use cluster_version::ClusterVersion;
pub use compact_codec::{LOG_ENTRY_VERSION_MAX, LOG_ENTRY_VERSION_MIN, LogEntryDecodeError};
pub use development::{
    AccountEdit, DevChainStateEdits, DevCommandLogEntry, DevelopmentChainState, DevelopmentCommand,
    DevelopmentCommandOutcome, DevelopmentCommandResponse, DevelopmentControlChange,
    DevelopmentControlError, DevelopmentControls, DevelopmentPartSource, DevelopmentSnapshot,
    DevelopmentStatePart, DevelopmentStateRecord, LoadId, LoadLease, LoadedAccountsLocation,
    LoadedBlock, LoadedBlockRange, LoadedBlockRanges, NextBlockOverrides, PendingMiningRequest,
    StateDumpBlock, StoredAccountEdits, account_edits_to_diff, undo_empty_account_clearing,
};
pub use engine_log_entry::{
    ExecutedPayloadLogEntry, FinalityHashes, ForkchoiceEntry, NewHeadLogEntry,
    PayloadBuildAttributes, PayloadBuildRequest, SubmittedPayload,
};
pub use forked_state::{
    FORK_TOMBSTONE_ADDRESS, ForkBaseValue, ForkedBlock, ForkedState, to_fork_local_diff,
};
pub use hardfork::{
    Hardfork, HardforkActivationKey, HardforkKind, SCHEDULABLE_HARDFORK_KEYS, blob_hardfork_names,
    is_supported_hardfork_key, schedulable_hardfork_keys,
};
pub use identifiers::{
    AppliedLogPosition, MonotonicMillis, NodeId, PoolAdmissionId, RaftLogPosition,
    generate_raft_id, node_number_from_raft_id,
};
pub use impersonation::{
    impersonated_sender, impersonated_signature, saved_hash_in_signature, saved_hash_signature,
};
pub use ip_network::IpNetwork;
pub use key_table::{AccessKey, KeyChange, KeyChangeError, KeyTable, TEST_KEY_NAME};
pub use leadership_table::{LeadershipRecord, LeadershipTable};
pub use log_entry::{
    BlockLogEntry, DroppedTransaction, InstantBlockLogEntry, LogEntry, TransactionDropReason,
    TxAdmissionBatch, is_dev_command_entry, is_new_head_entry, is_submitted_payload_entry,
    is_tx_admission_entry,
};
pub use poa::{
    BLOCK_TIME_MS_MAX, POA_ENGINE_KEYS, PoaBlockRules, PoaClientDeviation, PoaClientDeviationSet,
    PoaEngine, PoaExtraDataError, PoaGenesisTransition, PoaSchedule, ReplicatedPoaRules,
    TRANSITIONS_KEY, clique_block_times,
};
pub use reloadable::{ReloadFailure, Reloadable};
pub use state_diff::{AccountChange, AccountDiff, SlotChange, StateDiff};
pub use state_diff_encoding::{decode_state_diff, encode_state_diff};
pub use state_machine_step::StateMachineUpdate;
pub use state_partition_set::AccountPartitionSet;
pub use state_proof::{AccountProof, SlotProof};
pub use state_reader::{
    BlockDiffLayer, LayeredState, MemoryState, StateDiffIndex, StateReadError, StateReader,
    read_uncached_accounts,
};
pub use storage_encoding::{
    decode_stored_receipt, decode_stored_receipts, decode_stored_transaction,
    decode_stored_transactions, encode_stored_receipts, encode_stored_transactions,
};
pub use stored_pool_transaction::{PoolTransactionRecord, StoredPoolChange};
pub use test_fixture_networks::{UnknownFixtureNetworkError, fixture_network_config};
pub use text_escaping::{escape_for_terminal, escape_html};
pub use transaction::{block_body_memory_bytes, event_log_memory_bytes, with_cached_tx_hash};
