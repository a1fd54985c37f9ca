//! Entries of a consensus client on their way into the log, from any member.

use crate::{chain::Chain, cluster::fitness::Fitness, peers::data_plane::Peers};
use alloy_primitives::{B256, Bytes};
use blockraft_primitives::{
    LogEntry, NamedPayload, NodeId, limits::PAYLOAD_ENTRY_BYTES_MAX, node_number,
};
use blockraft_protocol::Refusal;
use blockraft_raft::{ApplyResponse, ProposeError, RaftNode, RaftStatus, Spawner};
use blockraft_rpc::EngineError;
use futures::stream::{FuturesUnordered, StreamExt};
use std::{future::Future, sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{Instant, timeout_at},
};

/// Pause before an entry is proposed again after a leader was lost.
const RETRY_PAUSE: Duration = Duration::from_millis(25);
/// Pause between two looks at what is applied here, while the leader is ahead.
const FOLLOW_PAUSE: Duration = Duration::from_millis(2);

/// How long the head is waited for that an entry gives. After that it may have been another one's already.
const FOLLOW_PATIENCE: Duration = Duration::from_millis(100);

/// Puts entries into the log, over whichever member leads.
#[derive(Clone)]
pub(crate) struct Proposer {
    pub(crate) chain: Arc<Chain>,
    pub(crate) node_id: NodeId,
    pub(crate) raft: RaftNode,
    pub(crate) peers: Peers,
    pub(crate) fitness: Arc<Fitness>,
    pub(crate) spawner: Spawner,
}

/// An entry on its way into the log.
pub(super) type Proposal = JoinHandle<Result<bool, EngineError>>;

impl Proposer {
    /// Whether a member would stop at entries that came after the first release.
    pub(super) fn has_older_members(&self) -> bool {
        self.fitness.has_older_members()
    }

    /// Whether the cluster has no other member.
    pub(super) fn is_alone(&self) -> bool {
        self.raft.status().borrow().members.len() == 1
    }

    /// Proposes an entry, and waits until it is applied here too: the head is `expected` then, unless the entry did not fit the
    /// chain or another one followed it.
    pub(super) async fn propose(
        &self,
        entry: Bytes,
        expected: B256,
        deadline: Instant,
    ) -> Result<(), EngineError> {
        if !self.commit(entry, deadline).await? {
            return Ok(());
        }
        let follows = || self.chain.store.head().hash() == expected;
        match self.until(deadline.min(Instant::now() + FOLLOW_PATIENCE), follows).await {
            Ok(()) => Ok(()),
            Err(_) => self.catch_up(deadline).await,
        }
    }

    /// Proposes an entry until it was applied on the leader, and so is on the disks of a majority. Returns whether it fitted the
    /// chain. Proposing twice does no harm: an entry counts only on the head that it names.
    pub(super) async fn commit(
        &self,
        entry: Bytes,
        deadline: Instant,
    ) -> Result<bool, EngineError> {
        // An entry that no frame holds would never be replicated, and all later ones would wait behind it.
        if entry.len() > PAYLOAD_ENTRY_BYTES_MAX && !self.is_alone() {
            return Err(EngineError::TooLarge(format!(
                "the payload takes {} bytes in the log, at most {PAYLOAD_ENTRY_BYTES_MAX} fit",
                entry.len()
            )));
        }
        let attempt = |leader| {
            let entry = entry.clone();
            async move {
                let answer = match leader == self.node_id {
                    true => answer_of(self.raft.propose(entry.into()).await),
                    false => self.peers.propose(leader, entry).await,
                };
                answer
                    .inspect_err(|refusal| tracing::debug!(%refusal, "an entry is proposed again"))
                    .ok()
            }
        };
        self.at_leader(deadline, attempt).await
    }

