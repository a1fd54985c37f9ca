//! Logs the id of a leadership whose first entry has none, because it began before the cluster had
//! version 5.

use crate::chain::application::ChainApplication;
use blockraft_primitives::ClusterVersion;
use blockraft_raft::{Application, RaftNode};
use std::sync::Arc;

/// Logs the id of each of this member's leaderships that has none in the log yet. Runs until Raft
/// stops.
pub(crate) async fn record_leaderships(application: Arc<ChainApplication>, raft: RaftNode) {
    let mut status = raft.status();
    loop {
        let Ok(term) = status.wait_for(|now| now.is_leader()).await.map(|now| now.term) else {
            return;
        };
        let ended = async { status.wait_for(|now| now.term != term).await.is_ok() };
        let recorded = async {
            record(&application, &raft, term).await;
            std::future::pending().await
        };
        tokio::select! {
            is_running = ended => if !is_running { return },
            () = recorded => {}
        }
    }
}

async fn record(application: &ChainApplication, raft: &RaftNode, term: u64) {
    let store = &application.chain.store;
    let mut progress = application.progress.subscribe();
    while store.settings().version() < ClusterVersion::V5
        || store.applied().position.is_none_or(|position| position.term < term)
    {
        progress.changed().await.expect("the application has the sender");
    }
    if store.settings().record().leaderships.of_term(term).is_none()
        && let Some(entry) = application.first_entry()
    {
        // The proposal fails only if the leadership has ended.
        let _ = raft.propose(entry).await;
    }
}
