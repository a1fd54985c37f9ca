//! The keys, the public groups and the allowlists of a chain. A restore can take them from a
//! member, so that it goes back in the chain without bringing back access that was revoked.

use super::{
    MaintenanceStore, OfflineError, log_catch_up::read_entry, shard_rebuild::blocks_in_log_entry,
};
use alloy_consensus::Header;
use alloy_primitives::B256;
use blockraft_genesis::ClusterGenesis;
use blockraft_primitives::{
    Allowlists, KeyTable, LogEntry, RaftLogPosition, ReplicatedSettings, StateMachineUpdate,
    StoredClusterSettings, StoredPoolChange,
};
use blockraft_raft::CommittedEntryPayload;
use blockraft_replica::ReplicaError;
use blockraft_storage::{StorageError, Store};
use blockraft_txpool::check_allowlists;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Everything in a chain's settings that restricts its clients. Keys appear as their hashes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ChainProtection {
    /// The hash of the chain's genesis block.
    pub genesis_hash: B256,
    /// The last log entry that was considered. Of two members, the later position is the newer.
    #[serde(default)]
    pub log_position: Option<RaftLogPosition>,
    /// The random id of the log's first leadership, which tells apart two chains of one genesis.
    #[serde(default)]
    pub founding_id: Option<u64>,
    /// Whether a leader has confirmed that no later change exists.
    #[serde(default)]
    pub is_current: bool,
    /// The keys, and the groups of clients without one.
    pub key_table: KeyTable,
    /// The accounts that may send transactions and deploy contracts.
    pub allowlists: Allowlists,
}

impl ChainProtection {
    /// Takes the protection from the settings that a chain has at a position of its log.
    pub fn new(
        genesis_hash: B256,
        settings: &ReplicatedSettings,
        log_position: Option<RaftLogPosition>,
    ) -> Self {
        let leaderships = &settings.stored_form().leaderships;
        let founding = leaderships.first().filter(|_| !leaderships.may_have_evicted_term(0));
        Self {
            genesis_hash,
            log_position,
            founding_id: founding.map(|record| record.id),
            is_current: false,
            key_table: settings.stored_form().key_table.clone(),
            allowlists: settings.effective_allowlists(),
        }
    }

    /// Reads the protection of a stopped member, and changes nothing. It includes the whole log,
    /// because a member may not know that an acknowledged entry is committed.
    pub fn read_stopped_member(maintenance: &MaintenanceStore) -> Result<Self, OfflineError> {
        let genesis = maintenance.genesis();
        let settings = genesis.settings(maintenance.stored_settings()?);
        let mut settings = settings.map_err(OfflineError::InvalidSettings)?;
        let mut head = Header::clone(maintenance.head());
        let mut position = maintenance.applied_position().position;

        let log = maintenance.raft_log();
        let bounds = log.bounds()?;
        let first = position.map_or(0, |applied| applied.index + 1).max(bounds.first.unwrap_or(0));
        for index in first..bounds.last.map_or(0, |last| last + 1) {
            let entry = read_entry(log, index)?;
            position = Some(entry.position);
            let CommittedEntryPayload::ApplicationData(bytes) = entry.payload else { continue };
            match LogEntry::decode(&bytes).map_err(ReplicaError::from)? {
                LogEntry::Settings(mut change) => {
                    // Some test methods also change the settings, but never their protection.
                    change.after = change.after.min(settings.stored_form().index);
                    if let Ok(changed) = settings.apply_entry(&change, index, &head) {
                        settings = changed;
                    }
                }
                other => {
                    if let Some((header, _)) = blocks_in_log_entry(other).pop() {
                        head = header;
                    }
                }
            }
        }
        Ok(Self::new(genesis.hash(), &settings, position))
    }

    /// Fails unless this is the protection of the chain with this genesis.
    pub(super) fn ensure_same_chain(&self, genesis: &ClusterGenesis) -> Result<(), OfflineError> {
        let got = self.genesis_hash;
        let expected = genesis.hash();
        if got == expected {
            return Ok(());
        }
        Err(OfflineError::ProtectionOfAnotherChain { got, expected })
    }

    /// Replaces the protection of a restored store that no member runs on. Pooled transactions
    /// that the allowlists forbid go, as they do in a running cluster.
    pub(super) fn install(&self, store: &Store) -> Result<(), StorageError> {
        let settings = store.settings();
        let mut record = StoredClusterSettings::clone(settings.stored_form());
        if record.genesis.is_none() && self.allowlists != settings.effective_allowlists() {
            // The first leader would otherwise record the lists of its genesis file.
            record.set_genesis_options(settings.default_options().clone());
        }
        if record.genesis.is_some() {
            record.allowlists = self.allowlists.clone();
        }
        record.key_table = self.key_table.clone();

        let mut update = StateMachineUpdate::applied_position_only(store.applied_position());
        update.settings = Some(Arc::new(record));
        for pooled in store.pool_records()? {
            if check_allowlists(&pooled.transaction, &self.allowlists).is_err() {
                update.pool_changes.push(StoredPoolChange::Remove(pooled.admission_id));
            }
        }
        store.apply(update);
        store.persist().map(drop)
    }
}
