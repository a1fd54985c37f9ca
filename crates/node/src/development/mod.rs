//! Commands of clients for a development chain: `evm_mine` and its kin. The leader puts them into the log; the member that was
//! asked answers when it has applied them itself, so that its next read sees them.

use crate::{chain::Chain, clock::BlockClock};
use blockraft_primitives::{
    DevelopmentCommand, DevelopmentEntry, DevelopmentOutcome, DevelopmentReply, LogEntry, NodeId,
    limits::{DEVELOPMENT_UNWOUND_BLOCK_COUNT_MAX, LEADER_WAIT_MS},
};
use blockraft_raft::{
    ApplyResponse, HandlerError, Plane, ProposeError, RaftNode, Transport, TransportError,
};
use blockraft_rpc::DevelopmentError;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout, timeout_at},
};

/// The kind of these messages on the data plane.
pub(crate) const DEVELOPMENT_KIND: u8 = 64;

/// Pause before a command is repeated while there is no leader.
const RETRY_PAUSE: Duration = Duration::from_millis(10);
/// How long a chain may stand still while blocks are awaited.
const STANDSTILL: Duration = Duration::from_secs(10);

/// The answer of a member that was asked to lead.
#[derive(Debug, Serialize, Deserialize)]
enum Answer {
    Applied(DevelopmentReply),
    /// Nothing was written.
    NotLeader,
    /// It may be committed one day, or not.
    Unknown,
}

/// Carries out clients' commands for a development chain.
#[derive(Clone, Debug)]
pub(crate) struct DevelopmentService {
    pub(crate) chain: Arc<Chain>,
    pub(crate) raft: RaftNode,
    pub(crate) transport: Transport,
    pub(crate) clock: BlockClock,
    /// Index of the last entry that was applied here.
    pub(crate) progress: watch::Receiver<u64>,
}

impl DevelopmentService {
    /// Has the cluster carry out a command, and waits until this member has its result.
    pub(crate) async fn carry_out(
        self,
        command: DevelopmentCommand,
    ) -> Result<DevelopmentOutcome, DevelopmentError> {
        let deadline = Instant::now() + Duration::from_millis(LEADER_WAIT_MS);
        let reply = loop {
            let (id, leader) = {
                let status = self.raft.status();
                let status = status.borrow();
                (status.id, status.leader)
            };
            let answer = match leader {
                Some(leader) if leader == id => self.propose(command.clone()).await,
                Some(leader) => self.relay(leader, &command).await,
                None => Answer::NotLeader,
            };
            match answer {
                Answer::Applied(reply) => break reply,
                Answer::NotLeader if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
                Answer::NotLeader => return Err(DevelopmentError::NoLeader),
                Answer::Unknown => return Err(DevelopmentError::OutcomeUnknown),
            }
        };
        self.follow(&reply).await?;
        Ok(reply.outcome)
    }

    /// Answers another member.
    pub(crate) async fn answer(&self, request: &[u8]) -> Result<Bytes, HandlerError> {
        let command = serde_json::from_slice(request).map_err(|e| HandlerError(e.to_string()))?;
        let answer = self.propose(command).await;
        Ok(serde_json::to_vec(&answer).expect("an answer is plain data").into())
    }

    /// Puts a command into the log, if this node leads. The first one waits until the members have agreed on what the chain is for.
    async fn propose(&self, command: DevelopmentCommand) -> Answer {
        if !self.chain.store.settings().is_for_development() {
            return Answer::NotLeader;
        }
        let (now_ms, command) = (self.clock.now().unix_ms, self.with_history(command));
        let entry = LogEntry::Development(Box::new(DevelopmentEntry { now_ms, command })).encode();
        match self.raft.propose(entry.into()).await {
            Ok(ApplyResponse::Answer(reply)) => {
                serde_json::from_slice(&reply).map_or(Answer::Unknown, Answer::Applied)
            }
            Err(ProposeError::NotLeader { .. }) => Answer::NotLeader,
            Ok(_) | Err(_) => Answer::Unknown,
        }
    }

    /// Adds this node's history to a command that may go below it. The entry then decides on the refusal, on every member alike.
    fn with_history(&self, command: DevelopmentCommand) -> DevelopmentCommand {
        let (blocks, oldest) = (self.chain.store.history_blocks(), self.chain.store.oldest_state());
        let is_short = blocks < DEVELOPMENT_UNWOUND_BLOCK_COUNT_MAX || oldest > 0;
        match is_short && command.goes_back() {
            true => DevelopmentCommand::WithHistory { blocks, oldest, command: Box::new(command) },
            false => command,
        }
    }

    async fn relay(&self, leader: NodeId, command: &DevelopmentCommand) -> Answer {
        let request = serde_json::to_vec(command).expect("a command is plain data");
        let patience = Duration::from_millis(LEADER_WAIT_MS);
        let answer =
            self.transport.request(leader, Plane::Data, DEVELOPMENT_KIND, request.into(), patience);
        match answer.await {
            Ok(answer) => serde_json::from_slice(&answer).unwrap_or(Answer::Unknown),
            Err(
                TransportError::Unreachable { .. }
                | TransportError::UnknownPeer(_)
                | TransportError::Rejected { .. },
            ) => Answer::NotLeader,
            Err(error) => {
                tracing::debug!(%error, "no answer from the leader");
                Answer::Unknown
            }
        }
    }

    async fn follow(&self, reply: &DevelopmentReply) -> Result<(), DevelopmentError> {
        let mut progress = self.progress.clone();
        let until = match reply.outcome {
            DevelopmentOutcome::Mining { until } => until,
            _ => 0,
        };
        let deadline = Instant::now() + Duration::from_millis(LEADER_WAIT_MS);
        let applied = timeout_at(deadline, progress.wait_for(|index| *index >= reply.index));
        if !applied.await.is_ok_and(|applied| applied.is_ok()) {
            return Err(DevelopmentError::Behind);
        }
        while self.chain.store.head().number < until {
            if !matches!(timeout(STANDSTILL, progress.changed()).await, Ok(Ok(()))) {
                return Err(DevelopmentError::Behind);
            }
        }
        Ok(())
    }
}