    /// Proposes a payload's entry while the caller does other things.
    pub(super) fn announce(&self, payload: NamedPayload, deadline: Instant) -> Proposal {
        let (proposer, stop) = (self.clone(), self.spawner.stop.clone());
        self.spawner.tasks.spawn(async move {
            let entry = LogEntry::NamedPayload(Box::new(payload)).encode();
            let committed = stop.run_until_cancelled(proposer.commit(entry, deadline)).await;
            committed.unwrap_or_else(|| Err(proposer.unavailable()))
        })
    }

    /// Waits until this member has applied all that is committed now.
    pub(super) async fn catch_up(&self, deadline: Instant) -> Result<(), EngineError> {
        let ask = |leader| async move {
            match leader == self.node_id {
                true => self.raft.barrier().await.ok(),
                false => self.peers.barrier(leader).await,
            }
        };
        let reached = self.at_leader(deadline, ask).await?;
        let applied = || self.chain.store.applied().position.map_or(0, |position| position.index);
        self.until(deadline, || applied() >= reached).await
    }

    /// A payload that another member has; `None` where none has it.
    pub(super) async fn fetch(&self, hash: B256) -> Option<NamedPayload> {
        let others: Vec<NodeId> = {
            let status = self.raft.status();
            let status = status.borrow();
            status.members.iter().map(|member| member.id).filter(|id| *id != self.node_id).collect()
        };
        let mut answers: FuturesUnordered<_> =
            others.into_iter().map(|peer| self.peers.named_payload(peer, hash)).collect();
        while let Some(answer) = answers.next().await {
            if answer.is_some() {
                return answer;
            }
        }
        None
    }

    /// Asks the leader until it answers; another one, when there is another.
    async fn at_leader<T: Send, F: Future<Output = Option<T>> + Send>(
        &self,
        deadline: Instant,
        ask: impl Fn(NodeId) -> F + Send + Sync,
    ) -> Result<T, EngineError> {
        let mut status: watch::Receiver<RaftStatus> = self.raft.status();
        let answered = async {
            loop {
                let leader = status.borrow_and_update().leader;
                if let Some(leader) = leader {
                    // One that was cut off may never answer.
                    let deposed = status.wait_for(|now| now.leader != Some(leader));
                    let answer = tokio::select! {
                        answer = ask(leader) => answer,
                        _ = deposed => None,
                    };
                    if let Some(answer) = answer {
                        return answer;
                    }
                }
                // A change of Raft's state is worth another attempt at once.
                let _ = tokio::time::timeout(RETRY_PAUSE, status.changed()).await;
            }
        };
        timeout_at(deadline, answered).await.map_err(|_| self.unavailable())
    }

    async fn until(
        &self,
        deadline: Instant,
        is_true: impl Fn() -> bool,
    ) -> Result<(), EngineError> {
        while !is_true() {
            if Instant::now() >= deadline {
                return Err(self.unavailable());
            }
            tokio::time::sleep(FOLLOW_PAUSE).await;
        }
        Ok(())
    }

    fn unavailable(&self) -> EngineError {
        let status = self.raft.status();
        let status = status.borrow();
        let leader = status.leader.map(node_number);
        let leader = leader.map_or_else(|| "no leader".to_owned(), |id| format!("leader {id}"));
        let term = status.term;
        EngineError::Unavailable(format!(
            "the cluster did not commit in time ({leader}, term {term})"
        ))
    }
}

/// The outcome of an entry that this node proposed as leader: whether it fitted the chain.
pub(crate) fn answer_of(applied: Result<ApplyResponse, ProposeError>) -> Result<bool, Refusal> {
    match applied {
        Ok(ApplyResponse::Block { accepted }) => Ok(accepted),
        Ok(ApplyResponse::None | ApplyResponse::Admit(_) | ApplyResponse::Answer(_)) => Ok(false),
        Err(ProposeError::NotLeader { leader }) => Err(Refusal::NotLeader { leader }),
        Err(ProposeError::Unknown | ProposeError::Fatal) => Err(Refusal::OutcomeUnknown),
    }
}
