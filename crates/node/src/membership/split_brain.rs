//! Split-brain detection for a node that is the only member of its cluster although other nodes
//! with the same cluster name exist: it was restored from a backup, or it lost its log and
//! bootstrapped a cluster while no other member ran.
//!
//! Such a node queries every address that it knows before it acknowledges anything, and keeps
//! querying while it is the only member. If it finds a cluster that takes precedence, it abandons
//! its own chain and joins, unless a client has used that chain.

use super::introduction::Introducer;
use crate::{
    error::NodeError,
    health::faults::{Fault, Faults},
};
use blockraft_membership::{Introduction, SearchOutcome, SoleMember, Usage, UsageMark};
use blockraft_raft::RaftStatus;
use blockraft_replica::Origin;
use blockraft_storage::Store;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::{sync::watch, time::sleep};

/// Initial interval between searches for a second cluster. It doubles while no other cluster is
/// found.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(4);

/// The task that detects a split brain by searching for a second cluster of the same name.
pub(crate) struct SplitWatcher {
    pub(crate) store: Store,
    pub(crate) introducer: Arc<Introducer>,
    /// The addresses of the other members in `--members`, and of those that a restored backup
    /// names.
    pub(crate) addresses: BTreeSet<String>,
    pub(crate) raft: watch::Receiver<RaftStatus>,
    /// The mark up to which no client has used the chain; `None` if the chain must never be
    /// abandoned.
    pub(crate) unused_at: Option<UsageMark>,
    /// A node of another cluster that has introduced itself, and whose cluster has this machine.
    pub(crate) heard_of: watch::Receiver<Option<Introduction>>,
    pub(crate) faults: Faults,
}

impl SplitWatcher {
    /// Keeps this node unready until its first search has finished, if there are addresses to
    /// query. Call it before the tasks that serve clients start.
    pub(crate) fn hold_clients(&mut self) {
        if !self.addresses.is_empty() && self.introducer.own().is_alone() {
            let text =
                "this node is the only member, and first asks the other addresses that it knows";
            self.faults.set(Fault::Searching, Some(text.to_owned()));
        }
        self.publish_usage();
    }

    /// Completes with the error that makes the node join the other cluster.
    pub(crate) async fn run(mut self) -> NodeError {
        let mut interval = PAUSE_MIN;
        let mut member = SoleMember::default();
        let rival = loop {
            self.publish_usage();
            let others = self.search().await;
            match member.end_search(&self.introducer.own(), &others) {
                SearchOutcome::Yield { rival } => break rival,
                SearchOutcome::Wait { rival } => {
                    self.faults.set(Fault::SecondCluster, Some(leaderless(rival)));
                }
                SearchOutcome::Repeat => {
                    self.faults.set(Fault::SecondCluster, None);
                }
                SearchOutcome::Serve => {
                    self.faults.set(Fault::SecondCluster, None);
                    self.faults.set(Fault::Searching, None);
                    self.publish_usage();
                    interval = (2 * interval).min(PAUSE_MAX);
                }
            }
            tokio::select! {
                () = sleep(interval), if !self.addresses.is_empty() || self.unused_at.is_some() => {}
                Ok(()) = self.heard_of.changed() => {}
                else => std::future::pending().await,
            }
        };
        self.yield_to(rival).await
    }

    /// Returns the nodes that respond at the known addresses or have introduced themselves, while
    /// this node is its cluster's only member.
    async fn search(&self) -> Vec<Introduction> {
        if !self.introducer.own().is_alone() {
            return Vec::new();
        }
        let requests = self.addresses.iter().map(|address| self.introducer.ask(address));
        let responses = futures::future::join_all(requests).await;
        let visitor = self.heard_of.borrow().clone();
        responses.into_iter().flatten().chain(visitor).collect()
    }

    async fn yield_to(mut self, rival: u64) -> NodeError {
        let diagnosis = format!(
            "this node was restored or lost its log, and has a chain apart from its cluster, which node {rival} belongs to"
        );
        // From now on this chain takes no transaction.
        self.faults.set(Fault::SecondCluster, Some(diagnosis.clone()));
        self.publish_usage();
        // After a crash, acknowledged transactions may be only in the log.
        let last = self.raft.borrow().last_log_index;
        if self.raft.wait_for(|status| status.applied_index >= last).await.is_err() {
            self.unused_at = None;
        }
        self.publish_usage();
        match self.unused_at {
            Some(unused_at) => {
                crate::health::retirement::wait_until_possible(
                    &self.store,
                    &self.faults,
                    &diagnosis,
                )
                .await;
                tracing::warn!(
                    "{diagnosis}: no client has used the local chain, so it is given up and this node rejoins the cluster"
                );
                NodeError::FoundedApart { unused_at }
            }
            None => {
                let advice = format!("{diagnosis}: {}", NodeError::REJOIN_HINT);
                tracing::error!("{advice}");
                self.faults.set(Fault::SecondCluster, Some(advice));
                std::future::pending().await
            }
        }
    }

    fn publish_usage(&mut self) {
        self.unused_at = self.unused_at.and_then(|mark| advance_usage(mark, &self.store));
        let is_held = self.faults.has(Fault::Searching) || self.faults.has(Fault::SecondCluster);
        self.introducer.set_usage(Usage { is_held, is_unused: self.unused_at.is_some() });
    }
}

/// Returns a chain's current height and counters, from which later use by clients is detected.
pub(crate) fn usage_mark(store: &Store) -> UsageMark {
    UsageMark {
        height: store.head_number(),
        next_admission: store.applied().next_admission,
        command_index: store.development().index,
    }
}

/// Returns the current mark if no client has used the chain since `mark`.
pub(crate) fn advance_usage(mark: UsageMark, store: &Store) -> Option<UsageMark> {
    let is_empty = |number| matches!(store.header(number), Ok(Some(header)) if header.transaction_root_is_empty());
    mark.advance(usage_mark(store), is_empty)
}

fn leaderless(rival: u64) -> String {
    format!(
        "node {rival} still runs in a former cluster of the same name, which has no leader: stop it, save and then remove its data \
         directory, or restore this node with another --cluster-name"
    )
}

/// Returns whether a cluster has built the chain, so that none of it was imported. The head decides
/// if block 1 is no longer stored.
pub(crate) fn is_own_chain(store: &Store) -> bool {
    let first = store.header(1).unwrap_or_else(|_| Some(store.head()));
    first.is_none_or(|first| Origin::is_marked(&first))
}
