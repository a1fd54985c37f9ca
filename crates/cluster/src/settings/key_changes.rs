//! Changes of the clients' keys, which any member sends to the leader.

use super::{
    ForwardedSettingsRequest, MEMBER_PROBE_BACKOFF_MAX, MEMBER_PROBE_BACKOFF_MIN,
    SETTINGS_READ_BARRIER_TIMEOUT, SettingsCommandResponse, SettingsService,
};
use crate::membership::changes::CHANGE_COMMIT_TIMEOUT;
use alloy_primitives::B256;
use blockraft_pipeline::peers::LeaderRequestError;
use blockraft_primitives::{
    ClusterVersion, KeyChange, SettingsEntryContent, TEST_KEY_NAME, limits::NO_LEADER_TIMEOUT_MS,
};
use blockraft_raft::ProposeError;
use futures::FutureExt;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The cluster version from which the log has keys.
const KEYS_VERSION: ClusterVersion = ClusterVersion::V10;

impl SettingsService {
    /// Changes the key table, and waits until this member has applied the change.
    pub async fn change_keys(&self, change: &KeyChange) -> SettingsCommandResponse {
        let request = ForwardedSettingsRequest::Keys(change.clone());
        let locally = || self.change_keys_as_leader(change).boxed();
        let deadline = Instant::now() + Duration::from_millis(NO_LEADER_TIMEOUT_MS);
        let response = match self.peers.request_from_leader(&request, locally, deadline).await {
            Ok(response) => response,
            Err(LeaderRequestError::NoLeader) => SettingsCommandResponse::NotLeader,
            Err(error) => SettingsCommandResponse::Refused(format!(
                "{error}; check `blockraft key list` before retrying"
            )),
        };

        if matches!(response, SettingsCommandResponse::Done(_)) {
            // The change is committed, so a timeout here is no failure.
            let _ = self.peers.read_barrier(Instant::now() + CHANGE_COMMIT_TIMEOUT).await;
        }
        response
    }

    /// Records this member's test key in the log, once the cluster has a leader and supports keys.
    /// The key then outlasts a start without it.
    pub async fn log_test_key(self, hash: B256) {
        let store = self.chain.store();
        let mut applied = self.peers.applied_index.clone();
        let mut backoff = MEMBER_PROBE_BACKOFF_MIN;
        // A new chain's first settings would each outdate the key's entry.
        while store.settings().cluster_version() < KEYS_VERSION
            || store.settings().stored_form().genesis.is_none()
            || self.lacks_instance_id()
        {
            if applied.changed().await.is_err() {
                return;
            }
        }

        loop {
            let deadline = Instant::now() + SETTINGS_READ_BARRIER_TIMEOUT;
            if self.peers.read_barrier(deadline).await.is_ok() {
                let table = store.settings().stored_form().key_table.clone();
                if table.revoked_test_keys.contains(&hash) {
                    return tracing::warn!(
                        "the key of --test-key has been revoked, and is refused: give a new one"
                    );
                }
                if table.get(TEST_KEY_NAME).is_some_and(|key| key.hash == hash) {
                    return;
                }
                let response = self.change_keys(&KeyChange::SetTestKey(hash)).boxed().await;
                if matches!(response, SettingsCommandResponse::Done(_)) {
                    return;
                }
            }

            sleep(backoff).await;
            backoff = (2 * backoff).min(MEMBER_PROBE_BACKOFF_MAX);
        }
    }

    /// Validates a change of the keys and appends it to the log, if this node leads.
    pub(super) async fn change_keys_as_leader(
        &self,
        change: &KeyChange,
    ) -> SettingsCommandResponse {
        let deadline = Instant::now() + SETTINGS_READ_BARRIER_TIMEOUT;
        let is_leader = self.peers.raft.status().borrow().is_leader();
        // A new leader must apply the earlier changes before it validates this one.
        if !is_leader || self.peers.read_barrier(deadline).await.is_err() {
            return SettingsCommandResponse::NotLeader;
        }

        match timeout(CHANGE_COMMIT_TIMEOUT, self.propose_key_change(change)).await {
            Ok(Ok(response)) => response,
            Ok(Err(ProposeError::NotLeader { .. })) => SettingsCommandResponse::NotLeader,
            Ok(Err(_)) | Err(_) => SettingsCommandResponse::Refused(
                "the change has not been committed, but may still take effect; check `blockraft key \
                 list` before retrying"
                    .to_owned(),
            ),
        }
    }

    /// Proposes a change of the keys, after the cluster version that it needs. It tries again if
    /// another entry changes the settings first.
    async fn propose_key_change(
        &self,
        change: &KeyChange,
    ) -> Result<SettingsCommandResponse, ProposeError> {
        let _changing = self.change_lock.lock().await;
        loop {
            let settings = self.chain.store().settings();
            let record = settings.stored_form();
            if let Err(error) = record.key_table.validate(change) {
                return Ok(SettingsCommandResponse::Refused(error.to_string()));
            }

            // A new chain begins with the first version.
            if settings.cluster_version() < KEYS_VERSION {
                self.propose(SettingsEntryContent::Version(KEYS_VERSION)).await?;
                continue;
            }
            if self.propose_after(record.index, SettingsEntryContent::Keys(change.clone())).await? {
                return Ok(SettingsCommandResponse::Done(Box::new(self.settings_report(&[]))));
            }
        }
    }
}
