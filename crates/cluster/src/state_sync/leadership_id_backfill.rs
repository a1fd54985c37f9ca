//! Logs the id of a leadership whose first entry has none, because it began before the cluster had
//! version 5.

use blockraft_pipeline::replicate::ChainRaftApplication;
use blockraft_primitives::ClusterVersion;
use blockraft_raft::{RaftApplication, RaftNode};
use std::sync::Arc;

/// Appends an identifying log entry for each term that this member leads, unless the log has one.
/// Runs until Raft stops.
pub async fn record_leaderships(application: Arc<ChainRaftApplication>, raft: RaftNode) {
    let mut status = raft.status();
    loop {
        let Ok(term) = status.wait_for(|now| now.is_leader()).await.map(|now| now.term) else {
            return;
        };
        let ended = async { status.wait_for(|now| now.term != term).await.is_ok() };
        let recorded = async {
            record_leadership_of_term(&application, &raft, term).await;
            std::future::pending().await
        };
        tokio::select! {
            is_running = ended => if !is_running { return },
            () = recorded => {}
        }
    }
}

async fn record_leadership_of_term(application: &ChainRaftApplication, raft: &RaftNode, term: u64) {
    let store = &application.chain.store;
    let mut progress = application.applied_index_sender.subscribe();
    while store.settings().cluster_version() < ClusterVersion::V5
        || store.applied_position().position.is_none_or(|position| position.term < term)
    {
        progress.changed().await.expect("the application has the sender");
    }
    if store.settings().stored_form().leaderships.get_by_term(term).is_none()
        && let Some(entry) = application.first_entry_as_leader()
    {
        // The proposal fails only if the leadership has ended.
        let _ = raft.propose(entry).await;
    }
}
